//! How an instance writes its [journal](crate::machine::custom::journal), and how a replay drives it.

use super::{Entry, Instance, Rejection, Work};
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::machine::command::push_item;
use crate::machine::custom::body::Body;
use crate::machine::custom::journal::outcome::{Outcome, Output};
use crate::machine::custom::journal::record::{Position, Record};
use crate::machine::custom::journal::{Journal, Switch, dump_file_of};
use crate::machine::custom::outbox::{Outbox, OutputStream};
use crate::machine::custom::outside::{HeldLeases, Outside};
use crate::machine::custom::{DIGEST_KIND, Machine};
use crate::machine::keys::kv::digest_of_record;
use crate::machine::leases::lease::At;
use crate::machine::module::Notice;

impl Instance {
    /// Starts, resizes or stops its journal. The result depends on the log alone (I1).
    pub(in crate::machine::custom) fn switch_journal(&mut self, at: At, switch: Switch<'_>) -> Result<(), Rejection> {
        if let Some(other) = self.journal_stream().filter(|stream| stream.key != switch.stream) {
            return Err(Rejection::OtherJournal(other.key.escape_ascii().to_string()));
        }
        // The age tells it from an instance of another cluster.
        let start = Position { entry: (at.id.epoch, at.id.index), digest: self.age(at.time) };
        let position = self.extension.journal.as_ref().map_or(start, |journal| journal.position());
        self.extension.journal = switch.started().map(|stream| Box::new(Journal::new(stream, position)));
        Ok(())
    }

    pub(in crate::machine::custom) fn journal_stream(&self) -> Option<&OutputStream> {
        self.extension.journal.as_ref().map(|journal| &journal.stream)
    }

    pub(in crate::machine::custom) fn dump_for_replay(&self, key: &[u8]) -> Result<Vec<u8>, Rejection> {
        self.journal_stream().ok_or(Rejection::NoJournal)?;
        self.check_small()?;
        let mut image = Vec::new();
        push_item(&mut image, key);
        self.encode(&mut image).map_err(Rejection::Read)?;
        Ok(dump_file_of(&image))
    }

    /// A dump in parts is the start of a replay, or of a load.
    pub(in crate::machine::custom) fn check_dumpable(&self) -> Result<(), Rejection> {
        if self.journal_stream().is_some() || self.is_stopped() { Ok(()) } else { Err(Rejection::NoJournal) }
    }

    pub(in crate::machine::custom) fn state_mut<M: Machine>(&mut self) -> Option<&mut M> {
        if let Body::Live(object) = &mut self.body { object.downcast_mut() } else { None }
    }

    /// Returns a digest of the machine's state and the timers.
    pub(in crate::machine::custom) fn state_digest(&self) -> Result<u64, String> {
        let digests = [self.body.maps_digest()?, self.head.timers.digest(), self.extension.wall.timers.digest()];
        Ok(digest_of_record(DIGEST_KIND, digests.map(u64::to_le_bytes).as_flattened(), &self.body.rest()?))
    }

    /// Returns the name and version of its machine.
    pub(in crate::machine::custom) fn machine(&self) -> (&str, u32) {
        (&self.head.machine, self.head.version)
    }

    /// Detaches a dumped instance from its group, so that log time is its age. Returns its journal.
    pub(in crate::machine::custom) fn begin_replay(&mut self) -> Option<Box<Journal>> {
        (self.head.origin_ns, self.head.inputs, self.head.frozen) = (0, 0, None);
        self.extension.journal.take()
    }

    /// Lends a replayed instance a journal, so that it can be dumped.
    pub(in crate::machine::custom) fn with_journal<R>(
        &mut self,
        journal: Option<Journal>,
        run: impl FnOnce(&Self) -> R,
    ) -> R {
        self.extension.journal = journal.map(Box::new);
        let result = run(self);
        self.extension.journal = None;
        result
    }

    /// Runs a record. `reply` is scratch space.
    ///
    /// # Errors
    /// The first output that differs, as it was recorded and as it is now.
    pub(in crate::machine::custom) fn replay(
        &mut self,
        record: &Record<'_>,
        version: u32,
        reply: &mut Vec<u8>,
    ) -> Result<(), [String; 2]> {
        // A record after a fault shows that the instance was resumed.
        self.head.fault = None;
        self.extension.outbox.clear();
        record.ended_leases.iter().for_each(|name| self.extension.leases.end(name));
        let mut notices = Vec::new();
        let entry = Entry {
            at: At { id: record.entry(), slot: slot_of(record.key), time: LogTime(record.age_ns) },
            key: record.key,
            notices: &mut notices,
            outside: Outside { wall_ns: record.wall_ns, leases: HeldLeases::Listed(&record.held_leases) },
        };
        let input = record.has_input.then_some(record.input);
        reply.clear();
        let result =
            self.execute(entry, version, Work { timers_max: record.timers_max, input, user: record.user }, reply);
        let outputs = || outputs_of(result.as_ref().map(|()| &reply[..]), (&self.extension.outbox, 0), &notices);
        if record.outcome.matches(outputs()) { Ok(()) } else { Err(record.outcome.difference(&Outcome::of(outputs()))) }
    }

    /// As [`Instance::execute`], and adds a record to the journal.
    #[inline(never)]
    pub(super) fn execute_journalled(
        &mut self,
        entry: Entry<'_>,
        version: u32,
        work: Work<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Rejection> {
        let Entry { at, key, notices, outside } = entry;
        let (age_ns, ended_leases) = (self.age(at.time), self.extension.leases.ended().to_vec());
        let (published, pending_bytes) = (notices.len(), self.extension.outbox.used_bytes());
        let result = self.execute(Entry { at, key, notices: &mut *notices, outside }, version, work, reply);
        if let Some(journal) = &mut self.extension.journal {
            let (outbox, reply) = (&mut self.extension.outbox, result.as_ref().map(|()| &reply[..]));
            let record = Record {
                key,
                previous: journal.position(),
                entry: (at.id.epoch, at.id.index),
                age_ns,
                wall_ns: outside.wall_ns,
                version,
                timers_max: work.timers_max,
                user: work.user,
                ended_leases,
                held_leases: self.extension.leases.added().to_vec(),
                outcome: Outcome::of(outputs_of(reply, (outbox, pending_bytes), &notices[published..])),
                has_input: work.input.is_some(),
                input: work.input.unwrap_or_default(),
            };
            journal.append(&record, outbox);
        }
        result
    }
}

/// Iterates over the outputs of an entry. Its events are those in `outbox` after `pending_bytes`.
fn outputs_of<'a>(
    reply: Result<&'a [u8], &Rejection>,
    (outbox, pending_bytes): (&'a Outbox, usize),
    notices: &'a [Notice],
) -> impl Iterator<Item = Output<'a>> + use<'a> {
    let first = match reply {
        Ok(reply) => Output::Reply(reply),
        Err(Rejection::Full { .. }) => Output::Full,
        Err(_) => Output::Fault,
    };
    let messages = notices.iter().filter_map(|notice| {
        if let Notice::Publish { channel, payload } = notice {
            Some(Output::Message { channel, payload })
        } else {
            None
        }
    });
    core::iter::once(first).chain(outbox.events_after(pending_bytes).map(Output::Event)).chain(messages)
}
