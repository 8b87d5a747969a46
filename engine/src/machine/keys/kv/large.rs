//! Values that a snapshot sends in steps. The receiver assembles one aside, and skips the entries for its key meanwhile.

use super::{Item, Kv, OwnedFields, OwnedValue, Paged, Value};
use crate::base::time::LogTime;
use crate::machine::keys::key::Key;
use crate::machine::keys::precopy::{Precopy, Step};

/// The value that is being received.
#[derive(Debug)]
pub(super) struct Incoming {
    key: Key,
    fields: Paged,
}

impl Item {
    /// Returns the value if it can be sent in steps.
    pub(in crate::machine) fn divisible(&self) -> Option<&Paged> {
        match self.value() {
            Value::Hash(fields) => fields.paged(),
            Value::Text(_) => None,
        }
    }
}

impl Kv {
    /// Reports the changes of a [divisible](Item::divisible) value to `copy` from now on.
    pub(in crate::machine) fn track_value(&mut self, key: &[u8], copy: &Precopy<Key>) {
        self.item_mut(key).expect("the sender has just read it").edit(|value| match value {
            OwnedValue::Hash(OwnedFields::Paged(paged)) => paged.track(copy),
            OwnedValue::Hash(OwnedFields::Packed(_)) | OwnedValue::Text(_) => unreachable!("it is not divisible"),
        });
    }

    pub(crate) fn incoming_key(&self) -> Option<&[u8]> {
        self.incoming.as_ref().map(|incoming| incoming.key.as_bytes())
    }

    pub(in crate::machine) fn begin_incoming_hash(&mut self, key: &[u8]) {
        self.incoming = Some(Box::new(Incoming { key: Key::new(key), fields: Paged::default() }));
    }

    /// Returns `None` if the step is malformed or unexpected.
    pub(in crate::machine) fn continue_incoming(&mut self, step: Step<'_>) -> Option<()> {
        self.incoming.as_mut()?.fields.install(step)
    }

    /// Returns `None` if nothing was received.
    pub(in crate::machine) fn take_incoming(&mut self, deadline: Option<LogTime>) -> Option<(Key, Item)> {
        let Incoming { key, fields } = *self.incoming.take_if(|incoming| incoming.fields.size().fields > 0)?;
        let item = Item::new(key.as_bytes(), OwnedValue::Hash(OwnedFields::Paged(fields)), deadline);
        Some((key, item))
    }

    pub(in crate::machine) fn discard_incoming(&mut self) {
        if let Some(mut incoming) = self.incoming.take() {
            self.garbage.push(incoming.fields.discard());
        }
    }
}
