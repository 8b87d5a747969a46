//! Decides whether two reads with the same options have delivered the same events, although their cursors differ.
//!
//! Cursors drift apart because reads pass unwanted changes at different times. In each group, a read knows a span of the log that ends
//! at its cursor and has no event for it. If the spans of two reads overlap, there is no event between their cursors.
//!
//! That holds only within one log, and an accepted loss begins another with the same indexes. So the times during which replicas have
//! accepted the two positions must overlap too.

use core::ops::Range;
use std::collections::BTreeMap;

use crate::base::ids::GroupId;
use crate::base::time::Instant;
use crate::feed::cursor::{Cursor, Place};
use crate::feed::page::{Outcome, Page};
use crate::group::changes::ChangeId;

#[derive(Debug, Default)]
pub(super) struct Spans(BTreeMap<GroupId, Span>);

#[derive(Debug)]
struct Span {
    /// There is no event between this and the cursor.
    after: ChangeId,
    /// When the first page of this log arrived.
    valid_from: Instant,
    /// When the latest page was asked for.
    valid_through: Instant,
}

impl Spans {
    /// Notes a page, which a replica has read at some time of `round_trip`.
    pub(super) fn record(&mut self, group: GroupId, page: &Page, round_trip: Range<Instant>) {
        let (Outcome::More(position) | Outcome::CaughtUp(position)) = &page.outcome else {
            self.0.remove(&group);
            return;
        };
        let (after, valid_from, valid_through) = (position.place.id(), round_trip.end, round_trip.start);
        let span = self.0.entry(group).or_insert(Span { after, valid_from, valid_through });
        span.valid_through = valid_through;
        if !page.events.is_empty() {
            span.after = after;
        }
    }

    /// Whether replicas have accepted both cursors, and there is no event between them.
    pub(super) fn meet(&self, cursor: &Cursor, (others, other_cursor): (&Self, &Cursor)) -> bool {
        cursor.positions.len() == other_cursor.positions.len()
            && cursor.positions.iter().zip(&other_cursor.positions).all(|((group, own), (other_group, other))| {
                let (Some(span), Some(other_span)) = (self.0.get(group), others.0.get(group)) else { return false };
                let overlap = span.reaches(own.place, other_span) && other_span.reaches(other.place, span);
                group == other_group && (own.place == other.place || overlap)
            })
    }
}

impl Span {
    /// Whether it ends, at `end`, no earlier than the other begins.
    fn reaches(&self, end: Place, other: &Self) -> bool {
        matches!(end, Place::After(..)) && end.id() >= other.after && self.valid_through >= other.valid_from
    }
}
