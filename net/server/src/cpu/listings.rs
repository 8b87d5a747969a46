//! `KEYS`, executed as a series of short scans so that no CPU stalls.
//!
//! A key that exists throughout is listed exactly once. A group or database with fewer than [`WHOLE_KEYS`] keys is listed by one
//! step, and so atomically.
//!
//! # Bounds
//! One listing runs at a time, with one step in flight, and collects at most `limits.output_max`. The others wait, at most one
//! per connection.

use quorate_resp::database::{Database, Names};
use quorate_resp::plan::ScanCursor;
use quorate_resp::render::bulks;
use quorate_resp::{Encoder, Protocol, glob};

use core::ops::ControlFlow;
use std::collections::VecDeque;

use quorate_engine::Level;
use quorate_engine::ids::GroupId;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::router::{Floor, Task};
use quorate_engine::scheduler::{Backlog, Budget};
use quorate_engine::serving::{Code, Failed, Response};

use super::connections::Connections;
use super::connections::resp::replies::too_long;
use super::env::Env;
use super::origin::{Origin, Shard};
use crate::io::transport::ConnId;

/// The keys of a step that should cover its group, or that costs a round trip to another thread.
const WHOLE_KEYS: usize = 4096;
/// A step visits all keys of a slot that it begins or ends in, which shorter ones would repeat too often.
const STEP_KEYS_MIN: usize = 512;
const KEYS_PER_BUDGET_STEP: usize = 4;
/// The reply is collected in pieces, because one buffer would be copied whenever it grows.
const PIECE_BYTES: usize = 64 << 10;
/// With this many, listings get their largest share of a busy thread.
const BACKLOG_MAX: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct Listings {
    queue: VecDeque<Listing>,
    is_step_in_flight: bool,
}

#[derive(Debug)]
struct Listing {
    conn: ConnId,
    sequence: u64,
    consistency: (Level, Floor),
    /// That of a standalone connection.
    database: Option<Database>,
    /// `None` matches every key.
    pattern: Option<Box<[u8]>>,
    /// The groups that are not finished.
    groups: VecDeque<GroupId>,
    /// Where the scan of the first of them continues, once it has begun.
    cursor: Option<ScanCursor>,
    /// The matching keys, as RESP strings, which are the same in both protocol versions.
    found: VecDeque<Vec<u8>>,
    found_len: usize,
    found_bytes: usize,
}

/// The reply to the request with this sequence number, in pieces.
pub(crate) type Listed = ((ConnId, u64), VecDeque<Vec<u8>>);

impl Listings {
    pub(crate) fn add(
        &mut self,
        (conn, sequence): (ConnId, u64),
        consistency: (Level, Floor),
        (database, pattern): (Option<Database>, Option<&[u8]>),
        groups: VecDeque<GroupId>,
    ) {
        let (pattern, found) = (pattern.map(Into::into), VecDeque::new());
        self.queue.push_back(Listing {
            conn,
            sequence,
            consistency,
            database,
            pattern,
            groups,
            cursor: None,
            found,
            found_len: 0,
            found_bytes: 0,
        });
    }

    /// Returns the next step of the first listing, encoded in `bytes`; or ends the listing and returns its reply.
    #[cold]
    pub(crate) fn next_step<'a>(
        &mut self,
        env: &Env,
        conns: &Connections,
        shard: &mut Shard,
        bytes: &'a mut Vec<u8>,
    ) -> ControlFlow<Listed, Task<'a>> {
        let listing = self.queue.front_mut().expect("a step is due");
        let (Some(resp), Some(&group)) = (conns.resp(listing.conn), listing.groups.front()) else {
            Encoder::new(bytes, Protocol::V2).array(listing.found_len);
            listing.found.push_front(core::mem::take(bytes));
            let reply = ((listing.conn, listing.sequence), core::mem::take(&mut listing.found));
            self.queue.pop_front();
            return ControlFlow::Break(reply);
        };
        let (slot, key) = match listing.database {
            Some(database) => (database.slot(), database.prefix()),
            None => (env.facts.placement.slots().slots_of(group).first, &b""[..]),
        };
        let start = ScanCursor { slot, position: 0 };
        let (cursor, (level, floor)) = (listing.cursor.unwrap_or(start), listing.consistency);
        let after = resp.replies.session().read_after(floor, shard.table(), group);
        let count = listing.step_len(shard.engine().led_key_count(group), shard.scheduler().budget());
        Command { key, ..cursor.step(i64::try_from(count).unwrap_or(1)) }.encode_into(bytes);
        self.is_step_in_flight = true;
        ControlFlow::Continue(Task { level, after, ..Task::new(group, cursor.slot, bytes) })
    }

    /// Takes the response to a step. Returns the listings that fail because of it.
    #[cold]
    pub(crate) fn record_step(&mut self, conns: &mut Connections, response: &Response<'_>) -> Vec<(Origin, Failed)> {
        self.is_step_in_flight = false;
        let Some(listing) = self.queue.front_mut() else { return Vec::new() };
        let failed = match response {
            Response::Failed(failed) => {
                // Those that wait would each take a whole timeout to find out the same.
                let group = listing.groups[0];
                let (affected, others): (VecDeque<_>, _) =
                    self.queue.drain(..).partition(|listing| listing.groups.contains(&group));
                self.queue = others;
                return affected.iter().map(|listing| (listing.origin(), failed.clone())).collect();
            }
            Response::Done(_, answer) if listing.record(answer).is_some() => {
                conns.resp_mut(listing.conn).and_then(|resp| resp.record(listing.sequence, 0, response, |_| {}));
                if listing.found_bytes <= conns.budget.reply_bytes_max() {
                    return Vec::new();
                }
                Failed::refused(Code::TooLarge, too_long(conns.budget.reply_bytes_max()))
            }
            Response::Done(_, answer) if let Some((Answer::Error(text), _)) = Answer::read(answer) => {
                Failed::refused(Code::Unavailable, String::from_utf8_lossy(text))
            }
            _ => Failed::refused(Code::Unavailable, "ERR the leader answered a scan with a malformed reply"),
        };
        self.queue.pop_front().map(|listing| (listing.origin(), failed)).into_iter().collect()
    }

    pub(crate) fn backlog(&self) -> Backlog {
        Backlog::of(self.queue.len(), BACKLOG_MAX)
    }

    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        !self.queue.is_empty() && !self.is_step_in_flight
    }
}

impl Listing {
    fn origin(&self) -> Origin {
        Origin::Resp { conn: self.conn, sequence: self.sequence, part: 0 }
    }

    /// Returns how many keys the next step looks at. `key_count` is that of its group, if this CPU leads it.
    fn step_len(&self, key_count: Option<usize>, budget: &Budget) -> usize {
        match key_count {
            Some(count) if self.cursor.is_some() || (count >= WHOLE_KEYS && self.database.is_none()) => {
                budget.steps_left().saturating_mul(KEYS_PER_BUDGET_STEP).clamp(STEP_KEYS_MIN, WHOLE_KEYS)
            }
            Some(_) | None => WHOLE_KEYS,
        }
    }

    fn push(&mut self, key: &[u8]) {
        if self.found.back().is_none_or(|piece| piece.len() >= PIECE_BYTES) {
            self.found.push_back(Vec::with_capacity(if self.found.is_empty() { 0 } else { PIECE_BYTES / 4 * 5 }));
        }
        let piece = self.found.back_mut().expect("there is one by now");
        let before = piece.len();
        Encoder::new(piece, Protocol::V2).bulk(key);
        self.found_bytes += piece.len() - before;
        self.found_len += 1;
    }

    /// Takes the answer to a step; `None` if it has another shape.
    fn record(&mut self, answer: &[u8]) -> Option<()> {
        let names = self.database.and_then(|database| Names::of(database, &Command::new(Op::Scan, b"")));
        let stripped = names.and_then(|names| names.strip(answer));
        let (next, keys) = ScanCursor::read_step(Answer::read(stripped.as_deref().unwrap_or(answer))?.0)?;
        for key in bulks(keys)? {
            let key = key?;
            if self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, key)) {
                self.push(key);
            }
        }
        self.cursor = next;
        if self.cursor.is_none() {
            self.groups.pop_front();
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_follows_the_budget_unless_it_can_cover_its_group() {
        let mut listings = Listings::default();
        listings.add((ConnId::NONE, 0), (Level::Commit, Floor::None), (None, None), [GroupId(0)].into());
        let listing = &mut listings.queue[0];
        let len = |listing: &Listing, key_count, steps| listing.step_len(key_count, &Budget::of_steps(steps));
        assert_eq!(
            [1, 200, usize::MAX].map(|steps| len(listing, Some(1 << 20), steps)),
            [STEP_KEYS_MIN, 800, WHOLE_KEYS]
        );
        assert_eq!([Some(WHOLE_KEYS - 1), None].map(|count| len(listing, count, 1)), [WHOLE_KEYS; 2]);
        listing.database = Some(Database::default());
        assert_eq!(len(listing, Some(1 << 20), 1), WHOLE_KEYS);
        listing.cursor = Some(ScanCursor { slot: Database::default().slot(), position: 1 });
        assert_eq!(len(listing, Some(1 << 20), 1), STEP_KEYS_MIN);
    }
}
