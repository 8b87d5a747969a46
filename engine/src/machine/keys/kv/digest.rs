//! What keys, fields and records add to the digest that replicas compare.

use rapidhash::v3::{RapidSecrets, rapidhash_v3_micro_inline, rapidhash_v3_seeded};

use super::{Fields, Item, Value, blocks};
use crate::base::planted;
use crate::base::time::LogTime;

/// The seeds of the digest. Part of the format: replicas of different builds must agree.
const DIGEST_SECRETS: RapidSecrets = RapidSecrets::seed_cpp(0x5175_6f72_6174_6531);

impl Item {
    /// Returns what this key adds to the digest, if that is what every byte of it says.
    pub(in crate::machine) fn checked_digest(&self) -> Option<u64> {
        let is_damaged = matches!(self.value(), Value::Collection(collection) if !collection.is_intact());
        self.digest_checked_with(Fields::compute_digest).filter(|_| !is_damaged)
    }

    /// As [`Item::checked_digest`], for a value whose pages are verified separately.
    pub(in crate::machine) fn checked_digest_without_pages(&self) -> Option<u64> {
        self.digest_checked_with(Fields::digest)
    }

    fn digest_checked_with<'a>(&'a self, digest_of_fields: impl Fn(Fields<'a>) -> u64) -> Option<u64> {
        let (key_digest, value) = (digest_of_key(self.key()), self.value());
        let computed = if let Value::Text(text) = value
            && self.block_sum().is_some()
        {
            digest_with_content(key_digest, blocks::sum_from(text, 0), self.deadline())
        } else {
            digest_of_parts(key_digest, value, digest_of_fields, self.deadline())
        };
        (computed == self.digest()).then_some(computed)
    }
}

/// Returns the digest of a key's name.
pub(crate) fn digest_of_key(key: &[u8]) -> u64 {
    rapidhash_v3_seeded(key, &DIGEST_SECRETS)
}

/// Returns what one key adds to the digest: a hash of key, type, value and deadline.
pub(super) fn digest_of(key_digest: u64, item: &Item) -> u64 {
    if let Some(sum) = item.block_sum() {
        return digest_with_content(key_digest, sum, item.deadline());
    }
    digest_of_parts(key_digest, item.value(), Fields::digest, item.deadline())
}

#[inline(always)]
pub(super) fn digest_of_parts<'a>(
    key_digest: u64,
    value: Value<'a>,
    digest_of_fields: impl Fn(Fields<'a>) -> u64,
    deadline: Option<LogTime>,
) -> u64 {
    let content = match value {
        Value::Text(text) => digest_of_bytes(text),
        Value::Hash(fields) => !digest_of_fields(fields),
        Value::Collection(list) if planted::is(planted::collections::DIGEST_IGNORES_ORDER) => {
            list.records().iter().map(|(_, element)| digest_of_key(element)).fold(0, u64::wrapping_add)
        }
        Value::Collection(collection) => mix(collection.records().totals().digest, collection.kind() as u64),
    };
    digest_with_content(key_digest, content, deadline)
}

#[inline(always)]
fn digest_with_content(key_digest: u64, content: u64, deadline: Option<LogTime>) -> u64 {
    mix(mix(key_digest, content), deadline.map_or(0, |deadline| deadline.0))
}

/// Returns what the name of a key's deadline adds to the digest of the group: nothing if there is none.
pub(in crate::machine) fn digest_of_name(key: &[u8], name: i64) -> u64 {
    if name == 0 {
        return 0;
    }
    let mut words = [0; 16];
    words[..8].copy_from_slice(&rapidhash_v3_seeded(key, &DIGEST_SECRETS).to_le_bytes());
    words[8..].copy_from_slice(&name.to_le_bytes());
    rapidhash_v3_seeded(&words, &DIGEST_SECRETS)
}

/// Returns what a record adds to the digest of the group.
pub(in crate::machine) fn digest_of_record(kind: u8, name: &[u8], bytes: &[u8]) -> u64 {
    digest_of_named_record(kind, digest_of_bytes(name), bytes)
}

/// As [`digest_of_record`], given the [digest](digest_of_bytes) of the name.
#[inline]
pub(in crate::machine) fn digest_of_named_record(kind: u8, name_digest: u64, bytes: &[u8]) -> u64 {
    mix(mix(name_digest, digest_of_bytes(bytes)), u64::from(kind))
}

/// Returns what one field of a hash adds to the digest of the hash.
pub(crate) fn digest_of_field(field: &[u8], value: &[u8]) -> u64 {
    mix(digest_of_bytes(field), digest_of_bytes(value))
}

#[inline(always)]
pub(in crate::machine) fn digest_of_bytes(bytes: &[u8]) -> u64 {
    // The same hash up to this length, in a form that is small enough to be inlined.
    if bytes.len() <= 80 {
        rapidhash_v3_micro_inline::<true, false>(bytes, &DIGEST_SECRETS)
    } else {
        rapidhash_v3_seeded(bytes, &DIGEST_SECRETS)
    }
}

/// Returns a digest of two, in this order: the halves of a 128-bit product, as rapidhash combines its lanes. The odd
/// constants keep digests that are 0 from hiding the other one, and tell first from second.
#[inline]
pub(in crate::machine) fn mix(first: u64, second: u64) -> u64 {
    let product = u128::from(first ^ 0x9e37_79b9_7f4a_7c15) * u128::from(second ^ 0xd1b5_4a32_d192_ed03);
    #[expect(clippy::cast_possible_truncation, reason = "the two halves")]
    let (low, high) = (product as u64, (product >> 64) as u64);
    low ^ high
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_of_a_text_is_the_same_hash_at_every_length() {
        let bytes: Vec<u8> = (0..=u8::MAX).collect();
        for text in (0..bytes.len()).map(|len| &bytes[..len]) {
            let expected = mix(mix(1, rapidhash_v3_seeded(text, &DIGEST_SECRETS)), 0);
            assert_eq!(digest_of_parts(1, Value::Text(text), Fields::digest, None), expected, "{} bytes", text.len());
        }
    }
}
