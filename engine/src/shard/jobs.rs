//! The table of a shard's jobs. Each row says when the job wants a turn, and what it does in one.

use core::time::Duration;

use super::{Host, Intact, Shard};
use crate::base::scheduler::{Backlog, Job};
use crate::base::time::{Instant, earlier};

/// How often parked requests are retried and late ones are timed out.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug)]
pub(super) enum Row {
    Retries,
    Blocking,
    Machines,
    Eviction,
    /// All jobs of the engine.
    Engine,
    Versions,
    Changes,
    /// Requests that have waited for another one, a change or the database.
    Deferred,
    /// The write-ahead log, whose batch [`Shard::flush`] returns.
    Recording,
}

impl Row {
    /// Visits the rows in the order of a turn. Unlike a loop, this leaves no dispatch in the compiled code.
    #[inline(always)]
    pub(super) fn for_each(mut visit: impl FnMut(Self)) {
        visit(Self::Retries);
        visit(Self::Blocking);
        visit(Self::Machines);
        visit(Self::Eviction);
        visit(Self::Engine);
        visit(Self::Versions);
        visit(Self::Changes);
        visit(Self::Deferred);
        visit(Self::Recording);
    }

    /// Returns when the job needs a turn, if no input arrives.
    #[inline(always)]
    pub(super) fn wake_at<O: Copy>(self, shard: &mut Shard<O>) -> Option<Instant> {
        match self {
            Self::Retries => {
                let router = &mut shard.pending.router;
                let at = if router.has_parked() { Some(Instant(0)) } else { router.next_deadline() };
                at.map(|at| at.max(shard.retry_at))
            }
            Self::Blocking => shard.pending.blocking.wake_at(),
            Self::Machines => shard.chores.due_at(),
            Self::Eviction => shard.eviction.as_ref().and_then(|eviction| eviction.wake_at(&shard.engine)),
            Self::Engine => shard.engine.wake_at(),
            Self::Versions => shard.versions.wake_at(),
            Self::Changes => shard.following.wake_at(),
            Self::Deferred => {
                let parked = earlier(shard.long_polls.next_deadline(), shard.loading.next_deadline());
                earlier(shard.pending.held.next_deadline(), parked)
            }
            Self::Recording => shard.recorder.as_ref().and_then(|recorder| recorder.wake_at(&shard.versions)),
        }
    }

    /// Runs the job if it has anything to do. Returns whether that was work after which the host should expect more.
    #[inline(always)]
    pub(super) fn run<O: Copy>(self, shard: &mut Shard<O>, host: &mut impl Host<O>, now: Instant) -> bool {
        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        match self {
            Self::Retries if now >= shard.retry_at => shard.run_as(Job::Retries, |shard| retry(shard, host)),
            Self::Blocking if is_due(self.wake_at(shard)) || shard.pending.blocking.has_due() => {
                shard.run_as(Job::Blocking, |shard| {
                    shard.pending.blocking.advance(host);
                    shard.submit_errands(host);
                });
                if shard.pending.blocking.has_due() {
                    shard.try_run(Job::Blocking, Backlog::FULL, |shard| shard.submit_errands(host));
                }
            }
            Self::Machines if is_due(self.wake_at(shard)) => shard.run_as(Job::Machines, |shard| {
                shard.submit_chores(host);
                if let Some(recorder) = &mut shard.recorder {
                    recorder.release_machine_versions(&shard.engine);
                }
            }),
            Self::Eviction => {
                if let Some(eviction) = &mut shard.eviction {
                    eviction.advance(host, &mut shard.engine, shard.pending.router.table());
                }
            }
            Self::Engine => return run_engine(shard, host, now),
            Self::Versions if self.wake_at(shard).is_some() => exchange_versions(shard, host),
            Self::Changes => {
                shard.following.messages.end_turn(host, &mut shard.engine, shard.pending.router.table());
                shard.followed = shard.engine.take_followed();
                let replaced = shard.pending.take_replaced_logs();
                if !shard.following.is_idle() {
                    shard.run_as(Job::Changes, |shard| shard.report_changes(host, &replaced));
                }
            }
            Self::Deferred
                if shard.pending.has_due() || !shard.long_polls.is_empty() || shard.loading.has_waiting() =>
            {
                shard.resume_requests(host);
            }
            Self::Retries | Self::Blocking | Self::Machines | Self::Versions | Self::Deferred | Self::Recording => {}
        }
        false
    }
}

fn retry<O: Copy>(shard: &mut Shard<O>, host: &mut impl Host<O>) {
    shard.retry_at = host.now().saturating_add(RETRY_INTERVAL);
    shard.retry_parked(host);
    let late = shard.pending.router.expire(host.now());
    shard.pending.fail_all(host, late);
}

#[inline(always)]
fn run_engine<O: Copy>(shard: &mut Shard<O>, host: &mut impl Host<O>, now: Instant) -> bool {
    let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
    let (alarm_at, wake_at) = shard.engine.wakes_at();
    let has_work = shard.has_work() || is_due(alarm_at);
    if has_work || is_due(wake_at) {
        shard.pending.perform(shard.engine.end_turn(now), host);
    }
    if shard.engine.has_superseded() {
        shard.resend_superseded(host);
    }
    has_work
}

fn exchange_versions<O: Copy>(shard: &mut Shard<O>, host: &mut impl Host<O>) {
    if shard.is_stopping {
        shard.versions.resume();
    }
    shard.risk(Intact::Groups, |shard| shard.versions.end_turn(&mut shard.engine, host.now()));
    shard.pending.perform_versions(&mut shard.versions, host);
}
