//! Tells a torn write at the end of a log from a damaged batch, which may have been acknowledged.
//!
//! Batches are written over zeros, so a torn one has a blank sector, or ends in zeros after a short write. Records can have such
//! zeros too. Then the checksum decides: it shows whether a single bit is wrong.
//!
//! # Source
//! `docs/storage.md`, "The end of a log".

/// A power cut keeps or loses each sector as a whole.
pub(crate) const SECTOR_BYTES: usize = 512;
/// More zeros than the length of an empty record body has.
const SHORT_WRITE_BYTES: usize = 16;
/// That of CRC-32C, bit-reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// What follows the last valid batch of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tail {
    /// Nothing.
    Clean,
    /// Bytes that hold nothing acknowledged.
    Torn,
    /// A batch that was written whole and has changed since. The log must not count in a quorum.
    Damaged,
}

impl Tail {
    /// Classifies a batch with a wrong checksum. `content` is the batch without its padding, and `is_dense` says that it was written
    /// without a blank sector. `syndrome` is the stored checksum xor the computed one.
    pub(super) fn of_batch(content: &[u8], is_dense: bool, (syndrome, padded_len): (u32, usize)) -> Self {
        let has_gap = has_blank_sector(content);
        let may_be_torn = has_gap || content.ends_with(&[0; SHORT_WRITE_BYTES]);
        if (has_gap && is_dense) || (may_be_torn && !is_single_bit_error(syndrome, padded_len)) {
            Self::Torn
        } else {
            Self::Damaged
        }
    }
}

pub(super) fn has_blank_sector(bytes: &[u8]) -> bool {
    bytes.chunks(SECTOR_BYTES).any(is_blank)
}

pub(super) fn is_blank(bytes: &[u8]) -> bool {
    bytes.chunks(SECTOR_BYTES).all(|sector| [0; SECTOR_BYTES].starts_with(sector))
}

/// A CRC is linear: a wrong bit `n` places before the end of message and checksum has the syndrome x^n. A torn batch has one of these
/// by chance, once in 2^29 / `len` times, so this is no basis for a repair.
fn is_single_bit_error(syndrome: u32, len: usize) -> bool {
    let powers = core::iter::successors(Some(1 << 31), |power: &u32| Some((power >> 1) ^ ((power & 1) * POLYNOMIAL)));
    powers.take(8 * len).any(|power| power == syndrome)
}
