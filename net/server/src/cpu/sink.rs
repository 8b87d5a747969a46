//! Feeds this CPU's changes to the database sink. A node writes the groups that it leads, or all that it holds if each node has
//! its own database. The shard holds the replies that wait for it.

mod claims;
mod commands;
mod loading;
mod progress;
mod read_through;

use std::sync::Arc;
use std::time::Duration;

use quorate_client::wire::{Audience, Publish};
use quorate_engine::Level;
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::{GroupId, LogIndex};
use quorate_engine::machine::command::Command;
use quorate_engine::router::{Route, Task};
use quorate_engine::scheduler::{Backlog, Job};
use quorate_engine::sink::{Answer, Progress, Right, Settings, Sharing, Sink, State};
use quorate_engine::slots::slot_of;
use quorate_engine::time::Instant;

use super::env::Env;
use super::front::Front;
use super::origin::{Origin, Shard};
use crate::config::{self, DatabaseAddress, SinkSettings};
use crate::context::exchange::SinkMessage;
use crate::context::sink_queue::{CpuProgress, SinkQueue};

use claims::Claims;
pub(crate) use commands::COMMANDS;
pub(crate) use loading::Loading;

/// The channel on which refused rows are published.
const REFUSED_CHANNEL: &[u8] = b"sink:refused";
/// A sink whose batch is this overdue gets its largest share of a busy thread.
const DELAY_MAX: Duration = Duration::from_millis(10);

/// The database sink state of one CPU.
#[derive(Debug)]
pub(crate) struct Database {
    sink: Sink,
    claims: Claims,
    /// Whether every node has a database of its own, for all that it holds.
    is_own: bool,
    /// See [`CpuProgress::rewritten`].
    rewritten: u64,
    /// The entries that a stopping node still wants in the database.
    backlog: Option<Vec<Progress>>,
}

impl Database {
    pub(crate) fn new(all: &config::Settings, settings: &SinkSettings, wanted: quorate_engine::sink::Wanted) -> Self {
        let sink = Sink::new(Settings { wanted, interval: settings.interval, ..Settings::default() });
        let is_own = matches!(settings.database, DatabaseAddress::Redb(_));
        let claims = Claims::new(all, if is_own { Sharing::PerNode } else { Sharing::Shared });
        Self { sink, claims, rewritten: 0, backlog: None, is_own }
    }

    /// Looks at what the shard may have committed, and asks the database for what follows.
    #[inline(never)]
    pub(crate) fn end_turn(&mut self, shard: &mut Shard, front: &mut Front) {
        let env = &front.env;
        shard.followed().iter().for_each(|group| self.sink.look(env.now, shard.engine(), *group));
        if let Some(due_at) = self.sink.wakes_at().filter(|at| *at <= env.now) {
            let backlog = Backlog::of_delay(env.now.since(due_at), DELAY_MAX);
            shard.try_run(Job::Sink, backlog, |shard| self.send_batches(shard, env));
        }
        shard.follow_sink(front, &mut self.sink);
        read_through::report_rollbacks(&mut self.sink, &front.env);
        read_through::submit_loads(shard, &self.sink, &front.env);
        for group in front.loading.groups() {
            while let Some(write) = front.loading.next_write(group) {
                // The slot is recomputed, since the table may have been edited.
                let slot = slot_of(Command::decode(&write).expect("the loader encodes commands").routing_key());
                let task = Task { level: Level::Restored, ..Task::new(shard.table().group_of(slot), slot, &write) };
                shard.submit(front, Origin::Loaded { group }, &task);
            }
            front.loading.advance(&front.env, shard.table(), group);
        }
    }

    /// Reads the batches that are due, for as long as the budget lasts. A batch is one transaction, and is read in one step.
    fn send_batches(&mut self, shard: &mut Shard, env: &Env) {
        while let Some((ask, large)) = self.sink.next_unfilled(env.now, shard.engine()) {
            // Sharing a page of a large value counts as a row.
            let steps = 1 + ask.row_count() + large.len_bytes() / 1024;
            let guard = self.sink.guard(&ask);
            sink_queue(env).ask(env.id, (ask, large), guard);
            if !shard.scheduler().budget().spend(steps) {
                break;
            }
        }
    }

    /// Handles responses of the database and commands of an operator.
    pub(crate) fn receive(
        &mut self,
        shard: &mut Shard,
        front: &mut Front,
        messages: impl IntoIterator<Item = SinkMessage>,
    ) {
        let mut affects_claims = false;
        for message in messages {
            affects_claims |= !matches!(
                message,
                SinkMessage::Answer { answer: Answer::Written, .. }
                    | SinkMessage::Again { .. }
                    | SinkMessage::Loaded { .. }
            );
            self.handle(shard, front, message);
        }
        if affects_claims {
            self.claims.advance(shard, front, &self.sink);
        }
    }

    fn handle(&mut self, shard: &mut Shard, front: &mut Front, message: SinkMessage) {
        let (sink, now) = (&mut self.sink, front.env.now);
        match message {
            SinkMessage::Answer { group, number, answer, refused, at } => {
                self.rewritten += u64::from(answer == Answer::Written && sink.through(group) == Some(LogIndex(0)));
                sink.hear(now, shard.engine(), (group, number), (answer, &refused));
                for row in refused.iter().filter(|_| answer == Answer::Written) {
                    let payload = &[&row.key[..], b" ", row.why.as_bytes()].concat();
                    front.publish(&Publish { audience: Audience::Channel, channel: REFUSED_CHANNEL, payload });
                    if !sink.will_retry(group, row) {
                        shard.refuse_held(front, (group, at), row);
                    }
                }
            }
            SinkMessage::Unrelated { group, number } => sink.hear_unrelated(now, shard.engine(), (group, number)),
            SinkMessage::Again { group, key } => sink.write_again(now, group, &key),
            SinkMessage::Loaded { load, row } => read_through::finish_load(shard, now, &load, row),
            SinkMessage::Overwrite => {
                sink.groups().for_each(|group| self.claims.record_decision(shard, group));
                sink.overwrite_tables(now, shard.engine());
            }
            SinkMessage::Acceptance(acceptance) => self.claims.set_acceptance(shard, &front.env, acceptance),
            SinkMessage::Records(records) => sink.verify(now, &records),
            SinkMessage::Unwritable(keys) => shard.set_unwritable(keys),
            SinkMessage::Load => {
                for Progress { group, state, .. } in sink.progress() {
                    match state {
                        State::Foreign => front.loading.begin(shard.table(), group),
                        State::Following | State::Copying if self.is_own => {
                            front.loading.announce_empty(&front.env, shard.table(), group)
                        }
                        State::Following | State::Copying | State::Claiming => {}
                    }
                }
            }
            SinkMessage::Rows { group, rows } => {
                if front.loading.take_page(shard.table(), group, rows) {
                    self.claims.record_decision(shard, group);
                    sink.overwrite(now, shard.engine(), Some(group));
                }
            }
        }
    }

    /// Writes from here what is led here, and nothing else; gives up on the database where that is due.
    pub(crate) fn follow_leaders(&mut self, shard: &mut Shard, front: &mut Front) {
        let (Self { sink, claims, is_own, rewritten, .. }, shared) = (self, Arc::clone(&front.env.shared));
        let Some(sink_queue) = &shared.sink_queue else { return };
        let deposed = || String::from("this node is no longer the leader");
        for group in sink.groups().filter(|group| !shard.engine().has_group(*group)).collect::<Vec<_>>() {
            sink.leave_if_retired(shard.engine(), group);
            shard.expire_held(front, Some(group), deposed);
        }
        let groups: Vec<GroupId> = shard.table().groups().filter(|group| front.env.owns(*group)).collect();
        for &group in &groups {
            // Only a member writes its own file. A restarted node is empty, and must not act for its last incarnation.
            let own = shard.table().active(group);
            let own = own.filter(|config| *is_own && front.env.own.is_some_and(|replica| config.counts(replica)));
            let served = shard.engine().serves(group);
            match served.or(own.map(|config| config.epoch)) {
                Some(epoch) => {
                    let right = Right { epoch, loss_gen: shard.table().loss_gen(group), is_leader: served.is_some() };
                    sink.take(front.env.now, shard.engine(), group, right);
                }
                // A write that was appended here may be committed after the leadership has moved.
                None if sink.through(group).is_some() || shard.has_held(group) => {
                    sink.leave(group);
                    shard.expire_held(front, Some(group), deposed);
                }
                None => {}
            }
        }
        shard.expire_held(front, None, || sink_queue.reason());
        claims.advance(shard, front, sink);
        let claimed = sink.progress().filter(|one| matches!(one.state, State::Following | State::Copying));
        let claimed: FlatSet<GroupId> = claimed.map(|one| one.group).collect();
        // Until a claim succeeds, the contents of the database are unknown. Every new epoch starts with a claim.
        let unrestored = groups.into_iter().filter(|group| match shard.table().route(*group) {
            Route::Unformed | Route::Lost(_) => true,
            Route::Led(_) if claimed.contains(group) && !shard.is_loading(*group) => false,
            Route::Led(leader) => leader == front.env.facts.node || (*is_own && shard.holds(*group)),
        });
        let (unrestored, loaded) = (unrestored.count() as u64, front.loading.loaded());
        let (groups, skipped) = (sink.progress().collect(), sink.skipped_count());
        sink_queue
            .set_progress(front.env.id, CpuProgress { groups, unrestored, loaded, rewritten: *rewritten, skipped });
    }

    /// Returns when there is something to ask next.
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.sink.wakes_at()
    }

    /// Whether the database is writable and still lacks changes from this CPU.
    pub(crate) fn has_unwritten(&self, env: &Env) -> bool {
        !sink_queue(env).is_stuck() && self.sink.progress().any(|progress| is_behind(&progress))
    }

    /// Whether it lacks entries that were applied before the first call. This ends even if writes keep arriving.
    pub(crate) fn has_backlog(&mut self) -> bool {
        let backlog = self.backlog.get_or_insert_with(|| self.sink.progress().filter(is_behind).collect());
        backlog.iter().any(|one| self.sink.through(one.group).is_some_and(|through| through < one.seen))
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let groups = self.sink.progress().filter(is_behind).count();
        if groups > 0 {
            tracing::warn!(groups, "stopped before the database caught up; recent writes may be only on other nodes");
        }
    }
}

/// Whether the database may lack changes that it can get without an operator.
fn is_behind(progress: &Progress) -> bool {
    match progress.state {
        State::Claiming => true,
        State::Following | State::Copying => progress.waiting > 0,
        State::Foreign => false,
    }
}

fn sink_queue(env: &Env) -> &SinkQueue {
    env.shared.sink_queue.as_ref().expect("a node with a sink has one")
}
