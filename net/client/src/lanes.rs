//! Which connection carries the commands in flight.
//!
//! All commands of a group that are in flight share one connection, so they reach the leader in the order they were sent.
//! A client knows groups only as partitions, and the parts of a split partition as ranges of slots.

use quorate_engine::ids::GroupId;
use quorate_engine::slots::SlotRange;

/// One of a client's connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Link(pub(super) usize);

impl Link {
    /// The connection to one of the configured addresses. The others lead to leaders.
    pub(super) const SEED: Self = Self(0);
}

/// A connection, and the commands that a command on it is ordered with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Lane {
    pub(super) link: Link,
    pub(super) group: Option<GroupId>,
    /// `None` for the whole partition.
    pub(super) part: Option<SlotRange>,
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
    /// The lanes with a part that have commands in flight, and how many. The others are in `by_group`.
    parts: Vec<(Lane, u32)>,
    by_group: Vec<(Link, u32)>,
    by_link: Vec<u32>,
}

fn grown<T: Clone + Default>(list: &mut Vec<T>, index: usize) -> &mut T {
    if list.len() <= index {
        list.resize(index + 1, T::default());
    }
    &mut list[index]
}

impl Lanes {
    pub(super) fn enter(&mut self, lane: Lane) {
        *grown(&mut self.by_link, lane.link.0) += 1;
        if lane.part.is_some() {
            let known = self.parts.iter().position(|(other, _)| *other == lane).unwrap_or(self.parts.len());
            let entry = grown(&mut self.parts, known);
            *entry = (lane, entry.1 + 1);
        } else if let Some(group) = lane.group {
            let entry = grown(&mut self.by_group, group.0 as usize);
            *entry = (lane.link, entry.1 + 1);
        }
    }

    pub(super) fn leave(&mut self, lane: Lane) {
        self.by_link[lane.link.0] -= 1;
        if lane.part.is_some() {
            self.parts.retain_mut(|(other, len)| {
                *len -= u32::from(*other == lane);
                *len > 0
            });
        } else if let Some(group) = lane.group {
            self.by_group[group.0 as usize].1 -= 1;
        }
    }

    /// Returns the connections on which commands of parts are in flight that overlap `part`, or else any part of `group`.
    #[inline]
    pub(super) fn links_of_parts(&self, group: GroupId, part: Option<SlotRange>) -> impl Iterator<Item = Link> {
        let overlaps = move |lane: &&Lane| {
            lane.group == Some(group) && part.zip(lane.part).is_none_or(|(one, two)| one.overlaps(two))
        };
        self.parts.iter().map(|(lane, _)| lane).filter(overlaps).map(|lane| lane.link)
    }

    /// Returns the connection on which commands of the whole of `group` are in flight.
    pub(super) fn link_of(&self, group: GroupId) -> Option<Link> {
        self.by_group.get(group.0 as usize).filter(|(_, len)| *len > 0).map(|(link, _)| *link)
    }

    /// Whether commands are in flight, and none on the seed connection.
    pub(super) fn are_all_direct(&self) -> bool {
        !self.is_busy(Link::SEED) && self.by_link.iter().any(|len| *len > 0)
    }

    pub(super) fn is_busy(&self, link: Link) -> bool {
        self.by_link.get(link.0).is_some_and(|len| *len > 0)
    }
}
