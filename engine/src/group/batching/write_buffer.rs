//! A leader's part in its [write buffer](crate::group::replication::write_buffer): when it opens one, and how it catches up with it.

use super::batch::Batch;
use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::group::replication::progress::Peer;
use crate::group::replication::write_buffer::{Drained, Head, Unconfirmed};
use crate::group::{Group, Shared};
use crate::protocol::entry::StoredEntries;

impl Group {
    /// Hands the end of the log to a buffer after a turn, if invariant B1 holds.
    #[inline]
    pub(crate) fn open_write_buffer(&mut self, shared: &mut Shared, now: Instant) -> Option<Head> {
        let until = self.steady_until;
        let leading = self.leading().filter(|_| now < until)?;
        let (config, replica) = (&*leading.config, &*leading.replica);
        let last = replica.log.last_id();
        let is_plain = replica.commit == last.index
            && config.write_quorum == 2
            && config.group < shared.successors_from
            && leading.leader.own_fault.is_none()
            && replica.state.allows_buffered_sets()
            && leading.needs_only_a_quorum(shared);
        let leader = is_plain.then_some(leading.leader)?;
        let mut needed = leader.peers.iter().filter(|peer| !peer.is_spare);
        let witness = needed.next().filter(|peer| needed.next().is_none() && !peer.compared.is_wrong)?.replica()?;
        shared.bundles.to(witness.node, config.group)?;
        let batch = leader.batch.unwrap_or(Batch::behind(last.index, now));
        let is_sent = |peer: &Peer| peer.streamed().is_some_and(|sent| batch.goes_on_from(peer, sent, last.index));
        let (began, base) = leader.began.filter(|_| leader.peers.iter().all(is_sent))?;
        Some(Head {
            until,
            witness,
            slots: config.slots,
            last,
            stamped: leader.stamped,
            clock_offset: base.0.wrapping_sub(began.0),
            room: replica.log.room(&shared.pool).min(batch.room(shared)).min(shared.settings.uncommitted_bytes_max()),
            timers: core::mem::take(&mut leader.batch_timers),
        })
    }

    /// Appends the writes of a buffer and counts the witness's vote. Returns the commit index, which [`Group::commit_drained`] advances to.
    pub(crate) fn append_drained(&mut self, shared: &mut Shared, drained: Drained<'_>) -> LogIndex {
        let Drained { head, entries, began, growth, unconfirmed } = drained;
        let crate::group::Leading { leader, replica, .. } = self.leading().expect("B2: it has handled nothing since");
        leader.batch_timers = core::mem::take(&mut head.timers);
        if entries.is_empty() {
            return replica.commit;
        }
        let batch = leader.batch.get_or_insert(Batch::behind(replica.log.last(), began));
        batch.add(entries.len());
        batch.record_sent(head.last.index);
        replica.log.append_parsed(&mut shared.pool, entries).expect("B1: the last page has room");
        leader.stamped = head.stamped;
        for entry in StoredEntries::new(entries) {
            leader.uncommitted.add(entry.raw().len(), if entry.id() == head.last { growth } else { 0 });
        }
        let confirmed = LogIndex(head.last.index.0 - unconfirmed.len() as u64);
        let mut index = confirmed;
        while let Some(Unconfirmed { token, received }) = unconfirmed.pop_front() {
            index = index.next();
            leader.waiting.add_write(index, token, received.saturating_add(shared.settings.request_timeout));
        }
        for peer in leader.peers.iter_mut().filter(|peer| peer.replica() == Some(head.witness)) {
            peer.voted = peer.voted.max(confirmed);
        }
        confirmed
    }

    /// Applies the drained writes that were acknowledged. This sends no replies.
    pub(crate) fn commit_drained(&mut self, shared: &mut Shared, confirmed: LogIndex, now: Instant) {
        self.leading().into_iter().for_each(|mut leading| leading.advance_commit(shared, now));
        assert!(self.replica.applied.index >= confirmed, "B1: the leader and its witness are a quorum");
    }
}
