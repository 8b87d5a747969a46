//! The table of a CPU's jobs. Each row says when the job wants a turn, and what it does in one.
//!
//! The [scheduler](quorate_engine::scheduler) decides for how long. The shard has a table of its own, which is one row here.

use quorate_engine::engine::Input;
use quorate_engine::scheduler::{Backlog, Job};
use quorate_engine::time::Instant;

use super::introspection::engine_events::record_panic;
use super::requests::{native, reads, resp};
use super::{Cpu, Database, queries};
use crate::context::stage::Stage;
use crate::io::clock;
use crate::io::transport::Handler as _;
use crate::script;

const NOW: Option<Instant> = Some(Instant(0));

#[derive(Clone, Copy, Debug)]
pub(super) enum Row {
    /// Records of this node's other CPUs.
    Mailboxes,
    /// Connections with input that an earlier turn has left.
    Connections,
    Control,
    /// Requests of the handles of an embedding process.
    Calls,
    /// Batches that the write-ahead log has written.
    Synced,
    /// Queued reads and listings.
    Reads,
    Watches,
    Shard,
    /// The garbage of ended scripts.
    Interpreters,
    /// Tracked keys of closed connections, or beyond the limit.
    Tracking,
    Subscriptions,
    Sink,
    Feeds,
    /// Large replies.
    Replies,
    /// Connections that this turn's answers or sends let go on.
    Unblocked,
    Maintenance,
    Compaction,
    /// Large frames to peers.
    Lanes,
    Flush,
}

impl Row {
    /// Visits the rows in the order of a turn. Unlike a loop, this leaves no dispatch in the compiled code.
    #[inline(always)]
    pub(super) fn for_each(mut visit: impl FnMut(Self)) {
        visit(Self::Mailboxes);
        visit(Self::Connections);
        visit(Self::Interpreters);
        visit(Self::Control);
        visit(Self::Calls);
        visit(Self::Synced);
        visit(Self::Reads);
        visit(Self::Watches);
        visit(Self::Shard);
        visit(Self::Tracking);
        visit(Self::Subscriptions);
        visit(Self::Sink);
        visit(Self::Feeds);
        visit(Self::Replies);
        visit(Self::Unblocked);
        visit(Self::Maintenance);
        visit(Self::Compaction);
        visit(Self::Lanes);
        visit(Self::Flush);
    }

    /// Returns when the job needs a turn, if no input arrives.
    #[inline(always)]
    pub(super) fn wake_at(self, cpu: &mut Cpu) -> Option<Instant> {
        let (front, maintenance_at) = (&mut cpu.front, cpu.turns.maintenance_at());
        let now_if = |is_due: bool| NOW.filter(|_| is_due);
        match self {
            Self::Mailboxes => now_if(front.mailboxes.has_records()),
            Self::Connections if front.conns.has_work() => NOW,
            Self::Connections => front.conns.wake_at(maintenance_at),
            Self::Control => now_if(front.env.shared.exchange.has_mail(front.env.id)),
            Self::Calls => now_if(front.env.shared.exchange.calls.has_queued(front.env.id)),
            Self::Synced => now_if(cpu.wal.has_batch()),
            Self::Reads => now_if(front.listings.is_due()),
            Self::Watches => now_if(front.conns.ended_watches.has_due()),
            Self::Shard if cpu.shard.has_work() => NOW,
            Self::Shard => cpu.shard.wake_at(),
            Self::Interpreters => now_if(script::has_garbage()),
            Self::Tracking => now_if(front.subscriptions.has_tracking_excess()),
            Self::Subscriptions => front.subscriptions.wake_at(maintenance_at),
            Self::Sink => cpu.database.as_ref().and_then(Database::wake_at),
            Self::Feeds => now_if(front.subscriptions.feeds.has_due()),
            Self::Replies => now_if(!front.conns.renderings.is_empty()),
            Self::Maintenance => maintenance_wake_at(cpu),
            Self::Compaction => now_if(cpu.upkeep.is_compacting()),
            Self::Lanes => now_if(front.conns.lanes.is_due()),
            Self::Unblocked | Self::Flush => None,
        }
    }

    /// Runs the job if it has anything to do. Returns whether there was work. `has_worked` says the same of the turn so far.
    #[inline(always)]
    pub(super) fn run(self, cpu: &mut Cpu, has_worked: bool) -> bool {
        match self {
            Self::Mailboxes => cpu.inbox.receive(&mut cpu.shard, &mut cpu.front) && after_work(cpu),
            Self::Connections => {
                let Cpu { shard, front, buffers, .. } = cpu;
                let has_resumed = !front.conns.backlog.is_empty() && resp::resume(shard, front, buffers);
                shard.scheduler().set_idle(!has_worked && !has_resumed);
                has_resumed && after_work(cpu)
            }
            Self::Control if self.wake_at(cpu).is_some() => {
                cpu.run_as(Job::Control, Cpu::receive_updates);
                true
            }
            Self::Calls if self.wake_at(cpu).is_some() => {
                native::receive_calls(&mut cpu.shard, &mut cpu.front, &mut cpu.call_frame);
                true
            }
            Self::Synced => cpu.wal.receive_synced(cpu.front.env.now, &mut cpu.shard),
            Self::Reads => reads::resume(&mut cpu.shard, &mut cpu.front),
            Self::Watches if self.wake_at(cpu).is_some() => {
                cpu.front.release_watches(&mut cpu.shard);
                true
            }
            Self::Shard => run_shard(cpu, has_worked),
            Self::Interpreters => script::has_garbage() && collect_script_garbage(cpu),
            Self::Tracking => self.wake_at(cpu).is_some() && reclaim_tracking(cpu),
            Self::Subscriptions => {
                notify_subscribers(cpu);
                false
            }
            Self::Sink => {
                cpu.database.iter_mut().for_each(|database| database.end_turn(&mut cpu.shard, &mut cpu.front));
                false
            }
            Self::Feeds => queries::resume_feeds(&mut cpu.shard, &mut cpu.front),
            Self::Replies if self.wake_at(cpu).is_some() => {
                cpu.front.render_replies(&mut cpu.shard);
                true
            }
            Self::Unblocked => resume_unblocked(cpu),
            Self::Maintenance if cpu.turns.take_maintenance(cpu.front.env.now, has_worked) => {
                cpu.run_as(Job::Maintenance, Cpu::maintain);
                false
            }
            Self::Compaction if self.wake_at(cpu).is_some() => {
                cpu.upkeep.compact(cpu.shard.engine_mut());
                false
            }
            Self::Lanes => cpu.front.conns.lanes.is_active() && flush_lanes(cpu),
            Self::Flush => {
                let batch = cpu.shard.flush(&mut cpu.front);
                cpu.wal.end_turn(&cpu.front.env, &cpu.shard, batch);
                cpu.front.end_turn(&mut cpu.shard);
                false
            }
            Self::Control | Self::Calls | Self::Watches | Self::Replies | Self::Maintenance | Self::Compaction => false,
        }
    }
}

/// Reads the clock for the jobs that follow. Returns `true`.
fn after_work(cpu: &mut Cpu) -> bool {
    cpu.front.env.now = clock::now();
    true
}

#[inline(always)]
fn run_shard(Cpu { shard, front, .. }: &mut Cpu, has_worked: bool) -> bool {
    front.subscriptions.follow_changes(&front.env, shard);
    front.subscriptions.demand.review(&front.env, shard);
    let has_work = shard.end_turn(front, !has_worked);
    shard.handle_panics(front).into_iter().for_each(|panic| record_panic(&front.env, panic));
    has_work
}

/// Returns `true`. The job must keep up with the scripts, or they would collect for themselves.
#[cold]
fn collect_script_garbage(cpu: &mut Cpu) -> bool {
    let scheduler = cpu.shard.scheduler();
    if let Some(slice) = scheduler.try_enter(Job::Interpreters, Backlog::FULL) {
        script::collect_garbage(scheduler.budget());
        scheduler.leave(slice);
    }
    true
}

/// Returns `true`.
fn reclaim_tracking(Cpu { shard, front, .. }: &mut Cpu) -> bool {
    front.subscriptions.reclaim_tracking(&front.conns, shard.scheduler());
    true
}

#[inline(always)]
fn notify_subscribers(Cpu { shard, front, .. }: &mut Cpu) {
    if shard.is_following() {
        front.subscriptions.push_invalidations(front.env.now, &mut front.conns, shard.table());
    }
    if shard.is_following() || front.subscriptions.demand.has_waiting() {
        queries::confirm_following(shard, front);
    }
}

#[inline(always)]
fn resume_unblocked(Cpu { shard, front, buffers, .. }: &mut Cpu) -> bool {
    let mut has_worked = !front.conns.backlog.is_empty() && resp::resume(shard, front, buffers);
    // Last, so that the shard is first to use a connection that has drained.
    has_worked |= resp::resume_publishers(shard, front, buffers);
    while let Some(peer) = front.conns.pop_congested_peer() {
        shard.handle(front, Input::PeerBusy(peer));
    }
    has_worked
}

#[cold]
fn flush_lanes(cpu: &mut Cpu) -> bool {
    let (conns, round_trip) = (&mut cpu.front.conns, cpu.front.env.shared.network.longest_round_trip());
    let was_due = conns.lanes.is_due();
    for conn in conns.lanes.flush(&mut conns.outbox, cpu.shard.scheduler().budget(), round_trip) {
        cpu.drained(conn);
    }
    was_due
}

fn maintenance_wake_at(Cpu { shard, front, meter, drops, turns, .. }: &mut Cpu) -> Option<Instant> {
    if front.events.take_new() || front.env.stage != Stage::Serving || shard.is_following() {
        meter.expect_change();
    }
    let of_meter = meter.wake_at(shard.engine());
    let dial_at = front.env.own.and_then(|_| front.peers.next_dial(&front.env.facts, front.env.id));
    [Some(of_meter.max(turns.maintenance_at())), dial_at, drops.wake_at()].into_iter().flatten().min()
}
