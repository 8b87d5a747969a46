//! The machines that a program has registered. All calls into their code go through here, and return panics as values.

use core::any::Any;
use core::error::Error;
use core::fmt;
use core::ops::RangeInclusive;
use core::panic::AssertUnwindSafe;
use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::sync::{Arc, Mutex, PoisonError};

use super::body::no_map;
use super::map::section::{Detached, Section};
use super::outbox::{OutputStream, STREAMS_MAX};
use super::{Context, INSTANCE_BYTES_MAX, Machine, RestoreError};

/// With [`NAME_BYTES_MAX`], keeps a node's list of them within one value of the consistent core.
const MACHINES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 64;
const MESSAGE_CHARS_MAX: usize = 200;
pub(super) const MAPS_MAX: usize = 64;
/// More than any node has, and little enough that sums of sizes cannot overflow.
pub(super) const MAPPED_BYTES_MAX: usize = 1 << 44;

/// The version that leaders put into new entries, by the name of the machine.
pub type ActiveVersions = BTreeMap<String, u32>;

/// The state machines that a node can run.
#[derive(Clone, Debug, Default)]
pub struct Machines(Arc<Vec<Definition>>);

impl Machines {
    /// Adds a machine. An invalid name or range of versions does not compile.
    ///
    /// # Panics
    /// If its name is taken, or there are 32 already.
    #[must_use]
    pub fn with<M: Machine>(mut self) -> Self {
        const {
            assert!(is_valid_name(M::NAME.as_bytes()), "NAME must be 1 to 64 ASCII letters, digits, '-', '_' or '.'");
            assert!(1 <= *M::VERSIONS.start() && *M::VERSIONS.start() <= *M::VERSIONS.end(), "VERSIONS count from 1");
        }
        assert!(self.get(M::NAME.as_bytes()).is_none(), "two state machines are named {}", M::NAME);
        assert!(self.0.len() < MACHINES_MAX, "a node has at most {MACHINES_MAX} state machines");
        Arc::make_mut(&mut self.0).push(Definition {
            name: M::NAME,
            versions: (*M::VERSIONS.start(), *M::VERSIONS.end()),
            create: |version| Box::new(M::create(version)),
            restore: |version, snapshot| Ok(Box::new(M::restore(version, snapshot)?)),
            growth: M::growth,
            bytes_max: M::bytes_max,
            declare: M::output_streams,
            map_count: |version| M::maps(version).len(),
        });
        self
    }

    /// Iterates over the names of the machines, with their versions.
    pub fn versions(&self) -> impl Iterator<Item = (&'static str, RangeInclusive<u32>)> {
        self.0.iter().map(|machine| (machine.name, machine.versions.0..=machine.versions.1))
    }

    /// Whether a version of a machine has [`Machine::maps`].
    #[doc(hidden)]
    #[must_use]
    pub fn has_maps(&self, name: &str, version: u32) -> bool {
        self.get(name.as_bytes()).is_some_and(|machine| machine.supports(version) && machine.has_maps(version))
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&Definition> {
        self.0.iter().find(|machine| machine.name.as_bytes() == name)
    }
}

/// Two are equal if they have the same names and versions.
impl PartialEq for Machines {
    fn eq(&self, other: &Self) -> bool {
        self.versions().eq(other.versions())
    }
}

impl Eq for Machines {}

/// The associated items of one [`Machine`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Definition {
    pub(crate) name: &'static str,
    versions: (u32, u32),
    create: fn(u32) -> Box<dyn Erased>,
    restore: Restore,
    growth: fn(u32, &[u8]) -> usize,
    bytes_max: fn(u32) -> usize,
    declare: fn(u32, &[u8]) -> Vec<OutputStream>,
    map_count: fn(u32) -> usize,
}

type Restore = fn(u32, &[u8]) -> Result<Box<dyn Erased>, RestoreError>;

impl Definition {
    pub(crate) fn supports(&self, version: u32) -> bool {
        (self.versions.0..=self.versions.1).contains(&version)
    }

    pub(crate) fn has_maps(&self, version: u32) -> bool {
        self.map_count(version).is_ok_and(|count| count > 0)
    }

    pub(super) fn create(&self, version: u32) -> Result<Object, String> {
        self.object(version, guard("create", || (self.create)(version))?)
    }

    /// Creates the state that the pages of a snapshot are restored into.
    pub(super) fn create_without_items(&self, version: u32) -> Result<Object, String> {
        let object = self.create(version)?;
        (0..object.map_count).try_for_each(|index| object.with_map(index, |map| drop(map.detach())))?;
        Ok(object)
    }

    /// Calls [`Machine::restore`].
    pub(super) fn restore(&self, version: u32, snapshot: &[u8]) -> Result<Object, String> {
        let restored = guard("restore", || (self.restore)(version, snapshot).map_err(|error| with_causes(&*error)))?;
        self.object(version, restored.map_err(|error| format!("restore failed: {}", printable(&error)))?)
    }

    pub(crate) fn growth(&self, version: u32, input: &[u8]) -> Result<usize, String> {
        guard("growth", || (self.growth)(version, input).min(INSTANCE_BYTES_MAX))
    }

    /// After a panic there are none, so appending is a fault.
    pub(super) fn output_streams(&self, version: u32, key: &[u8]) -> Arc<[OutputStream]> {
        let mut streams = guard("output_streams", || (self.declare)(version, key)).unwrap_or_default();
        streams.truncate(STREAMS_MAX);
        streams.into()
    }

    pub(super) fn bytes_max(&self, version: u32) -> Result<usize, String> {
        let max = guard("bytes_max", || (self.bytes_max)(version))?;
        let is_mapped = max > INSTANCE_BYTES_MAX && self.has_maps(version);
        Ok(max.min(if is_mapped { MAPPED_BYTES_MAX } else { INSTANCE_BYTES_MAX }))
    }

    fn map_count(&self, version: u32) -> Result<usize, String> {
        let count = guard("maps", || (self.map_count)(version))?;
        if count <= MAPS_MAX { Ok(count) } else { Err(format!("it lists {count} maps, and may have {MAPS_MAX}")) }
    }

    fn object(&self, version: u32, state: Box<dyn Erased>) -> Result<Object, String> {
        let state = Mutex::new(Some(state));
        let mut object = Object { definition: *self, version: 0, map_count: 0, bytes_cap: 0, state };
        object.set_version(version).map(|()| object)
    }
}

/// The state of one instance. After a panic it runs no more inputs until an operator resumes it.
pub(super) struct Object {
    pub(super) definition: Definition,
    version: u32,
    map_count: usize,
    /// The most that it counts as, so that a wrong estimate cannot use up the memory limit of the node.
    bytes_cap: usize,
    /// `None` only while it is dropped. A snapshot reaches the maps through a shared reference; the mutex is never contended.
    state: Mutex<Option<Box<dyn Erased>>>,
}

impl Object {
    #[inline]
    pub(super) fn set_version(&mut self, version: u32) -> Result<(), String> {
        if self.version != version || self.bytes_cap == 0 {
            let (map_count, max) = (self.definition.map_count(version)?, self.definition.bytes_max(version));
            self.bytes_cap = max.unwrap_or(0).max(INSTANCE_BYTES_MAX) + 1;
            (self.version, self.map_count) = (version, map_count);
        }
        Ok(())
    }

    pub(super) fn map_count(&self) -> usize {
        self.map_count
    }

    pub(super) fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) -> Result<(), String> {
        let result = guard("apply", || self.state_mut().apply(context, input, reply));
        context.output.settle(result)
    }

    pub(super) fn on_timer(&mut self, context: &mut Context<'_>, id: u64) -> Result<(), String> {
        let result = guard("on_timer", || self.state_mut().on_timer(context, id));
        context.output.settle(result)
    }

    pub(super) fn on_lease_end(&mut self, context: &mut Context<'_>, name: &[u8]) -> Result<(), String> {
        let result = guard("on_lease_end", || self.state_mut().on_lease_end(context, name));
        context.output.settle(result)
    }

    pub(super) fn state_digest(&self) -> Result<Option<u64>, String> {
        self.with_state("state_digest", |state| state.state_digest(self.version))
    }

    pub(super) fn query(&self, input: &[u8]) -> Result<Vec<u8>, String> {
        let mut reply = Vec::new();
        self.with_state("query", |state| state.query(input, &mut reply)).map(|()| reply)
    }

    /// Calls [`Machine::snapshot`] without the items of the maps.
    pub(super) fn snapshot(&self) -> Result<Vec<u8>, String> {
        let (mut out, mut maps) = (Vec::new(), Vec::new());
        let result = self
            .detach_maps(&mut maps)
            .and_then(|()| self.with_state("snapshot", |state| state.snapshot(self.version, &mut out)));
        self.attach_maps(maps).and(result).map(|()| out)
    }

    /// Replaces all but the maps with the result of [`Machine::restore`]. An error has no effect.
    pub(super) fn restore_rest(&mut self, rest: &[u8]) -> Result<(), String> {
        let (restored, mut maps) = (self.definition.restore(self.version, rest)?, Vec::new());
        (0..self.map_count).try_for_each(|index| restored.with_map(index, |_| ()))?;
        let result = self.detach_maps(&mut maps).map(|()| *self = restored);
        self.attach_maps(maps).and(result)
    }

    pub(super) fn used_bytes(&mut self) -> Result<usize, String> {
        let cap = self.bytes_cap;
        guard("used_bytes", || self.state_mut().used_bytes().min(cap))
    }

    pub(super) fn with_map<R>(&self, index: usize, run: impl FnOnce(&mut dyn Section) -> R) -> Result<R, String> {
        self.with_state("a map", |state| state.map(self.version, index).map(run))?.ok_or_else(no_map)
    }

    pub(super) fn downcast_mut<M: Machine>(&mut self) -> Option<&mut M> {
        (self.state_mut() as &mut dyn Any).downcast_mut()
    }

    fn detach_maps(&self, maps: &mut Vec<Detached>) -> Result<(), String> {
        (0..self.map_count).try_for_each(|index| self.with_map(index, |map| maps.push(map.detach())))
    }

    fn attach_maps(&self, maps: Vec<Detached>) -> Result<(), String> {
        // Backwards, so that a map which is listed twice gets its items last.
        maps.into_iter().enumerate().rev().try_for_each(|(index, items)| self.with_map(index, |map| map.attach(items)))
    }

    #[inline]
    fn state_mut(&mut self) -> &mut dyn Erased {
        self.state.get_mut().unwrap_or_else(PoisonError::into_inner).as_deref_mut().expect("it is not being dropped")
    }

    fn with_state<R>(&self, method: &str, run: impl FnOnce(&mut dyn Erased) -> R) -> Result<R, String> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        guard(method, || run(state.as_deref_mut().expect("it is not being dropped")))
    }
}

impl Drop for Object {
    fn drop(&mut self) {
        // The state is gone either way.
        let _ = guard("drop", || drop(self.state.get_mut().unwrap_or_else(PoisonError::into_inner).take()));
    }
}

impl fmt::Debug for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Object").field(&self.definition.name).finish()
    }
}

/// The methods of [`Machine`] that take `self`.
trait Erased: Any + Send + Sync {
    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>);
    fn on_timer(&mut self, context: &mut Context<'_>, id: u64);
    fn on_lease_end(&mut self, context: &mut Context<'_>, name: &[u8]);
    fn state_digest(&self, version: u32) -> Option<u64>;
    fn query(&self, input: &[u8], reply: &mut Vec<u8>);
    fn snapshot(&self, version: u32, out: &mut Vec<u8>);
    fn used_bytes(&self) -> usize;
    fn map(&mut self, version: u32, index: usize) -> Option<&mut dyn Section>;
}

impl<M: Machine> Erased for M {
    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        Machine::apply(self, context, input, reply);
    }

    fn on_timer(&mut self, context: &mut Context<'_>, id: u64) {
        Machine::on_timer(self, context, id);
    }

    fn on_lease_end(&mut self, context: &mut Context<'_>, name: &[u8]) {
        Machine::on_lease_end(self, context, name);
    }

    fn state_digest(&self, version: u32) -> Option<u64> {
        Machine::state_digest(self, version)
    }

    fn query(&self, input: &[u8], reply: &mut Vec<u8>) {
        Machine::query(self, input, reply);
    }

    fn snapshot(&self, version: u32, out: &mut Vec<u8>) {
        Machine::snapshot(self, version, out);
    }

    fn used_bytes(&self) -> usize {
        Machine::used_bytes(self)
    }

    fn map(&mut self, version: u32, index: usize) -> Option<&mut dyn Section> {
        Some(M::maps(version).get(index)?(self))
    }
}

pub(super) fn guard<R>(method: &str, run: impl FnOnce() -> R) -> Result<R, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|payload| format!("{method} panicked: {}", message_of(&*payload)))
}

#[cold]
fn message_of(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    printable(text.or(payload.downcast_ref::<&str>().copied()).unwrap_or("no message"))
}

/// Returns the text of an error, followed by those of its first causes that it does not have already.
fn with_causes(error: &dyn Error) -> String {
    let causes = core::iter::successors(error.source(), |cause| (*cause).source()).take(4).map(ToString::to_string);
    causes.fold(error.to_string(), |text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") })
}

/// Makes a message short, and safe for error replies, logs and terminals.
pub(super) fn printable(text: &str) -> String {
    text.chars().take(MESSAGE_CHARS_MAX).map(|letter| if matches!(letter, ' '..='~') { letter } else { '?' }).collect()
}

pub(super) const fn is_valid_name(name: &[u8]) -> bool {
    matches!(split_name(name), Some((_, [])))
}

/// Splits `bytes` before the first byte that no name has. Returns `None` if the name would be empty or too long.
#[inline]
pub(super) const fn split_name(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut len = 0;
    while len < bytes.len() && IS_IN_NAME[bytes[len] as usize] {
        len += 1;
    }
    if len == 0 || len > NAME_BYTES_MAX { None } else { Some(bytes.split_at(len)) }
}

/// A table, because every replica checks the name in a call several times.
const IS_IN_NAME: &[bool; 256] = &{
    let (mut table, mut byte) = ([false; 256], 0_u8);
    while byte.is_ascii() {
        table[byte as usize] = byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
        byte += 1;
    }
    table
};

#[cfg(test)]
mod tests {
    #[test]
    fn the_error_of_a_truncated_snapshot_names_its_cause() {
        let error = postcard::from_bytes::<u32>(&[0x80]).unwrap_err();
        assert_eq!(super::with_causes(&error), "Pop: UnexpectedEnd");
    }
}
