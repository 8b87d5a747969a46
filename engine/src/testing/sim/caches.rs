//! The caches of a node's tracking clients. A cached value must be invalidated soon after the node's replica has a later one.

use core::time::Duration;

use super::routing::Origin;
use crate::base::ids::GroupId;
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Op};
use crate::machine::read_through::is_read_through_error;
use crate::shard::{Changed, Response, Shard, Tracker};
use crate::util::flat::{FlatMap, FlatSet};

/// Twice the delay of an invalidation, which may queue behind another.
const STALE_MAX: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Caches {
    tracker: Tracker<usize>,
    /// The keys of the reads in flight, by client and sequence number.
    reads: FlatMap<(usize, u64), Vec<u8>>,
    entries: FlatMap<(usize, Vec<u8>), Cached>,
    /// The groups whose changes the node receives.
    followed: FlatSet<GroupId>,
}

struct Cached {
    /// Values only grow.
    answer_len: usize,
    stale_since: Option<Instant>,
}

impl Caches {
    pub(super) fn begin_read(&mut self, shard: &mut Shard<Origin>, request: (usize, u64), key: &[u8]) {
        if !shard.is_following() {
            shard.follow_changes(true);
        }
        self.tracker.begin_read(request.0, key, |_| true);
        self.reads.insert(request, key.to_vec());
    }

    pub(super) fn end_read(&mut self, now: Instant, request: (usize, u64), response: &Response<'_>) {
        let (Some(key), at) = (self.reads.remove(&request), response.position()) else { return };
        let is_followed = at.is_none_or(|at| self.followed.contains(&at.group));
        self.tracker.end_read(now, (request.0, &key), at.map(|at| at.id.index), is_followed);
        if let Response::Done(_, answer) = response
            && !is_read_through_error(answer)
        {
            self.entries.insert((request.0, key), Cached { answer_len: answer.len(), stale_since: None });
        }
    }

    pub(super) fn record_change(&mut self, now: Instant, changed: &Changed<'_>) {
        self.tracker.record_change(now, changed, |_| false, |_| 0);
    }

    /// Returns whether an entry was invalidated.
    pub(super) fn end_turn(&mut self, now: Instant, shard: &Shard<Origin>, followed: FlatSet<GroupId>) -> bool {
        let mut lost = self.followed.clone();
        lost.retain(|group| !followed.contains(group));
        for group in lost {
            self.record_change(now, &Changed::missed(shard.table(), group, ""));
        }
        self.followed = followed;
        let len = self.entries.len();
        for (client, invalidations) in self.tracker.take_due(now, |_| Some(0)) {
            invalidations.into_iter().filter_map(|one| one.key).for_each(|key| _ = self.entries.remove(&(client, key)));
        }
        for ((client, key), cached) in &mut self.entries {
            let (group, mut answer) = (shard.table().group_of(slot_of(key)), Vec::new());
            let applied = shard.engine().peek(group, &Command::new(Op::Get, key), &mut AnswerSink::into(&mut answer));
            let is_visible = applied.map(|id| id.index) <= shard.engine().told(group);
            // An invalidation may wait for the client's next answer.
            let is_reading = self.reads.iter().any(|((reader, _), read)| (reader, read) == (client, key));
            // A learner may apply an entry before the leader's relay reports it.
            let is_stale = is_visible && !is_reading && !shard.is_relayed(group) && answer.len() > cached.answer_len;
            cached.stale_since = is_stale.then(|| cached.stale_since.unwrap_or(now));
            let age = cached.stale_since.map(|since| now.since(since));
            assert!(age <= Some(STALE_MAX), "client {client} still caches an old value of {}", key.escape_ascii());
        }
        self.entries.len() < len
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.tracker.wake_at()
    }
}
