//! Causality: who wrote, which write it was, and which writes a replica or a client has seen.

use core::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::codec;
use crate::base::ids::{Incarnation, NodeId, ReplicaId};
use crate::base::planted;

/// A writer. It never reuses a counter: a restart or an accepted loss, which could both rewind one, starts a new actor.
///
/// Later actors of one node compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Actor {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) loss_gen: u64,
}

impl Actor {
    pub(crate) fn new(replica: ReplicaId, loss_gen: u64) -> Self {
        let incarnation =
            if planted::is(planted::versions::ACTOR_REUSED) { Incarnation(0) } else { replica.incarnation };
        Self { node: replica.node, incarnation, loss_gen }
    }

    /// Returns a lower bound for the actors of `node`.
    pub(crate) fn first_of(node: NodeId) -> Self {
        Self { node, incarnation: Incarnation(0), loss_gen: 0 }
    }

    /// Whether this is an earlier actor of the same node.
    pub(crate) fn precedes(self, other: Self) -> bool {
        self.node == other.node && self < other
    }
}

/// One write: the `n`th of its actor to the key's slot, from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Dot {
    pub(crate) actor: Actor,
    pub(crate) n: u64,
}

/// The latest dot of each actor, sorted. It covers that dot and all earlier ones of the actor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Dot>")]
pub(crate) struct Clock(Vec<Dot>);

impl From<Vec<Dot>> for Clock {
    fn from(mut dots: Vec<Dot>) -> Self {
        dots.sort_unstable_by_key(|dot| (dot.actor, Reverse(dot.n)));
        dots.dedup_by_key(|dot| dot.actor);
        Self(dots)
    }
}

impl Extend<Dot> for Clock {
    fn extend<I: IntoIterator<Item = Dot>>(&mut self, dots: I) {
        dots.into_iter().for_each(|dot| self.add(dot));
    }
}

impl Clock {
    pub(crate) fn add(&mut self, dot: Dot) {
        match self.find(dot.actor) {
            Ok(at) => self.0[at].n = self.0[at].n.max(dot.n),
            Err(at) => self.0.insert(at, dot),
        }
    }

    pub(crate) fn get(&self, actor: Actor) -> u64 {
        self.find(actor).map_or(0, |at| self.0[at].n)
    }

    pub(crate) fn covers(&self, dot: Dot) -> bool {
        self.get(dot.actor) >= dot.n
    }

    pub(crate) fn dots(&self) -> impl ExactSizeIterator<Item = Dot> {
        self.0.iter().copied()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps only what the log has not reached.
    pub(super) fn trim(&mut self, logged: &SlotClock) {
        self.0.retain(|dot| !logged.covers(*dot));
        self.0.shrink_to_fit();
    }

    /// Returns the context that clients get: hexadecimal, with a checksum that ties it to the cluster and the key.
    pub(crate) fn to_context(&self, cluster: &str, key: &[u8]) -> Vec<u8> {
        let mut bytes = codec::encode(self);
        bytes.extend(checksum(cluster, key, &bytes));
        let digit = |nibble: u8| b"0123456789abcdef"[usize::from(nibble)];
        bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 0xF)]).collect()
    }

    /// Reverses [`Clock::to_context`]; `None` for a damaged context, or one of another key or cluster.
    pub(crate) fn from_context(text: &[u8], cluster: &str, key: &[u8]) -> Option<Self> {
        let nibble = |digit: u8| u8::try_from(char::from(digit).to_digit(16)?).ok();
        let (pairs, []) = text.as_chunks::<2>() else { return None };
        let bytes = pairs.iter().map(|[high, low]| Some(nibble(*high)? << 4 | nibble(*low)?));
        let bytes = bytes.collect::<Option<Vec<u8>>>()?;
        let (body, sum) = bytes.split_last_chunk()?;
        if *sum == checksum(cluster, key, body) { codec::decode(body) } else { None }
    }

    fn find(&self, actor: Actor) -> Result<usize, usize> {
        self.0.binary_search_by_key(&actor, |dot| dot.actor)
    }
}

fn checksum(cluster: &str, key: &[u8], body: &[u8]) -> [u8; 4] {
    let of_parts = [cluster.as_bytes(), key, body].map(|part| crc32c::crc32c(part).to_le_bytes());
    crc32c::crc32c(of_parts.as_flattened()).to_le_bytes()
}

/// The writes to one slot that the log has applied or will never apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlotClock {
    clock: Clock,
    /// At most one per node. Its earlier actors are retired: they have no clock entry, and their writes are skipped.
    floors: Vec<Actor>,
}

impl SlotClock {
    pub(super) const EMPTY: &Self = &Self { clock: Clock(Vec::new()), floors: Vec::new() };

    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    pub(crate) fn is_retired(&self, actor: Actor) -> bool {
        self.floors.iter().any(|floor| actor.precedes(*floor))
    }

    pub(crate) fn covers(&self, dot: Dot) -> bool {
        self.clock.covers(dot) || self.is_retired(dot.actor)
    }

    pub(super) fn advance(&mut self, dot: Dot) {
        self.clock.add(dot);
    }

    pub(super) fn retire(&mut self, floor: Actor) {
        if !self.is_retired(floor) {
            self.floors.retain(|old| old.node != floor.node);
            self.floors.push(floor);
            self.clock.0.retain(|dot| !dot.actor.precedes(floor));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_is_tied_to_its_key_cluster_and_digits() {
        let actor = Actor::new(ReplicaId { node: NodeId(2), incarnation: Incarnation(7) }, 0);
        let clock = Clock::from(vec![Dot { actor, n: 3 }, Dot { actor, n: 300 }]);
        let text = clock.to_context("main", b"k");
        assert_eq!(Clock::from_context(&text, "main", b"k").map(|clock| clock.get(actor)), Some(300));
        assert_eq!(Clock::from_context(&text, "main", b"other"), None);
        assert_eq!(Clock::from_context(&text, "other", b"k"), None);
        for at in 0..text.len() {
            let mut damaged = text.clone();
            damaged[at] = if text[at] == b'0' { b'1' } else { b'0' };
            assert_eq!(Clock::from_context(&damaged, "main", b"k"), None);
            assert_eq!(Clock::from_context(&text[..at], "main", b"k"), None);
        }
    }
}
