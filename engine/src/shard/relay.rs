//! Brings the changes of groups that a node does not hold to its subscribers.
//!
//! ```text
//!  subscriber's shard                          leader's shard
//!    │ ── watch group 7 after entry 40 ──────────▶ │   repeated, as a lease
//!    │ ◀─ changes after 40, through 43 ─────────── │   as they commit, and empty in reply to each watch
//! ```
//!
//! A shard has one position per group, wherever the changes come from. It keeps that position when the leader changes, and when
//! its node gains or loses a replica. Only keys and event names travel.
//!
//! The same protocol carries the [pub/sub messages](messages) of committed entries.
//!
//! # Invariants
//! The changes of a key are reported in log order, each once. If entries are skipped, a `reset` of their group is reported first.
//! The changes of a retired group precede those of its successors.

mod changes;
mod messages;
mod path;
mod subscription;
mod watchers;
mod watches;

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::Host;
use crate::base::ids::{Epoch, GroupId, LogIndex};
use crate::machine::command::push_item;
use crate::machine::extension::routing::Kind;
use crate::machine::publication::Publication;

pub(super) use changes::Changes;
pub(super) use messages::MessageRelay;
pub(super) use watchers::Watchers;
pub(super) use watches::Watches;

/// How often a watch is repeated.
const RENEW_EVERY: Duration = Duration::from_millis(500);
/// How long subscribers wait for the first replies. A group that replies later is reset.
const BEGIN_WITHIN: Duration = Duration::from_secs(1);
/// How long the successors of a retired group wait for its last changes.
const END_WITHIN: Duration = Duration::from_secs(2);
/// How soon a request without a reply is repeated.
const RETRY_EVERY: Duration = Duration::from_millis(50);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    Watch(Vec<Request>),
    Changes(Vec<Batch<Item>>),
    WatchMessages(Vec<Request>),
    Publications(Vec<Batch<Publication>>),
    /// Carries one of the last two around a cut link.
    Detour(path::Detour),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Request {
    group: GroupId,
    /// A request with the number of the previous one only renews it.
    number: u64,
    start: Start,
}

/// Where a watch begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Start {
    /// With the next commit.
    Now,
    /// With the first entry of a successor.
    Beginning,
    After(LogIndex),
    /// The same as `Now`. A node of feature version 6 sends it for a subscription that began while it was starting.
    Upgrade,
}

/// The changes or messages of a range of entries.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Batch<T> {
    group: GroupId,
    number: u64,
    /// What it continues: the request's start, or the previous batch.
    start: Start,
    /// Inclusive.
    last: LogIndex,
    /// `None` if they are no longer known.
    items: Option<Vec<T>>,
    /// Whether the group is retired and has no more.
    is_final: bool,
}

/// A [`Changed`](super::Changed) of a known group.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Item {
    entry: (Epoch, LogIndex),
    slots: [u16; 2],
    #[serde(with = "serde_bytes")]
    key: Option<Vec<u8>>,
    event: String,
}

impl Message {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data")
    }

    fn send<O, H: Host<O>>(&self, host: &mut H, link: H::Link) {
        let mut value = Vec::new();
        push_item(&mut value, &self.encode());
        host.send_query(link, &Kind::Relay.command(0, &value));
    }
}

/// The items for each connection.
struct Outgoing<L, T>(Vec<(L, Vec<T>)>);

impl<L: Copy + Eq, T> Outgoing<L, T> {
    fn push(&mut self, link: L, item: T) {
        match self.0.iter_mut().find(|(known, _)| *known == link) {
            Some((_, items)) => items.push(item),
            None => self.0.push((link, vec![item])),
        }
    }

    fn send<O>(self, host: &mut impl Host<O, Link = L>, message: fn(Vec<T>) -> Message) {
        self.0.into_iter().for_each(|(link, items)| message(items).send(host, link));
    }
}
