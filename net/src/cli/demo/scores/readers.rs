//! Spectators, each at one node, that check their reads against the recording and all earlier reads.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::recording::Recording;
use crate::cli::resp_client::{AskError, Asker, Reply};

/// What all spectators share.
pub(super) struct Stands<'a> {
    pub(super) recording: &'a Recording,
    /// By match: the number of the latest text that anybody has read, and one.
    latest: Vec<AtomicUsize>,
    /// Whether all has been published.
    is_over: AtomicBool,
}

/// What one of them has seen.
#[derive(Debug, Default)]
pub(super) struct Seen {
    pub(super) reads: u64,
    /// Texts that were older than one returned by an earlier read.
    pub(super) stale: u64,
    /// Texts that were never published.
    pub(super) wrong: u64,
    /// Whether the last text of each match was what it read at the end.
    pub(super) has_finals: bool,
}

impl<'a> Stands<'a> {
    pub(super) fn new(recording: &'a Recording) -> Self {
        let latest = recording.matches.iter().map(|_| AtomicUsize::new(0)).collect();
        Self { recording, latest, is_over: AtomicBool::new(false) }
    }

    /// Everything has been published: who goes on reads each match once more.
    pub(super) fn end(&self) {
        self.is_over.store(true, Ordering::Release);
    }

    /// Reads at one node until the end, whatever becomes of it meanwhile.
    pub(super) fn watch(&self, address: &str) -> Seen {
        let (mut seen, mut asker) = (Seen::default(), None);
        let matches = self.recording.matches.len();
        while !self.is_over.load(Ordering::Acquire) {
            for of in 0..matches {
                self.read(address, &mut asker, of, &mut seen);
            }
        }
        let deadline = Instant::now() + WAIT_MAX;
        seen.has_finals = (0..matches).all(|of| {
            let last = self.recording.matches[of].texts.len();
            while Instant::now() < deadline {
                if let Some(read) = self.read(address, &mut asker, of, &mut seen) {
                    return read == last;
                }
            }
            false
        });
        seen
    }

    /// Reads one match; returns the number of the text, and one.
    fn read(&self, address: &str, asker: &mut Option<Asker>, of: usize, seen: &mut Seen) -> Option<usize> {
        let before = self.latest[of].load(Ordering::Acquire);
        let played = &self.recording.matches[of];
        let text = match ask(address, asker, &played.key) {
            Ok(Reply::Bulk(text)) => text,
            Ok(Reply::Nil) if before == 0 => return None,
            Ok(Reply::Nil) => {
                seen.stale += 1;
                return None;
            }
            Ok(_) | Err(_) => {
                *asker = None;
                std::thread::sleep(RETRY_AFTER);
                return None;
            }
        };
        seen.reads += 1;
        let text = String::from_utf8_lossy(&text);
        let number = text.split(' ').next().and_then(|number| number.parse::<usize>().ok());
        let Some(number) = number.filter(|number| played.texts.get(*number).is_some_and(|known| *known == text)) else {
            seen.wrong += 1;
            return None;
        };
        seen.stale += u64::from(number + 1 < before);
        self.latest[of].fetch_max(number + 1, Ordering::AcqRel);
        Some(number + 1)
    }
}

fn ask(address: &str, asker: &mut Option<Asker>, key: &str) -> Result<Reply, AskError> {
    let asker = match asker {
        Some(asker) => asker,
        None => {
            let mut connected = Asker::connect(address, None, WAIT_MAX)?;
            connected.ask(&[b"READONLY"])?;
            asker.insert(connected)
        }
    };
    asker.ask(&[b"GET", key.as_bytes()])
}

const WAIT_MAX: Duration = Duration::from_secs(20);
const RETRY_AFTER: Duration = Duration::from_millis(5);
