//! The interface of a command family that has replicated state of its own.
//!
//! A [`ModuleState`] holds the family's records in one group. Digests, snapshots, scrubbing, the memory limit, request ids,
//! timeouts and blocking reads then need no further code.
//!
//! A write nested in an internal command runs with that entry. One nested in a client's write is only validated and
//! stored: caches, sinks and change streams learn of a changed key from the entry's bytes, so the leader must later append
//! an entry that names the write.

use core::any::Any;
use core::fmt::Debug;
use core::panic::{RefUnwindSafe, UnwindSafe};
use std::borrow::Cow;
use std::sync::Arc;

use super::answer::AnswerSink;
use super::command::Command;
use super::keys::key_clock::KeyClock;
use super::keys::kv::{Garbage, Kv};
use super::leases::lease::{self, At, Lease};
use super::table::{Changed, Divisible, Table, Totals};
use crate::base::ids::Slot;
use crate::base::slots::SlotRange;
use crate::base::time::LogTime;

/// A family's records in one group.
///
/// Records that arrive in a snapshot are only known to decode one by one, so no method may panic if they contradict
/// each other.
pub(super) trait ModuleState: Any + Debug + Send + Sync + UnwindSafe + RefUnwindSafe {
    fn table(&self) -> &dyn Divisible;

    fn table_mut(&mut self) -> &mut dyn Divisible;

    fn totals(&self) -> Totals;

    /// Hands over what takes long to free, before the state is dropped.
    fn discard(&mut self, _garbage: &mut Garbage) {}

    /// Moves large records out of the same module's state in a retired group, with their times `delay_ns` later. The
    /// records that it leaves are copied.
    fn inherit(&mut self, _source: &mut dyn Any, _slots: SlotRange, _delay_ns: u64) -> Result<(), Changed> {
        Ok(())
    }

    /// Applies a committed write.
    fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>);

    /// Answers a read.
    fn read(&self, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>);

    /// Returns the topic that a blocking read must wait for, or `None` to answer it now. See [`Context::wake`].
    fn blocks_on(&self, _command: &Command<'_>) -> Option<Vec<u8>> {
        None
    }

    /// Gives the leader up to `max` internal commands for the records that are due at `time`. Applying them must
    /// make progress, because the leader asks again as soon as they are applied.
    fn due(&self, _time: LogTime, _max: usize, _append: &mut Append<'_>) {}

    /// Gives the leader the internal commands that must precede `command`, as it depends on an overdue record.
    fn overdue(&self, _at: (Slot, LogTime), _command: &Command<'_>, _append: &mut Append<'_>) {}
}

/// Takes a command for the log, with its slot.
pub(super) type Append<'a> = dyn FnMut(Slot, &Command<'_>) + 'a;

/// The entry being applied, and what a module may do outside its own records.
pub(super) struct Context<'a> {
    pub(super) at: At,
    pub(super) kv: &'a mut Kv,
    pub(super) leases: &'a Table<Lease>,
    pub(super) clock: KeyClock,
    pub(super) notices: &'a mut Vec<Notice>,
    pub(super) effect: &'a mut Option<Arc<Effect>>,
    /// The steps of a [budget](crate::base::scheduler::Budget) that the entry has taken beyond those of its bytes.
    pub(super) extra_steps: &'a mut usize,
    /// The modules that the registry lists before this one.
    pub(super) earlier: &'a [Box<dyn ModuleState>],
}

/// Returns the state of type `S`, which must be among `states`.
pub(super) fn find_state<S: Any>(states: &[Box<dyn ModuleState>]) -> &S {
    states.iter().find_map(|state| (&**state as &dyn Any).downcast_ref()).expect("every module is registered")
}

impl Context<'_> {
    /// Executes a write that is nested in the entry, as a client without a fencing token would.
    ///
    /// A replica that is installing a snapshot may get another answer. Its records are replaced afterwards, but until
    /// then the answer must not decide which other writes run.
    pub(super) fn write(&mut self, write: &Command<'_>, answer: &mut AnswerSink<'_>) {
        match lease::check(self.leases, self.at, None, write) {
            Ok(()) => self.write_authorized(write, answer),
            Err(fenced) => answer.error_with(|| fenced.to_string()),
        }
    }

    /// As [`Context::write`], for a write that was checked against the leases when it was stored.
    pub(super) fn write_authorized(&mut self, write: &Command<'_>, answer: &mut AnswerSink<'_>) {
        self.kv.apply_in(self.at.slot, self.clock.moment(self.at.time), write, answer);
    }

    /// Answers the reads of `key` that are blocked on `topic`, or on any topic. Start topics with a byte that no
    /// other module uses.
    pub(super) fn wake(&mut self, key: &[u8], topic: Option<Vec<u8>>) {
        self.notices.push(Notice::Wake { key: key.to_vec(), topic });
    }

    /// Makes the entry an event of the change feed, on every replica. An entry has at most one, and then changes no key.
    pub(super) fn record(&mut self, effect: Effect) {
        *self.effect = Some(Arc::new(effect));
    }

    /// Publishes a pub/sub message. Every replica must publish the same ones.
    pub(super) fn publish(&mut self, channel: Vec<u8>, payload: Vec<u8>) {
        self.notices.push(Notice::Publish { channel, payload });
    }
}

/// What follows from an entry of a module, outside the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// See [`Context::wake`].
    Wake { key: Vec<u8>, topic: Option<Vec<u8>> },
    /// See [`Context::publish`].
    Publish { channel: Vec<u8>, payload: Vec<u8> },
}

/// The part of a change event that its log entry does not hold, such as the states of a transition.
///
/// The rest comes from the `records` of the command's descriptor. Many entries have equal effects, and share one copy.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Effect {
    event: &'static str,
    details: Vec<(&'static str, Box<[u8]>)>,
}

/// Named details of a change event.
pub(crate) type Details<'a> = Vec<(&'static str, Cow<'a, [u8]>)>;

impl Effect {
    pub(crate) fn new<'a>(event: &'static str, details: impl IntoIterator<Item = (&'static str, &'a [u8])>) -> Self {
        Self { event, details: details.into_iter().map(|(name, value)| (name, value.into())).collect() }
    }

    /// Returns the name of the event.
    pub(crate) fn event(&self) -> &'static str {
        self.event
    }

    /// Returns all details of the event. `command` is the one that had this effect, without its envelope.
    pub(crate) fn details<'a>(&'a self, command: &Command<'a>) -> Details<'a> {
        let mut all: Details<'a> = self.details.iter().map(|(name, value)| (*name, Cow::Borrowed(&**value))).collect();
        (command.descriptor().records)(command, &mut |_, details| all.extend(details));
        all
    }

    /// Returns about how much memory it takes.
    pub(crate) fn len_bytes(&self) -> usize {
        128 + self.details.iter().map(|(_, value)| 64 + value.len()).sum::<usize>()
    }
}
