//! The leader's link to the followers' thread. Entries that go to both followers cross it once.

use super::codec::{self, Receivers};
use super::link::Outlet;
use crate::base::ids::{Epoch, GroupId, ReplicaId};
use crate::protocol::message::{Append, Message};

#[derive(Debug)]
pub(super) struct Multicast {
    outlet: Outlet,
    /// In the order of their bits.
    followers: Vec<ReplicaId>,
    /// Whether the link was found full and has not been drained since.
    is_busy: bool,
    /// Bytes that the next batch is known to carry.
    announced: usize,
}

/// Messages that are sent together. Each is held until the next is known not to be the same for another follower.
#[must_use = "the last message leaves with `finish`"]
pub(super) struct Batch<'a> {
    link: &'a mut Multicast,
    held: Option<(Receivers, (GroupId, Epoch), Message<'a>)>,
    has_lost: bool,
}

impl Multicast {
    pub(super) fn new(outlet: Outlet, followers: Vec<ReplicaId>) -> Self {
        Self { outlet, followers, is_busy: false, announced: 0 }
    }

    /// Hints that the next batch carries `len` more bytes.
    #[inline]
    pub(super) fn announce(&mut self, len: usize) {
        self.outlet.prefetch(self.announced, len);
        self.announced += len;
    }

    #[inline]
    pub(super) fn batch(&mut self) -> Batch<'_> {
        self.announced = 0;
        Batch { link: self, held: None, has_lost: false }
    }

    /// Whether the link has lost a message, and [`Multicast::take_drained`] has not been true since.
    pub(super) fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Whether the link has drained after losing a message. True once for each such time.
    #[inline]
    pub(super) fn take_drained(&mut self) -> bool {
        self.is_busy && self.outlet.is_drained() && core::mem::take(&mut self.is_busy)
    }
}

impl<'a> Batch<'a> {
    #[inline]
    pub(super) fn send(&mut self, to: ReplicaId, about: (GroupId, Epoch), message: Message<'a>) {
        let Some(position) = self.link.followers.iter().position(|follower| *follower == to) else { return };
        match &mut self.held {
            Some((receivers, known, first)) if *known == about && is_same_append(first, &message) => {
                *receivers |= 1 << position;
            }
            Some(_) | None => {
                self.push_held();
                self.held = Some((1 << position, about, message));
            }
        }
    }

    /// Returns whether a message was lost because the link is full.
    #[inline]
    pub(super) fn finish(mut self) -> bool {
        self.push_held();
        self.link.is_busy |= self.has_lost;
        self.has_lost
    }

    #[inline]
    fn push_held(&mut self) {
        if let Some((receivers, about, message)) = &self.held {
            self.has_lost |= codec::push(&mut self.link.outlet, *receivers, *about, message).is_err();
        }
    }
}

/// Whether both are appends of the same bytes of the log, with the same head.
#[inline]
fn is_same_append(one: &Message<'_>, other: &Message<'_>) -> bool {
    let (Message::Append(one), Message::Append(other)) = (one, other) else { return false };
    core::ptr::eq(one.entries, other.entries) && Append { entries: &[], ..*one } == Append { entries: &[], ..*other }
}

#[cfg(test)]
mod tests {
    use super::super::link::link;
    use super::*;
    use crate::base::ids::{EntryId, Incarnation, LogIndex, NodeId};
    use crate::base::time::Instant;
    use crate::protocol::message::StreamId;

    #[test]
    fn only_equal_appends_share_a_record_and_a_loss_is_reported() {
        let [one, two] = [2, 3].map(|node| ReplicaId { node: NodeId(node), incarnation: Incarnation(1) });
        let (outlet, mut inlet) = link(1024);
        let (mut multicast, log) = (Multicast::new(outlet, vec![one, two]), [7; 32]);
        let mut send = |messages: &[(ReplicaId, u32, u64, usize)]| {
            let mut batch = multicast.batch();
            for &(to, group, commit, len) in messages {
                let (stream, prev, commit) = (StreamId::LIVE, EntryId::START, LogIndex(commit));
                let append = Append { stream, prev, commit, sent: Instant(0), entries: &log[..len] };
                batch.send(to, (GroupId(group), Epoch(1)), Message::Append(append));
            }
            batch.finish()
        };
        assert!(!send(&[(one, 0, 0, 16), (two, 0, 0, 16), (one, 1, 0, 16), (two, 1, 1, 16), (one, 1, 1, 32)]));
        let mut receivers = Vec::new();
        inlet.poll(usize::MAX, |record| receivers.push(codec::read(record, one).unwrap().0));
        assert_eq!(receivers, [0b11, 0b01, 0b10, 0b01]);
        assert!(send(&(0..20).map(|group| (one, group, 0, 32)).collect::<Vec<_>>()));
        assert!(!multicast.take_drained());
        inlet.poll(usize::MAX, |_| ());
        assert!(multicast.take_drained() && !multicast.take_drained());
    }
}
