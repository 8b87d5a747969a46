//! The client-side read cache and its invalidation.
//!
//! For each cached group, the client long-polls the leader for the keys changed after the last log index that it knows.
//! Each poll resumes where the previous one ended, so no invalidation is missed, even across a failover. If the log no
//! longer reaches back that far, only that group's entries are dropped.
//!
//! ```text
//!   read ──▶ cached, and the last answered poll was sent less than `age_max` ago? ── yes ──▶ cached reply
//!                                   │ no
//!                                   ▼
//!                     read from the cluster; cache the reply unless a poll has seen a later index
//! ```
//!
//! # Time and units
//! Uses the client's monotonic clock. Staleness is at most `age_max`, measured from when a poll was sent, and is
//! normally one network delay. A client always reads its own writes.
//!
//! # Bounds
//! See [`CopyOptions`]. There is one poll per group, and polls take at most half of the client's window. Groups beyond
//! that are not served from the cache.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_engine::cache::copies::Copies;
use quorate_engine::cache::touched;
use quorate_engine::ids::{EntryId, GroupId, Slot};
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Change, Command};
use quorate_engine::slots::slot_of;
use quorate_engine::time::Instant;

use crate::wire::RefusalCode;
use crate::{Completion, Outcome, Submission, Ticket, Token, polling};

/// Size and staleness limits of the client-side cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyOptions {
    /// Cache capacity in bytes. The least recently read entries are evicted first.
    pub bytes_max: usize,
    /// Maximum staleness. If the leader has not confirmed the cache for this long, reads go to the cluster.
    pub age_max: Duration,
}

impl Default for CopyOptions {
    fn default() -> Self {
        Self { bytes_max: 64 << 20, age_max: Duration::from_secs(3) }
    }
}

/// Statistics of the client-side cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyCounts {
    /// Reads served from the cache.
    pub hits: u64,
    /// Reads served by the cluster.
    pub misses: u64,
    /// Times a group's entries were dropped because an invalidation may have been missed.
    pub gaps: u64,
}

/// The cached replies and the polls that invalidate them.
#[derive(Debug)]
pub(super) struct Cache {
    options: CopyOptions,
    copies: Copies,
    groups: BTreeMap<GroupId, Tracking>,
    polls: BTreeMap<Ticket, GroupId>,
    /// The group that last answered a read in each slot of a split partition.
    successors: BTreeMap<Slot, GroupId>,
    pub(super) counts: CopyCounts,
}

/// Invalidation state of one group.
#[derive(Clone, Copy, Debug)]
struct Tracking {
    /// All changes through this entry are known.
    through: Token,
    /// When the last answered poll was sent.
    confirmed: Option<Instant>,
    /// When the poll in flight was sent, if there is one.
    sent_at: Option<Instant>,
    /// Whether the group has been read since the last poll was sent.
    is_used: bool,
}

impl Cache {
    pub(super) fn new(options: CopyOptions) -> Self {
        let (groups, polls) = (BTreeMap::new(), BTreeMap::new());
        Self {
            options,
            copies: Copies::new(options.bytes_max),
            groups,
            polls,
            successors: BTreeMap::new(),
            counts: CopyCounts::default(),
        }
    }

    /// Notes which group has answered a read in a partition.
    pub(super) fn locate(&mut self, partition: GroupId, command: &Command<'_>, group: GroupId) {
        if group != partition {
            self.successors.insert(slot_of(command.routing_key()), group);
        }
    }

    fn successor_for(&self, command: &Command<'_>) -> Option<GroupId> {
        if self.successors.is_empty() { None } else { self.successors.get(&slot_of(command.routing_key())).copied() }
    }

    /// Returns the cached reply to a read and its token, if the cache is fresh.
    pub(super) fn find(&mut self, now: Instant, partition: GroupId, command: &Command<'_>) -> Option<(Token, &[u8])> {
        let group = self.successor_for(command).unwrap_or(partition);
        let tracking = self.groups.get_mut(&group)?;
        tracking.is_used = true;
        let is_fresh = tracking.is_fresh(now, self.options.age_max);
        let (id, answer) = self.copies.get(group, command).filter(|_| is_fresh)?;
        self.counts.hits += 1;
        Some((Token { epoch: id.epoch, index: id.index, ..tracking.through }, answer))
    }

    /// Caches the reply to a read.
    pub(super) fn keep(&mut self, token: Token, command: &Command<'_>, answer: &[u8]) {
        self.counts.misses += 1;
        let begun = Tracking { through: token, confirmed: None, sent_at: None, is_used: true };
        let tracking = self.groups.entry(token.group).or_insert(begun);
        tracking.is_used = true;
        if tracking.through.loss_gen != token.loss_gen {
            // Log indexes from before a data loss are not comparable with later ones.
            *tracking = begun;
            self.copies.forget(token.group);
        }
        // An older reply may have missed its invalidation.
        if token.index >= tracking.through.index {
            self.copies.put(token.group, command, EntryId { epoch: token.epoch, index: token.index }, answer);
        }
    }

    /// Invalidates the entries that this client's own write may change.
    pub(super) fn forget_written(&mut self, partition: GroupId, command: &Command<'_>) {
        if command.op.is_keyless() {
            self.successors.values().collect::<BTreeSet<_>>().into_iter().for_each(|group| self.copies.forget(*group));
        }
        let group = self.successor_for(command).filter(|_| !command.op.is_keyless()).unwrap_or(partition);
        let Some(through) = self.groups.get(&group).map(|tracking| tracking.through.index) else { return };
        command.changes(|change| match change {
            Change::Key(key) => self.copies.touch(group, through, touched::Scope::Key(touched::digest_of(key))),
            Change::Slot | Change::Group => self.copies.forget(group),
        });
    }

    /// Starts a poll for each recently read group that has none in flight.
    pub(super) fn start_polls(&mut self, now: Instant, client: &mut polling::Client) {
        let block_for = (self.options.age_max / 3).min(client.request_timeout() / 2);
        for (group, tracking) in &mut self.groups {
            // Reserve half of the window for commands.
            if 2 * (self.polls.len() + 1) > client.window() {
                return;
            }
            if tracking.sent_at.is_some() || !tracking.is_used {
                continue;
            }
            // A stale cache needs confirmation at once, so this poll must not block.
            let is_fresh = tracking.is_fresh(now, self.options.age_max);
            let block_for = if is_fresh { block_for } else { Duration::ZERO };
            let command = Command::touched_behind(tracking.through.index, block_for);
            let poll = Submission { group: Some(*group), ..Submission::new(command) };
            // If the window is full, the next call retries.
            let Ok(ticket) = client.submit_with(&poll) else { return };
            (tracking.sent_at, tracking.is_used) = (Some(now), false);
            self.polls.insert(ticket, *group);
        }
    }

    /// Applies the invalidations in `completion`, if it belongs to a poll.
    pub(super) fn handle_completion(&mut self, completion: &Completion<'_>) {
        let Some(group) = self.polls.remove(&completion.ticket) else { return };
        let Some(tracking) = self.groups.get_mut(&group) else { return };
        let sent_at = tracking.sent_at.take();
        // The group has been split or merged.
        if matches!(completion.outcome, Outcome::Refused(refusal) if refusal.code == RefusalCode::NotBuilt) {
            return self.give_up(group);
        }
        // A failed poll is retried from the same index.
        let Outcome::Done { token, answer: Answer::Bulk(invalidations) } = completion.outcome else { return };
        let (after, through) = (tracking.through.index, token.index);
        if token.loss_gen != tracking.through.loss_gen || !touched::is_valid(after, through, invalidations) {
            return self.give_up(group);
        }
        for (index, scope) in touched::items(through, invalidations) {
            self.counts.gaps += u64::from(scope == touched::Scope::Group);
            self.copies.touch(group, index, scope);
        }
        (tracking.through, tracking.confirmed) = (token, sent_at);
    }

    fn give_up(&mut self, group: GroupId) {
        self.counts.gaps += 1;
        self.groups.remove(&group);
        self.copies.forget(group);
    }
}

impl Tracking {
    /// Whether the cache was confirmed within `age_max`.
    fn is_fresh(&self, now: Instant, age_max: Duration) -> bool {
        self.confirmed.is_some_and(|confirmed| now < confirmed.saturating_add(age_max))
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::ids::{Epoch, LogIndex};
    use quorate_engine::machine::command::Op;

    use super::*;

    const G: GroupId = GroupId(3);
    const AGE: Duration = Duration::from_secs(3);

    fn at(index: u64, loss_gen: u64) -> Token {
        Token { group: G, epoch: Epoch(1), index: LogIndex(index), loss_gen }
    }

    /// Has a question that was asked at `sent_at` answered.
    fn handle_completion(cache: &mut Cache, sent_at: Instant, token: Token, invalidations: &[u8]) {
        let ticket = Ticket(cache.polls.len() as u64);
        cache.polls.insert(ticket, G);
        cache.groups.get_mut(&G).expect("it is followed").sent_at = Some(sent_at);
        cache.handle_completion(&Completion {
            ticket,
            outcome: Outcome::Done { token, answer: Answer::Bulk(invalidations) },
        });
    }

    fn touched_key(key: &[u8]) -> Vec<u8> {
        [&[0; 8][..], &touched::digest_of(key).to_le_bytes()].concat()
    }

    #[test]
    fn a_cached_reply_is_used_until_it_is_invalidated() {
        let (mut cache, now, read) = (Cache::new(CopyOptions::default()), Instant(1_000), Command::new(Op::Get, b"a"));
        cache.keep(at(5, 0), &read, b"1");
        assert_eq!(cache.find(now, G, &read), None, "nobody has said that it is so still");
        handle_completion(&mut cache, now, at(5, 0), &[]);
        assert_eq!(cache.find(now, G, &read), Some((at(5, 0), &b"1"[..])));
        let late = now.saturating_add(AGE);
        assert_eq!(cache.find(late, G, &read), None, "the link is silent");
        handle_completion(&mut cache, late, at(6, 0), &touched_key(b"b"));
        assert!(cache.find(late, G, &read).is_some());
        handle_completion(&mut cache, late, at(7, 0), &touched_key(b"a"));
        assert_eq!(cache.find(late, G, &read), None);
        cache.keep(at(6, 0), &read, b"1");
        assert_eq!(cache.find(late, G, &read), None, "bug 41: that answer was overtaken");
        cache.keep(at(7, 0), &read, b"2");
        assert_eq!(cache.find(late, G, &read), Some((at(7, 0), &b"2"[..])));
        assert_eq!(cache.counts, CopyCounts { hits: 3, misses: 3, gaps: 0 });
    }

    #[test]
    fn a_loss_and_answers_that_make_no_sense_forget_the_group() {
        let (mut cache, now, read) = (Cache::new(CopyOptions::default()), Instant(1_000), Command::new(Op::Get, b"a"));
        for wrong in [(at(9, 1), vec![]), (at(4, 0), vec![]), (at(9, 0), vec![7])] {
            cache.keep(at(5, 0), &read, b"1");
            handle_completion(&mut cache, now, at(5, 0), &[]);
            assert!(cache.find(now, G, &read).is_some());
            handle_completion(&mut cache, now, wrong.0, &wrong.1);
            assert_eq!(cache.find(now, G, &read), None);
        }
        assert_eq!(cache.counts.gaps, 3);
    }
}
