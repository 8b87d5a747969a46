//! The daemon's allocator: mimalloc, with two adjustments.
//!
//! [`MiMalloc`] always asks for aligned memory, which pads most sizes into the next size class: a key of 96 bytes takes 112.
//!
//! A burst of requests doubles several queues, and mimalloc gives each new size up to 4 MiB of untouched memory. Each would wait
//! for the kernel to clear a huge page, which takes milliseconds on a virtual machine. So buffers that grow get small pages.
#![expect(unsafe_code, reason = "an allocator")]

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::{c_int, c_void};
use std::ops::RangeInclusive;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering};

use libmimalloc_sys::{mi_malloc, mi_realloc, mi_version};
use mimalloc::MiMalloc;

/// Every block of mimalloc is aligned to a word.
const NATURAL_ALIGN: usize = size_of::<usize>();
/// Smaller blocks share their pages with many others, and larger ones fill their huge pages.
const BUFFER_BYTES: RangeInclusive<usize> = 10 << 10..=4 << 20;
/// The address space for buffers.
const ARENA_BYTES: usize = 1 << 30;
/// From this version on, all threads may use one heap.
const SHARED_HEAPS_VERSION: c_int = 30_300;

// `libmimalloc_sys` has the signatures of version 2, where an arena's id is an integer.
unsafe extern "C" {
    fn mi_reserve_os_memory_ex(
        size: usize,
        commit: bool,
        huge: bool,
        exclusive: bool,
        arena: *mut *mut c_void,
    ) -> c_int;
    fn mi_heap_new_in_arena(arena: *mut c_void) -> *mut c_void;
    fn mi_heap_realloc(heap: *mut c_void, block: *mut c_void, size: usize) -> *mut c_void;
}

/// Where huge pages are set to `always`, not asking for them is not enough. A kernel without them refuses the advice.
///
/// # Safety
/// The arena exists.
#[cfg(target_os = "linux")]
unsafe fn forbid_huge_pages(arena: *mut c_void) {
    const MADV_NOHUGEPAGE: c_int = 15;
    unsafe extern "C" {
        fn mi_arena_area(arena: *mut c_void, size: *mut usize) -> *mut c_void;
        fn madvise(start: *mut c_void, size: usize, advice: c_int) -> c_int;
    }
    let mut size = 0;
    // SAFETY: the arena exists, and only `size` is written.
    let start = unsafe { mi_arena_area(arena, &raw mut size) };
    // SAFETY: this advice changes no contents.
    unsafe { madvise(start, size, MADV_NOHUGEPAGE) };
}

pub(crate) struct Allocator {
    /// The heap with small pages, or null. It is never deleted.
    buffers: AtomicPtr<c_void>,
}

impl Allocator {
    pub(crate) const fn new() -> Self {
        Self { buffers: AtomicPtr::new(null_mut()) }
    }

    /// Creates the heap for buffers. If that fails, they stay in the main heap.
    pub(crate) fn separate_buffers(&self) {
        self.reserve(ARENA_BYTES);
    }

    fn reserve(&self, bytes: usize) {
        // SAFETY: it returns a constant.
        if unsafe { mi_version() } < SHARED_HEAPS_VERSION {
            return;
        }
        let mut arena = null_mut();
        // SAFETY: it takes any size, and writes only `arena`.
        if unsafe { mi_reserve_os_memory_ex(bytes, false, false, true, &raw mut arena) } == 0 {
            #[cfg(target_os = "linux")]
            // SAFETY: the arena exists.
            unsafe {
                forbid_huge_pages(arena);
            }
            // SAFETY: the arena exists.
            self.buffers.store(unsafe { mi_heap_new_in_arena(arena) }, Ordering::Release);
        }
    }

    /// # Safety
    /// `block` is a live block of mimalloc.
    #[inline(never)]
    unsafe fn resize_buffer(&self, block: *mut c_void, size: usize) -> *mut c_void {
        let heap = self.buffers.load(Ordering::Acquire);
        if !heap.is_null() {
            // SAFETY: the heap and the block are live, and the block may be of another heap.
            let moved = unsafe { mi_heap_realloc(heap, block, size) };
            if !moved.is_null() {
                return moved;
            }
            // The arena is full, and each further failure would cost a collection.
            self.buffers.store(null_mut(), Ordering::Relaxed);
        }
        // SAFETY: a failure has left the block live.
        unsafe { mi_realloc(block, size) }
    }
}

// SAFETY: every block comes from mimalloc with at least the alignment asked for, and mimalloc frees all its blocks alike.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() <= NATURAL_ALIGN {
            // SAFETY: it takes any size.
            unsafe { mi_malloc(layout.size()).cast() }
        } else {
            // SAFETY: the caller's promises are passed on.
            unsafe { MiMalloc.alloc(layout) }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's promises are passed on.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if layout.align() <= NATURAL_ALIGN && BUFFER_BYTES.contains(&size) && size / 2 >= layout.size() {
            // SAFETY: the pointer is a live block of mimalloc.
            unsafe { self.resize_buffer(pointer.cast(), size).cast() }
        } else if layout.align() <= NATURAL_ALIGN {
            // SAFETY: the pointer is a live block of mimalloc.
            unsafe { mi_realloc(pointer.cast(), size).cast() }
        } else {
            // SAFETY: the caller's promises are passed on.
            unsafe { MiMalloc.realloc(pointer, layout, size) }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller's promises are passed on.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Doubles a buffer up to 1 MiB, and returns its address.
    fn grow(allocator: &Allocator) -> usize {
        // SAFETY: the size is not zero.
        let mut block = unsafe { allocator.alloc(Layout::new::<u8>()) };
        // SAFETY: the block has a byte.
        unsafe { block.write(7) };
        for shift in 0..20 {
            // SAFETY: the block is live, and has this layout.
            block = unsafe { allocator.realloc(block, Layout::array::<u8>(1 << shift).unwrap(), 2 << shift) };
            // SAFETY: the first byte was copied.
            assert_eq!(unsafe { block.as_ref() }, Some(&7));
        }
        block.addr()
    }

    #[test]
    fn a_buffer_that_grows_gets_no_huge_pages() {
        let allocator = Allocator::new();
        allocator.separate_buffers();
        let address = grow(&allocator);
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let end =
            |line: &str| usize::from_str_radix(line.split(['-', ' ']).nth(1).filter(|_| line.contains('-'))?, 16).ok();
        let mut mapping = maps.lines().skip_while(|line| end(line).is_none_or(|end| end <= address));
        let flags = mapping.find(|line| line.starts_with("VmFlags")).unwrap();
        let has_huge_pages = std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists();
        assert!(flags.contains(" nh") || !has_huge_pages, "{flags}");
    }

    #[test]
    fn buffers_of_many_threads_go_on_growing_when_their_arena_is_full() {
        let allocator = Allocator::new();
        allocator.reserve(64 << 20);
        assert!(!allocator.buffers.load(Ordering::Relaxed).is_null());
        std::thread::scope(|scope| (0..80).for_each(|_| drop(scope.spawn(|| grow(&allocator)))));
        assert!(allocator.buffers.load(Ordering::Relaxed).is_null());
    }
}
