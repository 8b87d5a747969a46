//! Processor instructions that the standard library has no portable form of.

use hashbrown::HashTable;

const CACHE_LINE_BYTES: usize = 64;

/// Starts loading the cache line at `address`, which may be any address. Does nothing except on x86-64 and AArch64.
///
/// A processor drops such hints when many come at once (on Zen 4, about half of a burst of 96): a batch uses [`touch`].
#[inline(always)]
pub(crate) fn prefetch<T>(address: *const T) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: every x86-64 processor has SSE, and a prefetch never faults.
    unsafe {
        core::arch::x86_64::_mm_prefetch::<{ core::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(all(target_arch = "aarch64", not(miri)))]
    // SAFETY: a prefetch never faults and changes no register.
    unsafe {
        core::arch::asm!("prfm pldl1keep, [{}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
    let _ = address;
}

/// As [`prefetch`], and takes the line from other processors' caches.
#[inline(always)]
pub(crate) fn prefetch_for_write<T>(address: *const T) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: a prefetch never faults, and x86-64 processors without this one ignore it.
    unsafe {
        core::arch::asm!("prefetchw [{}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
    #[cfg(all(target_arch = "aarch64", not(miri)))]
    // SAFETY: a prefetch never faults and changes no register.
    unsafe {
        core::arch::asm!("prfm pstl1keep, [{}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
    let _ = address;
}

/// Calls [`prefetch_for_write`] for every cache line of `value`, which is not empty.
#[inline(always)]
pub(crate) fn prefetch_all_for_write<T>(value: &T) {
    for_each_line(value, |offset| prefetch_for_write(core::ptr::from_ref(value).cast::<u8>().wrapping_add(offset)));
}

/// Loads the first cache line of `value`. Nothing depends on the result, so consecutive calls overlap.
#[inline(always)]
pub(crate) fn touch<T: ?Sized>(value: &T) {
    touch_at(value, 0);
}

/// Loads every cache line of `value`.
#[inline(always)]
pub(crate) fn touch_all<T: ?Sized>(value: &T) {
    for_each_line(value, |offset| touch_at(value, offset));
}

/// Calls `visit` with an offset in each cache line of `value`.
#[inline(always)]
fn for_each_line<T: ?Sized>(value: &T, mut visit: impl FnMut(usize)) {
    let len = size_of_val(value);
    (0..len).step_by(CACHE_LINE_BYTES).for_each(&mut visit);
    visit(len.wrapping_sub(1));
}

/// Loads the bucket at which a look-up of `hash` starts, and its control byte. It is rarely vacant if the key is there, so the
/// processor loads both at once.
#[inline(always)]
pub(crate) fn touch_bucket<T>(table: &HashTable<T>, hash: u64) {
    #[expect(clippy::cast_possible_truncation, reason = "the table uses the low bits")]
    let index = hash as usize & (table.num_buckets() - 1);
    table.get_bucket(index).inspect(|bucket| touch(*bucket));
}

/// Loads the byte of `value` at `offset`, if there is one. In assembly, because it may be padding or part of an atomic.
#[inline(always)]
fn touch_at<T: ?Sized>(value: &T, offset: usize) {
    if offset >= size_of_val(value) {
        return;
    }
    let address = core::ptr::from_ref(value).cast::<u8>().wrapping_add(offset);
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: the byte lies within `value`, a load of one byte is atomic, and the result is discarded.
    unsafe {
        core::arch::asm!("cmp byte ptr [{}], 0", in(reg) address, options(nostack, readonly));
    }
    #[cfg(all(target_arch = "aarch64", not(miri)))]
    // SAFETY: as above.
    unsafe {
        core::arch::asm!("ldrb wzr, [{}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
    let _ = address;
}

/// Returns the CRC-32C of `bytes`.
///
/// Most frames and entries are a few dozen bytes, for which the crate's alignment and interleaving cost more than the sum.
#[inline(always)]
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() < 1024 && std::arch::is_x86_feature_detected!("sse4.2") {
        // SAFETY: the processor has SSE 4.2.
        return unsafe { short_crc32c(bytes) };
    }
    crc32c::crc32c(bytes)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn short_crc32c(bytes: &[u8]) -> u32 {
    use core::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64};
    // An entry is summed from its fifth byte, right after it was stored. A load that spans two stores would wait for both.
    let (start, bytes) = match bytes.split_first_chunk() {
        Some((half, rest)) if bytes.as_ptr().addr() % 8 == 4 => {
            (_mm_crc32_u32(u32::MAX, u32::from_le_bytes(*half)), rest)
        }
        _ => (u32::MAX, bytes),
    };
    let (words, mut rest) = bytes.as_chunks();
    let sum = words.iter().fold(u64::from(start), |sum, word| _mm_crc32_u64(sum, u64::from_le_bytes(*word)));
    #[expect(clippy::cast_possible_truncation, reason = "the instruction clears the upper half")]
    let mut sum = sum as u32;
    if let Some((half, last)) = rest.split_first_chunk() {
        (sum, rest) = (_mm_crc32_u32(sum, u32::from_le_bytes(*half)), last);
    }
    !rest.iter().fold(sum, |sum, byte| _mm_crc32_u8(sum, *byte))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_checksum_equals_the_crates_at_every_length_and_alignment() {
        let bytes: Vec<u8> = (0..=u8::MAX).cycle().map(|byte| byte.wrapping_mul(151)).take(1100).collect();
        for (start, end) in (0..8).flat_map(|start| (start..bytes.len()).map(move |end| (start, end))) {
            assert_eq!(super::crc32c(&bytes[start..end]), crc32c::crc32c(&bytes[start..end]), "{start}..{end}");
        }
    }
}
