//! The rings of the write-ahead logs, on their way from the thread that has created them to the CPUs.

use parking_lot::Mutex;
use quorate_engine::ids::CpuId;
use quorate_engine::wal::{Mapping, Ring};

/// One ring for each CPU.
#[derive(Debug)]
pub(crate) struct Rings {
    path: String,
    unused: Mutex<Vec<Option<Ring>>>,
    /// The last change that each CPU has not applied yet.
    changes: Mutex<Vec<Option<RingChange>>>,
}

/// What becomes of a ring whose file has been removed.
#[derive(Debug)]
pub(crate) enum RingChange {
    Move(Box<dyn Mapping>),
    /// With private memory to wait in, if there is any. The removed file takes room in the tmpfs as long as it is mapped.
    Suspend(Option<Box<dyn Mapping>>),
}

impl Rings {
    pub(crate) fn new(path: String, rings: Vec<Ring>) -> Self {
        Self { path, unused: Mutex::new(rings.into_iter().map(Some).collect()), changes: Mutex::default() }
    }

    /// Returns their directory, which the manifest must name before a CPU uses one.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn take(&self, cpu: CpuId) -> Option<Ring> {
        self.unused.lock().get_mut(usize::from(cpu.0))?.take()
    }

    /// Leaves a change for each CPU, in their order.
    pub(crate) fn set_changes(&self, changes: Vec<RingChange>) {
        *self.changes.lock() = changes.into_iter().map(Some).collect();
    }

    /// Applies the change that is left for a CPU, if any, to its ring.
    pub(crate) fn apply_change(&self, cpu: CpuId, ring: &mut Ring) {
        let change = self.changes.lock().get_mut(usize::from(cpu.0)).and_then(Option::take);
        match change {
            Some(RingChange::Move(mapping)) => ring.move_to(mapping),
            Some(RingChange::Suspend(private)) => {
                if let Some(mapping) = private {
                    ring.move_to(mapping);
                }
                ring.suspend();
            }
            None => {}
        }
    }
}
