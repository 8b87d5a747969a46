//! Reads of change streams and of the feed: carries their queries between replicas, and answers them from the logs of this node.
//!
//! [`Route`] decides which replica answers.

use quorate_engine::changes::Untold;
use quorate_engine::feed::{self, Finding, Hop, Query, Route};
use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::router::Effect;
use quorate_engine::serving::{Code, Failed, Host, Response};

use super::front::Front;
use super::origin::{Origin, Shard};
use super::subscriptions::streams;

/// The kinds of these queries between nodes. They are part of the protocol.
pub(super) const CHANGES: u8 = 0;
pub(super) const FEED: u8 = 2;
/// One of those for a third node: that node (2 bytes, little-endian), the kind, and the query.
pub(super) const RELAYED: u8 = 3;

/// A query about the log of one group.
pub(super) struct LogQuery<'a> {
    pub(super) origin: Origin,
    pub(super) group: GroupId,
    /// How often it may still be passed on; `None` at the node of its client.
    pub(super) hops: Option<u8>,
    pub(super) bytes: &'a [u8],
}

/// Passes a [`RELAYED`] query to its node, over this node's own link.
pub(super) fn relay(shard: &mut Shard, front: &mut Front, origin: Origin, (group, bytes): (GroupId, &[u8])) {
    let failed = match (shard.check_informed(group), bytes) {
        (Err(failed), _) => failed,
        (Ok(()), [low, high, kind @ (CHANGES | FEED), query @ ..]) => {
            let node = NodeId(u16::from_le_bytes([*low, *high]));
            return shard.ask_node(front, origin, (node, group), (*kind, query));
        }
        (Ok(()), _) => Failed::refused(Code::NotBuilt, "ERR malformed relayed query"),
    };
    Host::respond(front, origin, Effect::None, &Response::Failed(failed));
}

impl LogQuery<'_> {
    pub(super) fn read_changes(&self, shard: &mut Shard, front: &mut Front) {
        let read = |is_current| streams::read(shard, (self.group, is_current), self.bytes);
        let hop = self.resolve((shard, front), None, read);
        self.perform(shard, front, CHANGES, hop);
    }

    pub(super) fn read_feed(&self, shard: &mut Shard, front: &mut Front) {
        let hop = match Query::decode(self.bytes) {
            Some(query) => {
                self.resolve((shard, front), Some(&query), |is_current| self.page(shard, &query, is_current))
            }
            None => Hop::Reply(Err(Failed::refused(Code::NotBuilt, "ERR malformed feed query"))),
        };
        self.perform(shard, front, FEED, hop);
    }

    fn page(&self, shard: &Shard, query: &Query, is_current: bool) -> Finding {
        let (group, table) = (self.group, shard.table());
        let has_log = table.is_member(group) || table.is_retired(group);
        let page =
            if has_log { feed::answer(shard.engine(), table, group, query) } else { Err(Untold::NotHere { group }) };
        match page.map(|page| if is_current { Some(page) } else { page.unconfirmed(query) }) {
            Ok(Some(page)) => {
                let mut answer = Vec::new();
                AnswerSink::into(&mut answer).bulk(&page.encode());
                if page.is_final() { Finding::Final(answer) } else { Finding::Loss(Ok(answer)) }
            }
            Ok(None) => Finding::Unconfirmed,
            Err(untold) => Finding::Failure(streams::refusal(shard, group, untold)),
        }
    }

    fn resolve(
        &self,
        (shard, front): (&Shard, &Front),
        query: Option<&Query>,
        read: impl FnOnce(bool) -> Finding,
    ) -> Hop {
        if let Err(failed) = shard.check_informed(self.group) {
            return Hop::Reply(Err(failed));
        }
        let route = Route {
            engine: shard.engine(),
            table: shard.table(),
            contacts: &front.subscriptions.contacts,
            now: front.env.now,
            group: self.group,
            hops: self.hops,
            prefers_leader: query.is_some_and(Query::prefers_leader),
            is_linked: &|node| front.link_to(node, self.group).is_some(),
            is_down: &|node| front.env.shared.exchange.nodes().get(&node).is_some_and(|known| !known.is_up),
        };
        route.resolve(&|node| self.relay_to(front, node).is_some(), read)
    }

    fn relay_to(&self, front: &Front, node: NodeId) -> Option<NodeId> {
        front.subscriptions.relays.choose(node, |other| front.link_to(other, self.group).is_some())
    }

    fn perform(&self, shard: &mut Shard, front: &mut Front, kind: u8, hop: Hop) {
        match hop {
            Hop::Ask(node, hops) => {
                let hops = u8::try_from(hops).unwrap_or(u8::MAX);
                if let Some(relay) = self.relay_to(front, node) {
                    let [low, high] = node.0.to_le_bytes();
                    let query = [[low, high, kind, hops].as_slice(), self.bytes].concat();
                    shard.ask_node(front, self.origin, (relay, self.group), (RELAYED, &query));
                } else {
                    shard.ask_node(front, self.origin, (node, self.group), (kind, &[&[hops], self.bytes].concat()));
                }
            }
            Hop::Reply(Ok(answer)) => Host::respond(front, self.origin, Effect::None, &Response::of_node(&answer)),
            Hop::Reply(Err(failed)) => Host::respond(front, self.origin, Effect::None, &Response::Failed(failed)),
        }
    }
}
