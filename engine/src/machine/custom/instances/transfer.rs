//! Instances in snapshots. A large one with maps has [sections](crate::machine::custom::instance); any other is one record, taken in one turn.

use core::ops::Bound::{Excluded, Unbounded};

use super::{Index, Instance, Instances, Summary};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::machine::custom::instance::{FIRST, LAST};
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::Garbage;
use crate::machine::keys::precopy::{Page, Precopy};
use crate::machine::table::{AnyTable, Changed, Divisible, Part, Push};

pub(super) const KIND: u8 = 33;

/// Names a section of an instance, or an item in it.
pub(super) fn section_part(key: &[u8], id: u8, item: Option<&[u8]>) -> Part {
    Part { section: Some((id, item.map(Key::new))), ..Part::of_record(KIND, key) }
}

/// Returns what a scan sends of an instance.
pub(super) fn first_part(key: &[u8], instance: &Instance) -> Part {
    if instance.layout().is_some() { section_part(key, FIRST, None) } else { Part::of_record(KIND, key) }
}

/// Iterates over what follows the scan.
pub(super) fn sections_of<'a>(key: &'a [u8], instance: &Instance) -> impl Iterator<Item = Part> + use<'a> {
    let ids = instance.layout().into_iter().flat_map(|layout| layout.sections().chain([LAST]));
    ids.map(|id| section_part(key, id, None))
}

/// Appends a part. After an error it is complete too, and holds the error.
pub(super) fn encode_part(instance: &Instance, part: &Part, out: &mut Vec<u8>) -> Result<(), String> {
    match &part.section {
        Some((id, item)) => instance.encode_part((*id, item.as_ref().map(Key::as_bytes)), out),
        None => instance.encode(out),
    }
}

impl Instances {
    fn install_in_section(&mut self, slot: Slot, key: &[u8], bytes: &[u8]) -> Option<()> {
        if Instance::is_head(bytes) {
            let earlier = self.remove(slot, key);
            let (instance, outline) = Instance::decode_head((&self.machines, &mut self.garbage), bytes, earlier)?;
            self.insert(slot, key, instance);
            self.unverified.insert((slot, Key::new(key)), outline);
            return Some(());
        }
        let mut garbage = Garbage::default();
        let installed = self.change(slot, key, |instance, _| instance.install_part(bytes, &mut garbage));
        self.garbage.append(&mut garbage);
        // The instance may have been removed since the part was queued.
        installed.unwrap_or(Some(()))
    }

    /// Checks the instances that have come in parts. Returns whether all are equal to their originals.
    pub(super) fn verify_parts(&mut self) -> bool {
        let mut are_equal = true;
        for ((slot, key), outline) in core::mem::take(&mut self.unverified) {
            are_equal &= self.change(slot, key.as_bytes(), |instance, _| instance.verify_parts(outline)) != Some(false);
        }
        are_equal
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
            self.checked((slot, key), instance, instance.encode(&mut bytes));
            push(KIND, key, &bytes);
        }
        Ok(())
    }

    fn install(&mut self, slot: Slot, _kind: u8, key: &[u8], bytes: &[u8]) -> bool {
        !self.contains(slot, key) && self.install_record(slot, key, bytes).is_some()
    }

    fn clear(&mut self, slot: Slot) {
        self.keys(slot).iter().for_each(|key| _ = self.delete(slot, key));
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
        self.range(slot, start).next().map(|(key, instance)| first_part(key, instance))
    }

    fn encode_part(&self, slot: Slot, part: &Part, out: &mut Vec<u8>) -> Result<bool, Changed> {
        let key = part.record.as_bytes();
        let encode = |instance| self.checked((slot, key), instance, encode_part(instance, part, out));
        Ok(self.get(slot, key).map(encode).is_some())
    }

    fn sections(&self, slot: Slot) -> Vec<Part> {
        self.range(slot, Unbounded).flat_map(|(key, instance)| sections_of(key, instance)).collect()
    }

    fn encode_page(
        &self,
        (slot, section): (Slot, &Part),
        after: Option<&[u8]>,
        bytes: usize,
        out: &mut Vec<u8>,
    ) -> Page {
        let key = section.record.as_bytes();
        let Some(instance) = self.get(slot, key) else { return Page::default() };
        self.checked((slot, key), instance, instance.encode_page((section.section_id(), after), bytes, out))
    }

    fn install_part(&mut self, slot: Slot, part: &Part, bytes: Option<&[u8]>) -> Option<()> {
        let key = part.record.as_bytes();
        if part.section.is_some() {
            return (slot_of(key) == slot).then(|| self.install_in_section(slot, key, bytes.unwrap_or_default()))?;
        }
        self.unverified.remove(&(slot, part.record.clone()));
        self.delete(slot, key);
        bytes.map_or(Some(()), |bytes| self.install_record(slot, key, bytes))
    }

    /// A difference is a fault of its instance alone.
    fn finish_parts(&mut self) -> Option<()> {
        self.verify_parts();
        Some(())
    }

    /// An instance has become large after the receiver began to apply its entries, so the receiver has it already.
    fn correct_part(&mut self, slot: Slot, part: &Part, bytes: Option<&[u8]>) -> Option<()> {
        if part.section.is_some() { Some(()) } else { self.install_part(slot, part, bytes) }
    }
}
