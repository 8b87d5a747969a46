//! Delivery order and pruning of messages.
//!
//! Messages that can no longer have an effect are dropped, which merges otherwise equal states. That relies on the
//! protocol's rules, so when a rule is disabled, only messages to dead processes are dropped.

use super::bounds::Links;
use super::mail::Mail;
use super::process::Act;
use super::world::{Tables, World};
use crate::base::ids::ReplicaId;
use crate::control::record::Ask;
use crate::protocol::message::Message;

impl Tables {
    /// Sends a message. On an ordered link it is queued after the others.
    pub(super) fn send(&self, world: &mut World, mail: u32) {
        let link = |mail: &u32| match self.mails.get(*mail) {
            Mail::Letter { from, to, .. } if self.links == Links::Ordered => (Some((*from, *to)), 0),
            Mail::Letter { .. } | Mail::Ask { .. } | Mail::ConfigUpdate(_) => (None, *mail),
        };
        let place = world.mail.partition_point(|other| link(other) <= link(&mail));
        if place == 0 || world.mail[place - 1] != mail {
            world.mail.insert(place, mail);
        }
    }

    /// Removes a delivered message from its link, along with any that it overtakes on an ordered link.
    pub(super) fn receive(&self, world: &mut World, mail: u32) {
        let place = world.mail.iter().position(|other| *other == mail).expect("it is on its way");
        match self.links {
            Links::Ordered => {
                let link = self.ordered_link(mail);
                let first = world.mail.iter().position(|other| self.ordered_link(*other) == link).unwrap_or(place);
                world.mail.drain(first..=place);
            }
            Links::Unordered => drop(world.mail.remove(place)),
            Links::Repeating => {}
        }
    }

    /// Returns the sender and receiver of a message on an ordered link.
    fn ordered_link(&self, mail: u32) -> Option<(ReplicaId, ReplicaId)> {
        match self.mails.get(mail) {
            Mail::Letter { from, to, .. } if self.links == Links::Ordered => Some((*from, *to)),
            Mail::Letter { .. } | Mail::Ask { .. } | Mail::ConfigUpdate(_) => None,
        }
    }

    /// Whether delivering a message would lose an earlier one that has an effect.
    pub(super) fn leaves_gap(&mut self, world: &World, mail: u32) -> bool {
        let Some((from, to)) = self.ordered_link(mail) else { return false };
        let mut earlier = world.mail.iter().copied().take_while(|other| *other != mail);
        earlier.any(|other| {
            self.ordered_link(other) == Some((from, to)) && self.matters(world, to.node.0, Act::Read(other))
        })
    }

    /// Whether an act would change anything.
    pub(super) fn matters(&mut self, world: &World, node: u16, act: Act) -> bool {
        self.would_matter(world, node, act, world.clock(node))
    }

    pub(super) fn would_matter(&mut self, world: &World, node: u16, act: Act, tick: u64) -> bool {
        let state = world.process(node);
        let step = self.processes.step(&mut self.mails, state, act, tick);
        if step.next != state || step.fault.is_some() {
            return true;
        }
        let is_new = |mail: &u32| !world.mail.contains(mail);
        let sent: Vec<u32> = step.sent.iter().copied().filter(is_new).collect();
        sent.into_iter().any(|mail| self.is_heard(mail) && !self.is_old_ack(world, mail))
    }

    /// Whether a message is an acknowledgement that would have no effect if delivered now.
    fn is_old_ack(&mut self, world: &World, mail: u32) -> bool {
        let Mail::Letter { to, message, .. } = self.mails.get(mail) else { return false };
        let (node, state) = (to.node.0, world.process(to.node.0));
        if !matches!(message.get(), Message::Ack(_)) || self.processes.get(state).me != *to {
            return false;
        }
        let step = self.processes.step(&mut self.mails, state, Act::Read(mail), world.clock(node));
        step.next == state && step.fault.is_none() && step.sent.is_empty()
    }

    /// Whether a message can have an effect. The core initiates changes itself, so requests for them are ignored.
    pub(super) fn is_heard(&self, mail: u32) -> bool {
        match self.mails.get(mail) {
            // It makes a leader ask for a change.
            Mail::Letter { message, .. } => !matches!(message.get(), Message::Refused(_)),
            Mail::ConfigUpdate(_) | Mail::Ask { ask: Ask::Activate { .. }, .. } => true,
            Mail::Ask { ask: Ask::Promote { .. } | Ask::Renew { .. } | Ask::HandOver { .. }, .. } => false,
        }
    }

    /// Drops messages that can no longer have an effect.
    pub(super) fn forget(&mut self, world: &mut World) {
        let mail = core::mem::take(&mut world.mail);
        let kept = mail.into_iter().filter(|mail| self.can_matter(world, *mail));
        world.mail = kept.collect();
    }

    /// Whether a message can have an effect, now or later. It cannot if its receiver has exited, has connected to
    /// another incarnation of the sender, or has promised a later epoch.
    fn can_matter(&mut self, world: &World, mail: u32) -> bool {
        let (from, to, group, epoch, message) = match self.mails.get(mail) {
            Mail::Letter { from, to, group, epoch, message } => (*from, *to, *group, *epoch, message),
            Mail::Ask { group, ask: Ask::Activate { epoch }, .. } => {
                return self.cores.get(world.core).is_pending(*group, *epoch);
            }
            Mail::Ask { .. } | Mail::ConfigUpdate(_) => return true,
        };
        let process = |replica: ReplicaId| {
            Some(self.processes.get(world.process(replica.node.0))).filter(|found| found.me == replica)
        };
        let Some(receiver) = process(to) else { return false };
        let is_open = receiver.connected.contains(&from);
        if !is_open && process(from).is_none() {
            return false;
        }
        if group != receiver.view.group {
            // The other source of a merge, a successor that it has not heard of, or a retired group.
            let is_live = receiver.view.live.contains(&group);
            return if is_live { self.matters(world, to.node.0, Act::Read(mail)) } else { group > receiver.view.group };
        }
        if cfg!(planted) {
            return true;
        }
        let seals = |epoch| process(from).is_some_and(|sender| sender.view.seals(epoch));
        match message.get() {
            Message::Append(_) | Message::Chunk(_) => {
                let is_known = epoch == receiver.view.promise && is_open && !self.is_timed;
                epoch >= receiver.view.promise && (!is_known || self.matters(world, to.node.0, Act::Read(mail)))
            }
            Message::Seal | Message::Fetch { .. } => {
                epoch > receiver.view.promise || (epoch == receiver.view.promise && seals(epoch))
            }
            Message::Sealed(_) | Message::Fetched(_) | Message::Unfetchable => receiver.view.seals(epoch),
            // The model has no corrupt states and no client leases.
            Message::Diverged(_) | Message::Renewals(_) | Message::Renewed { .. } => false,
            // Nor does it have follower reads or caches.
            Message::WantsLease { .. } | Message::Coherent(_) | Message::Seen(_) | Message::Touched(_) => false,
            // A stale acknowledgement is dropped: it could only end a probe that the probe's own reply also ends.
            Message::Ack(_) => receiver.view.leads_at(epoch) && !(is_open && self.is_old_ack(world, mail)),
            Message::Mismatch(_) | Message::ChunkAck(_) | Message::Refused(_) => receiver.view.leads_at(epoch),
        }
    }
}
