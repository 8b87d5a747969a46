//! The machine's state within an instance, and its snapshot.
//!
//! # Format
//! A version without [maps](super::Machine::maps) has the bytes of [`Machine::snapshot`](super::Machine::snapshot) as its snapshot.
//! With maps, those bytes are the *rest*, and a snapshot is a sequence of items. Each holds a byte and then a
//! [page](super::map::section) of the map with that index. The last holds [`REST`] and the rest.

use std::borrow::Cow;

use super::catalog::{Definition, Object, guard};
use super::map::Map;
use super::map::section::{self, Freeing, Raw, Section};
use crate::machine::keys::kv::{Discarded, Garbage};
use crate::machine::keys::precopy::{push_item_with, split_item};

const REST: u8 = u8::MAX;
/// A load holds a page until it is complete.
const PAGE_BYTES: usize = 8 << 10;

#[derive(Debug)]
pub(super) enum Body {
    Live(Object),
    /// A state whose machine or version this process lacks. It is passed on unchanged.
    Stored(Opaque),
    /// A state that the machine has failed to restore. It is passed on unchanged too.
    Rejected(Opaque),
    /// The machine could not create its state, or snapshot it on the replica that this one was copied from.
    Lost,
}

/// A state as bytes. It has maps only if it has come in pages.
#[derive(Debug, Default)]
pub(super) struct Opaque {
    rest: Vec<u8>,
    maps: Vec<Map<Raw, Raw>>,
}

impl Opaque {
    pub(super) fn whole(snapshot: &[u8]) -> Self {
        Self { rest: snapshot.to_vec(), maps: Vec::new() }
    }

    pub(super) fn with_maps(count: usize) -> Self {
        Self { rest: Vec::new(), maps: core::iter::repeat_with(Map::new).take(count).collect() }
    }
}

impl Body {
    #[inline]
    pub(super) fn map_count(&self) -> usize {
        match self {
            Self::Live(object) => object.map_count(),
            Self::Stored(opaque) | Self::Rejected(opaque) => opaque.maps.len(),
            Self::Lost => 0,
        }
    }

    /// Reads one of its maps.
    pub(super) fn read_map<R>(&self, index: usize, read: impl FnOnce(&dyn Section) -> R) -> Result<R, String> {
        match self {
            Self::Live(object) => object.with_map(index, |map| read(map)),
            Self::Stored(opaque) | Self::Rejected(opaque) => {
                opaque.maps.get(index).map(|it| read(it)).ok_or_else(no_map)
            }
            Self::Lost => Err(no_map()),
        }
    }

    pub(super) fn edit_map<R>(&mut self, index: usize, edit: impl FnOnce(&mut dyn Section) -> R) -> Result<R, String> {
        match self {
            Self::Live(object) => object.with_map(index, edit),
            Self::Stored(it) | Self::Rejected(it) => it.maps.get_mut(index).map(|it| edit(it)).ok_or_else(no_map),
            Self::Lost => Err(no_map()),
        }
    }

    pub(super) fn item_count(&self) -> usize {
        (0..self.map_count()).map(|index| self.read_map(index, |map| map.item_count()).unwrap_or(0)).sum()
    }

    /// Returns a digest of its maps, in constant time.
    pub(super) fn maps_digest(&self) -> Result<u64, String> {
        let digest_of = |index| match self {
            Self::Live(object) => object.with_map(index, |map| map.items_digest()),
            Self::Stored(opaque) | Self::Rejected(opaque) => Ok(opaque.maps[index].settled_digest()),
            Self::Lost => Err(no_map()),
        };
        (0..self.map_count()).try_fold(0_u64, |sum, index| Ok(sum.wrapping_mul(31).wrapping_add(digest_of(index)?)))
    }

    /// Returns the state without its maps.
    pub(super) fn rest(&self) -> Result<Cow<'_, [u8]>, String> {
        match self {
            Self::Live(object) => object.snapshot().map(Cow::Owned),
            Self::Stored(opaque) | Self::Rejected(opaque) => Ok(Cow::Borrowed(&opaque.rest)),
            Self::Lost => Err(String::from("the instance has no state")),
        }
    }

    /// Returns the whole state.
    pub(super) fn snapshot(&self) -> Result<Cow<'_, [u8]>, String> {
        let (rest, mut out) = (self.rest()?, Vec::new());
        if self.map_count() == 0 {
            return Ok(rest);
        }
        for (index, tag) in (0..self.map_count()).zip(0..REST) {
            let mut after = None;
            while let Some(last) = push_item_with(&mut out, |out| {
                out.push(tag);
                self.read_map(index, |map| map.encode_after(after.as_deref(), PAGE_BYTES, out))
            })? {
                after = Some(last);
            }
        }
        push_item_with(&mut out, |out| out.extend([REST].iter().chain(&*rest)));
        Ok(Cow::Owned(out))
    }

    /// Installs a page. A state that the machine rejects is kept as bytes, and the error says why. `None` if the page is malformed.
    pub(super) fn install_page(&mut self, index: usize, page: &[u8]) -> Option<Result<(), String>> {
        let result = if let Self::Live(object) = self { install_page(object, index, page) } else { Ok(()) };
        if result.is_err() {
            self.reject();
        }
        if let Self::Stored(opaque) | Self::Rejected(opaque) = self {
            section::install_items(opaque.maps.get_mut(index)?, page)?;
        }
        Some(result)
    }

    /// Replaces all but its maps. A state that the machine rejects is kept as bytes, and the error says why.
    pub(super) fn install_rest(&mut self, rest: &[u8]) -> Result<(), String> {
        let result = if let Self::Live(object) = self { object.restore_rest(rest) } else { Ok(()) };
        if result.is_err() {
            self.reject();
        }
        if let Self::Stored(opaque) | Self::Rejected(opaque) = self {
            opaque.rest = rest.to_vec();
        }
        result
    }

    /// Drops it, except for the items of its maps.
    pub(super) fn discard(mut self, garbage: &mut Garbage) {
        (0..self.map_count()).for_each(|index| drop(self.edit_map(index, |map| discard(map, garbage))));
    }

    #[cold]
    fn reject(&mut self) {
        let mut opaque = Opaque::with_maps(self.map_count());
        for (index, raw) in opaque.maps.iter_mut().enumerate() {
            let mut page = Vec::new();
            // The digest shows what this loses.
            if self.read_map(index, |map| map.encode_after(None, usize::MAX, &mut page)).is_ok() {
                section::install_items(raw, &page);
            }
        }
        *self = Self::Rejected(opaque);
    }
}

/// Rebuilds a state from a whole snapshot.
pub(super) fn restore(definition: &Definition, version: u32, snapshot: &[u8]) -> Result<Object, String> {
    if !definition.has_maps(version) {
        return definition.restore(version, snapshot);
    }
    let mut object = definition.create_without_items(version)?;
    match restore_items(&mut object, snapshot)? {
        Restored::All => Ok(object),
        Restored::Through(_) => Err(String::from("restore failed: the snapshot is truncated")),
    }
}

/// How much of a snapshot has been restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Restored {
    /// So many bytes. What follows them is not a whole item.
    Through(usize),
    All,
}

/// Restores the next items of a snapshot with maps.
pub(super) fn restore_items(object: &mut Object, bytes: &[u8]) -> Result<Restored, String> {
    let mut left = bytes;
    while let Some((item, next)) = split_item(left) {
        match item {
            [REST, rest @ ..] if next.is_empty() => return object.restore_rest(rest).map(|()| Restored::All),
            [index, page @ ..] => install_page(object, (*index).into(), page)?,
            [] => return Err(String::from("restore failed: it is not a snapshot of a machine with maps")),
        }
        left = next;
    }
    Ok(Restored::Through(bytes.len() - left.len()))
}

fn install_page(object: &mut Object, index: usize, page: &[u8]) -> Result<(), String> {
    let installed = object.with_map(index, |map| section::install_items(map, page))?;
    installed.ok_or_else(|| format!("restore failed: an item of map {index} has another type or is damaged"))
}

/// Empties a section, and leaves its items to be freed a slice at a time.
pub(super) fn discard(section: &mut dyn Section, garbage: &mut Garbage) {
    garbage.push(Discarded::new(Guarded(core::panic::AssertUnwindSafe(section.discard()))));
}

/// The application's `Drop` may panic. The item is gone either way.
struct Guarded(core::panic::AssertUnwindSafe<Freeing>);

impl Iterator for Guarded {
    type Item = ();

    fn next(&mut self) -> Option<()> {
        guard("drop", || self.0.next()).unwrap_or(Some(()))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl ExactSizeIterator for Guarded {}

impl Drop for Guarded {
    fn drop(&mut self) {
        self.for_each(drop);
    }
}

pub(super) fn no_map() -> String {
    String::from("the machine has no such map")
}
