//! Tells an operator when a data thread is saturated while the node leaves processors unused.

use parking_lot::Mutex;
use quorate_engine::ids::CpuId;

use super::facts::Facts;
use crate::config::auto_cpus::processors;
use crate::config::keys::CPUS_MAX;

const SATURATED_PERCENT: usize = 90;
/// A thread below this could take over a good part of the load.
const IDLE_PERCENT: usize = 50;
/// Samples in a row, a second apart. A shorter burst needs no operator.
const SAMPLES_MIN: u32 = 5;

/// The recent load of each data thread.
#[derive(Debug)]
pub(crate) struct Saturation {
    processors: usize,
    /// More threads than partitions would have no work.
    threads_max: usize,
    threads: Mutex<Vec<Load>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Load {
    busy_percent: usize,
    saturated_samples: u32,
}

impl Saturation {
    /// Counts the processors of the calling thread, so that must not be a pinned one.
    pub(super) fn new(facts: &Facts) -> Self {
        let threads = Mutex::new(vec![Load::default(); facts.cpu_count.into()]);
        Self { processors: processors(), threads_max: facts.groups().count().min(CPUS_MAX), threads }
    }

    pub(crate) fn record(&self, cpu: CpuId, busy_percent: usize) {
        let mut threads = self.threads.lock();
        let load = &mut threads[usize::from(cpu.0)];
        let saturated_samples =
            if busy_percent >= SATURATED_PERCENT { load.saturated_samples.saturating_add(1) } else { 0 };
        *load = Load { busy_percent, saturated_samples };
    }

    /// Returns the finding and its remedy, if there is one.
    pub(crate) fn describe(&self) -> Option<String> {
        let threads = self.threads.lock().clone();
        let (cpu, load) = threads.iter().enumerate().find(|(_, load)| load.saturated_samples >= SAMPLES_MIN)?;
        let used = threads.iter().map(|load| load.busy_percent).sum::<usize>().div_ceil(100);
        let unused = self.processors.checked_sub(used).filter(|unused| *unused > 0)?;
        let has_idle_thread = threads.iter().take(self.threads_max).any(|load| load.busy_percent < IDLE_PERCENT);
        let remedy = if has_idle_thread {
            "spread keys and connections over the threads (see `quorate partition load`)"
        } else if threads.len() < self.threads_max {
            "raise node.cpus and restart the node"
        } else {
            "add nodes, since more threads cannot be used"
        };
        let (busy, all) = (load.busy_percent, self.processors);
        Some(format!(
            "thread {cpu} is {busy}% busy while the node leaves {unused} of {all} processors unused: {remedy}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(samples: u32, processors: usize, busy: &[usize]) -> Saturation {
        let threads = Mutex::new(vec![Load::default(); busy.len()]);
        let saturation = Saturation { processors, threads_max: 3, threads };
        for _ in 0..samples {
            (0..).zip(busy).for_each(|(cpu, busy)| saturation.record(CpuId(cpu), *busy));
        }
        saturation
    }

    #[test]
    fn only_lasting_saturation_beside_unused_processors_is_reported() {
        assert_eq!(after(SAMPLES_MIN - 1, 4, &[99]).describe(), None);
        assert_eq!(after(SAMPLES_MIN, 2, &[99, 95]).describe(), None);
        let saturation = after(SAMPLES_MIN, 4, &[99]);
        assert_eq!(
            saturation.describe().unwrap(),
            "thread 0 is 99% busy while the node leaves 3 of 4 processors unused: raise node.cpus and restart the node"
        );
        saturation.record(CpuId(0), 60);
        assert_eq!(saturation.describe(), None);
    }

    #[test]
    fn more_threads_are_not_advised_where_they_would_not_help() {
        for (busy, remedy) in
            [(vec![10, 99], "spread keys"), (vec![99, 80, 95], "add nodes"), (vec![99, 80, 95, 0], "add nodes")]
        {
            let text = after(SAMPLES_MIN, 8, &busy).describe().unwrap();
            assert!(text.contains(remedy), "{text}");
        }
    }
}
