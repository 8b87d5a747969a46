//! Follows the output stream of a [book](super::book) from its last position.
//!
//! It checks that every event comes once and in order, and that it misses only those that the length limit has trimmed.

use super::book::{STREAM_LEN_MAX, Totals, stream_of};
use crate::machine::answer::Answer;
use crate::machine::extension::Encoded;
use crate::testing::collections::{command, texts};

pub(super) const RESUMED: &str = "a consumer resumed an output stream";
pub(super) const TRIMMED: &str = "a consumer missed trimmed events";

#[derive(Debug, Default)]
pub(super) struct Consumer {
    /// The number of the last event that it has read.
    position: u64,
}

impl Consumer {
    /// Returns the read of the new events of the instance under `key`.
    pub(super) fn read(&self, key: &str) -> Encoded {
        command(&format!("xrange {} {}-0 +", stream_of(key), self.position + 1))
    }

    /// Handles the answer to that read, and returns the coverage point that it reaches.
    ///
    /// # Panics
    /// If it breaks one of the rules above.
    pub(super) fn hear(&mut self, answer: &[u8]) -> Option<&'static str> {
        assert!(!matches!(Answer::read(answer), Some((Answer::Error(_), _))), "{}", answer.escape_ascii());
        // Each event has its id, its number and its padding.
        let texts = texts(answer);
        let last: u64 = texts.iter().nth_back(1)?.parse().expect("the number of an event");
        let before = core::mem::replace(&mut self.position, last);
        let first = before.max(last.saturating_sub(STREAM_LEN_MAX)) + 1;
        let found: Vec<String> = texts.chunks(3).map(|event| event[..2].join(" ")).collect();
        let expected: Vec<String> = (first..=last).map(|number| format!("{number}-0 {number}")).collect();
        assert_eq!(found, expected, "events after {before} were lost, repeated or reordered");
        if first > before + 1 { Some(TRIMMED) } else { (before > 0).then_some(RESUMED) }
    }

    pub(super) fn is_behind(&self, totals: &Totals) -> bool {
        self.position < totals.events
    }

    pub(super) fn is_ahead(&self, totals: &Totals) -> bool {
        self.position > totals.events
    }
}
