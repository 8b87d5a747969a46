//! A planned takeover: the leader answers all that it has accepted before it is sealed, so that no request is left in doubt.
//!
//! The core marks the takeover as closing. The leader drains as for a [cutover](super::cutover), and then acts as if it had received
//! the candidate's `Seal`. The candidate begins when it gets that answer, or after one read lease and five round trips. Only the
//! timing differs from any other takeover.

use crate::base::ids::{Epoch, ReplicaId};
use crate::base::time::Instant;
use crate::control::record::ChangeKind;
use crate::group::leader::NewEntry;
use crate::group::takeover::cutover::is_log_settled;
use crate::group::{Group, Shared};
use crate::machine::command::{Command, Op};

/// Slow start delivers the longest append in five round trips. The core waits three leases and eight for the whole change.
const DRAIN_ROUND_TRIPS: u32 = 5;

/// What the next leader knows of handovers.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(in crate::group) struct Handover {
    /// The last epoch that was promised to this replica before it had asked.
    yielded: Epoch,
    /// The last epoch for which it has waited, and until when.
    awaited: (Epoch, Instant),
}

impl Handover {
    pub(in crate::group) fn record_yielded(&mut self, epoch: Epoch) {
        self.yielded = self.yielded.max(epoch);
    }
}

impl Group {
    /// Returns the candidate and the epoch of the pending change, if that is a handover.
    pub(in crate::group) fn successor(&self) -> Option<(ReplicaId, Epoch)> {
        let change = self.update.get()?.pending.as_ref()?;
        let candidate =
            change.config.leader_replica().filter(|_| self.is_closing && change.kind == ChangeKind::Takeover)?;
        Some((candidate, change.config.epoch))
    }

    /// Returns until when this replica puts off its takeover, if the leader is still draining.
    pub(in crate::group) fn await_handover(&mut self, shared: &Shared, now: Instant) -> Option<Instant> {
        let (_, epoch) = self.successor().filter(|(_, epoch)| self.handover.yielded < *epoch)?;
        self.update.get()?.active.leader_replica().filter(|leader| shared.is_connected(*leader))?;
        if self.handover.awaited.0 < epoch {
            let patience = shared.settings.read_lease + DRAIN_ROUND_TRIPS * shared.settings.round_trip();
            self.handover.awaited = (epoch, now.saturating_add(patience));
        }
        Some(self.handover.awaited.1).filter(|until| now < *until)
    }

    /// Has an idle leader append a tick before it drains, because its successor's clock goes on from the last entry.
    pub(in crate::group) fn log_time_before_handover(&mut self, shared: &mut Shared, now: Instant) {
        let Some(mut leading) = self.leading().filter(|it| !it.leader.replication.is_closing()) else { return };
        let (leader, replica) = (&*leading.leader, &*leading.replica);
        // Closing refuses the waiters that are left.
        let would_drain_at_once = is_log_settled(replica, leading.readers, &leader.coherence)
            && leader.waiting.len() == leader.waiting.table().ends_on_closing_len();
        let is_idle = leader.replication.is_serving(replica.commit)
            && leader.replication.change().is_none()
            && would_drain_at_once;
        if is_idle && (replica.state.tick().is_some() || replica.state.next_deadline().is_some()) {
            let (slot, tick) = (leading.config.slots.first, Command::new(Op::Tick, b"").head());
            // With a full log, the clock loses what it would in a failover.
            let _ = leading.appender(shared, now).append(&NewEntry::command(slot, &[&tick], 0));
        }
    }

    /// Promises the epoch of a handover, if this replica leads and has drained.
    pub(crate) fn hand_over(&mut self, shared: &mut Shared, now: Instant) {
        let is_drained =
            self.leading().is_some_and(|leading| leading.leader.replication.is_closing() && leading.is_drained());
        if let Some((candidate, epoch)) = self.successor().filter(|(_, epoch)| is_drained && *epoch > self.promise) {
            self.handle_seal(shared, now, candidate, epoch);
        }
    }
}
