//! The slots that the consistent core has given this node to lead, for the process that embeds it.
//!
//! # Threads
//! A CPU writes its slots when a configuration arrives, never for a request. Any thread or task may wait.

use parking_lot::{Condvar, Mutex};
use quorate_engine::ids::Slot;
use quorate_engine::slots::{SLOT_COUNT, SlotRange};
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct LedSlots {
    state: Mutex<State>,
    threads: Condvar,
    tasks: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// By slot. Empty before the first configuration.
    is_led: Vec<bool>,
    is_cut_off: bool,
    has_ended: bool,
}

impl LedSlots {
    /// Records whether each range is led here. Other slots stay as they are.
    pub(crate) fn record(&self, ranges: impl Iterator<Item = (SlotRange, bool)>) {
        self.edit(|state| {
            state.is_led.resize(usize::from(SLOT_COUNT), false);
            for (SlotRange { first, last }, is_led) in ranges {
                state.is_led[usize::from(first.0)..=usize::from(last.0)].fill(is_led);
            }
        });
    }

    /// A node that is cut off cannot hear that it was replaced, so it counts as leading nothing.
    pub(crate) fn set_cut_off(&self, is_cut_off: bool) {
        self.edit(|state| state.is_cut_off = is_cut_off);
    }

    pub(crate) fn end(&self) {
        self.edit(|state| state.has_ended = true);
    }

    pub(crate) fn leads(&self, slot: Slot) -> bool {
        self.state.lock().leads(slot)
    }

    /// Blocks until `leads` differs from `known`, or the node has ended. Returns its value then.
    pub(crate) fn wait(&self, slot: Slot, known: bool) -> bool {
        let mut state = self.state.lock();
        loop {
            if let Some(leads) = state.update(slot, known) {
                return leads;
            }
            self.threads.wait(&mut state);
        }
    }

    /// As [`LedSlots::wait`], for a task.
    pub(crate) async fn changed(&self, slot: Slot, known: bool) -> bool {
        loop {
            // From here on it misses no notification.
            let notified = self.tasks.notified();
            let update = self.state.lock().update(slot, known);
            if let Some(leads) = update {
                return leads;
            }
            notified.await;
        }
    }

    fn edit(&self, edit: impl FnOnce(&mut State)) {
        edit(&mut self.state.lock());
        self.threads.notify_all();
        self.tasks.notify_waiters();
    }
}

impl State {
    fn leads(&self, slot: Slot) -> bool {
        !self.is_cut_off && !self.has_ended && self.is_led.get(usize::from(slot.0)) == Some(&true)
    }

    fn update(&self, slot: Slot, known: bool) -> Option<bool> {
        let leads = self.leads(slot);
        (leads != known || self.has_ended).then_some(leads)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_leads_nothing_while_it_is_cut_off() {
        let slots = LedSlots::default();
        slots.record(std::iter::once((SlotRange { first: Slot(1), last: Slot(2) }, true)));
        slots.set_cut_off(true);
        assert!(!slots.wait(Slot(1), true));
        slots.set_cut_off(false);
        assert_eq!([0, 1, 2, 3].map(|slot| slots.leads(Slot(slot))), [false, true, true, false]);
    }
}
