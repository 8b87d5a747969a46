//! Follows the output stream of a [book](super::book) from its last position.
//!
//! It checks that every event comes once and in order, and that it misses only those that the length limit has trimmed.

use core::time::Duration;

use super::book::{STREAM_LEN_MAX, Totals, stream_of};
use crate::machine::answer::Answer;
use crate::machine::collections::following;
use crate::machine::extension::Encoded;
use crate::testing::collections::{byte_strings, command, texts};

pub(super) const AHEAD: &str = "a consumer got events before their emit entry";
pub(super) const RESUMED: &str = "a consumer resumed an output stream";
pub(super) const TRIMMED: &str = "a consumer missed trimmed events";
/// Long enough for some timers to wake the reader.
const BLOCK: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct Consumer {
    /// The number of the last event that it has read.
    position: u64,
    method: Method,
}

/// The command of its next read.
#[derive(Debug, Default)]
enum Method {
    #[default]
    Range,
    Read,
    /// With its mark.
    Follow(Vec<u8>),
}

impl Consumer {
    /// Creates one that blocks as a native client does. The default alternates `XRANGE` and `XREAD`.
    pub(super) fn following() -> Self {
        Self { position: 0, method: Method::Follow(Vec::new()) }
    }

    /// Returns the read of the new events of the instance under `key`.
    pub(super) fn read(&self, key: &str) -> Encoded {
        let (stream, position) = (stream_of(key), self.position);
        match &self.method {
            Method::Range => command(&format!("xrange {stream} {}-0 +", position + 1)),
            Method::Read => command(&format!("xread STREAMS {stream} {position}-0")),
            Method::Follow(mark) => following::request(stream.as_bytes(), &format!("{position}-0"), mark, BLOCK),
        }
    }

    /// Handles the answer to that read, and returns the coverage point that it reaches.
    ///
    /// # Panics
    /// If it breaks one of the rules above.
    pub(super) fn hear(&mut self, answer: &[u8]) -> Option<&'static str> {
        assert!(!matches!(Answer::read(answer), Some((Answer::Error(_), _))), "{}", answer.escape_ascii());
        // The name of the stream or the mark comes first. Each event has its id, its number and its padding.
        let skipped = usize::from(!matches!(self.method, Method::Range));
        let texts: Vec<String> = texts(answer).into_iter().skip(skipped).collect();
        self.method = match self.method {
            Method::Range => Method::Read,
            Method::Read => Method::Range,
            Method::Follow(_) => Method::Follow(byte_strings(answer)[0].to_vec()),
        };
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
