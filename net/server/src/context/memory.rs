//! What the control thread has learned about the memory of this node and of the others, for the CPUs and for operators.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::NodeId;
use quorate_engine::memory::Pressure;
use quorate_engine::time::Instant;

use super::Shared;
use super::facts::Facts;
use super::input_pool::InputPool;
use crate::config::units::format_size;

/// A CPU counts as full when less than this fraction of its share is free. Eviction keeps twice as much free.
const FULL: u64 = 64;
/// How long freed buffers may stay resident. The daemon returns them to the system once a second.
const PURGE_TIME: Duration = Duration::from_secs(2);
/// How long a node may take to free, compact and return what loading or a snapshot has left behind.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// A large request is copied about this often before it is answered.
const REQUEST_COPIES: u64 = 4;

/// An embedded node has none.
static PURGE_THREAD: OnceLock<Thread> = OnceLock::new();

/// The latest report of each node that has made one. The atomics are relaxed: the lock guards the reports.
#[derive(Debug, Default)]
pub(crate) struct MemoryView {
    /// Each with the version that it made. `None` once it is withdrawn.
    reports: Mutex<FlatMap<NodeId, (u64, Option<Pressure>)>>,
    version: AtomicU64,
    compactions: AtomicU64,
    never_compacts: AtomicBool,
    /// What the buffers of all clients may take; 0 without a limit.
    allowance_bytes: AtomicU64,
    /// By how much the clients of all CPUs exceed twice their parts of that.
    overrun_bytes: AtomicUsize,
    input_pool: Arc<InputPool>,
    /// The time until which the resident size may include the buffers of closed clients.
    purged_at: AtomicU64,
    /// The time until which it may include what loading or a snapshot has left behind.
    settled_at: AtomicU64,
}

impl MemoryView {
    pub(crate) fn record(&self, node: NodeId, pressure: Option<Pressure>) {
        let mut reports = self.reports.lock();
        reports.insert(node, (self.version.fetch_add(1, Ordering::Relaxed) + 1, pressure));
    }

    /// Calls `visit` with the reports after version `seen`, and advances that. Cost: one load if there is none.
    pub(crate) fn read_new(&self, seen: &mut u64, mut visit: impl FnMut(NodeId, Option<Pressure>)) {
        if self.version.load(Ordering::Relaxed) != *seen {
            let reports = self.reports.lock();
            for (node, (_, pressure)) in reports.iter().filter(|(_, (version, _))| *version > *seen) {
                visit(*node, *pressure);
            }
            *seen = self.version.load(Ordering::Relaxed);
        }
    }

    /// Allows clients a quarter of what is free below the start of eviction, since a growing buffer leaves copies behind.
    pub(crate) fn review_allowance(&self, resident_bytes: u64, limit_bytes: u64) {
        let free_bytes = (limit_bytes / 16 * 13).saturating_sub(resident_bytes);
        let allowance_bytes = (free_bytes / 4).max(limit_bytes / 32);
        self.allowance_bytes.store(allowance_bytes, Ordering::Relaxed);
        self.input_pool.set_capacity(usize::try_from(allowance_bytes / REQUEST_COPIES).unwrap_or(usize::MAX));
    }

    pub(crate) fn input_pool(&self) -> Arc<InputPool> {
        Arc::clone(&self.input_pool)
    }

    /// Changes one CPU's part of the overrun from `part` to `bytes`.
    pub(crate) fn replace_overrun(&self, part: &mut usize, bytes: usize) {
        if *part != bytes {
            self.overrun_bytes.fetch_add(bytes, Ordering::Relaxed);
            self.overrun_bytes.fetch_sub(std::mem::replace(part, bytes), Ordering::Relaxed);
        }
    }

    /// Returns the overrun of the other CPUs, for the one whose own is `part`.
    pub(crate) fn overrun_beside(&self, part: usize) -> usize {
        self.overrun_bytes.load(Ordering::Relaxed).saturating_sub(part)
    }

    /// Returns what the buffers of all clients may take, if the node has a resident limit.
    pub(crate) fn allowance_bytes(&self) -> Option<u64> {
        Some(self.allowance_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// Records that clients were closed to free their buffers.
    pub(crate) fn record_closed(&self, now: Instant) {
        self.purged_at.fetch_max(now.saturating_add(PURGE_TIME).0, Ordering::Relaxed);
    }

    /// Whether the resident size is about to fall for that reason.
    pub(crate) fn awaits_purge(&self, now: Instant) -> bool {
        now.0 < self.purged_at.load(Ordering::Relaxed)
    }

    /// Records that a CPU is loading saved data or receiving a snapshot.
    pub(crate) fn record_catching_up(&self, now: Instant) {
        self.settled_at.fetch_max(now.saturating_add(SETTLE_TIME).0, Ordering::Relaxed);
    }

    /// Whether the resident size has had time to fall since then.
    pub(crate) fn is_settled(&self, now: Instant) -> bool {
        now.0 >= self.settled_at.load(Ordering::Relaxed)
    }

    pub(crate) fn request_compaction(&self) {
        self.compactions.fetch_add(u64::from(!self.never_compacts.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// Ignores all requests for compaction. The memory of its process says nothing about a simulated node, and differs in each run.
    pub(crate) fn forgo_compaction(&self) {
        self.never_compacts.store(true, Ordering::Relaxed);
    }

    /// Returns how many rounds of compaction have been requested.
    pub(crate) fn compactions(&self) -> u64 {
        self.compactions.load(Ordering::Relaxed)
    }

    fn is_full(&self, node: NodeId) -> bool {
        self.reports.lock().get(&node).and_then(|(_, pressure)| *pressure).is_some_and(|it| it.room_bytes == 0)
    }
}

/// Names the thread that returns freed memory to the system whenever it is unparked.
pub fn set_purge_thread(thread: Thread) {
    let _ = PURGE_THREAD.set(thread);
}

pub(crate) fn request_purge() {
    if let Some(thread) = PURGE_THREAD.get() {
        thread.unpark();
    }
}

/// Returns the cause and the remedy, if this node is too full for writes that add data.
pub(crate) fn describe_full(facts: &Facts, shared: &Shared) -> Option<String> {
    if let Some(limit) = facts.settings.resident_bytes_max().filter(|_| shared.memory.is_full(facts.node)) {
        return Some(format!(
            "memory is full: the process is near node.resident_max ({}), so writes to its groups get OOM; delete keys or add memory",
            format_size(limit)
        ));
    }
    let share = facts.engine.memory_bytes_max as u64;
    let used = shared.all_counters().map(|counters| counters.used_bytes.load(Ordering::Relaxed)).max()?;
    // A cache node replaces its copies.
    (used > share - share / FULL && facts.settings.node().cache.is_empty()).then(|| {
        let max = format_size(facts.settings.node().memory_bytes_max);
        format!("memory is full: a thread has used its part of node.memory_max ({max}); delete keys or raise the limit")
    })
}

/// Returns the resident memory of this process, where the system tells it.
pub(crate) fn resident_bytes() -> Option<u64> {
    field_bytes(&std::fs::read_to_string("/proc/self/status").ok()?, "VmRSS:")
}

/// As [`resident_bytes`], without the pages of files, such as the program. The kernel drops those before it kills a process.
///
/// It cannot drop those of a tmpfs, so a cgroup counts the rings of the write-ahead log. They are mapped whole, and are in `RssShmem`.
pub(crate) fn unreclaimable_bytes() -> Option<u64> {
    unreclaimable_in(&std::fs::read_to_string("/proc/self/status").ok()?)
}

fn unreclaimable_in(status: &str) -> Option<u64> {
    Some(field_bytes(status, "VmRSS:")?.saturating_sub(field_bytes(status, "RssFile:").unwrap_or(0)))
}

fn field_bytes(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_a_tmpfs_count_and_those_of_other_files_do_not() {
        let status = "VmRSS:\t 700 kB\nRssAnon:\t 100 kB\nRssFile:\t 200 kB\nRssShmem:\t 400 kB\n";
        assert_eq!(unreclaimable_in(status), Some(500 << 10));
    }
}
