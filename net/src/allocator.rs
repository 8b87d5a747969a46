//! The daemon's allocator: mimalloc, without padding.
//!
//! [`MiMalloc`] always asks for aligned memory, which pads most sizes into the next size class: a key of 96 bytes takes 112.
#![expect(unsafe_code, reason = "an allocator")]

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys::{mi_malloc, mi_realloc};
use mimalloc::MiMalloc;

pub(crate) struct Allocator;

/// Every block of mimalloc is aligned to a word.
const NATURAL_ALIGN: usize = size_of::<usize>();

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
        if layout.align() <= NATURAL_ALIGN {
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
