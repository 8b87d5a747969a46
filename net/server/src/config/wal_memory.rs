//! The memory of a node's write-ahead logs, which `node.memory_max` does not count.

use quorate_engine::wal::Limits;

use super::check::size;
use super::{Config, Durability, KeyId, Settings, Value};

/// Returns the size of the ring of a CPU with `log_bytes` of log memory. Half of it must hold what the CPU logs during one sync.
pub(crate) fn ring_bytes(log_bytes: usize) -> usize {
    (log_bytes / 4).clamp(4 << 20, 64 << 20).next_multiple_of(1 << 16)
}

/// The sizes for all CPUs together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WalMemory {
    /// Resident from the start.
    pub(crate) ring_bytes: u64,
    /// What the batches take under load. Each CPU collects one while another is written.
    pub(crate) batch_bytes: u64,
}

impl WalMemory {
    pub(crate) fn of(settings: &Settings) -> Self {
        let node = settings.node();
        let durability = if node.cache.is_empty() { node.durability } else { Durability::Memory };
        Self::new(durability, node.log_bytes, node.cpus.count())
    }

    /// As [`WalMemory::of`], before the settings are built. `None` if one is invalid.
    pub(super) fn planned(config: &Config, processors: impl FnOnce() -> usize) -> Option<Self> {
        let is_cache = matches!(config.value(KeyId::Cache), Some((Value::Patterns(list), _)) if !list.is_empty());
        let durability = match config.value(KeyId::Durability)?.0 {
            Value::Word("async") if !is_cache => Durability::Async,
            Value::Word("sync") if !is_cache => Durability::Sync,
            _ => Durability::Memory,
        };
        // If `node.memory_max` is lowered afterwards, `auto` chooses no more CPUs than now.
        let cpus = config.with_auto_cpus(processors).as_ref().unwrap_or(config).cpu_plan()?.count();
        Some(Self::new(durability, size(config, KeyId::LogMemory)?.0, cpus))
    }

    fn new(durability: Durability, log_bytes: u64, cpu_count: u16) -> Self {
        let cpus = u64::from(cpu_count.max(1));
        let share = usize::try_from(log_bytes / cpus).unwrap_or(usize::MAX);
        let ring = match durability {
            Durability::Memory => return Self::default(),
            Durability::Async => ring_bytes(share) as u64,
            Durability::Sync => 0,
        };
        let batches = 2 * Limits::default().batch_bytes(share) as u64;
        Self { ring_bytes: cpus * ring, batch_bytes: cpus * batches.max(ring) }
    }

    pub(crate) fn total_bytes(self) -> u64 {
        self.ring_bytes + self.batch_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(lines: &str) -> Config {
        Config::from_text("node.toml", &format!("[cluster]\nreplicas = 1\n[node]\nid = 1\n{lines}\n"))
    }

    #[test]
    fn each_cpu_has_two_batches_and_in_async_mode_a_ring() {
        for (lines, expected_mib) in [
            ("", [16, 16]),
            ("cpus = 'auto'", [16, 16]),
            ("log_memory = '1 GiB'\ncpus = 2", [128, 256]),
            ("durability = 'sync'", [0, 16]),
            ("durability = 'memory'", [0, 0]),
        ] {
            let config = config(lines);
            let memory = WalMemory::of(&config.build_for(|| 5).unwrap());
            assert_eq!([memory.ring_bytes >> 20, memory.batch_bytes >> 20], expected_mib, "{lines}");
            assert_eq!(WalMemory::planned(&config, || 5), Some(memory), "{lines}");
        }
        let small = WalMemory::new(Durability::Async, 4 << 20, 4);
        assert_eq!(small, WalMemory { ring_bytes: 16 << 20, batch_bytes: 16 << 20 });
        assert_eq!(WalMemory::planned(&config("cache = ['*']"), || 5), Some(WalMemory::default()));
    }

    #[test]
    fn the_default_of_memory_max_leaves_room_for_rings_and_batches() {
        let default_mib = |durability: &str| {
            let mut config = config(&format!("durability = '{durability}'"));
            config.default_to_memory_limit(1 << 30);
            config.build().unwrap().node().memory_bytes_max >> 20
        };
        assert_eq!(["memory", "sync", "async"].map(default_mib), [660, 648, 636]);
    }
}
