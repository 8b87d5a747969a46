//! Values that are verified and sent in steps. A snapshot's receiver assembles one aside, and skips the entries for its key meanwhile.

use super::{Collection, Item, Kind, Kv, OwnedCollection, OwnedFields, OwnedValue, Paged, Value, Verified};
use crate::base::time::LogTime;
use crate::machine::keys::key::Key;
use crate::machine::keys::precopy::{Changed, Precopy, Step, Stepped};

/// The value that is being received.
#[derive(Debug)]
pub(super) struct Incoming {
    key: Key,
    value: OwnedValue,
}

/// A value in pages.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) enum Divisible<'a> {
    Hash(&'a Paged),
    Collection(&'a OwnedCollection),
}

impl Divisible<'_> {
    /// Whether this is the value that `copy` began with, rather than a later one under the same key.
    pub(in crate::machine) fn is_tracked_by(self, copy: &Precopy<Key>) -> bool {
        match self {
            Self::Hash(paged) => paged.is_tracked_by(copy),
            Self::Collection(collection) => collection.is_tracked_by(copy),
        }
    }

    /// See [`Precopy::step`].
    pub(in crate::machine) fn step(
        self,
        copy: &Precopy<Key>,
        budget: usize,
        out: &mut Vec<u8>,
    ) -> Result<Stepped, Changed> {
        match self {
            Self::Hash(paged) => copy.step(paged, budget, out),
            Self::Collection(collection) => copy.step(collection, budget, out),
        }
    }

    /// See [`Paged::verify`].
    pub(in crate::machine) fn verify(self, from: &[u8], spend: impl FnMut(usize, usize) -> bool) -> Verified {
        match self {
            Self::Hash(paged) => paged.verify(from, spend),
            Self::Collection(collection) => collection.verify(from, spend),
        }
    }
}

impl Item {
    pub(in crate::machine) fn divisible(&self) -> Option<Divisible<'_>> {
        match self.value() {
            Value::Hash(fields) => fields.paged().map(Divisible::Hash),
            Value::Collection(Collection::Owned(collection)) => Some(Divisible::Collection(collection)),
            Value::Collection(_) | Value::Text(_) => None,
        }
    }
}

impl Kv {
    /// Reports the changes of a [divisible](Item::divisible) value to `copy` from now on.
    pub(in crate::machine) fn track_value(&mut self, key: &[u8], copy: &Precopy<Key>) {
        self.item_mut(key).expect("the sender has just read it").edit(|value| match value {
            OwnedValue::Hash(OwnedFields::Paged(paged)) => paged.track(copy),
            OwnedValue::Collection(collection) => collection.track(copy),
            OwnedValue::Hash(OwnedFields::Packed(_)) | OwnedValue::Text(_) => unreachable!("it is not divisible"),
        });
    }

    pub(crate) fn incoming_key(&self) -> Option<&[u8]> {
        self.incoming.as_ref().map(|incoming| incoming.key.as_bytes())
    }

    /// Begins a collection of this kind, or else a hash.
    pub(in crate::machine) fn begin_incoming(&mut self, key: &[u8], kind: Option<Kind>) {
        let value = match kind {
            Some(kind) => OwnedValue::Collection(OwnedCollection::new(kind)),
            None => OwnedValue::Hash(OwnedFields::Paged(Paged::default())),
        };
        self.incoming = Some(Box::new(Incoming { key: Key::new(key), value }));
    }

    /// Returns `None` if the step is malformed or unexpected.
    pub(in crate::machine) fn continue_incoming(&mut self, step: Step<'_>) -> Option<()> {
        match &mut self.incoming.as_mut()?.value {
            OwnedValue::Hash(OwnedFields::Paged(paged)) => paged.install(step),
            OwnedValue::Collection(collection) => collection.install(step),
            OwnedValue::Hash(OwnedFields::Packed(_)) | OwnedValue::Text(_) => None,
        }
    }

    /// Returns `None` if nothing was received.
    pub(in crate::machine) fn take_incoming(&mut self, deadline: Option<LogTime>) -> Option<(Key, Item)> {
        let Incoming { key, value } = *self.incoming.take_if(|incoming| incoming.value.view().len_bytes() > 0)?;
        let item = Item::new(key.as_bytes(), value, deadline);
        Some((key, item))
    }

    pub(in crate::machine) fn discard_incoming(&mut self) {
        if let Some(pages) = self.incoming.take().and_then(|mut incoming| incoming.value.take_pages_over(0)) {
            self.garbage.push(pages);
        }
    }
}
