//! Which connection carries the commands in flight.
//!
//! All commands of a group that are in flight share one connection, so they reach the leader in the order they were sent.

use quorate_engine::ids::GroupId;

/// One of a client's connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Link(pub(super) usize);

impl Link {
    /// The connection to one of the configured addresses. The others lead to leaders.
    pub(super) const SEED: Self = Self(0);
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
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
    pub(super) fn enter(&mut self, link: Link, group: Option<GroupId>) {
        *grown(&mut self.by_link, link.0) += 1;
        if let Some(group) = group {
            let lane = grown(&mut self.by_group, group.0 as usize);
            *lane = (link, lane.1 + 1);
        }
    }

    pub(super) fn leave(&mut self, link: Link, group: Option<GroupId>) {
        self.by_link[link.0] -= 1;
        if let Some(group) = group {
            self.by_group[group.0 as usize].1 -= 1;
        }
    }

    /// Returns the connection on which commands of `group` are in flight.
    pub(super) fn link_of(&self, group: GroupId) -> Option<Link> {
        self.by_group.get(group.0 as usize).filter(|(_, len)| *len > 0).map(|(link, _)| *link)
    }

    pub(super) fn is_busy(&self, link: Link) -> bool {
        self.by_link.get(link.0).is_some_and(|len| *len > 0)
    }
}
