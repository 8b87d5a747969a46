//! Digests a long bitmap as a sum over its blocks, so that changing a bit hashes one block.
//!
//! A string takes this form when it is patched by a revised entry, and leaves it with any other change of its bytes. The
//! form is replicated state: the log alone decides it, and snapshots carry it. The sum changes by differences only, so that no
//! patch hides damaged bytes from the scrub.

use super::digest::{digest_of_key, mix};
use super::{Item, Kv, OwnedValue, Value};
use crate::base::ids::Slot;

/// Both are part of the format.
const BLOCK_BYTES: usize = 256;
const TEXT_BYTES_MIN: usize = 4096;
/// A string that grows gets this fraction of its length as spare capacity.
const SPARE: usize = 32;

// A flat item has no room for the sum.
const _: () = assert!(TEXT_BYTES_MIN > super::fields::PACKED_BYTES_MAX);

impl Kv {
    /// Pads a long string to `len`, and sets bytes at offsets below that. Returns `false`, without effect, for any other key.
    pub(in crate::machine) fn try_patch(
        &mut self,
        (slot, key): (Slot, &[u8]),
        len: usize,
        bytes: &[(usize, u8)],
    ) -> bool {
        let (position, key_digest) = (self.position(slot), digest_of_key(key));
        let Some(item) = self.tables[position].get_mut(key_digest, key) else { return false };
        let before = item.value().len_bytes();
        if !item.try_patch(len, bytes) {
            return false;
        }
        self.resize(position, key, (before, len.max(before)));
        self.settle_at((position, key_digest), key);
        true
    }
}

impl Item {
    /// Returns the item with its string digested in blocks; `None` unless that is long.
    pub(in crate::machine) fn into_blocks(mut self) -> Option<Self> {
        self.try_patch(0, &[]).then_some(self)
    }

    fn try_patch(&mut self, len: usize, bytes: &[(usize, u8)]) -> bool {
        if !matches!(self.value(), Value::Text(text) if text.len() >= TEXT_BYTES_MIN) {
            return false;
        }
        let known = self.block_sum();
        let sum = self.edit(|value| {
            let OwnedValue::Text(text) = value else { return None };
            let sum = known.unwrap_or_else(|| sum_from(text, 0));
            Some(sum.wrapping_add(patch(text, len, bytes)))
        });
        self.set_block_sum(sum);
        true
    }
}

/// Returns the wrapping change of the sum.
fn patch(text: &mut Vec<u8>, len: usize, bytes: &[(usize, u8)]) -> u64 {
    let mut change = 0_u64;
    if len > text.len() {
        let last = text.len() / BLOCK_BYTES;
        let before = sum_from(text, last);
        if len > text.capacity() {
            text.reserve_exact(len + len / SPARE - text.len());
        }
        text.resize(len, 0);
        change = sum_from(text, last).wrapping_sub(before);
    }
    for &(at, byte) in bytes {
        let before = digest_of_block(text, at / BLOCK_BYTES);
        text[at] = byte;
        change = change.wrapping_add(digest_of_block(text, at / BLOCK_BYTES)).wrapping_sub(before);
    }
    change
}

/// Returns the sum over the blocks from `first` on.
pub(super) fn sum_from(text: &[u8], first: usize) -> u64 {
    (first..text.len().div_ceil(BLOCK_BYTES)).map(|index| digest_of_block(text, index)).fold(0, u64::wrapping_add)
}

fn digest_of_block(text: &[u8], index: usize) -> u64 {
    let start = index * BLOCK_BYTES;
    mix(digest_of_key(&text[start..text.len().min(start + BLOCK_BYTES)]), index as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::slots::{SlotRange, slot_of};
    use crate::base::time::LogTime;

    #[test]
    fn patches_keep_the_digest_and_hide_no_damage() {
        let (slot, key) = (slot_of(b"k"), &b"k"[..]);
        let mut kv = Kv::new(SlotRange { first: slot, last: slot });
        kv.put_text(key, &[1; TEXT_BYTES_MIN], None);
        let whole = kv.digest();
        for at in [0, 255, 256, 4095, 4096, 4097, 9000, 7] {
            let before = kv.digest();
            assert!(kv.try_patch((slot, key), at + 1, &[(at, 2)]));
            assert_ne!(kv.digest(), before);
            kv.put_deadline(key, Some(LogTime(5)));
            assert!(kv.item(key).unwrap().checked_digest().is_some());
            kv.check();
        }
        kv.item_mut(key).unwrap().edit(|value| {
            let OwnedValue::Text(text) = value else { panic!("it is a string") };
            text[1] = 9;
        });
        assert!(kv.try_patch((slot, key), 1, &[(0, 3)]));
        assert_eq!(kv.item(key).unwrap().checked_digest(), None);
        kv.put_text(key, &[1; TEXT_BYTES_MIN], None);
        assert_eq!(kv.digest(), whole);
        kv.check();
    }
}
