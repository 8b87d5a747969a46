//! The cluster's password in the core's state. [`passwords`](crate::control::types::passwords) has the rules.

use super::State;
use crate::base::ids::NodeId;
use crate::control::types::journal::Event;
use crate::control::types::operation::Outcome;
use crate::control::types::passwords::{Change, Passwords};

impl State {
    /// Returns the cluster's password and the key of its members.
    #[must_use]
    pub fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    /// Applies a change. If the password in force changes, an event names `key`.
    pub(super) fn change_password(
        &mut self,
        caller: NodeId,
        key: &str,
        change: Change,
        happened: &mut Vec<Event>,
    ) -> Outcome {
        let (is_from_client, before) = (matches!(change, Change::Set(_)), self.passwords.current().cloned());
        self.passwords.apply(caller, change);
        let version = self.passwords.revision();
        // Nodes confirm the index of the event, and the client's reply waits for that.
        if self.passwords.current() != before.as_ref() {
            happened.push(Event::Stored { key: key.to_owned(), version });
        }
        if is_from_client { Outcome::Stored { version } } else { Outcome::Reported }
    }
}
