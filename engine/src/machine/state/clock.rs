//! The [key clock](crate::machine::keys::key_clock) of a state, outside the log: in snapshots, cutovers, restores and sinks.

use super::State;
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::machine::custom::Instances;
use crate::machine::keys::key_clock::KeyClock;

impl State {
    #[inline]
    pub(crate) fn key_clock(&self) -> KeyClock {
        self.key_clock
    }

    pub(crate) fn set_key_clock(&mut self, clock: KeyClock) {
        self.key_clock = clock;
        self.modules.edit_one(|instances: &mut Instances| instances.set_clock(clock));
    }

    /// Sets the clock of a state from before feature version 3, such that no key expires before the Unix time stored with it.
    ///
    /// Cost: a look-up for each key with a deadline.
    pub(crate) fn infer_key_clock(&mut self) {
        if self.key_clock.is_set() {
            return;
        }
        let mut origin_ns = None;
        self.kv.due(LogTime(u64::MAX), usize::MAX, |key, deadline| {
            let unix_ns = self.kv.deadline_name(slot_of(key), key, deadline);
            origin_ns = origin_ns.max((unix_ns != 0).then(|| unix_ns.saturating_sub_unsigned(deadline.0)));
        });
        if let Some(origin_ns) = origin_ns {
            self.set_key_clock(self.key_clock.anchored(LogTime(0), origin_ns));
        }
    }
}
