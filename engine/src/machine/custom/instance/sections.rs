//! How a large instance with [maps](crate::machine::custom::Map) is copied in parts.
//!
//! A copy gets the instance's *head*, which is all but its [sections](crate::machine::custom::map::section), then the pages and
//! changed items of those, and at last the head again. The receiver runs no input on it until then.
//!
//! # Format
//! A part is empty, or has the number of a section, a [`Form`], and then a page, a reason or a head. A head is an [`Outline`] and
//! then the instance's record, without timers, and with the rest of its state in place of the snapshot.

use core::ops::Range;

use serde::{Deserialize, Serialize};

use super::Instance;
use super::loading::Loading;
use crate::machine::custom::body::{self, Body, Opaque};
use crate::machine::custom::catalog::{MAPPED_BYTES_MAX, MAPS_MAX, Machines, printable};
use crate::machine::custom::map::section::{self, Section};
use crate::machine::keys::kv::Garbage;
use crate::machine::keys::precopy::Page;

/// The head that begins the copy of an instance anew.
pub(in crate::machine::custom) const FIRST: u8 = 0;
const MAPS: Range<u8> = 1..65;
const LOADED_MAPS: Range<u8> = 65..129;
const TIMERS: u8 = 253;
const WALL_TIMERS: u8 = 254;
/// The head that follows the last change.
pub(in crate::machine::custom) const LAST: u8 = 255;

const _: () = assert!((MAPS.end - MAPS.start) as usize == MAPS_MAX, "each map has a number");

/// An instance within both limits is sent as one record.
const WHOLE_ITEMS_MAX: usize = 64;
const WHOLE_BYTES_MAX: usize = 16 << 10;
/// A byte of a page counts as this many. Items are small, and the receiver decodes, hashes and inserts each of them.
const PAGE_WEIGHT: usize = 4;

#[derive(Clone, Copy)]
enum Form {
    /// Items to write or remove.
    Changes = 0,
    /// The same, after removing all.
    Start = 1,
    /// The sender has failed, for this reason.
    Failure = 2,
}

/// Which sections an instance has. Its copy begins anew when that changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::machine::custom) struct Layout {
    version: u32,
    map_count: usize,
    /// The maps of a load in progress.
    loaded_count: usize,
}

impl Layout {
    /// Iterates over the sections that have items.
    pub(in crate::machine::custom) fn sections(self) -> impl Iterator<Item = u8> {
        MAPS.take(self.map_count).chain(LOADED_MAPS.take(self.loaded_count)).chain([TIMERS, WALL_TIMERS])
    }
}

/// What a head says about the sections.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::machine::custom) struct Outline {
    map_count: usize,
    bytes: usize,
    digest: u64,
    loading: Option<LoadOutline>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct LoadOutline {
    offset: u64,
    bytes: usize,
    digest: u64,
}

impl Instance {
    /// Returns its layout, if it is copied in parts.
    pub(in crate::machine::custom) fn layout(&self) -> Option<Layout> {
        let (map_count, loaded_count) =
            (self.body.map_count(), self.loading.as_ref().map_or(0, |it| it.body.map_count()));
        let is_large = || self.bytes > WHOLE_BYTES_MAX || self.item_count() > WHOLE_ITEMS_MAX;
        (loaded_count > 0 || (map_count > 0 && is_large())).then_some(Layout {
            version: self.head.version,
            map_count,
            loaded_count,
        })
    }

    /// Counts the items of its maps and its timers.
    pub(in crate::machine::custom) fn item_count(&self) -> usize {
        self.body.item_count() + self.timer_count()
    }

    /// Has its sections log the keys that the entry with this number changes.
    pub(in crate::machine::custom) fn begin_logging(&mut self, layout: Layout, entry: u64) {
        layout.sections().for_each(|id| drop(self.edit_section(id, |it| it.changes().begin(ticket(entry, id)))));
    }

    /// Returns the keys of a section that the entry has changed, or `None` if that may be all.
    pub(in crate::machine::custom) fn end_logging(&mut self, id: u8, entry: u64) -> Option<Vec<u8>> {
        self.edit_section(id, |section| section.changes().end(ticket(entry, id))).ok().flatten()
    }

    /// Appends the part that has one item, or the head if there is no `key`. After an error, the part holds that.
    pub(in crate::machine::custom) fn encode_part(
        &self,
        (id, key): (u8, Option<&[u8]>),
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let Some(key) = key else { return self.encode_head(id, out) };
        self.push_part((id, Form::Changes), out, |out| self.read_section(id, |section| section.encode_item(key, out)))
    }

    /// Appends the part that has as much of a section as counts for about `bytes`. After an error, the part holds that.
    pub(in crate::machine::custom) fn encode_page(
        &self,
        (id, after): (u8, Option<&[u8]>),
        bytes: usize,
        out: &mut Vec<u8>,
    ) -> Result<Page, String> {
        if id == LAST {
            // It does not count, or the head of a busy instance could keep the pages of the next one from being sent.
            return self.encode_head(id, out).map(|()| Page::default());
        }
        let (start, form) = (out.len(), if after.is_none() { Form::Start } else { Form::Changes });
        let bytes = bytes.div_ceil(PAGE_WEIGHT);
        let last =
            self.push_part((id, form), out, |out| self.read_section(id, |it| it.encode_after(after, bytes, out)))?;
        Ok(Page { last, bytes: (out.len() - start) * PAGE_WEIGHT })
    }

    /// Whether a part is a head.
    pub(in crate::machine::custom) fn is_head(part: &[u8]) -> bool {
        matches!(part, [FIRST | LAST, 0, ..])
    }

    /// Reads a head. It takes over the sections of what has been received so far, unless it is the first. `None` if it is malformed.
    pub(in crate::machine::custom) fn decode_head(
        (machines, garbage): (&Machines, &mut Garbage),
        part: &[u8],
        mut earlier: Option<Self>,
    ) -> Option<(Self, Outline)> {
        earlier.take_if(|_| part.first() == Some(&FIRST)).into_iter().for_each(|earlier| earlier.discard(garbage));
        let (outline, record) = postcard::take_from_bytes::<Outline>(part.get(2..)?).ok()?;
        let (mut instance, rest) = Self::decode_record(record).filter(|_| outline.map_count <= MAPS_MAX)?;
        let problem = match earlier {
            Some(earlier) => instance.take_sections(earlier),
            None => instance.create_sections(machines, outline).err(),
        };
        if let Some((loading, outline)) = instance.loading.as_mut().zip(outline.loading) {
            (loading.offset, loading.bytes) = (outline.offset, outline.bytes.min(MAPPED_BYTES_MAX));
        }
        let restored = rest.map(|rest| instance.body.install_rest(rest));
        if restored.is_none() {
            core::mem::replace(&mut instance.body, Body::Lost).discard(garbage);
        }
        instance.head.fault = instance.head.fault.or(problem).or(restored.and_then(Result::err));
        instance.bytes = if matches!(instance.body, Body::Lost) { 0 } else { outline.bytes.min(MAPPED_BYTES_MAX + 1) };
        Some((instance, outline))
    }

    /// Installs a part that is no head. `None` if it is malformed.
    pub(in crate::machine::custom) fn install_part(&mut self, part: &[u8], garbage: &mut Garbage) -> Option<()> {
        match part {
            [] => {}
            [id, 2, ..] if LOADED_MAPS.contains(id) => self.cancel_load(garbage),
            [_, 2, reason @ ..] => {
                core::mem::replace(&mut self.body, Body::Lost).discard(garbage);
                self.head.fault = Some(printable(&String::from_utf8_lossy(reason)));
            }
            [id, form @ (0 | 1), page @ ..] => {
                if *form == Form::Start as u8 {
                    drop(self.edit_section(*id, |section| body::discard(section, garbage)));
                }
                self.install_page(*id, page)?;
            }
            _ => return None,
        }
        Some(())
    }

    /// Compares the sections that it has received with the outline in its last head. A difference is a fault, and gives `false`.
    pub(in crate::machine::custom) fn verify_parts(&mut self, outline: Outline) -> bool {
        self.loading.take_if(|it| it.body.maps_digest().ok() != outline.loading.map(|it| it.digest));
        let is_equal = self.body.map_count() == 0 || self.sections_digest() == Ok(outline.digest);
        if !is_equal {
            let reason = "a copy of its maps differs from the original, so an item has no stable encoding";
            self.head.fault.get_or_insert_with(|| reason.into());
        }
        is_equal
    }

    /// Drops it, except for the items of its sections.
    pub(in crate::machine::custom) fn discard(mut self, garbage: &mut Garbage) {
        body::discard(&mut self.head.timers, garbage);
        body::discard(&mut self.extension.wall.timers, garbage);
        self.cancel_load(garbage);
        self.body.discard(garbage);
    }

    /// Runs `encode` unless the section no longer exists.
    fn push_part<R: Default>(
        &self,
        (id, form): (u8, Form),
        out: &mut Vec<u8>,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<R, String>,
    ) -> Result<R, String> {
        if !self.layout().is_some_and(|layout| layout.sections().any(|it| it == id)) {
            return Ok(R::default());
        }
        let start = out.len();
        out.extend([id, form as u8]);
        encode(out).inspect_err(|reason| {
            out.truncate(start);
            out.extend([id, Form::Failure as u8].into_iter().chain(reason.bytes()));
        })
    }

    /// After an error, the head holds that in place of the rest of the state.
    fn encode_head(&self, id: u8, out: &mut Vec<u8>) -> Result<(), String> {
        if self.layout().is_none() {
            return Ok(());
        }
        let loading = self.loading.as_ref().and_then(|it| {
            Some(LoadOutline { offset: it.offset, bytes: it.bytes, digest: it.body.maps_digest().ok()? })
        });
        let digest = self.sections_digest();
        let outline = Outline {
            map_count: self.body.map_count(),
            bytes: self.bytes,
            digest: *digest.as_ref().unwrap_or(&0),
            loading,
        };
        let rest = digest.and_then(|_| self.body.rest());
        out.extend([id, Form::Changes as u8]);
        out.extend(postcard::to_vec(&outline).expect("plain data"));
        self.encode_record(rest.as_deref(), false, out);
        rest.map(drop)
    }

    /// Returns the fault of `earlier`, if that has kept it from restoring its state.
    fn take_sections(&mut self, earlier: Self) -> Option<String> {
        (self.head.timers, self.extension.wall.timers) = (earlier.head.timers, earlier.extension.wall.timers);
        (self.body, self.loading) = (earlier.body, earlier.loading);
        earlier.head.fault.filter(|_| matches!(self.body, Body::Rejected(_) | Body::Lost))
    }

    fn create_sections(&mut self, machines: &Machines, outline: Outline) -> Result<(), String> {
        let definition = outline.loading.and(self.definition_in(machines));
        let loaded = definition.and_then(|definition| definition.create_without_items(self.head.version).ok());
        self.loading = loaded.map(|object| Box::new(Loading { offset: 0, bytes: 0, body: Body::Live(object) }));
        self.body = Body::Rejected(Opaque::with_maps(outline.map_count));
        self.empty_body(machines, outline.map_count).map(|body| self.body = body)
    }

    fn empty_body(&self, machines: &Machines, map_count: usize) -> Result<Body, String> {
        let Some(definition) = self.definition_in(machines) else {
            return Ok(Body::Stored(Opaque::with_maps(map_count)));
        };
        let object = definition.create_without_items(self.head.version)?;
        if object.map_count() != map_count {
            return Err(format!(
                "restore failed: it has {map_count} maps, and this build lists {}",
                object.map_count()
            ));
        }
        Ok(Body::Live(object))
    }

    fn install_page(&mut self, id: u8, page: &[u8]) -> Option<()> {
        if MAPS.contains(&id) {
            if let Err(reason) = self.body.install_page((id - MAPS.start).into(), page)? {
                self.head.fault.get_or_insert(reason);
            }
        } else if !LOADED_MAPS.contains(&id) {
            self.edit_section(id, |timers| section::install_items(timers, page)).ok()??;
        } else if let Some(loading) = &mut self.loading
            && loading.body.install_page((id - LOADED_MAPS.start).into(), page)?.is_err()
        {
            self.loading = None;
        }
        Some(())
    }

    fn sections_digest(&self) -> Result<u64, String> {
        let timers = self.head.timers.digest().wrapping_mul(31).wrapping_add(self.extension.wall.timers.digest());
        Ok(self.body.maps_digest()?.wrapping_add(timers))
    }

    fn read_section<R>(&self, id: u8, read: impl FnOnce(&dyn Section) -> R) -> Result<R, String> {
        match (id, &self.loading) {
            (TIMERS, _) => Ok(read(&self.head.timers)),
            (WALL_TIMERS, _) => Ok(read(&self.extension.wall.timers)),
            (_, Some(it)) if LOADED_MAPS.contains(&id) => it.body.read_map((id - LOADED_MAPS.start).into(), read),
            _ => self.body.read_map(id.wrapping_sub(MAPS.start).into(), read),
        }
    }

    fn edit_section<R>(&mut self, id: u8, edit: impl FnOnce(&mut dyn Section) -> R) -> Result<R, String> {
        match (id, &mut self.loading) {
            (TIMERS, _) => Ok(edit(&mut self.head.timers)),
            (WALL_TIMERS, _) => Ok(edit(&mut self.extension.wall.timers)),
            (_, Some(it)) if LOADED_MAPS.contains(&id) => it.body.edit_map((id - LOADED_MAPS.start).into(), edit),
            _ => self.body.edit_map(id.wrapping_sub(MAPS.start).into(), edit),
        }
    }
}

/// Entries count from 1, so no ticket is 0.
fn ticket(entry: u64, section: u8) -> u64 {
    entry << u8::BITS | u64::from(section)
}
