//! Which keys the database gets, and what a write to them waits for.

use quorate_engine::machine::command::{Change, Command};
use quorate_engine::machine::extension::Extension;
use quorate_engine::machine::extension::transaction::watches;
use quorate_engine::sink::Wanted;

use crate::config::{SinkMode, SinkSettings};
use crate::protocol::resp::glob::matches_any;

/// Maps keys to sink modes by the configured patterns.
#[derive(Debug)]
pub(super) struct Keyspaces {
    pub(super) wanted: Wanted,
    /// Of keys that no pattern of `stricter` matches.
    mode: SinkMode,
    /// The strictest first.
    stricter: Vec<(SinkMode, Vec<String>)>,
}

/// A write names keys that are `sync` and others. It would take effect late for all of them, and later writes to the others would overtake it.
#[derive(Debug)]
pub(super) struct Mixed;

impl Keyspaces {
    pub(super) fn new(settings: &SinkSettings) -> Self {
        let wanted = match settings.keys.clone() {
            None => Wanted::all(),
            Some(patterns) => Wanted::new(move |key| matches_any(&patterns, key)),
        };
        Self { wanted, mode: settings.mode, stricter: settings.stricter.clone() }
    }

    /// Returns the strictest mode that any key has.
    pub(super) fn strictest(&self) -> SinkMode {
        self.stricter.first().map_or(self.mode, |(mode, _)| *mode)
    }

    /// Returns the strictest mode of the keys that a command may change; `None` if the database gets none of them.
    pub(super) fn mode_of(&self, command: &Command<'_>) -> Result<Option<SinkMode>, Mixed> {
        let (mut strictest, mut has_others) = (None, false);
        command.changes(|change| {
            let mode = match change {
                Change::Key(key) => self.mode_of_key(key),
                Change::Slot | Change::Group => Some(self.strictest()),
            };
            strictest = strictest.max(mode);
            has_others |= mode != Some(SinkMode::Sync);
        });
        // Only writes to sync keys queue behind a transaction that waits for the database.
        has_others |= watches(command).any(|(key, _)| self.mode_of_key(key) != Some(SinkMode::Sync));
        if has_others && strictest == Some(SinkMode::Sync) { Err(Mixed) } else { Ok(strictest) }
    }

    /// Whether a command stores a write to sync keys for later, when the database could no longer refuse it.
    pub(super) fn defers_sync_write(&self, command: &Command<'_>) -> bool {
        let mut deferred =
            Extension::of(&command.executed()).filter(Extension::defers).into_iter().flat_map(|of| of.commands());
        deferred.any(|write| !matches!(self.mode_of(&write), Ok(mode) if mode != Some(SinkMode::Sync)))
    }

    fn mode_of_key(&self, key: &[u8]) -> Option<SinkMode> {
        let stricter = self.stricter.iter().find(|(_, patterns)| matches_any(patterns, key));
        stricter.map(|(mode, _)| *mode).or_else(|| self.wanted.has(key).then_some(self.mode))
    }
}
