//! The unapplied writes that an emit entry must wait for, because they may change the type or the last id of its stream.
//!
//! # Bounds
//! Each entry is read at most once, and only while there are events. The wait ends, as later writes to the stream are queued.

use std::collections::VecDeque;

use crate::base::ids::LogIndex;
use crate::machine::command::Command;
use crate::machine::custom::is_emit;
use crate::machine::keys::kv::digest_of_key;
use crate::protocol::entry::EntryKind;
use crate::storage::replica::Replica;
use crate::util::sync::pool::Pool;

#[derive(Debug, Default, Hash)]
pub(super) struct Rivals {
    scanned: LogIndex,
    /// With the digest of a key, in log order.
    writes: VecDeque<(LogIndex, u64)>,
}

impl Rivals {
    pub(super) const EMPTY: Self = Self { scanned: LogIndex(0), writes: VecDeque::new() };

    pub(super) fn scan(&mut self, replica: &Replica, pool: &Pool) {
        let applied = replica.applied.index;
        while self.writes.pop_front_if(|(index, _)| *index <= applied).is_some() {}
        let scanned = core::mem::replace(&mut self.scanned, replica.log.last());
        replica.visit_from(pool, scanned.max(applied).next(), |entry| {
            if entry.kind() == EntryKind::Command
                && let Ok(write) = Command::decode(entry.body())
                && !is_emit(&write)
            {
                let record = |key: &[u8]| self.writes.push_back((entry.id().index, digest_of_key(key)));
                replica.state.visit_contested_keys(entry.slot(), &write, record);
            }
        });
    }

    pub(super) fn contest(&self, emit: &Command<'_>) -> bool {
        let mut streams = itertools::Itertools::dedup(emit.nested().map(|add| add.key));
        !self.writes.is_empty() && streams.any(|stream| self.contest_stream(stream))
    }

    pub(super) fn contest_stream(&self, stream: &[u8]) -> bool {
        let stream = digest_of_key(stream);
        self.writes.iter().any(|(_, key)| *key == stream)
    }
}
