//! Instances in snapshots. Each is one record, taken in one turn.

use core::ops::Bound::{Excluded, Unbounded};

use super::{Index, Instance, Instances, Summary};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::machine::keys::precopy::Precopy;
use crate::machine::table::{AnyTable, Changed, Divisible, Part, Push};

const KIND: u8 = 33;

impl Instances {
    /// Has the copies in progress send an instance again, unless their receivers already apply its entries.
    pub(super) fn report_change(&mut self, slot: Slot, key: &[u8]) {
        if self.trackers.is_tracking(slot) {
            let bytes = key.len() + self.get(slot, key).map_or(0, Instance::used_bytes);
            self.trackers.record_until_current(slot, bytes, || Part::of_record(KIND, key));
        }
    }

    fn install_record(&mut self, slot: Slot, key: &[u8], bytes: &[u8]) -> Option<()> {
        let instance = Instance::decode(&self.machines, bytes).filter(|_| slot_of(key) == slot)?;
        self.insert(slot, key, instance);
        Some(())
    }

    fn keys(&self, slot: Slot) -> Vec<Vec<u8>> {
        self.range(slot, Unbounded).map(|(key, _)| key.to_vec()).collect()
    }
}

impl AnyTable for Instances {
    fn has_kind(&self, kind: u8) -> bool {
        kind == KIND
    }

    fn has(&self, slot: Slot) -> bool {
        self.slots.contains_key(&slot)
    }

    fn take(&self, slot: Slot, push: &mut Push<'_>) -> Result<(), Changed> {
        for (key, instance) in self.range(slot, Unbounded) {
            let mut bytes = Vec::new();
            self.encode((slot, key), instance, &mut bytes);
            push(KIND, key, &bytes);
        }
        Ok(())
    }

    fn install(&mut self, slot: Slot, _kind: u8, key: &[u8], bytes: &[u8]) -> bool {
        !self.contains(slot, key) && self.install_record(slot, key, bytes).is_some()
    }

    fn clear(&mut self, slot: Slot) {
        self.keys(slot).iter().for_each(|key| drop(self.remove(slot, key)));
    }

    fn delay(&mut self, ns: u64) {
        for slot in self.slots.keys().copied().collect::<Vec<_>>() {
            self.keys(slot).iter().for_each(|key| _ = self.change(slot, key, |instance, _| instance.delay(ns)));
        }
    }

    /// Audits find damage in an instance.
    fn scrub(&mut self, _budget: &mut i64) -> Result<bool, Changed> {
        Ok(true)
    }

    fn check(&self) {
        let mut index = Index::default();
        for (slot, instances) in &self.slots {
            assert!(!instances.is_empty(), "{slot:?} is empty");
            for (key, instance) in instances {
                index.replace((*slot, key.as_bytes()), Summary::default(), Summary::of(key.as_bytes(), instance));
            }
        }
        assert_eq!(index, self.index);
    }
}

impl Divisible for Instances {
    fn kind(&self) -> u8 {
        KIND
    }

    fn slot_bytes(&self, slot: Slot) -> usize {
        self.index.slot_bytes.get(&slot).copied().unwrap_or(0)
    }

    fn track(&mut self, slot: Slot, copy: &Precopy<Part>) {
        self.trackers.add(slot, copy);
    }

    fn next_part(&self, slot: Slot, after: Option<&Part>) -> Option<Part> {
        let start = after.map_or(Unbounded, |after| Excluded(after.record.as_bytes()));
        self.range(slot, start).next().map(|(key, _)| Part::of_record(KIND, key))
    }

    fn encode_part(&self, slot: Slot, part: &Part, out: &mut Vec<u8>) -> Result<bool, Changed> {
        let key = part.record.as_bytes();
        Ok(self.get(slot, key).map(|instance| self.encode((slot, key), instance, out)).is_some())
    }

    fn install_part(&mut self, slot: Slot, part: &Part, bytes: Option<&[u8]>) -> Option<()> {
        let key = part.record.as_bytes();
        self.remove(slot, key);
        bytes.map_or(Some(()), |bytes| self.install_record(slot, key, bytes))
    }
}
