//! The cluster's password in the core's state. [`passwords`](crate::control::passwords) has the rules.

use super::State;
use crate::base::feature::FeatureVersion;
use crate::base::ids::NodeId;
use crate::control::journal::Event;
use crate::control::operation::{Decision, Outcome};
use crate::control::passwords::{CHANGE_KEY, Change, Passwords};

impl State {
    /// Returns the cluster's password and the key of its members.
    #[doc(hidden)]
    #[must_use]
    pub fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    /// Applies `decision`, if it is a [`Change`].
    pub(super) fn try_change_password(
        &mut self,
        caller: NodeId,
        decision: &Decision,
        happened: &mut Vec<Event>,
    ) -> Option<Outcome> {
        let Decision::Set { key, value, .. } = decision else { return None };
        if key != CHANGE_KEY || self.feature_version < FeatureVersion::V7 {
            return None;
        }
        let change = serde_json::from_slice(value).ok()?;
        let (is_from_client, before) = (matches!(change, Change::Set(_)), self.passwords.current().cloned());
        self.passwords.apply(caller, change);
        let version = self.passwords.revision();
        // Nodes confirm the index of the event, and the client's reply waits for that.
        if self.passwords.current() != before.as_ref() {
            happened.push(Event::Stored { key: key.clone(), version });
        }
        Some(if is_from_client { Outcome::Stored { version } } else { Outcome::Reported })
    }
}
