//! The scripts that a node knows by their SHA-1 digests.
//!
//! Only the node that receives `EVALSHA` consults its cache. The source travels with the request, so nothing is replicated.
//!
//! # Bounds
//! [`BYTES_MAX`], beyond which scripts are evicted by the second-chance algorithm.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

const BYTES_MAX: usize = 32 << 20;
/// What an entry takes besides its source, roughly.
const ENTRY_BYTES: usize = 160;

/// A SHA-1 digest in lower-case hexadecimal.
pub(crate) type Sha = [u8; 40];

/// What planning a script takes besides the request.
#[derive(Debug, Default)]
pub(crate) struct Scripting {
    pub(crate) cache: Option<Arc<ScriptCache>>,
    /// The user whose rules apply to its commands; `None` for `default`.
    pub(crate) caller: Option<Arc<str>>,
    /// The key whose leader runs it, if it declares none.
    pub(crate) route: Vec<u8>,
}

#[derive(Debug, Default)]
pub(crate) struct ScriptCache(RwLock<Entries>);

// The public `Parts` holds one, and is unwind safe. No code of a caller runs under the lock.
impl std::panic::RefUnwindSafe for ScriptCache {}

#[derive(Debug, Default)]
struct Entries {
    by_sha: HashMap<Sha, Entry>,
    /// The next candidate for eviction comes first.
    order: VecDeque<Sha>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    source: Arc<[u8]>,
    is_used: AtomicBool,
}

impl ScriptCache {
    pub(crate) fn get(&self, sha: &Sha) -> Option<Arc<[u8]>> {
        let entries = self.0.read();
        let entry = entries.by_sha.get(sha)?;
        // Relaxed: only a hint for eviction.
        entry.is_used.store(true, Ordering::Relaxed);
        Some(Arc::clone(&entry.source))
    }

    pub(crate) fn insert(&self, sha: Sha, source: &[u8]) {
        let Entries { by_sha, order, bytes } = &mut *self.0.write();
        if by_sha.contains_key(&sha) {
            return;
        }
        *bytes += source.len() + ENTRY_BYTES;
        while let Some(oldest) = order.pop_front_if(|_| *bytes > BYTES_MAX) {
            if by_sha[&oldest].is_used.swap(false, Ordering::Relaxed) {
                order.push_back(oldest);
            } else if let Some(entry) = by_sha.remove(&oldest) {
                *bytes -= entry.source.len() + ENTRY_BYTES;
            }
        }
        by_sha.insert(sha, Entry { source: source.into(), is_used: AtomicBool::new(false) });
        order.push_back(sha);
    }

    pub(crate) fn clear(&self) {
        *self.0.write() = Entries::default();
    }
}

pub(crate) fn sha_of(source: &[u8]) -> Sha {
    let digest = digest(&SHA1_FOR_LEGACY_USE_ONLY, source);
    let nibble = |at: usize| (digest.as_ref()[at / 2] >> if at.is_multiple_of(2) { 4 } else { 0 }) & 15;
    std::array::from_fn(|at| b"0123456789abcdef"[usize::from(nibble(at))])
}

/// Reads a digest in either case.
pub(crate) fn parse_sha(text: &[u8]) -> Option<Sha> {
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
    fn script_in_use_outlives_those_that_ran_once() {
        let (cache, source) = (ScriptCache::default(), vec![b' '; 1 << 20]);
        for name in 0..100 {
            cache.insert([name; 40], &source);
            assert!(cache.get(&[0; 40]).is_some());
            assert!(cache.0.read().bytes <= BYTES_MAX);
        }
        assert!(cache.get(&[1; 40]).is_none());
        assert!(cache.get(&[99; 40]).is_some());
    }
}
