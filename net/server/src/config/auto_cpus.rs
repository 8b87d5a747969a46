//! Chooses the number of data threads for `node.cpus = "auto"`.
//!
//! It is the highest that the processors and the other settings allow, so `auto` is valid wherever one thread is.

use std::num::NonZeroUsize;

use super::check::{check, count, size};
use super::keys::{CPUS_MAX, ENTRY_OVERHEAD, KeyId, LOG_SHARE};
use super::{Config, Value};

const MIB: u64 = 1 << 20;

/// Returns how many processors the calling thread may use, by its affinity and by the cgroup's quota rounded down.
pub(crate) fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, NonZeroUsize::get)
}

impl Config {
    /// Returns the valid configuration with the most threads; `None` unless `node.cpus` is `auto` and several fit.
    pub(super) fn with_auto_cpus(&self, processors: impl FnOnce() -> usize) -> Option<Self> {
        if !matches!(self.value(KeyId::Cpus), Some((Value::Word(_), _))) {
            return None;
        }
        // One is left for the other threads. Polling data threads could use up a quota, which would stop the heartbeats too.
        let most = u16::try_from(processors().saturating_sub(1).min(CPUS_MAX)).ok()?;
        let with = |cpus| Self {
            entries: self.entries.clone(),
            peers: self.peers.clone(),
            inherited: self.inherited.clone(),
            auto_cpus: Some(cpus),
            ..Self::default()
        };
        let suitable = (2..=most).rev().filter(|cpus| self.divides_among(u64::from(*cpus)) == Some(true));
        suitable.map(with).find(|config| check(config).is_empty())
    }

    /// Whether partitions and memory divide well among so many threads. `None` if a setting is invalid.
    fn divides_among(&self, cpus: u64) -> Option<bool> {
        let bytes = |id| size(self, id).map(|(bytes, _)| bytes);
        let (key, memory) = (bytes(KeyId::KeyMax)?, bytes(KeyId::MemoryMax)?);
        let entry = key + bytes(KeyId::ValueMax)?.max(key) + ENTRY_OVERHEAD;
        let (partitions, _) = count(self, KeyId::Partitions)?;
        // Each thread gets the same share of memory, so the one with the most partitions is full first.
        let is_even = cpus <= partitions && partitions.next_multiple_of(cpus) * 10 <= partitions * 11;
        // A thread's log is rounded down to whole segments, and has at least 1 MiB.
        let log = (bytes(KeyId::LogMemory)? / cpus).saturating_sub(MIB / 16);
        // A thread has a ring of 1 MiB to each other one, and 4 MiB of published values.
        let overhead = cpus * (cpus + 3) * MIB;
        Some(is_even && log >= MIB.max(entry * LOG_SHARE) && memory / cpus >= entry && overhead <= memory / 8)
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::time::Instant;

    use super::*;
    use crate::config::{Flag, FlagTarget, print};
    use crate::context::facts::Facts;

    const NODE: &str = "[cluster]\nreplicas = 1\n[node]\nid = 1\ncpus = 'auto'\n";

    fn chosen(processors: usize, settings: &[&str]) -> u16 {
        let mut config = Config::from_text("node.toml", NODE);
        let flag = |text: &&str| Flag { name: "--set".to_owned(), target: FlagTarget::Named, text: (*text).to_owned() };
        config.apply_flags(&settings.iter().map(flag).collect::<Vec<_>>());
        Facts::new(config.build_for(|| processors).unwrap(), Instant(0)).unwrap().cpu_count
    }

    #[test]
    fn one_processor_is_left_over_and_an_explicit_count_wins() {
        assert_eq!([1, 2, 3, 4, 8].map(|processors| chosen(processors, &[])), [1, 1, 2, 3, 7]);
        assert_eq!(chosen(8, &["node.cpus=2"]), 2);
        assert_eq!(chosen(3, &["node.cpus=5", "node.cpus=auto"]), 2);
    }

    #[test]
    fn the_log_the_memory_the_partitions_and_the_ports_limit_the_count() {
        assert_eq!(chosen(64, &[]), 7);
        assert_eq!(chosen(64, &["node.log_memory=256 MiB"]), 16);
        assert_eq!(chosen(16, &["node.log_memory=256 MiB"]), 14, "64 partitions divide badly by 15");
        assert_eq!(chosen(64, &["limits.value_max=2 MiB"]), 3);
        assert_eq!(chosen(64, &["node.memory_max=256 MiB"]), 4);
        assert_eq!(chosen(64, &["cluster.partitions=4"]), 4);
        assert_eq!(chosen(64, &["listen.native=127.0.0.1:7404"]), 3);
    }

    #[test]
    fn it_is_printed_as_it_was_set() {
        let printed = print::to_toml(&Config::from_text("node.toml", NODE), print::Origins::Hidden);
        assert!(printed.contains("cpus = \"auto\""), "{printed}");
    }
}
