//! Adds a read-only key and a key whose row expires to some read-through seeds. Leaders write both, and nobody awaits the replies.
//!
//! The read-only row must never change. The other must have a deadline exactly if its `SET` had one, however often it is reloaded.

use fastrand::Rng;

use crate::engine::Engine;
use crate::machine::command::{Command, Flags, Op, push_item};
use crate::machine::keys::stored::{Stored, StoredValue};
use crate::testing::database::Database;
use crate::testing::sim::plan::{MS, Plan};

const FOREIGN: &[u8] = b"foreign";
const BRIEF: &[u8] = b"brief";

#[derive(Debug)]
pub(super) struct RowRules {
    read_only: Vec<u8>,
    expiring: Vec<u8>,
    rng: Rng,
}

impl RowRules {
    pub(super) fn new(plan: &Plan, seed: u64) -> Option<Self> {
        let mut rng = Rng::with_seed(seed ^ 0x10ad_0002);
        let [read_only, expiring] = ["view0", "session0"].map(|name| plan.names.key(name).into_bytes());
        (rng.u8(..3) == 0).then_some(Self { read_only, expiring, rng })
    }

    pub(super) fn keys(&self) -> [Vec<u8>; 2] {
        [self.read_only.clone(), self.expiring.clone()]
    }

    pub(super) fn configure(&self, engine: &mut Engine) {
        let [read_only, expiring] = self.keys();
        engine.set_read_only_keys(move |key| key == read_only.as_slice());
        engine.set_expiring_rows(move |key| key == expiring.as_slice());
    }

    pub(super) fn fill(&self, database: &mut Database) {
        database.put(&self.read_only, StoredValue::Text(FOREIGN.to_vec()));
    }

    /// Sometimes returns a key and an encoded write to it.
    pub(super) fn next_write(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        let key = if self.rng.bool() { &self.read_only } else { &self.expiring };
        let (mut list, mut bytes) = (Vec::new(), Vec::new());
        push_item(&mut list, key);
        let (set, time) = (Command::new(Op::Set, key), self.rng.u64(1..60 * MS).cast_signed());
        let command = match self.rng.u8(..16) {
            0 => Command { value: &list, ..Command::new(Op::Delete, b"") },
            1 => Command { value: b"lasting", ..set },
            2 => Command { value: BRIEF, flags: Flags::TTL, time, ..set },
            // These two load the row.
            3 if *key == self.read_only => Command { flags: Flags::TTL, time, ..Command::new(Op::Expire, key) },
            3 => Command::new(Op::Append, key),
            _ => return None,
        };
        command.encode_into(&mut bytes);
        Some((key.clone(), bytes))
    }

    /// Returns the time to live of a loaded row, by a clock that is unrelated to the leader's.
    pub(super) fn ttl_ns(&mut self, key: &[u8], row: Option<&Stored>) -> Option<i64> {
        row.filter(|_| key == self.expiring.as_slice())?.ends_at_ns?;
        Some(self.rng.i64(-10..30) * MS.cast_signed())
    }

    pub(super) fn check(&self, database: &Database) {
        let has = |row: &Stored, text: &[u8]| row.value == StoredValue::Text(text.to_vec());
        let row = database.row(&self.read_only);
        assert!(row.is_some_and(|row| has(row, FOREIGN) && row.ends_at_ns.is_none()), "the read-only row is {row:?}");
        if let Some(row) = database.row(&self.expiring) {
            assert_eq!(row.ends_at_ns.is_some(), has(row, BRIEF), "the expiring row is {row:?}");
        }
    }
}
