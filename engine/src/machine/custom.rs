//! The application's own state machines, with one replicated instance per key.
//!
//! Implement [`Machine`], add it to the [`Machines`] of every node, and send it [`Call`]s. The first call to a key creates
//! its instance. Instances move with their slot and are part of snapshots, the write-ahead log and backups.
//!
//! ```
//! use quorate_engine::machine::custom::{Context, Machine, RestoreError};
//!
//! struct Counter(u64);
//!
//! impl Machine for Counter {
//!     const NAME: &'static str = "counter";
//!
//!     fn create(_version: u32) -> Self {
//!         Self(0)
//!     }
//!
//!     fn apply(&mut self, _context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
//!         self.0 += 1;
//!         self.query(input, reply);
//!     }
//!
//!     fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
//!         reply.extend(self.0.to_string().bytes());
//!     }
//!
//!     fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
//!         out.extend(self.0.to_le_bytes());
//!     }
//!
//!     fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
//!         Ok(Self(u64::from_le_bytes(snapshot.try_into()?)))
//!     }
//!
//!     fn used_bytes(&self) -> usize {
//!         size_of::<Self>()
//!     }
//! }
//! ```
//!
//! # Invariants
//! I1. The digest of a group does not depend on what a machine does, so a faulty machine harms only its own instance.
//!
//! I2. An instance's version never decreases, and comes from the log, never from the binary.
//!
//! # Faults
//! A replica has a *fault* when the machine panics, outgrows its limit, or cannot be restored. It then stops running that
//! instance. After a fault or a failed audit the members vote: a minority is repaired, or else the instance is *frozen* on all
//! replicas.
//!
//! An audit is two entries. At the first, every replica digests its snapshot, maps, timers and past replies. The second carries
//! the leader's digest.

mod body;
mod catalog;
mod command;
mod context;
mod emitter;
mod instance;
mod instances;
#[doc(hidden)]
pub mod journal;
mod lease_watches;
mod load;
mod map;
mod outbox;
mod outside;
mod poll;
mod timers;
mod user;
mod wall_time;

use core::ops::RangeInclusive;

#[doc(hidden)]
pub use catalog::ActiveVersions;
pub use catalog::Machines;
pub(crate) use command::{BLOCKED, Versioned, is_answered_by_machine, is_delete, is_resume, mark_due, wants_positions};
pub use command::{Call, InvalidId, Maintenance};
pub(super) use command::{describe, is_supervision, takes_version};
pub use context::Context;
pub(crate) use emitter::{EmitScope, Emitter, Obstacle, is_emit, may_add_events};
pub(crate) use instance::{OVERHEAD_BYTES, TimerBacklog};
pub(crate) use instances::{Callee, Chore, Instances};
#[doc(hidden)]
pub use instances::{InstanceCounts, versions::MachineReport};
pub use lease_watches::WatchError;
#[doc(hidden)]
pub use load::SnapshotPart;
pub use map::{AnyMap, Map, MapField};
pub use outbox::OutputStream;
pub(crate) use poll::{Dispute, Verdict};
pub(super) use user::{user_of, value_for};

/// For a version without [`Machine::maps`]: the most that [`Machine::bytes_max`] may allow, and the longest snapshot that
/// `MACHINE.LOAD` takes. The snapshots that nodes save and copy may have any length.
pub const INSTANCE_BYTES_MAX: usize = 64 << 20;
/// The longest reply, and the most that one log entry may publish.
pub const REPLY_BYTES_MAX: usize = 1 << 20;
/// The most bytes of one event: its names and values, and 8 for each field.
pub const EVENT_BYTES_MAX: usize = 64 << 10;

/// The kind of record in the digests of instances.
const DIGEST_KIND: u8 = super::command::Module::Instances as u8;

/// Why [`Machine::restore`] rejects a snapshot.
pub type RestoreError = Box<dyn core::error::Error + Send + Sync>;

/// A deterministic state machine. Every replica of a key has an instance, and gives it the same inputs in the same order.
///
/// All methods must depend only on their arguments and the state: not on clocks, random numbers, addresses, or the order of
/// a `HashMap`. They run on a data thread and delay everything else on it, so they must not block.
pub trait Machine: Send + Sync + Sized + 'static {
    /// Names the machine in commands and stored data: 1 to 64 ASCII letters, digits, `-`, `_` or `.`.
    const NAME: &'static str;

    /// The versions that this build implements, counted from 1.
    ///
    /// Any change to replies, state or snapshots needs a new version. A build must keep behaving as the old version until
    /// [`Context::version`] is the new one.
    const VERSIONS: RangeInclusive<u32> = 1..=1;

    /// Creates the empty state.
    fn create(version: u32) -> Self;

    /// Applies a committed input, and writes the reply to the empty buffer. Inputs come from clients: reply with an error
    /// instead of panicking.
    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>);

    /// Handles a timer that was set with [`Context::set_timer`], [`Context::set_timer_at`] or [`Context::defer`].
    fn on_timer(&mut self, _context: &mut Context<'_>, _id: u64) {}

    /// Handles the end of a lease that was watched with [`Context::watch_lease`]: it has expired, or was released,
    /// transferred or granted anew. This runs once per watch, before any later timer, input or query.
    fn on_lease_end(&mut self, _context: &mut Context<'_>, _name: &[u8]) {}

    /// Answers a linearizable read. It runs on the leader only.
    fn query(&self, input: &[u8], reply: &mut Vec<u8>);

    /// Writes the whole state to the empty buffer, in the format of `version`. Equal states must give equal bytes.
    ///
    /// Its [maps](Machine::maps) are empty meanwhile, because the node copies their items itself.
    fn snapshot(&self, version: u32, out: &mut Vec<u8>);

    /// Lists up to 64 [`Map`]s of the state, as in `&[|book| &mut book.orders, |book| &mut book.bids]`.
    ///
    /// The node copies, restores, audits and frees them in slices, so their size causes no pause and is limited only by
    /// [`Machine::bytes_max`]. They are empty in [`Machine::snapshot`] and [`Machine::restore`], so an index must be a map too.
    /// Changing the list, or the types in a map, needs a new version.
    fn maps(_version: u32) -> &'static [MapField<Self>] {
        &[]
    }

    /// Returns a digest of the whole state in constant time, such as a running sum of the hashes of its items.
    ///
    /// Audits then compare it, and take no snapshot. It must be the same after a restore. Adding or changing it needs a new
    /// version.
    fn state_digest(&self, _version: u32) -> Option<u64> {
        None
    }

    /// Rebuilds the state from a snapshot.
    ///
    /// # Errors
    /// The bytes are not a snapshot of this version. The instance is frozen, and keeps them.
    fn restore(version: u32, snapshot: &[u8]) -> Result<Self, RestoreError>;

    /// Estimates the memory of the state, in constant time. Count lengths and not capacities, which a restore changes.
    fn used_bytes(&self) -> usize;

    /// Returns the most that applying `input` can add to [`Machine::used_bytes`].
    ///
    /// An input is refused if that much is not free, on the node or within [`Machine::bytes_max`]. Return 0 for inputs that
    /// only remove, so that a full instance can be emptied.
    fn growth(_version: u32, input: &[u8]) -> usize {
        256 + input.len()
    }

    /// Declares up to 16 streams for [`Context::append`], in the slot of the instance's `key`.
    ///
    /// An input is refused if one of them is in another slot or holds another type. Changing them needs a new version.
    fn output_streams(_version: u32, _key: &[u8]) -> Vec<OutputStream> {
        Vec::new()
    }

    /// Returns the memory limit of one instance with its timers, up to [`INSTANCE_BYTES_MAX`] unless it has [`Machine::maps`].
    fn bytes_max(_version: u32) -> usize {
        16 << 20
    }
}

#[cfg(test)]
mod tests;
