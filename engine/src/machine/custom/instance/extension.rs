//! The state that an instance has gained with feature version 5.

use serde::{Deserialize, Serialize};

/// It follows the other fields in a snapshot, and is part of an audit. The order of its fields is part of both formats.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Extension {}

impl Extension {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() { Some(Self::default()) } else { postcard::from_bytes(bytes).ok() }
    }

    /// The default adds nothing, so that older releases agree on the instances that they can run.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        if *self != Self::default() {
            out.extend(postcard::to_allocvec(self).expect("plain data"));
        }
    }
}
