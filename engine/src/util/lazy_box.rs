//! A box that is allocated when it is first changed.
//!
//! A CPU may hold a thousand groups, and every write touches its group's state. What most groups never use, such as leases
//! and wait queues, takes one word there instead of several cache lines.

use core::hash::{Hash, Hasher};
use core::ops::{Deref, DerefMut};
use std::collections::{BTreeMap, VecDeque};

/// A type whose default value needs no allocation.
pub(crate) trait Empty: Default + 'static {
    /// Equals `Self::default()`.
    const EMPTY: &'static Self;
}

/// Reads as [`Empty::EMPTY`] until it is borrowed mutably. Frequent callers use [`LazyBox::existing_mut`].
#[derive(Debug, Default)]
pub(crate) struct LazyBox<T>(Option<Box<T>>);

impl<T> LazyBox<T> {
    /// Returns the value without allocating it.
    #[inline]
    pub(crate) fn existing_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }
}

impl<T> LazyBox<Vec<T>> {
    /// Removes all elements. Unlike `clear`, it does not allocate the box.
    #[inline]
    pub(crate) fn reset(&mut self) {
        if let Some(elements) = self.existing_mut() {
            elements.clear();
        }
    }
}

impl<T: Empty> Deref for LazyBox<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::EMPTY)
    }
}

impl<T: Empty> DerefMut for LazyBox<T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

impl<T: Empty + Hash> Hash for LazyBox<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl<T: 'static> Empty for Vec<T> {
    const EMPTY: &'static Self = &Self::new();
}

impl<T: 'static> Empty for VecDeque<T> {
    const EMPTY: &'static Self = &Self::new();
}

impl<K: 'static, V: 'static> Empty for BTreeMap<K, V> {
    const EMPTY: &'static Self = &Self::new();
}
