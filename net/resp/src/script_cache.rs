//! The scripts that a node knows by their SHA-1 digests.
//!
//! Only the node that receives `EVALSHA` consults its cache. The source travels with the request, so the caches need not agree.
//!
//! Scripts and flushes have times, in Unix nanoseconds, so that a node that has missed a flush cannot undo it. Clocks that differ
//! matter only for such a node.
//!
//! # Bounds
//! `LOADED_BYTES_MAX` of scripts from `SCRIPT LOAD` and `EVALUATED_BYTES_MAX` of those from `EVAL`, so that scripts which run
//! once evict no loaded one. Beyond that, each kind is evicted by the second-chance algorithm.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use quorate_client::clock::wall_clock_ns;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::Args;

const LOADED_BYTES_MAX: usize = 32 << 20;
const EVALUATED_BYTES_MAX: usize = 16 << 20;
/// What an entry takes besides its source, roughly.
const ENTRY_BYTES: usize = 160;

/// A SHA-1 digest in lower-case hexadecimal.
pub type Sha = [u8; 40];

/// What planning a script takes besides the request.
#[derive(Debug, Default)]
pub struct Scripting {
    pub cache: Option<Arc<ScriptCache>>,
    /// `None` outside a node.
    pub subscribers: Option<Arc<dyn Subscribers>>,
    /// The user whose rules apply to its commands; `None` for `default`.
    pub caller: Option<Arc<str>>,
    /// Whether that user may have the stored replies of others.
    pub reads_all: bool,
    /// Whether the connection has `CLIENT TRACKING` on.
    pub is_tracking: bool,
    /// The key whose leader runs it, if it declares none.
    pub route: Vec<u8>,
    /// Whether it has a request id, so that its reply may be stored even if its source is unknown.
    pub has_id: bool,
}

/// The subscriptions at a node, for a `PUBLISH` that another node may execute.
pub trait Subscribers: Debug + Send + Sync + RefUnwindSafe {
    /// Returns the reply to a `PUBLISH`.
    fn count(&self, channel: &[u8]) -> usize;

    /// Encodes what a script with these keys and arguments needs for its replies to `PUBLISH`.
    fn summary(&self, args: Args<'_>) -> Vec<u8>;
}

#[derive(Debug)]
pub struct Cached {
    pub source: Box<[u8]>,
    /// Whether the word occurs in the source.
    pub mentions_publish: bool,
}

impl Cached {
    pub fn new(source: &[u8]) -> Self {
        let mentions_publish = source.windows(PUBLISH.len()).any(|word| word.eq_ignore_ascii_case(PUBLISH));
        Self { source: source.into(), mentions_publish }
    }
}

pub const PUBLISH: &[u8] = b"publish";

/// The command that a script came with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SentBy {
    Load,
    Eval,
}

#[derive(Debug, Default)]
pub struct ScriptCache {
    loaded: RwLock<Entries>,
    evaluated: RwLock<Entries>,
}

// The public `Parts` holds one, and is unwind safe. No code of a caller runs under the locks.
impl RefUnwindSafe for ScriptCache {}

#[derive(Debug, Default)]
struct Entries {
    by_sha: BTreeMap<Sha, Entry>,
    /// The next candidate for eviction comes first.
    order: VecDeque<Sha>,
    bytes: usize,
    /// The time of the latest flush, or 0. Every entry is later.
    flushed_ns: u64,
}

#[derive(Debug)]
struct Entry {
    script: Arc<Cached>,
    sent_ns: u64,
    is_used: AtomicBool,
}

impl ScriptCache {
    pub fn get(&self, sha: &Sha) -> Option<Arc<Cached>> {
        [&self.loaded, &self.evaluated].into_iter().find_map(|entries| {
            let entries = entries.read();
            let entry = entries.by_sha.get(sha)?;
            // Relaxed: only a hint for eviction.
            entry.is_used.store(true, Ordering::Relaxed);
            Some(Arc::clone(&entry.script))
        })
    }

    pub fn insert(&self, sha: Sha, script: &Arc<Cached>, sent_by: SentBy) {
        self.insert_at(sha, script, sent_by, None);
    }

    /// Takes a script that another node loaded at `sent_ns`, unless it has been flushed since.
    pub fn adopt(&self, source: &[u8], sent_ns: u64) {
        self.insert_at(sha_of(source), &Arc::new(Cached::new(source)), SentBy::Load, Some(sent_ns));
    }

    fn insert_at(&self, sha: Sha, script: &Arc<Cached>, sent_by: SentBy, sent_ns: Option<u64>) {
        let (entries, bytes_max) = match sent_by {
            SentBy::Load => (&self.loaded, LOADED_BYTES_MAX),
            SentBy::Eval => (&self.evaluated, EVALUATED_BYTES_MAX),
        };
        let Entries { by_sha, order, bytes, flushed_ns } = &mut *entries.write();
        let sent_ns = match sent_ns {
            Some(sent_ns) if sent_ns <= *flushed_ns => return,
            Some(sent_ns) => sent_ns,
            None => now_after(*flushed_ns),
        };
        if let Some(entry) = by_sha.get_mut(&sha) {
            entry.sent_ns = entry.sent_ns.max(sent_ns);
            return;
        }
        *bytes += script.source.len() + ENTRY_BYTES;
        while let Some(oldest) = order.pop_front_if(|_| *bytes > bytes_max) {
            if by_sha[&oldest].is_used.swap(false, Ordering::Relaxed) {
                order.push_back(oldest);
            } else if let Some(entry) = by_sha.remove(&oldest) {
                *bytes -= entry.script.source.len() + ENTRY_BYTES;
            }
        }
        by_sha.insert(sha, Entry { script: Arc::clone(script), sent_ns, is_used: AtomicBool::new(false) });
        order.push_back(sha);
    }

    /// Returns up to `len_max` of the latest loaded scripts and their times, with at most `bytes_max` of source together.
    pub fn latest_loaded(&self, len_max: usize, bytes_max: usize) -> Vec<(Arc<Cached>, u64)> {
        let (entries, mut bytes) = (self.loaded.read(), 0);
        let scripts = entries.order.iter().rev().take(len_max).map(|sha| &entries.by_sha[sha]);
        let fitting = scripts.take_while(|entry| {
            bytes += entry.script.source.len();
            bytes <= bytes_max
        });
        fitting.map(|entry| (Arc::clone(&entry.script), entry.sent_ns)).collect()
    }

    pub fn flushed_ns(&self) -> u64 {
        self.loaded.read().flushed_ns
    }

    /// Returns the time for a flush or load that begins at this node.
    pub fn now_ns(&self) -> u64 {
        now_after(self.flushed_ns())
    }

    /// Removes every script, whatever its time.
    pub fn flush(&self, at_ns: u64) {
        for entries in [&self.loaded, &self.evaluated] {
            let mut entries = entries.write();
            let flushed_ns = entries.flushed_ns.max(at_ns);
            *entries = Entries { flushed_ns, ..Entries::default() };
        }
    }

    /// Removes the scripts from before a flush, if this node has missed it.
    pub fn adopt_flush(&self, at_ns: u64) {
        for entries in [&self.loaded, &self.evaluated] {
            let Entries { by_sha, order, bytes, flushed_ns } = &mut *entries.write();
            if at_ns > *flushed_ns {
                *flushed_ns = at_ns;
                by_sha.retain(|_, entry| entry.sent_ns > at_ns);
                order.retain(|sha| by_sha.contains_key(sha));
                *bytes = by_sha.values().map(|entry| entry.script.source.len() + ENTRY_BYTES).sum();
            }
        }
    }
}

/// The clock that timed the flush may be ahead of this one.
fn now_after(flushed_ns: u64) -> u64 {
    wall_clock_ns().max(flushed_ns.saturating_add(1))
}

pub fn sha_of(source: &[u8]) -> Sha {
    let digest = digest(&SHA1_FOR_LEGACY_USE_ONLY, source);
    let nibble = |at: usize| (digest.as_ref()[at / 2] >> if at.is_multiple_of(2) { 4 } else { 0 }) & 15;
    std::array::from_fn(|at| b"0123456789abcdef"[usize::from(nibble(at))])
}

/// Reads a digest in either case.
pub fn parse_sha(text: &[u8]) -> Option<Sha> {
    let mut sha = Sha::try_from(text).ok()?;
    sha.make_ascii_lowercase();
    Some(sha)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_is_the_one_that_clients_compute() {
        assert_eq!(Some(sha_of(b"return 1")), parse_sha(b"E0E1F9FABFC9D4800C877A703B823AC0578FF8DB"));
    }

    #[test]
    fn a_missed_flush_removes_only_earlier_scripts_and_they_do_not_return() {
        let cache = ScriptCache::default();
        cache.adopt(b"old", 1);
        cache.adopt(b"new", 1);
        cache.adopt(b"new", 3);
        cache.adopt_flush(2);
        cache.adopt(b"old", 1);
        assert_eq!([b"old", b"new"].map(|source| cache.get(&sha_of(source)).is_some()), [false, true]);
        assert_eq!(cache.latest_loaded(9, 99).len(), 1);
    }

    #[test]
    fn a_script_is_later_than_a_flush_by_a_clock_that_is_ahead() {
        let (cache, ahead_ns) = (ScriptCache::default(), u64::MAX / 2);
        cache.flush(ahead_ns);
        cache.insert([0; 40], &Arc::new(Cached::new(b"new")), SentBy::Load);
        cache.adopt_flush(ahead_ns);
        assert!(cache.latest_loaded(9, 99)[0].1 > ahead_ns);
    }

    #[test]
    fn script_in_use_outlives_those_that_ran_once() {
        let script = Arc::new(Cached::new(&vec![b' '; 1 << 20]));
        for sent_by in [SentBy::Load, SentBy::Eval] {
            let cache = ScriptCache::default();
            for name in 0..100 {
                cache.insert([name; 40], &script, sent_by);
                assert!(cache.get(&[0; 40]).is_some());
                assert!(cache.loaded.read().bytes <= LOADED_BYTES_MAX);
                assert!(cache.evaluated.read().bytes <= EVALUATED_BYTES_MAX);
            }
            assert!(cache.get(&[1; 40]).is_none());
            assert!(cache.get(&[99; 40]).is_some());
        }
    }
}
