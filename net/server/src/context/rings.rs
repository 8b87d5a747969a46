//! The rings of the write-ahead logs, on their way from the thread that has created them to the CPUs.

use parking_lot::Mutex;
use quorate_engine::ids::CpuId;
use quorate_engine::wal::Ring;

/// One ring for each CPU.
#[derive(Debug)]
pub(crate) struct Rings {
    path: String,
    unused: Mutex<Vec<Option<Ring>>>,
}

impl Rings {
    pub(crate) fn new(path: String, rings: Vec<Ring>) -> Self {
        Self { path, unused: Mutex::new(rings.into_iter().map(Some).collect()) }
    }

    /// Returns their directory, which the manifest must name before a CPU uses one.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn take(&self, cpu: CpuId) -> Option<Ring> {
        self.unused.lock().get_mut(usize::from(cpu.0))?.take()
    }
}
