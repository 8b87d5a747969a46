//! `KEYS`, executed as a series of short scans so that no CPU stalls.
//!
//! A key that exists throughout is listed exactly once. A group that one step covers is listed atomically.
//!
//! # Bounds
//! One listing runs at a time, with one step in flight, and collects at most `limits.output_max`. The others wait, at most one
//! per connection.

use std::collections::VecDeque;

use quorate_engine::Level;
use quorate_engine::ids::GroupId;
use quorate_engine::machine::answer::Answer;
use quorate_engine::router::{Floor, Task};

use super::origin::Origin;
use super::outcome::{Ending, Failed};
use crate::io::transport::ConnId;
use crate::protocol::resp::plan::ScanCursor;
use crate::protocol::resp::render::bulks;
use crate::protocol::resp::{Encoder, Protocol, glob};
use crate::protocol::wire::RefusalCode;
use crate::server::cpu::Cpu;
use crate::server::cpu::connections::replies::too_long;
use crate::server::cpu::front::Front;

/// Keys that one step looks at: about a millisecond of work, unless one slot is crowded.
const STEP_KEYS: i64 = 4096;

#[derive(Debug, Default)]
pub(crate) struct Listings {
    queue: VecDeque<Listing>,
    is_step_in_flight: bool,
}

#[derive(Debug)]
struct Listing {
    conn: ConnId,
    place: u64,
    consistency: (Level, Floor),
    /// `None` matches every key.
    pattern: Option<Box<[u8]>>,
    /// The groups that are not finished.
    groups: VecDeque<GroupId>,
    /// Where the scan of the first of them continues, once it has begun.
    cursor: Option<ScanCursor>,
    /// The matching keys, as RESP strings, which are the same in both protocol versions.
    found: Vec<u8>,
    found_len: usize,
}

impl Listings {
    pub(crate) fn add(
        &mut self,
        (conn, place): (ConnId, u64),
        consistency: (Level, Floor),
        pattern: Option<&[u8]>,
        groups: VecDeque<GroupId>,
    ) {
        let (pattern, found) = (pattern.map(Into::into), Vec::new());
        self.queue.push_back(Listing { conn, place, consistency, pattern, groups, cursor: None, found, found_len: 0 });
    }

    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        !self.queue.is_empty() && !self.is_step_in_flight
    }
}

impl Listing {
    /// Takes the answer to a step; `None` if it has another shape.
    fn record(&mut self, answer: &[u8]) -> Option<()> {
        let (next, keys) = ScanCursor::read_step(Answer::read(answer)?.0)?;
        for key in bulks(keys)? {
            let key = key?;
            if self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, key)) {
                Encoder::new(&mut self.found, Protocol::V2).bulk(key);
                self.found_len += 1;
            }
        }
        self.cursor = next;
        if self.cursor.is_none() {
            self.groups.pop_front();
        }
        Some(())
    }
}

impl Cpu {
    /// Starts the next step. Returns `true`: there was work.
    #[cold]
    pub(crate) fn continue_listing(&mut self) -> bool {
        let Front { listings, conns, router, facts, .. } = &mut self.front;
        let Some(listing) = listings.queue.front() else { return false };
        let (Some(resp), Some(&group)) = (conns.resp_mut(listing.conn), listing.groups.front()) else {
            self.front.finish_listing(None);
            return true;
        };
        let cursor =
            listing.cursor.unwrap_or(ScanCursor { slot: facts.placement.slots().slots_of(group).first, position: 0 });
        let (level, floor) = listing.consistency;
        let after = resp.replies.session().read_after(floor, router.table(), group);
        let mut bytes = Vec::new();
        cursor.step(STEP_KEYS).encode_into(&mut bytes);
        listings.is_step_in_flight = true;
        self.execute(Origin::Listing, &Task { level, after, ..Task::new(group, cursor.slot, &bytes) });
        true
    }
}

impl Front {
    #[cold]
    pub(crate) fn record_listing_step(&mut self, ending: &Ending<'_>) {
        self.listings.is_step_in_flight = false;
        let Some(listing) = self.listings.queue.front_mut() else { return };
        let Ending::Done { answer, .. } = ending else {
            // Those that wait would each take a whole timeout to find out the same.
            let group = listing.groups.front().copied();
            let (failed, others): (VecDeque<_>, _) = core::mem::take(&mut self.listings.queue)
                .into_iter()
                .partition(|listing| group.is_some_and(|group| listing.groups.contains(&group)));
            self.listings.queue = others;
            return failed.into_iter().for_each(|listing| self.finish_resp(listing.conn, listing.place, 0, ending));
        };
        if listing.record(answer).is_none() {
            let text = match Answer::read(answer) {
                Some((Answer::Error(text), _)) => String::from_utf8_lossy(text),
                _ => "ERR the leader answered a scan with a malformed reply".into(),
            };
            return self.finish_listing(Some(&Ending::Failed(Failed::never(RefusalCode::Unavailable, [0; 2], text))));
        }
        if let Some(resp) = self.conns.resp_mut(listing.conn) {
            resp.record_partial_read(listing.place, ending);
        }
        let bytes_max = self.budget.reply_bytes_max();
        if listing.found.len() > bytes_max {
            self.finish_listing(Some(&Ending::Failed(Failed::never(
                RefusalCode::TooLarge,
                [0; 2],
                too_long(bytes_max),
            ))));
        }
    }

    /// Replies to the running listing with `failure`, or else with what it has found.
    fn finish_listing(&mut self, failure: Option<&Ending<'_>>) {
        let Some(listing) = self.listings.queue.pop_front() else { return };
        let (mut header, mut answer) = (Vec::new(), listing.found);
        Encoder::new(&mut header, Protocol::V2).array(listing.found_len);
        answer.splice(..0, header);
        self.finish_resp(listing.conn, listing.place, 0, failure.unwrap_or(&Ending::of_node(&answer)));
    }
}
