//! The byte encoding of records, log entries and messages.

use core::ops::Deref;
use std::sync::{Arc, LazyLock};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::base::ids::Slot;
use crate::base::slots::{SLOT_COUNT, slot_of};

const INFALLIBLE: &str = "these types have known lengths and no custom errors";

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(128);
    encode_into(value, &mut bytes);
    bytes
}

pub(super) fn encode_into(value: &impl Serialize, out: &mut Vec<u8>) {
    postcard::to_extend(value, out).expect(INFALLIBLE);
}

pub(crate) fn encoded_len(value: &impl Serialize) -> usize {
    postcard::serialized_size(value).expect(INFALLIBLE)
}

/// Decodes untrusted bytes, all of which must belong to the value.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::take_from_bytes(bytes).ok().and_then(|(value, rest)| rest.is_empty().then_some(value))
}

/// Returns a key of `slot`, for commands that concern a slot or a group: every envelope is routed by a key.
pub(crate) fn key_in(slot: Slot) -> &'static [u8] {
    // CRC16 is a bijection on two bytes, so these keys reach every slot.
    static KEYS: LazyLock<Vec<[u8; 2]>> = LazyLock::new(|| {
        let mut keys = vec![[0; 2]; usize::from(SLOT_COUNT)];
        for key in (0..=u16::MAX).map(u16::to_be_bytes) {
            keys[usize::from(slot_of(&key).0)] = key;
        }
        keys
    });
    &KEYS[usize::from(slot.0)]
}

/// A key or value that a pending write shares with views and messages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Bytes(Arc<[u8]>);

impl From<&[u8]> for Bytes {
    fn from(bytes: &[u8]) -> Self {
        Self(bytes.into())
    }
}

impl Deref for Bytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_a_key() {
        assert!((0..SLOT_COUNT).map(Slot).all(|slot| slot_of(key_in(slot)) == slot));
    }
}
