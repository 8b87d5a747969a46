//! The journals of all instances of a group.
//!
//! A journal trims its stream, and a replay must find nothing else there. So the leader keeps journals apart from output streams,
//! from each other, and from the streams of clients.

use core::ops::Bound::Unbounded;

use super::{Callee, Instances};
use crate::base::ids::Slot;
use crate::machine::answer::AnswerSink;
use crate::machine::collections::output::last_fields;
use crate::machine::custom::emitter::Obstacle;
use crate::machine::custom::journal::{LEADING_FIELDS, Switch};
use crate::machine::custom::outbox::OutputStream;
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::{Kv, digest_of_key};
use crate::machine::leases::lease::At;

impl Instances {
    pub(super) fn switch_journal(&mut self, (at, key): (At, &[u8]), switch: Switch<'_>, answer: &mut AnswerSink<'_>) {
        match self.change(at.slot, key, |instance, _| instance.switch_journal(at, switch)) {
            Some(Ok(())) => answer.ok(),
            Some(Err(rejection)) => answer.error_with(|| rejection.to_string()),
            None => answer.error("ERR the key holds no instance; its first MACHINE.CALL creates one"),
        }
    }

    /// Checks that an instance may have its journal in `stream`.
    ///
    /// Cost: a look at each instance of the slot.
    pub(crate) fn check_journal(&self, keys: &Kv, callee: Callee<'_>, stream: &[u8]) -> Result<(), Obstacle> {
        let all = || self.range(callee.slot, Unbounded);
        let is_own = self.journalled_in(stream).any(|key| key == callee.key);
        let holds_records = holds_records(keys, callee.slot, stream).filter(|_| !is_own);
        // The records of a journal that has ended are in its stream, or still in its instance's outbox.
        let is_taken = holds_records.is_some() && !callee.has_written_to(stream);
        let has_other_records = || {
            all().any(|(key, it)| {
                key != callee.key
                    && it.outbox().knows(stream)
                    && (is_taken || it.outbox().events().any(|event| event.stream == stream))
            })
        };
        if all().any(|(key, instance)| instance.declares(key, stream)) {
            Err(Obstacle::JournalIsOutput(stream.to_vec()))
        } else if holds_records == Some(false) {
            Err(Obstacle::OtherEntries(stream.to_vec()))
        } else if self.journalled_in(stream).any(|key| key != callee.key) || has_other_records() {
            Err(Obstacle::OtherJournal(stream.to_vec()))
        } else {
            Ok(())
        }
    }

    /// Checks that no output stream is a journal. `streams` are [those of a call](Callee::streams).
    #[inline]
    pub(crate) fn check_outputs(&self, callee: Callee<'_>, streams: &[OutputStream]) -> Result<(), Obstacle> {
        if self.index.by_journal.is_empty() {
            return Ok(());
        }
        let mut outputs = streams.iter().rev().skip(callee.has_journal().into());
        let taken = outputs.find(|output| self.journalled_in(&output.key).next().is_some());
        taken.map_or(Ok(()), |output| Err(Obstacle::OutputIsJournal(output.key.clone())))
    }

    /// Whether a stream is the journal of an instance, or is left from one that has ended.
    pub(in crate::machine) fn is_journal(&self, keys: &Kv, slot: Slot, stream: &[u8]) -> bool {
        let is_left =
            || self.range(slot, Unbounded).any(|(key, it)| it.outbox().knows(stream) && !it.declares(key, stream));
        self.journalled_in(stream).next().is_some() || (holds_records(keys, slot, stream) == Some(true) && is_left())
    }

    /// Iterates over the keys of the instances whose journal is `stream`.
    fn journalled_in<'a>(&'a self, stream: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let digest = digest_of_key(stream);
        let names = self.index.by_journal.range((digest, (Slot(0), Key::new(b"")))..);
        names.take_while(move |(other, _)| *other == digest).filter_map(move |(_, (slot, key))| {
            let journal = self.get(*slot, key.as_bytes())?.journal_stream()?;
            (journal.key == stream).then_some(key.as_bytes())
        })
    }
}

/// Whether the last entry of a stream is the record of a journal; `None` if it has no entry.
fn holds_records(keys: &Kv, slot: Slot, stream: &[u8]) -> Option<bool> {
    Some(last_fields(keys, slot, stream)?.starts_with(&LEADING_FIELDS.map(str::as_bytes)))
}
