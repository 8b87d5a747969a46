//! Entries and snapshots of the core's log.

use omnipaxos::storage::{self, Snapshot};
use serde::{Deserialize, Serialize};

use crate::base::feature::FeatureVersion;
use crate::control::state::{Applied, Birth, Command, State};

/// An entry in the core's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// Bootstraps the cluster. Appears only as the first entry.
    Birth(Birth),
    /// A command for the core's state machine.
    Command {
        /// The proposer's wall clock, in milliseconds since the Unix epoch. Informational only.
        at_ms: u64,
        /// The command to apply.
        command: Command,
    },
}

/// A snapshot of a range of the core's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Image {
    /// The state after a prefix of the log.
    State(Box<State>),
    /// Entries to apply on top of an earlier snapshot.
    Delta(Vec<Entry>),
}

impl storage::Entry for Entry {
    type Snapshot = Image;
}

impl Entry {
    /// Returns the version for which a store must be [marked](super::CoreStore::require) before it holds this entry, if any.
    #[must_use]
    pub fn required_version(&self) -> Option<FeatureVersion> {
        if let Self::Command { command: Command::Raise { version }, .. } = self { Some(*version) } else { None }
    }

    /// Applies the entry to `state`, which is `None` before bootstrap.
    ///
    /// # Panics
    /// If the log does not begin with the bootstrap entry.
    pub(super) fn apply(&self, state: &mut Option<State>) -> Applied {
        match (self, state) {
            (Self::Birth(birth), state @ None) => {
                *state = Some(State::new(birth.clone()));
                Applied::default()
            }
            // Only the leader of an empty log proposes this entry. Should there be a duplicate, the first one wins.
            (Self::Birth(_), Some(_)) => Applied::default(),
            (Self::Command { at_ms, command }, Some(state)) => state.apply_at(*at_ms, command),
            (Self::Command { command, .. }, None) => panic!("the log begins with the birth, not with {command:?}"),
        }
    }
}

impl Snapshot<Entry> for Image {
    fn create(entries: &[Entry]) -> Self {
        let Some(Entry::Birth(_)) = entries.first() else { return Self::Delta(entries.to_vec()) };
        let mut state = None;
        entries.iter().for_each(|entry| drop(entry.apply(&mut state)));
        Self::State(Box::new(state.expect("it begins with the birth")))
    }

    fn merge(&mut self, delta: Self) {
        *self = match (core::mem::replace(self, Self::Delta(Vec::new())), delta) {
            (_, newer @ Self::State(_)) => newer,
            (Self::State(state), Self::Delta(entries)) => {
                let mut state = Some(*state);
                entries.iter().for_each(|entry| drop(entry.apply(&mut state)));
                Self::State(Box::new(state.expect("it was there before")))
            }
            (Self::Delta(mut entries), Self::Delta(more)) => {
                entries.extend(more);
                Self::create(&entries)
            }
        };
    }

    fn use_snapshots() -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::NodeId;
    use crate::base::slots::SlotMap;

    fn log() -> Vec<Entry> {
        let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
        let slots = SlotMap::new(2).expect("in range");
        let register = |node: &NodeId| Entry::Command {
            at_ms: 5,
            command: Command::Register { node: *node, nonce: 7, is_cache: false },
        };
        let replicas: Vec<Entry> = nodes.iter().map(register).collect();
        let birth = Birth { slots, nodes, replicas: 3, write_quorum: 2 };
        core::iter::once(Entry::Birth(birth)).chain(replicas).collect()
    }

    #[test]
    fn wherever_the_log_is_cut_the_images_of_its_parts_make_that_of_the_whole() {
        let log = log();
        let whole = Image::create(&log);
        assert!(matches!(&whole, Image::State(state) if state.groups().len() == 2));
        for first in 0..=log.len() {
            for second in first..=log.len() {
                let mut image = Image::create(&log[..first]);
                image.merge(Image::create(&log[first..second]));
                image.merge(Image::create(&log[second..]));
                assert_eq!(image, whole, "{first}, {second}");
            }
        }
    }

    #[test]
    fn an_image_that_travels_comes_out_the_same() {
        let image = Image::create(&log());
        let text = serde_json::to_string(&image).expect("plain data");
        assert_eq!(serde_json::from_str::<Image>(&text).expect("as written"), image);
    }

    #[test]
    fn a_state_whose_parts_do_not_fit_together_is_refused() {
        let text = serde_json::to_string(&Image::create(&log())).expect("plain data");
        for (right, wrong) in [
            (r#""next":2"#, r#""next":1"#),
            (r#""write_quorum":2"#, r#""write_quorum":4"#),
            (r#""leader":1"#, r#""leader":9"#),
            (r#""last_incarnation":3"#, r#""last_incarnation":2"#),
            (r#""slots":2"#, r#""slots":0"#),
            (r#""slots":2"#, r#""slots":3"#),
            (r#""slots":[0,8191]"#, r#""slots":[8191,0]"#),
            (r#""slots":[0,8191]"#, r#""slots":[0,8190]"#),
        ] {
            assert!(text.contains(right), "{right} in {text}");
            assert!(serde_json::from_str::<Image>(&text.replacen(right, wrong, 1)).is_err(), "{wrong}");
        }
    }
}
