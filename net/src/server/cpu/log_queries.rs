//! Reads of change streams and of the feed: sends their queries to replicas, and answers them from the logs of this node.
//!
//! A query that this node cannot answer goes round the other members of its group. The log of a new member begins at its
//! snapshot, so a reader gets a `reset` only if no member can continue.

use quorate_engine::changes::{State, Untold};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::feed::{self, Page, Query};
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

/// A query about the log of one group.
pub(super) struct LogQuery<'a> {
    pub(super) origin: Origin,
    pub(super) group: GroupId,
    /// How often it may still be passed on; `None` at the node of its client.
    pub(super) hops: Option<u8>,
    pub(super) bytes: &'a [u8],
}

impl LogQuery<'_> {
    pub(super) fn read_changes(&self, shard: &mut Shard, front: &mut Front) {
        if !self.is_current(shard) && self.pass_on(shard, front, CHANGES, Return::No) {
            return;
        }
        let mut answer = Vec::new();
        let read = streams::read(shard, self.group, self.bytes, &mut answer);
        let is_final = matches!(read, Ok(State::AtEnd | State::BrokenOff));
        self.finish(shard, front, (CHANGES, is_final), read.map(|_| answer));
    }

    pub(super) fn read_feed(&self, shard: &mut Shard, front: &mut Front) {
        let (group, Some(query)) = (self.group, Query::decode(self.bytes)) else {
            return self.respond(front, Err(Failed::refused(Code::NotBuilt, "ERR malformed feed query")));
        };
        let leader = shard.table().leader(group).filter(|_| self.hops.is_none() && query.prefers_leader());
        if let Some(leader) = leader.filter(|leader| self.reaches(front, *leader)) {
            let members = shard.table().active(group).map_or(0, |config| config.members.len());
            return self.send(shard, front, (FEED, leader), members);
        } else if !self.is_current(shard) && self.pass_on(shard, front, FEED, Return::No) {
            return;
        }
        let page = shard.check_informed(group).and_then(|()| {
            let page = self.is_current(shard).then(|| feed::answer(shard.engine(), shard.table(), group, &query));
            page.unwrap_or(Err(Untold::NotHere { group })).map_err(|untold| streams::refusal(shard, group, untold))
        });
        let is_final = page.as_ref().is_ok_and(Page::is_final);
        let answer = page.map(|page| {
            let mut answer = Vec::new();
            AnswerSink::into(&mut answer).bulk(&page.encode());
            answer
        });
        self.finish(shard, front, (FEED, is_final), answer);
    }

    /// Whether this node's log is to be read. That of a former member has stopped growing.
    fn is_current(&self, shard: &Shard) -> bool {
        shard.table().is_member(self.group) || shard.table().is_retired(self.group)
    }

    /// Responds with the local answer, unless another member may have a better one.
    fn finish(
        &self,
        shard: &mut Shard,
        front: &mut Front,
        (kind, is_final): (u8, bool),
        answer: Result<Vec<u8>, Failed>,
    ) {
        let comes_back = if answer.is_ok() { Return::Yes } else { Return::No };
        if is_final || !self.is_current(shard) || !self.pass_on(shard, front, kind, comes_back) {
            self.respond(front, answer);
        }
    }

    /// Sends the query to the next member. Returns whether there is one.
    fn pass_on(&self, shard: &mut Shard, front: &mut Front, kind: u8, comes_back: Return) -> bool {
        if front.env.shared.feature_version() < FeatureVersion::V3 || shard.check_informed(self.group).is_err() {
            return false;
        }
        let own = front.env.facts.node;
        let others = streams::other_holders(shard.table(), self.group, own);
        let hops = self.hops.map_or(others.len() + usize::from(comes_back == Return::Yes), usize::from);
        // A follower may not yet have the change for which the leader has woken the reader.
        let leader = shard.table().leader(self.group).filter(|leader| !self.is_current(shard) && *leader != own);
        let next = leader.or_else(|| others.into_iter().find(|node| self.reaches(front, *node)));
        next.zip(hops.checked_sub(1)).map(|(next, left)| self.send(shard, front, (kind, next), left)).is_some()
    }

    fn reaches(&self, front: &Front, node: NodeId) -> bool {
        let is_up = || front.env.shared.exchange.nodes().get(&node).is_some_and(|known| known.is_up);
        node != front.env.facts.node && is_up() && front.link_to(node, self.group).is_some()
    }

    fn send(&self, shard: &mut Shard, front: &mut Front, (kind, node): (u8, NodeId), hops: usize) {
        let hops = u8::try_from(hops).unwrap_or(u8::MAX);
        shard.ask_node(front, self.origin, (node, self.group), (kind, &[&[hops], self.bytes].concat()));
    }

    fn respond(&self, front: &mut Front, answer: Result<Vec<u8>, Failed>) {
        match answer {
            Ok(answer) => Host::respond(front, self.origin, Effect::None, &Response::of_node(&answer)),
            Err(failed) => Host::respond(front, self.origin, Effect::None, &Response::Failed(failed)),
        }
    }
}

/// Whether a query that no other member can answer returns to this node, which has a `reset` to give.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Return {
    Yes,
    No,
}
