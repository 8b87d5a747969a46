//! An owning pointer of one word, to either a short byte string or a `T`. It halves the buckets of the key store.
//!
//! # Invariants
//! T1. If the lowest bit of the address is set, the address without it came from `Box::<T>::into_raw`.
//! T2. Otherwise it is an allocation of [`layout_of`]`(len)`: the `u16` `len`, then `len` initialised bytes.

use core::alloc::Layout;
use core::marker::PhantomData;
use core::mem::MaybeUninit;
use core::ptr::NonNull;

use super::hardware::{prefetch, touch};

const LEN_BYTES: usize = size_of::<u16>();
const IS_BOXED: usize = 1;

pub(crate) struct Thin<T>(NonNull<u8>, PhantomData<Box<T>>);

/// What a [`Thin`] points to.
#[derive(Debug)]
pub(crate) enum Pointee<B, T> {
    Bytes(B),
    Boxed(T),
}

// SAFETY: it owns what it points to, like a `Box<T>` or a `Box<[u8]>`.
unsafe impl<T: Send> Send for Thin<T> {}
// SAFETY: `&self` gives only shared references.
unsafe impl<T: Sync> Sync for Thin<T> {}

fn layout_of(len: usize) -> Layout {
    Layout::from_size_align(LEN_BYTES + len, align_of::<u16>()).expect("at most 64 KiB")
}

impl<T> Thin<T> {
    pub(crate) fn boxed(value: T) -> Self {
        const { assert!(align_of::<T>() > IS_BOXED, "the lowest bit must be free") };
        Self(NonNull::from(Box::leak(Box::new(value))).cast().map_addr(|address| address | IS_BOXED), PhantomData)
    }

    /// Concatenates `parts`.
    ///
    /// # Panics
    /// If they are longer than `u16::MAX` together.
    #[inline]
    pub(crate) fn concat<const N: usize>(parts: [&[u8]; N]) -> Self {
        let len = u16::try_from(parts.iter().map(|part| part.len()).sum::<usize>()).expect("a short byte string");
        let layout = layout_of(len.into());
        // SAFETY: the size is not zero.
        let start = NonNull::new(unsafe { std::alloc::alloc(layout) });
        let start = start.unwrap_or_else(|| std::alloc::handle_alloc_error(layout));
        let mut next = start.as_ptr();
        for part in [&len.to_ne_bytes()[..]].into_iter().chain(parts) {
            // SAFETY: the length and the parts fill the new allocation exactly.
            unsafe { next.copy_from_nonoverlapping(part.as_ptr(), part.len()) };
            next = next.wrapping_add(part.len());
        }
        Self(start, PhantomData)
    }

    /// Loads the first cache line of what it points to, and hints at the second.
    #[inline]
    pub(crate) fn touch(&self) {
        // SAFETY: T1, T2: with or without its lowest bit, the address lies within the allocation, which `self` borrows.
        // `MaybeUninit` admits padding.
        touch(unsafe { self.0.cast::<MaybeUninit<u8>>().as_ref() });
        prefetch(self.0.as_ptr().wrapping_add(64));
    }

    #[inline]
    fn raw(&self) -> Pointee<*mut [u8], *mut T> {
        let start = self.0.as_ptr();
        if start.addr() & IS_BOXED != 0 {
            return Pointee::Boxed(start.map_addr(|address| address ^ IS_BOXED).cast());
        }
        // SAFETY: T2.
        let len = unsafe { start.cast::<u16>().read() };
        Pointee::Bytes(core::ptr::slice_from_raw_parts_mut(start.wrapping_add(LEN_BYTES), len.into()))
    }

    #[inline]
    pub(crate) fn get(&self) -> Pointee<&[u8], &T> {
        match self.raw() {
            // SAFETY: T2, and `self` is borrowed.
            Pointee::Bytes(bytes) => Pointee::Bytes(unsafe { &*bytes }),
            // SAFETY: T1, and `self` is borrowed.
            Pointee::Boxed(value) => Pointee::Boxed(unsafe { &*value }),
        }
    }

    #[inline]
    pub(crate) fn get_mut(&mut self) -> Pointee<&mut [u8], &mut T> {
        match self.raw() {
            // SAFETY: T2, and `self` is borrowed exclusively. The length lies outside the slice.
            Pointee::Bytes(bytes) => Pointee::Bytes(unsafe { &mut *bytes }),
            // SAFETY: T1, and `self` is borrowed exclusively.
            Pointee::Boxed(value) => Pointee::Boxed(unsafe { &mut *value }),
        }
    }
}

impl<T> Drop for Thin<T> {
    fn drop(&mut self) {
        match self.raw() {
            // SAFETY: T2 names this layout, and nothing uses the pointer afterwards.
            Pointee::Bytes(bytes) => unsafe { std::alloc::dealloc(self.0.as_ptr(), layout_of(bytes.len())) },
            // SAFETY: T1, and nothing uses the pointer afterwards.
            Pointee::Boxed(value) => drop(unsafe { Box::from_raw(value) }),
        }
    }
}

impl<T: Clone> Clone for Thin<T> {
    fn clone(&self) -> Self {
        match self.get() {
            Pointee::Bytes(bytes) => Self::concat([bytes]),
            Pointee::Boxed(value) => Self::boxed(value.clone()),
        }
    }
}

impl<T: core::fmt::Debug> core::fmt::Debug for Thin<T> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        self.get().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn a_clone_of_bytes_is_independent() {
        for len in [0, 1, 7, usize::from(u16::MAX) - 2] {
            let mut thin = Thin::<u64>::concat([b"a", &vec![b'b'; len], b"", b"c"]);
            let clone = thin.clone();
            let Pointee::Bytes(bytes) = thin.get_mut() else { panic!("{thin:?}") };
            bytes.fill(0);
            assert!(matches!(clone.get(), Pointee::Bytes([b'a', middle @ .., b'c']) if *middle == vec![b'b'; len]));
        }
    }

    #[test]
    fn a_boxed_value_is_dropped_once() {
        let shared = Rc::new(7);
        let thin = Thin::boxed(Rc::clone(&shared));
        assert!(matches!(thin.clone().get(), Pointee::Boxed(value) if **value == 7 && Rc::strong_count(value) == 3));
        drop(thin);
        assert_eq!(Rc::strong_count(&shared), 1);
    }
}
