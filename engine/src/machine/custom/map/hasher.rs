//! Hashes an item of a map while it is serialized. Every change hashes one or two, and most have only a few bytes, so storing those
//! and loading them again would cost more than the hash.
//!
//! # Format
//! Replicas and dumps compare the result. It depends only on the bytes of the key and of the value.

use core::convert::Infallible;

use postcard::ser_flavors::Flavor;

use super::section::Encode;
use crate::machine::keys::kv::mix;

/// Returns what an item adds to the digest of its map.
#[inline]
pub(super) fn hash_of(key: &impl Encode, value: &impl Encode) -> u64 {
    let of_key = key.hash_after(0);
    // One product is too close to linear for hashes that are added up.
    mix(value.hash_after(of_key), of_key)
}

/// Mixes bytes into a hash, eight at a time.
pub(super) struct Hasher {
    hash: u64,
    /// The bytes since the last mix, and how many bits they have: fewer than 64.
    word: u64,
    bits: u32,
}

impl Hasher {
    #[inline]
    pub(super) fn after(hash: u64) -> Self {
        Self { hash, word: 0, bits: 0 }
    }

    #[inline]
    pub(super) fn push_all(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        for word in words.iter().copied().map(u64::from_le_bytes) {
            self.hash = mix(self.hash, self.word | word << self.bits);
            self.word = word.unbounded_shr(u64::BITS - self.bits);
        }
        rest.iter().for_each(|byte| self.push(*byte));
    }

    #[inline]
    pub(super) fn finish(self) -> u64 {
        // The bit marks the end, so that trailing zeros count.
        mix(self.hash, self.word | 1 << self.bits)
    }

    #[inline(always)]
    fn push(&mut self, byte: u8) {
        self.word |= u64::from(byte) << self.bits;
        self.bits += u8::BITS;
        if self.bits == u64::BITS {
            *self = Self::after(mix(self.hash, self.word));
        }
    }
}

impl Flavor for Hasher {
    type Output = u64;
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline(always)]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.push_all(bytes);
        Ok(())
    }

    #[inline]
    fn finalize(self) -> Result<u64, Infallible> {
        Ok(self.finish())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::section::Raw;
    use super::*;

    fn raw(bytes: &[u8]) -> Raw {
        Raw::decode(bytes).unwrap()
    }

    #[test]
    fn an_item_has_the_hash_of_its_bytes() {
        let mut rng = fastrand::Rng::with_seed(1);
        for len in 0..200 {
            let text: String = core::iter::repeat_with(|| rng.alphabetic()).take(len % 40).collect();
            let (key, value) = (rng.u64(..) >> (len % 64), (rng.u64(..) >> rng.u8(..64), text, rng.f64(), rng.i32(..)));
            let [key_bytes, value_bytes] = [postcard::to_vec(&key), postcard::to_vec(&value)].map(Result::unwrap);
            assert_eq!(hash_of(&key, &value), hash_of(&raw(&key_bytes), &raw(&value_bytes)));
        }
    }

    #[test]
    fn every_bit_counts_and_so_do_the_lengths_of_key_and_value() {
        let mut hashes = BTreeSet::new();
        for (len, key_len) in (0..=20_usize).flat_map(|len| (0..=len).map(move |key_len| (len, key_len))) {
            for bit in 0..=8 * len {
                let mut bytes = vec![0; len + 1];
                bytes[bit / 8] = 1 << (bit % 8);
                assert!(hashes.insert(hash_of(&raw(&bytes[..key_len]), &raw(&bytes[key_len..len]))));
            }
        }
    }

    #[test]
    fn moving_a_quantity_between_two_items_changes_their_sum() {
        let sum = |moved: u32| hash_of(&1_u32, &moved).wrapping_add(hash_of(&2_u32, &(100_000 - moved)));
        assert_eq!((0..100_000).map(sum).collect::<BTreeSet<_>>().len(), 100_000);
    }

    #[test]
    fn the_hash_is_part_of_the_format() {
        assert_eq!(hash_of(&(7_u32, u64::MAX), &String::from("an order")), 0x35ef_baab_3475_19a0);
    }
}
