//! The topics whose blocked reads a change may have unblocked, and how far the leader has come in checking them.
//!
//! One entry may unblock thousands of consumer groups, so a change records only a span of topics. Changes that come before the
//! check of their span has begun share that check.
//!
//! # Invariants
//! I1. A span is checked in the round after its change, and only up to the last topic that it has when its check begins. So a busy
//! key keeps no other waiting.
//!
//! # Bounds
//! A round has at most one span for each topic, key and slot that had a blocked read.

use std::collections::{BTreeMap, BTreeSet};

use super::Awaited;
use crate::base::ids::Slot;
use crate::machine::command::Change;

/// The topics from the first up to the second, which is excluded.
type Span = (Awaited, Awaited);

#[derive(Debug, Default, Hash)]
pub(super) struct Rechecks {
    /// The next and the last topic of the span whose check has begun.
    position: Option<(Awaited, Awaited)>,
    round: BTreeSet<Span>,
    next_round: BTreeSet<Span>,
}

impl Rechecks {
    pub(super) const EMPTY: Self = Self { position: None, round: BTreeSet::new(), next_round: BTreeSet::new() };

    /// Records a change in `slot`, if it affects one of `queues`. That of a key may be confined to a `topic`.
    pub(super) fn record<Q>(
        &mut self,
        queues: &BTreeMap<Awaited, Q>,
        slot: Slot,
        change: Change<'_>,
        topic: Option<&[u8]>,
    ) {
        let start_of = |slot: Slot| Awaited::Topic(slot, Vec::new(), Vec::new());
        let start = match change {
            Change::Key(key) => Awaited::Topic(slot, key.to_vec(), topic.unwrap_or_default().to_vec()),
            Change::Slot => start_of(slot),
            Change::Group => start_of(Slot(0)),
        };
        let Some((first, _)) = queues.range::<Awaited, _>(&start..).next() else { return };
        let successor = |name: &[u8]| [name, &[0]].concat();
        let end = match (change, topic) {
            (Change::Group, _) => start_of(Slot(u16::MAX)),
            // Most writes end here, without building a second name.
            _ if first.slot() != slot => return,
            (Change::Slot, _) => start_of(Slot(slot.0 + 1)),
            (Change::Key(key), None) => Awaited::Topic(slot, successor(key), Vec::new()),
            (Change::Key(key), Some(topic)) => Awaited::Topic(slot, key.to_vec(), successor(topic)),
        };
        if *first < end {
            self.next_round.insert((start, end));
        }
    }

    /// Takes the next of `queues` to check.
    pub(super) fn take<Q>(&mut self, queues: &BTreeMap<Awaited, Q>) -> Option<Awaited> {
        loop {
            if let Some((next, last)) = self.position.take() {
                let mut left = queues.range::<Awaited, _>(&next..=&last);
                if let Some((found, _)) = left.next() {
                    self.position = left.next().map(|(next, _)| (next.clone(), last));
                    return Some(found.clone());
                }
            }
            if self.round.is_empty() {
                core::mem::swap(&mut self.round, &mut self.next_round);
            }
            let (start, end) = self.round.pop_first()?;
            let last = queues.range::<Awaited, _>(&start..&end).next_back();
            self.position = last.map(|(last, _)| (start, last.clone()));
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.position.is_none() && self.round.is_empty() && self.next_round.is_empty()
    }
}
