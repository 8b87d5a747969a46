//! A group's part in [bundles](crate::group::replication::bundle): what its leader puts into them, and what its follower takes from a
//! [witness](crate::group::replication::witness).

use crate::base::ids::{EntryId, LogIndex, ReplicaId};
use crate::base::time::Instant;
use crate::group::output::Event;
use crate::group::replication::bundle::{ENTRY_BYTES_MAX, Record};
use crate::group::replication::witness::Tail;
use crate::group::{Group, Leading, Role, Shared};
use crate::protocol::message::{Append, StreamId};
use crate::storage::replica::Extended;
use crate::util::sync::pool::Pool;

impl Leading<'_> {
    /// Sends the new entries of an open batch to every peer that does not wait for its end.
    #[inline]
    pub(in crate::group) fn send_within_batch(&mut self, shared: &mut Shared, now: Instant, position: usize) {
        let last = self.replica.log.last();
        let Some(bundled) = self.leader.batch.as_mut().map(|batch| batch.record_sent(last)) else { return };
        for peer in 0..self.leader.peers.len() {
            if !self.leader.peers[peer].is_batched() && self.try_bundle(shared, position, peer, bundled).is_none() {
                self.send_to(shared, now, position, peer, false);
            }
        }
    }

    /// Puts what a peer lacks into a bundle, given that it was sent the entries through `bundled`. `None` if it takes an append.
    #[inline]
    fn try_bundle(&self, shared: &mut Shared, position: usize, peer: usize, bundled: LogIndex) -> Option<()> {
        let (peer, log, group) = (&self.leader.peers[peer], &self.replica.log, self.config.group);
        let (to, sent) = (peer.replica()?, peer.streamed()?.max(bundled));
        if group >= shared.successors_from || shared.busy.contains(&to.node) {
            return None;
        }
        let bundle = shared.bundles.to(to.node, group)?;
        if sent < log.last() {
            let entries = log.bytes(&shared.pool, sent.next()..=log.last())?;
            let count = u16::try_from(log.last().0 - sent.0).ok().filter(|_| entries.len() <= ENTRY_BYTES_MAX)?;
            let last = EntryId { epoch: self.config.epoch, index: log.last() };
            bundle.add(&mut shared.outputs, (to, position), &Record { group, last, count, entries });
        }
        Some(())
    }
}

impl Group {
    /// Handles a witness's reply to a record. It counts for the quorum, but neither renews the lease nor says what the peer's log holds.
    #[inline]
    pub(crate) fn handle_witnessed(&mut self, shared: &mut Shared, now: Instant, from: ReplicaId, reply: &Record<'_>) {
        let Some(mut leading) = self.leading() else { return };
        let is_sent = reply.last.epoch == leading.config.epoch && reply.last.index <= leading.replica.log.last();
        let counts = is_sent && leading.leader.own_fault.is_none();
        let Some(peer) = leading.leader.peers.iter_mut().find(|peer| peer.replica() == Some(from)) else { return };
        if reply.count > 0 && counts && peer.is_voter_present() && !peer.compared.is_wrong {
            peer.voted = peer.voted.max(reply.last.index);
            leading.advance_commit(shared, now);
        } else if is_sent && peer.streamed().is_some_and(|sent| sent < reply.last.index) {
            self.on_batch_due();
        }
    }

    /// Returns the end of its log, if it is a follower that would take its leader's next entries as they are.
    #[inline]
    pub(crate) fn tail(&self, pool: &Pool) -> Option<Tail> {
        let Role::Follower(follower) = &self.role else { return None };
        let last = self.replica.log.last_id();
        let is_open = (last.epoch, last.index) == (self.promise, follower.matched())
            && self.is_sound_follower(follower)
            && !self.has_news
            && self.loss_gen_of(self.promise).is_some_and(|loss_gen| loss_gen <= self.loss_gen);
        let leader = follower.leader().filter(|_| is_open)?;
        Some(Tail { leader, last, room: self.replica.log.room(pool) })
    }

    /// Appends a record that was held behind [`Group::tail`]. Returns whether it is in the log; only a faulty leader's is not.
    pub(crate) fn append_witnessed(&mut self, shared: &mut Shared, from: ReplicaId, record: &Record<'_>) -> bool {
        if record.last.index <= self.replica.log.last() {
            return true;
        }
        let (stream, commit, sent, entries) = (StreamId::LIVE, LogIndex(0), Instant(0), record.entries);
        let append = record.prev().filter(|_| record.has_valid_commands()).map(|prev| Append {
            stream,
            prev,
            commit,
            sent,
            entries,
        });
        let Some(Ok(Extended::Through(last))) = append.map(|append| self.replica.extend(&mut shared.pool, &append))
        else {
            let what = "a bundle with invalid entries";
            shared.outputs.notify(Event::Malformed { group: self.config.group, from, what });
            return false;
        };
        if let Role::Follower(follower) = &mut self.role {
            follower.record_matched(from, last);
        }
        true
    }
}
