//! Messages that say what a replica holds or has promised. They wait until its write-ahead log has that too.

use core::mem::discriminant;
use std::collections::VecDeque;

use super::{OutputQueue, Queued, SmallMessage};
use crate::base::ids::{Epoch, GroupId, ReplicaId};
use crate::protocol::message::{Ack, ChunkAck, ChunkProgress, Sealed, StreamId};

#[derive(Debug)]
pub(crate) struct Withheld {
    to: ReplicaId,
    group: GroupId,
    epoch: Epoch,
    body: Body,
}

#[derive(Debug)]
enum Body {
    Small(SmallMessage),
    /// With the renewals.
    Sealed(Sealed<'static>, Vec<u8>),
}

impl Withheld {
    pub(super) fn is_needed(message: &SmallMessage) -> bool {
        matches!(
            message,
            SmallMessage::Ack(Ack { stream: StreamId::LIVE, .. })
                | SmallMessage::ChunkAck(ChunkAck { progress: ChunkProgress::Installed { .. }, .. })
                | SmallMessage::Renewed { .. }
        )
    }

    pub(super) fn small(to: ReplicaId, group: GroupId, epoch: Epoch, message: SmallMessage) -> Self {
        Self { to, group, epoch, body: Body::Small(message) }
    }

    pub(super) fn sealed(
        to: ReplicaId,
        group: GroupId,
        epoch: Epoch,
        sealed: Sealed<'static>,
        write_renewals: impl FnOnce(&mut Vec<u8>),
    ) -> Self {
        let mut renewals = Vec::new();
        write_renewals(&mut renewals);
        Self { to, group, epoch, body: Body::Sealed(sealed, renewals) }
    }

    pub(crate) fn group(&self) -> GroupId {
        self.group
    }

    /// Whether an earlier message of the group is of the same kind, and so need not be sent.
    pub(crate) fn supersedes(&self, earlier: &Self) -> bool {
        match (&self.body, &earlier.body) {
            (Body::Small(one), Body::Small(other)) => discriminant(one) == discriminant(other),
            (one, other) => discriminant(one) == discriminant(other),
        }
    }
}

impl OutputQueue {
    pub(crate) fn set_withholding(&mut self, is_on: bool) {
        self.withheld = is_on.then(VecDeque::new);
    }

    pub(crate) fn take_withheld(&mut self) -> Option<Withheld> {
        self.withheld.as_mut()?.pop_front()
    }

    pub(crate) fn release(&mut self, Withheld { to, group, epoch, body }: Withheld) {
        let queued = match body {
            Body::Small(message) => Queued::Small { to, group, epoch, message },
            Body::Sealed(sealed, renewals) => Queued::Sealed {
                to,
                group,
                epoch,
                sealed,
                renewals: self.write(|out| out.extend_from_slice(&renewals)),
            },
        };
        self.queue.push_back(queued);
    }
}
