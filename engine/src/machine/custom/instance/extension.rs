//! The optional state of an instance, which is encoded behind its head.

use serde::{Deserialize, Serialize};

use super::repair::Repair;
use crate::machine::custom::journal::Journal;
use crate::machine::custom::lease_watches::LeaseWatches;
use crate::machine::custom::outbox::Outbox;
use crate::machine::custom::timers::Timers;
use crate::machine::custom::wall_time::WallTime;

/// It follows the other fields in a snapshot, and is part of an audit. The order of its fields is part of both formats.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Extension {
    /// Encoded last, because an audit takes only the digest of its timers.
    #[serde(skip)]
    pub(super) wall: WallTime,
    /// Follows `wall`, and is not audited.
    #[serde(skip)]
    pub(super) repair: Option<Box<Repair>>,
    pub(super) leases: LeaseWatches,
    pub(super) outbox: Outbox,
    pub(super) journal: Option<Box<Journal>>,
}

impl Extension {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        let (others, seen_ns, timers, repair): (Self, u64, Timers, _) = postcard::from_bytes(bytes).ok()?;
        Some(Self { wall: WallTime::new(seen_ns, timers), repair, ..others })
    }

    /// The default adds nothing, so that older releases agree on the instances that they can run. `timers` stand for its own.
    pub(super) fn encode(&self, timers: &Timers, out: &mut Vec<u8>) {
        if *self != Self::default() {
            out.extend(postcard::to_vec(&(self, self.wall.seen_ns(), timers, &self.repair)).expect("plain data"));
        }
    }

    /// As [`Extension::encode`], for an audit.
    pub(super) fn encode_audited(&self, out: &mut Vec<u8>) {
        let encode = |it: &Self| postcard::to_vec(&(it, it.wall.timers.digest())).expect("plain data");
        let bytes = encode(self);
        if bytes != encode(&Self::default()) {
            out.extend(bytes);
        }
    }
}
