//! High-water marks that ingest keeps in the cluster, outside the keyspace.
//!
//! A mark is the deduplication record of a source of its own (see [`quorate_engine::machine::source`]). So it
//! never shows in `KEYS` or a database, and is flushed with the records it describes.
//!
//! - To raise a mark, send its id with a write that changes nothing.
//! - To test one, send its id with a fencing token that no lease has. The answer is `DUPLICATE` at or below the mark and
//!   `FENCED` above it, and neither is recorded.
//!
//! Like any source, a mark belongs to the user that raises it, unless it is [shared](Mark::shared).

use std::time::Duration;

use quorate_client::clock;
use quorate_engine::ids::{EntryId, Slot};
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::extension::Encoded;
use quorate_engine::machine::floor;
use quorate_engine::machine::scope::SHARED_PREFIX;
use quorate_engine::machine::source::DUPLICATE;
use quorate_engine::slots::{SLOT_COUNT, slot_of};
use sha2::{Digest as _, Sha256};

use super::{Notice, RETRY_PAUSE, STALL_REPORTED_AFTER};
use crate::client::Outcome;
use crate::client::polling::Client;

/// A number in the cluster that only grows.
pub(super) struct Mark {
    /// Also the key that selects the slot, so the marks of one owner are written in order.
    owner: String,
    source: String,
}

impl Mark {
    pub(super) fn new(owner: &str, name: &'static str) -> Self {
        let owner = short_name(owner);
        Self { source: format!("{owner}.{name}"), owner }
    }

    /// Returns a mark that all users share.
    pub(super) fn shared(owner: &str, name: &'static str) -> Self {
        let Self { owner, source } = Self::new(owner, name);
        Self { owner, source: format!("{SHARED_PREFIX}{source}") }
    }

    pub(super) fn slot(&self) -> Slot {
        slot_of(self.owner.as_bytes())
    }

    /// Returns the command that raises the mark.
    pub(super) fn raise(&self, number: u64) -> Vec<u8> {
        self.raise_with(number, b"")
    }

    /// As [`Mark::raise`]. From feature version 7, it fails if the mark was raised to this number with another digest.
    pub(super) fn raise_with(&self, number: u64, digest: &[u8]) -> Vec<u8> {
        encode(
            &Command { value: digest, ..Command::new(Op::SessionTime, self.owner.as_bytes()) },
            Some(&self.id(number)),
        )
    }

    fn id(&self, number: u64) -> String {
        format!("{}#{number}", self.source)
    }
}

/// Blocking access to marks, for use before the feed starts.
pub(super) struct Marks<'a> {
    client: &'a mut Client,
    is_over: &'a dyn Fn() -> bool,
    retry_for: Duration,
    notify: &'a mut dyn FnMut(Notice<'_>),
}

impl<'a> Marks<'a> {
    pub(super) fn new(
        client: &'a mut Client,
        is_over: &'a dyn Fn() -> bool,
        retry_for: Duration,
        notify: &'a mut dyn FnMut(Notice<'_>),
    ) -> Self {
        Self { client, is_over, retry_for, notify }
    }

    /// Raises a mark; `false` if it was that high already, possibly through a retry of this call.
    pub(super) fn raise(&mut self, mark: &Mark, number: u64) -> Result<bool, String> {
        Ok(!self.is_duplicate(&mark.raise(number))?)
    }

    pub(super) fn has_reached(&mut self, mark: &Mark, number: u64) -> Result<bool, String> {
        self.is_duplicate(&probe(mark.owner.as_bytes(), &mark.id(number)))
    }

    pub(super) fn forget(&mut self, mark: &Mark) -> Result<(), String> {
        self.ask(&floor::forget(mark.slot(), mark.source.as_bytes()).command(), |_| ())
    }

    /// Returns whether any slot has applied a write of `source`. Cost: up to one command for each slot.
    pub(super) fn has_records_of(&mut self, source: &str) -> Result<bool, String> {
        let (id, mut asked) = (format!("{source}#0"), vec![false; SLOT_COUNT.into()]);
        let keys = (0_u32..).map(|number| format!("ingest-{number}"));
        let keys = keys.filter(|key| !std::mem::replace(&mut asked[usize::from(slot_of(key.as_bytes()).0)], true));
        let probes: Vec<_> = keys.take(SLOT_COUNT.into()).map(|key| probe(key.as_bytes(), &id)).collect();
        for batch in probes.chunks(PROBES_MAX) {
            if !self.are_all_fenced(batch) {
                for probe in batch {
                    if self.is_duplicate(probe)? {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }

    /// Sends probes together, without retries.
    fn are_all_fenced(&mut self, probes: &[Vec<u8>]) -> bool {
        let commands = probes.iter().map(|probe| Command::decode(probe).expect("it was encoded here"));
        let (mut in_flight, mut fenced) =
            (commands.take_while(|command| self.client.submit(command).is_ok()).count(), 0);
        while in_flight > 0 {
            let ended =
                self.client.poll(|it| fenced += usize::from(verdict(it.outcome).map(is_duplicate) == Ok(false)));
            in_flight -= ended;
            if ended == 0 {
                self.client.wait(RETRY_PAUSE);
            }
        }
        fenced == probes.len()
    }

    /// Reads a mark by bisection; `None` if it was never raised. Cost: 65 round trips.
    pub(super) fn read(&mut self, mark: &Mark) -> Result<Option<u64>, String> {
        if !self.has_reached(mark, 0)? {
            return Ok(None);
        }
        let mut number = 0;
        for bit in (0..u64::BITS).rev() {
            number |= u64::from(self.has_reached(mark, number | 1 << bit)?) << bit;
        }
        Ok(Some(number))
    }

    /// Sends a command about floors, which answers the last slot of its group, until the slots are at their end.
    pub(super) fn send_to_each_group(&mut self, command: impl Fn(Slot) -> Encoded) -> Result<(), String> {
        let mut next = 0;
        while next < SLOT_COUNT {
            let read =
                |answer: Answer<'_>| if let Answer::Int(last) = answer { u16::try_from(last).ok() } else { None };
            let last = self.ask(&command(Slot(next)).command(), read)?;
            next = last.filter(|last| (next..SLOT_COUNT).contains(last)).ok_or("unexpected reply")? + 1;
        }
        Ok(())
    }

    fn is_duplicate(&mut self, command: &[u8]) -> Result<bool, String> {
        self.ask(&Command::decode(command).expect("it was encoded here"), is_duplicate)
    }

    fn ask<T>(&mut self, command: &Command<'_>, read: fn(Answer<'_>) -> T) -> Result<T, String> {
        let (started, mut is_reported) = (clock::now(), false);
        loop {
            self.client.submit(command).map_err(|error| error.to_string())?;
            let mut result = Err(String::new());
            // The client's request timeout bounds this wait.
            while self.client.poll(|completion| result = verdict(completion.outcome).map(read)) == 0 {
                self.client.wait(RETRY_PAUSE);
            }
            let Err(why) = result else { return result };
            let (why, waited) =
                (format!("cannot access the feed's position in the cluster: {why}"), clock::now().since(started));
            if (self.is_over)() || waited >= self.retry_for {
                return Err(why);
            }
            if waited >= STALL_REPORTED_AFTER && !std::mem::replace(&mut is_reported, true) {
                (self.notify)(Notice::Warning(&format!("{why}; retrying")));
            }
            std::thread::sleep(RETRY_PAUSE);
        }
    }
}

fn verdict(outcome: Outcome<'_>) -> Result<Answer<'_>, String> {
    match outcome {
        Outcome::Done { answer: Answer::Error(text), .. } if !is_fenced(text) => {
            Err(String::from_utf8_lossy(text).into_owned())
        }
        Outcome::Done { answer, .. } => Ok(answer),
        Outcome::Refused(refused) => Err(refused.text.to_owned()),
        Outcome::Unknown(cause) => Err(cause.to_string()),
        Outcome::Accepted { .. } | Outcome::Status { .. } => Err("unexpected reply".to_owned()),
    }
}

pub(super) fn is_duplicate(answer: Answer<'_>) -> bool {
    answer == Answer::Word(DUPLICATE.as_bytes())
}

pub(super) fn is_fenced(error: &[u8]) -> bool {
    error.starts_with(b"FENCED")
}

/// Encodes a command, with a source id if it is to be deduplicated.
fn encode(command: &Command<'_>, id: Option<&str>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_into(&mut bytes);
    match id {
        Some(id) => encode(&Carried { fence: None, request: Some(id.as_bytes()) }.around(&bytes), None),
        None => bytes,
    }
}

/// Returns a command without effect that tests whether the slot of `key` knows `id`.
pub(super) fn probe(key: &[u8], id: &str) -> Vec<u8> {
    let write = encode(&Command::new(Op::Persist, key), None);
    encode(&Carried { fence: Some(EntryId::START), request: Some(id.as_bytes()) }.around(&write), None)
}

/// Returns a source name that leaves room for any number in an id. Clusters store it, so it must never change.
pub(super) fn short_name(text: &str) -> String {
    let hash = Sha256::digest(text).into_iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(byte));
    format!("ingest-{hash:016x}")
}

/// How many probes are sent together.
const PROBES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ids_of_marks_are_stable() {
        assert_eq!(Mark::new("abc", "time").id(7), "ingest-ba7816bf8f01cfea.time#7");
    }

    #[test]
    fn the_engine_knows_a_shared_mark_by_its_name() {
        use quorate_engine::feature::UpgradeStage;
        use quorate_engine::machine::scope::Scope;
        let is_scoped =
            |mark: Mark| Scope::encode(mark.id(7).as_bytes(), Some("ann"), UpgradeStage::Finalized).is_some();
        assert_eq!([Mark::new("abc", "runs"), Mark::shared("abc", "runs")].map(is_scoped), [true, false]);
    }
}
