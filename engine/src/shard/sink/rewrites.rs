//! The exceptions to the rule that a database writes only the columns that commands have changed.
//!
//! # Bounds
//! [`POSTPONED_MAX`] postponed keys, the keys of lost writes that are in the log, and some pinned keys.

use std::collections::{BTreeMap, BTreeSet};

use super::{Guard, Refused, Row};
use crate::base::ids::LogIndex;

/// A host retries no more refused rows than this.
const POSTPONED_MAX: usize = 64 << 10;

/// Where a row is written although its key has not changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rewrite {
    /// Nowhere.
    #[default]
    None,
    /// In the tables that have not had a full copy under its map or read-through pattern.
    NewTables,
    /// Everywhere.
    All,
}

/// The rewrite of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Due {
    pub(super) rewrite: Rewrite,
    /// The entry whose write the database seems to lack, if that is the cause.
    lost: Option<LogIndex>,
}

impl From<Rewrite> for Due {
    fn from(rewrite: Rewrite) -> Self {
        Self { rewrite, lost: None }
    }
}

/// The rewrites that are due in one group.
#[derive(Debug, Default)]
pub(super) struct Rewrites {
    /// What an operator has asked for.
    ordered: Rewrite,
    keys: BTreeMap<Box<[u8]>, Due>,
}

impl Rewrites {
    /// Sets the rewrite of all keys but read-through ones.
    pub(super) fn order(&mut self, rewrite: Rewrite) {
        self.ordered = rewrite;
    }

    /// Records a write to a read-through key that no pin accounts for.
    pub(super) fn record_lost(&mut self, key: &[u8], entry: LogIndex) {
        self.keys.insert(key.into(), Due { rewrite: Rewrite::All, lost: Some(entry) });
    }

    /// Records a read-through key that may be from before its pattern.
    pub(super) fn record_unstored(&mut self, key: &[u8]) {
        self.keys.entry(key.into()).or_insert(Rewrite::NewTables.into());
    }

    /// Forgets the writes that were not lost after all.
    pub(super) fn on_claimed(&mut self, mark: LogIndex) {
        self.keys.retain(|_, due| due.lost.is_none_or(|entry| entry > mark));
    }

    /// Keeps the rewrite of a key for a later batch.
    pub(super) fn postpone(&mut self, key: &[u8], rewrite: Rewrite) {
        if rewrite != Rewrite::None && self.keys.len() < POSTPONED_MAX {
            let earlier = self.keys.get(key).map_or(Rewrite::None, |due| due.rewrite);
            self.keys.insert(key.into(), rewrite.max(earlier).into());
        }
    }

    /// Adds the rewrites of a batch to its guard.
    pub(super) fn fill(&self, guard: &mut Guard, rows: &[Row]) {
        guard.rewrite = self.ordered.max(if guard.previous.is_none() { Rewrite::NewTables } else { Rewrite::None });
        let due = rows.iter().filter_map(|row| self.keys.get_key_value(&row.key[..]));
        guard.rewrites = due.map(|(key, due)| (key.clone(), *due)).collect();
    }

    /// Ends the rewrites of a batch, except those of its refused rows.
    pub(super) fn on_written(&mut self, guard: &Guard, refused: &[Refused]) {
        let refused: BTreeSet<&[u8]> = refused.iter().map(|row| &row.key[..]).collect();
        for (key, due) in &guard.rewrites {
            if self.keys.get(key) == Some(due) && !refused.contains(&**key) {
                self.keys.remove(key);
            }
        }
        refused.into_iter().for_each(|key| self.postpone(key, guard.rewrite(key)));
    }

    /// Forgets a key that has left memory.
    pub(super) fn forget(&mut self, key: &[u8]) {
        self.keys.remove(key);
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }
}
