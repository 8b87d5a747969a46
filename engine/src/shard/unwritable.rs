//! Refuses the writes that the database could never store, so that none is acknowledged and then set aside for good.
//!
//! The host names the keys, from what its own node has found out. Writes that change no row still run.

use super::sink::Wanted;
use crate::machine::collections;
use crate::machine::command::{Change, Command};
use crate::machine::read_through::{changes_only_copy, expires_at_once};

/// Sets of keys whose rows cannot be written, each with the error that a write gets.
#[derive(Clone, Debug, Default)]
pub struct Unwritable(Vec<(Wanted, String)>);

impl Unwritable {
    /// How the error begins.
    pub const ERROR: &str = "ERR this attempt had no effect, because the database cannot store this key";

    /// Adds keys, and says why the database cannot store them.
    pub fn add(&mut self, keys: Wanted, why: &str) {
        self.0.push((keys, format!("{}: {why}", Self::ERROR)));
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the error for a command that would change the row of such a key, if `is_stored` accepts that key. The writes of an
    /// evaluated request are not known yet, and must be passed one by one.
    pub(super) fn refusal(&self, command: &Command<'_>, is_stored: impl Fn(&[u8]) -> bool) -> Option<&str> {
        let mut refusal = None;
        if !self.is_empty() {
            command.executed().for_each_leaf(&mut |leaf| {
                let keeps_row = changes_only_copy(leaf) && !expires_at_once(leaf);
                if keeps_row || leaf.is_evaluated() || collections::writes_collection(leaf) {
                    return;
                }
                leaf.changes(|change| {
                    if let Change::Key(key) = change
                        && let Some((_, text)) = self.0.iter().find(|(keys, _)| keys.has(key) && is_stored(key))
                    {
                        refusal = Some(text.as_str());
                    }
                });
            });
        }
        refusal
    }
}
