//! The backups that are in the middle of a large value, or of a group that has renamed or copied one.
//! Everywhere else, the client's cursor is all there is of a backup.
//!
//! # Bounds
//! [`SENDERS_MAX`] per engine, each for [`IDLE_MAX`] after its last page. The engine also drops those that keep too many
//! stale names. A client whose sender is gone starts its group again.

use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::base::ids::{Epoch, GroupId};
use crate::base::time::Instant;
use crate::machine::snapshot::SnapshotSender;

const SENDERS_MAX: usize = 64;
const IDLE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct BackupSenders {
    /// Oldest first.
    parked: VecDeque<(Ticket, SnapshotSender)>,
    last_number: u64,
}

/// Names a parked sender, and is valid once. A leader keeps its state for as long as its epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::group) struct Ticket {
    leadership: (GroupId, Epoch),
    number: u64,
    parked_at_ns: u64,
}

impl BackupSenders {
    pub(in crate::group) fn park(
        &mut self,
        now: Instant,
        leadership: (GroupId, Epoch),
        sender: SnapshotSender,
    ) -> Ticket {
        if self.parked.len() == SENDERS_MAX {
            self.parked.pop_front();
        }
        self.last_number += 1;
        let ticket = Ticket { leadership, number: self.last_number, parked_at_ns: now.0 };
        self.parked.push_back((ticket, sender));
        ticket
    }

    pub(in crate::group) fn take(&mut self, leadership: (GroupId, Epoch), ticket: Ticket) -> Option<SnapshotSender> {
        let index = self.parked.iter().position(|(parked, _)| *parked == ticket)?;
        self.parked.remove(index).filter(|_| ticket.leadership == leadership).map(|(_, sender)| sender)
    }

    /// Iterates over the number of each sender, and the bytes of its stale names.
    pub(crate) fn sizes(&self) -> impl Iterator<Item = (u64, usize)> {
        self.parked.iter().map(|(ticket, sender)| (ticket.number, sender.stale_bytes()))
    }

    /// Drops a sender that takes too much memory.
    pub(crate) fn abandon(&mut self, number: u64) {
        self.parked.retain(|(ticket, _)| ticket.number != number);
    }

    /// Drops an abandoned sender, which would track changes for ever.
    #[inline]
    pub(crate) fn expire(&mut self, now: Instant) {
        self.parked.pop_front_if(|(ticket, _)| now.since(Instant(ticket.parked_at_ns)) > IDLE_MAX);
    }
}
