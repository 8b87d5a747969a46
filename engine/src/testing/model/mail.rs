//! Messages in flight between processes, and to and from the core.

use super::interned::{Interned, Recorder};
use crate::base::ids::{Epoch, GroupId, ReplicaId};
use crate::control::record::Ask;
use crate::control::update::GroupUpdate;
use crate::testing::parcel::OwnedMessage;

/// A message.
#[derive(Clone, Debug, Hash)]
pub(super) enum Mail {
    /// From one process to another one.
    Letter { from: ReplicaId, to: ReplicaId, group: GroupId, epoch: Epoch, message: OwnedMessage },
    /// From a process to the core.
    Ask { from: ReplicaId, group: GroupId, ask: Ask },
    /// From the core to every node.
    ConfigUpdate(GroupUpdate),
}

/// All messages sent so far.
#[derive(Debug)]
pub(super) struct Mails(Interned<Mail>);

impl Mails {
    pub(super) fn new() -> Self {
        Self(Interned::new())
    }

    pub(super) fn number(&mut self, mail: Mail) -> u32 {
        self.0.number(Recorder::of(&mail), || mail)
    }

    pub(super) fn get(&self, number: u32) -> &Mail {
        self.0.get(number)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}
