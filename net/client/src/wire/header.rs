//! The frame header, and the encoder that every outgoing frame passes through.
//!
//! The checksum covers one contiguous range after its own field. The magic before it is compared directly, which is a
//! stronger check. The entries of an `Append` are excluded: the leader checksummed them when it appended them, and need
//! not do so again for each follower.

use quorate_engine::Unaligned;
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{Failure, Strategy};
use rkyv::validation::archive::ArchiveValidator;
use rkyv::{Archive, Portable, Serialize};

use super::{About, Kind};

/// The first four bytes of each frame. The first of them is not ASCII, so no text protocol begins like this.
pub const MAGIC: u32 = u32::from_le_bytes([0xA7, b'Q', b'R', b'T']);

/// The version of the wire format that this release speaks.
pub const WIRE_VERSION: u16 = 1;

/// Bytes of a header.
pub const HEADER_BYTES: usize = 32;

/// Bytes of an `Append` body before its entries.
pub(super) const APPEND_HEAD_BYTES: usize = 40;

const CRC_AT: usize = 4;
/// Where the bytes begin that the checksum covers.
const COVERED_AT: usize = 8;
pub(super) const VERSION_AT: usize = 8;
const LENGTH_AT: usize = 12;

const _: () = assert!(size_of::<ArchivedHeader>() == HEADER_BYTES, "the header is part of the wire format");

/// The archived header.
#[derive(Clone, Copy, Debug, Archive, Serialize)]
pub(super) struct Header {
    #[rkyv(with = Unaligned)]
    pub(super) magic: u32,
    #[rkyv(with = Unaligned)]
    pub(super) crc: u32,
    #[rkyv(with = Unaligned)]
    pub(super) version: u16,
    #[rkyv(with = Unaligned)]
    pub(super) kind: u16,
    #[rkyv(with = Unaligned)]
    pub(super) length: u32,
    #[rkyv(with = Unaligned)]
    pub(super) group: u32,
    #[rkyv(with = Unaligned)]
    pub(super) reserved: u32,
    #[rkyv(with = Unaligned)]
    pub(super) epoch: u64,
}

impl Header {
    /// Reads a header; any 32 bytes are one.
    pub(super) fn read(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let header = access::<ArchivedHeader>(bytes)?;
        Some(Self {
            magic: header.magic.to_native(),
            version: header.version.to_native(),
            kind: header.kind.to_native(),
            length: header.length.to_native(),
            group: header.group.to_native(),
            epoch: header.epoch.to_native(),
            reserved: header.reserved.to_native(),
            crc: header.crc.to_native(),
        })
    }
}

/// Validates archives. They contain no pointers, so shared-pointer validation is omitted.
pub(super) type Validator<'a> = Strategy<ArchiveValidator<'a>, Failure>;

/// Reads an archived value of fixed size from exactly its bytes, checked.
#[inline]
pub(super) fn access<T>(bytes: &[u8]) -> Option<&T>
where
    T: Portable + for<'a> CheckBytes<Validator<'a>>,
{
    if bytes.len() != size_of::<T>() {
        return None;
    }
    rkyv::api::access_with_context::<T, _, Failure>(bytes, &mut ArchiveValidator::new(bytes)).ok()
}

/// Appends the archived form of `head` to `out`.
pub(super) fn push_archived<T>(out: &mut Vec<u8>, head: &T)
where
    T: Serialize<Strategy<Vec<u8>, Failure>>,
{
    const { assert!(align_of::<T::Archived>() == 1, "each integer field needs `#[rkyv(with = Unaligned)]`") };
    rkyv::api::serialize_using::<_, Failure>(head, out).expect("writing a value without pointers to a vector");
}

/// Appends a frame whose body is written by `write_body`.
///
/// The length and checksum are filled in afterwards.
///
/// # Panics
/// If the body's length does not fit in 32 bits. Callers enforce lower limits.
pub(super) fn push_frame(out: &mut Vec<u8>, kind: Kind, about: About, write_body: impl FnOnce(&mut Vec<u8>)) {
    debug_assert!(kind.allows_header(about.group.0, about.epoch.0), "{kind:?} about {about:?}");
    let start = out.len();
    let header = Header {
        magic: MAGIC,
        version: WIRE_VERSION,
        kind: kind as u16,
        length: 0,
        group: about.group.0,
        epoch: about.epoch.0,
        reserved: 0,
        crc: 0,
    };
    push_archived(out, &header);
    write_body(out);
    seal(&mut out[start..], kind, 0);
}

/// Fills in the length and the checksum of a frame. It has `rest_bytes` more, which the checksum does not cover.
#[inline]
pub(super) fn seal(frame: &mut [u8], kind: Kind, rest_bytes: usize) {
    let length = u32::try_from(frame.len() + rest_bytes - HEADER_BYTES).expect("limits keep bodies below 4 GiB");
    frame[LENGTH_AT..LENGTH_AT + 4].copy_from_slice(&length.to_le_bytes());
    let crc = checksum(kind, frame);
    frame[CRC_AT..COVERED_AT].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the checksum of a whole frame.
///
/// Cost: O(what it covers), about 20 GB/s where the processor has an instruction for it.
pub(super) fn checksum(kind: Kind, frame: &[u8]) -> u32 {
    let covered = match kind {
        // Each entry carries a checksum of its own, made once by the leader and verified where the frame is decoded.
        Kind::Append => frame.len().min(HEADER_BYTES + APPEND_HEAD_BYTES),
        _ => frame.len(),
    };
    quorate_engine::sync::hardware::crc32c(&frame[COVERED_AT..covered])
}
