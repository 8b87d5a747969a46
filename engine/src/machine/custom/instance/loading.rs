//! What a [load](crate::machine::custom::load) does to an instance.

use super::Instance;
use crate::machine::custom::INSTANCE_BYTES_MAX;
use crate::machine::custom::body::{self, Body, Restored};
use crate::machine::custom::catalog::{Definition, Machines, Object};
use crate::machine::custom::load::{LoadError, SnapshotPart};
use crate::machine::custom::poll::Rule;
use crate::machine::keys::kv::Garbage;

/// The memory that is reserved for each byte of a snapshot with maps.
const GROWTH_PER_BYTE: usize = 8;

/// A state with maps, as far as it has been loaded. It is replicated, because a later part may find any replica restored from a copy.
#[derive(Debug)]
pub(super) struct Loading {
    /// Where the next part begins.
    pub(super) offset: u64,
    pub(super) bytes: usize,
    pub(super) body: Body,
}

impl Instance {
    pub(in crate::machine::custom) fn load(
        &mut self,
        (machines, garbage): (&Machines, &mut Garbage),
        part: SnapshotPart<'_>,
    ) -> Result<(), LoadError> {
        self.head.frozen.as_ref().ok_or(LoadError::NotFrozen)?;
        let (version, definition) = (self.head.version, self.definition_in(machines));
        let repair = self.extension.repair.get_or_insert_default();
        if let Some(definition) = definition.filter(|definition| definition.has_maps(version)) {
            if part.is_last() {
                repair.next_rule.get_or_insert(Rule::All);
            }
            part.check_follows(self.loading.as_ref().map_or(0, |loading| loading.offset))?;
            let result = self.load_items(definition, part, garbage);
            if result.is_err() {
                self.cancel_load(garbage);
            }
            return result;
        }
        let Some(snapshot) = part.add_to(&mut repair.parts)? else { return Ok(()) };
        repair.next_rule.get_or_insert(Rule::All);
        let definition = definition.ok_or(LoadError::Missing(version))?;
        let mut object = definition.restore(version, &snapshot).map_err(LoadError::Invalid)?;
        let used = check_size(&mut object, version)?;
        self.finish_load(Body::Live(object), used, garbage);
        Ok(())
    }

    /// Returns the most that loading a part can add.
    pub(in crate::machine::custom) fn load_growth(&self, machines: &Machines, part: SnapshotPart<'_>) -> usize {
        let (version, definition) = (self.head.version, self.definition_in(machines));
        if definition.is_some_and(|definition| definition.has_maps(version)) {
            GROWTH_PER_BYTE * part.bytes.len()
        } else if part.is_last() {
            definition.and_then(|it| it.bytes_max(version).ok()).unwrap_or(0).saturating_sub(self.bytes)
        } else {
            part.bytes.len()
        }
    }

    pub(super) fn cancel_load(&mut self, garbage: &mut Garbage) {
        if let Some(loading) = self.loading.take() {
            loading.body.discard(garbage);
            self.extension.repair.iter_mut().for_each(|repair| repair.parts = Vec::new());
        }
    }

    /// Restores the items that are complete with this part.
    fn load_items(
        &mut self,
        definition: &Definition,
        part: SnapshotPart<'_>,
        garbage: &mut Garbage,
    ) -> Result<(), LoadError> {
        if part.offset == 0 {
            self.cancel_load(garbage);
            let body = Body::Live(definition.create_without_items(self.head.version).map_err(LoadError::Invalid)?);
            self.loading = Some(Box::new(Loading { offset: 0, bytes: 0, body }));
        }
        let Some(Loading { offset, bytes, body: Body::Live(object) }) = self.loading.as_deref_mut() else {
            return Err(LoadError::Gap(0));
        };
        let pending = &mut self.extension.repair.get_or_insert_default().parts;
        pending.extend_from_slice(part.bytes);
        *offset += part.bytes.len() as u64;
        match body::restore_items(object, pending).map_err(LoadError::Invalid)? {
            Restored::Through(len) if !part.is_last() && pending.len() - len <= INSTANCE_BYTES_MAX => {
                pending.drain(..len);
                // Without the rest of its state, the machine may not know its size.
                *bytes = object.used_bytes().unwrap_or(0).max(usize::try_from(*offset).unwrap_or(0));
                Ok(())
            }
            Restored::All if part.is_last() => {
                let used = check_size(object, self.head.version)?;
                *pending = Vec::new();
                self.loading.take().into_iter().for_each(|loading| self.finish_load(loading.body, used, garbage));
                Ok(())
            }
            Restored::Through(_) | Restored::All => {
                Err(LoadError::Invalid("it is truncated, or is not a snapshot of a machine with maps".into()))
            }
        }
    }

    fn finish_load(&mut self, body: Body, used: usize, garbage: &mut Garbage) {
        self.extension.repair.get_or_insert_default().next_rule = Some(Rule::Leader);
        if let Some(journal) = &mut self.extension.journal {
            journal.interrupt();
        }
        core::mem::replace(&mut self.body, body).discard(garbage);
        // Replies that have differed no longer count.
        (self.bytes, self.head.outputs) = (used, 0);
    }
}

/// Returns the size of a loaded state, if that is within its limit.
fn check_size(object: &mut Object, version: u32) -> Result<usize, LoadError> {
    let used = object.used_bytes().map_err(LoadError::Invalid)?;
    let max = object.definition.bytes_max(version).map_err(LoadError::Invalid)?;
    if used > max { Err(LoadError::Full { used, max }) } else { Ok(used) }
}
