//! Collects the groups that pipelined reads are waiting for, and asks each leader for all their read indexes at once.
//!
//! Queries are numbered by round. A read waits for the round that has not been sent yet, so any answer to that round or a
//! later one was given after the read began. Messages may be lost: a read that waits too long is forwarded instead.
//!
//! ```text
//!  query   group u32, ...
//!  reply   group u32 | epoch u64 | commit u64 | time u64, ...      little-endian; epoch 0: none, forward the reads
//! ```
//!
//! # Bounds
//! One row per group, and at most one element per group in a message.

use crate::base::ids::{Epoch, GroupId, LogIndex};
use crate::base::slots::SLOT_COUNT;
use crate::base::time::{Instant, LogTime};
use crate::engine::Engine;
use crate::group::ReadIndex;
use crate::machine::command::{Command, push_item};
use crate::machine::extension::routing::Kind;
use crate::protocol::partition::ByGroup;

/// Counts from 1.
pub(super) type Round = i64;

const REPLY_BYTES: usize = 4 + 3 * 8;

#[derive(Debug)]
pub(super) struct ReadIndexes {
    /// The round that is being collected.
    round: Round,
    wanted: Vec<GroupId>,
    rows: ByGroup<Row>,
    /// The read index of each group that is led here, and the pass in which it holds.
    own: ByGroup<Option<(u64, ReadIndex)>>,
    pass: u64,
    arguments: Vec<u8>,
    value: Vec<u8>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Row {
    wanted: Round,
    answered: Round,
    /// The latest read index, and its round.
    granted: Option<(Round, ReadIndex)>,
    /// A read was forwarded before this round. Using an earlier one would let a later read see an older state.
    valid_from: Round,
}

pub(super) enum Status {
    Pending,
    Granted(ReadIndex),
    Denied,
}

impl ReadIndexes {
    pub(super) fn new(group_count: u32) -> Self {
        let (rows, own) = (ByGroup::new(group_count), ByGroup::new(group_count));
        Self { round: 1, wanted: Vec::new(), rows, own, pass: 0, arguments: Vec::new(), value: Vec::new() }
    }

    /// Adds a group to the next round, and returns that.
    #[inline]
    pub(super) fn want(&mut self, group: GroupId) -> Round {
        if core::mem::replace(&mut self.rows.entry(group).wanted, self.round) != self.round {
            self.wanted.push(group);
        }
        self.round
    }

    pub(super) fn retire(&mut self, group: GroupId) {
        self.rows.remove(group);
        self.own.remove(group);
        self.wanted.retain(|wanted| *wanted != group);
    }

    /// Whether a group is in the next round.
    #[inline]
    pub(super) fn is_wanted(&self, group: GroupId) -> bool {
        self.has_wanted() && self.rows.get(group).is_some_and(|row| row.wanted == self.round)
    }

    pub(super) fn has_wanted(&self) -> bool {
        !self.wanted.is_empty()
    }

    #[inline]
    pub(super) fn status(&self, group: GroupId, round: Round, forwarded: Round) -> Status {
        let Some(row) = self.rows.get(group) else { return Status::Denied };
        match row.granted {
            Some((granted, index)) if granted >= round.max(row.valid_from.min(forwarded)) => Status::Granted(index),
            _ if row.answered >= round => Status::Denied,
            _ => Status::Pending,
        }
    }

    /// Returns the read index of a group that is led here. Its lease is checked once in a pass.
    #[inline]
    pub(super) fn own(&mut self, engine: &mut Engine, now: Instant, group: GroupId) -> Option<ReadIndex> {
        if let Some(Some((pass, index))) = self.own.get(group)
            && *pass == self.pass
        {
            return Some(*index);
        }
        let index = engine.read_index(now, group)?;
        *self.own.entry(group) = Some((self.pass, index));
        Some(index)
    }

    /// Forgets the read indexes of the groups that are led here.
    #[inline]
    pub(super) fn begin_pass(&mut self) {
        self.pass += 1;
    }

    pub(super) fn record_forwarded(&mut self, group: GroupId) -> Round {
        self.rows.entry(group).valid_from = self.round;
        self.round
    }

    /// Ends the round: one query for each link that `link_of` names. Returns whether a group has none.
    pub(super) fn send<L: Copy + Eq>(
        &mut self,
        link_of: impl Fn(GroupId) -> Option<L>,
        mut send: impl FnMut(L, &Command<'_>),
    ) -> bool {
        let mut has_denied = false;
        while let Some(link) = self.wanted.first().map(|group| link_of(*group)) {
            let groups = self.wanted.extract_if(.., |group| link_of(*group) == link);
            let Some(link) = link else {
                groups.for_each(|group| self.rows.entry(group).answered = self.round);
                has_denied = true;
                continue;
            };
            self.arguments.clear();
            groups.for_each(|group| self.arguments.extend_from_slice(&group.0.to_le_bytes()));
            send(link, &self.message(Kind::ReadIndexQuery, self.round));
        }
        self.round += 1;
        has_denied
    }

    /// Returns the reply to a query. `now` must be read after the query was received.
    pub(super) fn answer(&mut self, engine: &mut Engine, now: Instant, round: Round, query: &[u8]) -> Command<'_> {
        self.arguments.clear();
        let groups = query.as_chunks().0;
        for batch in groups[..groups.len().min(SLOT_COUNT.into())].chunks(Engine::PREFETCH_LEN) {
            let batch = batch.iter().map(|group| GroupId(u32::from_le_bytes(*group)));
            engine.prefetch_leaders(batch.clone());
            for group in batch {
                let index = engine.read_index(now, group);
                let words = index.map_or([0; 3], |index| [index.epoch.0, index.commit.0, index.time.0]);
                self.arguments.extend_from_slice(&group.0.to_le_bytes());
                self.arguments.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
            }
        }
        self.message(Kind::ReadIndexReply, round)
    }

    pub(super) fn record_reply(&mut self, round: Round, reply: &[u8]) {
        // A round that was never sent vouches for nothing.
        let elements = if round < self.round { reply.as_chunks::<REPLY_BYTES>().0 } else { &[] };
        for [a, b, c, d, words @ ..] in elements {
            let Some(row) = self.rows.get_mut(GroupId(u32::from_le_bytes([*a, *b, *c, *d]))) else { continue };
            let [epoch, commit, time] = core::array::from_fn(|at| u64::from_le_bytes(words.as_chunks().0[at]));
            row.answered = row.answered.max(round);
            if epoch != 0 && row.granted.is_none_or(|(known, _)| known < round) {
                let index = ReadIndex { epoch: Epoch(epoch), commit: LogIndex(commit), time: LogTime(time) };
                row.granted = Some((round, index));
            }
        }
    }

    fn message(&mut self, kind: Kind, round: Round) -> Command<'_> {
        self.value.clear();
        push_item(&mut self.value, &self.arguments);
        kind.command(round, &self.value)
    }
}
