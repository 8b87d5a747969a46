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

/// Calls [`prefetch`] for about `len_bytes` from `address` on.
#[inline(always)]
pub(crate) fn prefetch_bytes(address: usize, len_bytes: usize) {
    let start = core::ptr::without_provenance::<u8>(address);
    (0..len_bytes).step_by(CACHE_LINE_BYTES).for_each(|offset| prefetch(start.wrapping_add(offset)));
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
/// The crate's alignment costs more than the sum of a typical entry, and on long inputs it makes a call for every three words.
#[inline(always)]
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc32c_append(0, bytes)
}

/// Continues `checksum`, the [`crc32c()`] of earlier bytes, over `bytes`.
#[inline(always)]
pub(crate) fn crc32c_append(checksum: u32, bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() < 1024 && std::arch::is_x86_feature_detected!("sse4.2") {
        // SAFETY: the processor has SSE 4.2.
        return unsafe { short_crc32c(!checksum, bytes) };
    }
    long_crc32c(checksum, bytes)
}

fn long_crc32c(checksum: u32, bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if std::arch::is_x86_feature_detected!("sse4.2") && std::arch::is_x86_feature_detected!("pclmulqdq") {
        // SAFETY: the processor has both features.
        return unsafe { interleaved_crc32c(!checksum, bytes) };
    }
    crc32c::crc32c_append(checksum, bytes)
}

/// Sums three lanes at once, because the instruction takes three cycles and can start in each.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2,pclmulqdq")]
fn interleaved_crc32c(start: u32, bytes: &[u8]) -> u32 {
    use core::arch::x86_64::{_mm_clmulepi64_si128, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si64};
    const LANE_BYTES: usize = 128;
    const FACTORS: [i64; 2] = [shift_factor(2 * LANE_BYTES), shift_factor(LANE_BYTES)];
    let multiply = |sum: u64, factor: i64| {
        let product = _mm_clmulepi64_si128::<0>(_mm_cvtsi64_si128(sum.cast_signed()), _mm_cvtsi64_si128(factor));
        _mm_cvtsi128_si64(product).cast_unsigned()
    };
    let (blocks, rest) = bytes.as_chunks::<{ 3 * LANE_BYTES }>();
    let mut sum = u64::from(start);
    for block in blocks {
        let (words, lane_len) = (block.as_chunks::<8>().0, LANE_BYTES / 8);
        let (mut second, mut third) = (0, 0);
        for at in 0..lane_len {
            sum = _mm_crc32_u64(sum, u64::from_le_bytes(words[at]));
            second = _mm_crc32_u64(second, u64::from_le_bytes(words[lane_len + at]));
            third = _mm_crc32_u64(third, u64::from_le_bytes(words[2 * lane_len + at]));
        }
        sum = _mm_crc32_u64(0, multiply(sum, FACTORS[0]) ^ multiply(second, FACTORS[1])) ^ third;
    }
    #[expect(clippy::cast_possible_truncation, reason = "the instruction clears the upper half")]
    let sum = sum as u32;
    short_crc32c(sum, rest)
}

/// Returns the factor that moves a sum past `bytes` zeros: x^(8 · bytes − 33) modulo the polynomial, with its bits reversed.
/// Multiplying and reducing add the other 33 powers.
#[cfg(target_arch = "x86_64")]
const fn shift_factor(bytes: usize) -> i64 {
    const POLYNOMIAL: i64 = 0x82f6_3b78;
    let (mut factor, mut power) = (1_i64 << 31, 33);
    while power < 8 * bytes {
        factor = (factor >> 1) ^ ((factor & 1) * POLYNOMIAL);
        power += 1;
    }
    factor
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn short_crc32c(start: u32, bytes: &[u8]) -> u32 {
    use core::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64};
    // An entry is summed from its fifth byte, right after it was stored. A load that spans two stores would wait for both.
    let (start, bytes) = match bytes.split_first_chunk() {
        Some((half, rest)) if bytes.as_ptr().addr() % 8 == 4 => (_mm_crc32_u32(start, u32::from_le_bytes(*half)), rest),
        _ => (start, bytes),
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
        let bytes: Vec<u8> = (0..=u8::MAX).cycle().map(|byte| byte.wrapping_mul(151)).take(1600).collect();
        for (start, end) in (0..8).flat_map(|start| (start..bytes.len()).map(move |end| (start, end))) {
            assert_eq!(super::crc32c(&bytes[start..end]), crc32c::crc32c(&bytes[start..end]), "{start}..{end}");
            let continued = super::crc32c_append(super::crc32c(&bytes[..start]), &bytes[start..end]);
            assert_eq!(continued, crc32c::crc32c(&bytes[..end]), "{start}..{end}");
        }
    }
}
