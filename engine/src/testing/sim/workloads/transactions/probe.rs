//! One watch of a missing key that no other client writes, so that the right verdict is known.

use fastrand::Rng;

use crate::base::ids::EntryId;
use crate::machine::answer::Answer;
use crate::machine::command::{Command, Op};
use crate::machine::extension::Encoded;
use crate::machine::extension::transaction::Transaction;
use crate::machine::keys::history::bucket;
use crate::machine::keys::kv::digest_of_key;
use crate::machine::watches::{self, WatchList};

pub(super) const SURVIVED: &str = "a watch of a missing key outlived its epoch";

#[derive(Debug)]
pub(super) struct Probe {
    key: String,
    /// Its deletion looks like that of `key` to a replica without the watch.
    neighbour: String,
    is_registered: bool,
    is_changed: bool,
    seen: EntryId,
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Watch,
    /// Creates and deletes the neighbour, and deletes the key in vain.
    Disturb,
    /// Creates and deletes the key.
    Change,
    Execute,
    Release,
}

impl Probe {
    pub(super) fn new(key: String) -> Self {
        let bucket_of = |key: &str| bucket(digest_of_key(key.as_bytes()));
        let neighbour =
            (0..u32::MAX).map(|number| format!("{key}.{number}")).find(|it| bucket_of(it) == bucket_of(&key));
        let (neighbour, seen) = (neighbour.expect("there are few buckets"), EntryId::START);
        Self { key, neighbour, is_registered: false, is_changed: false, seen, step: Step::Watch }
    }

    pub(super) fn is_watching(&self) -> bool {
        self.step != Step::Watch
    }

    pub(super) fn next(&self) -> Encoded {
        let (key, neighbour, mut transaction) =
            (self.key.as_bytes(), self.neighbour.as_bytes(), Transaction::default());
        match self.step {
            Step::Watch => return watches::request([key]),
            Step::Release => return WatchList::default().with([key], self.seen).release(),
            Step::Disturb | Step::Change => {
                let created = if self.step == Step::Change { key } else { neighbour };
                transaction.push(&Command { value: b"1", ..Command::new(Op::Set, created) });
                transaction.push(&Command::new(Op::GetDelete, key));
            }
            Step::Execute => transaction.watch(key, self.seen),
        }
        transaction.push(&Command::new(Op::GetDelete, neighbour));
        transaction.build()
    }

    /// Handles a reply; returns the coverage point that it reaches.
    ///
    /// # Panics
    /// If the verdict is wrong.
    pub(super) fn hear(&mut self, id: EntryId, answer: &[u8], rng: &mut Rng) -> Option<&'static str> {
        match self.step {
            Step::Watch => {
                let registered = watches::registered_at(answer);
                (self.seen, self.is_registered, self.is_changed) =
                    (registered.unwrap_or(id), registered.is_some(), false);
                self.step = Step::Disturb;
            }
            Step::Disturb | Step::Change => {
                self.is_changed |= self.step == Step::Change;
                self.step = match rng.u8(..12) {
                    0 => Step::Change,
                    1..4 => Step::Execute,
                    _ => Step::Disturb,
                };
            }
            Step::Execute => {
                let is_aborted = matches!(Answer::read(answer), Some((Answer::Nil, _)));
                if self.is_changed || self.is_registered {
                    assert_eq!(is_aborted, self.is_changed, "wrong verdict at {id} on {self:?}");
                }
                self.step = if self.is_registered { Step::Release } else { Step::Watch };
                return (!is_aborted && id.epoch > self.seen.epoch).then_some(SURVIVED);
            }
            Step::Release => self.step = Step::Watch,
        }
        None
    }
}
