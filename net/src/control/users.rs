//! Sends the users in the core's state to all nodes.

use quorate_engine::control::core::Core;
use quorate_engine::control::state::State;

use super::Control;
use super::telling::roster_words;
use super::words::FromCore;
use crate::cpu::commands::CATALOG;

/// What a core node has last sent.
#[derive(Debug, Default)]
pub(super) struct SentUsers {
    /// The index of the core's next event at the last comparison. Every change of a user records an event.
    index: u64,
    /// The number of users and their highest version: no change leaves both as they were.
    fingerprint: (usize, u64),
}

impl Control {
    pub(super) fn send_changed_users(&mut self) {
        let state = self.core().and_then(Core::state);
        let Some(state) = state.filter(|state| state.journal().next() != self.sent_users.index) else { return };
        let versions = state.keyspace().users().map(|(_, stored)| stored.version);
        let fingerprint = versions.fold((0, 0), |(count, highest), version| (count + 1, version.max(highest)));
        let sent = SentUsers { index: state.journal().next(), fingerprint };
        let words = (sent.fingerprint != self.sent_users.fingerprint).then(|| roster_words(state));
        self.sent_users = sent;
        if let Some(words @ FromCore::Roster { users: Some((index, rules)), .. }) = &words {
            self.say_to_all(words);
            self.hear_users(*index, rules);
        }
    }

    pub(super) fn hear_users(&self, index: u64, rules: &[(String, String)]) {
        self.shared.users.record(index, rules, &CATALOG);
        self.shared.exchange.wake_cpus();
    }
}

pub(super) fn rules_of(state: &State) -> Vec<(String, String)> {
    let users = state.keyspace().users();
    users.map(|(name, stored)| (name.to_owned(), String::from_utf8_lossy(&stored.value).into())).collect()
}
