//! Atomics of the standard library, or loom's when the crate is built with `--cfg loom`.

#[cfg(not(loom))]
pub(crate) use arc_swap::ArcSwap;
#[cfg(loom)]
pub(crate) use loom::sync::atomic::{AtomicU64, Ordering, fence};
#[cfg(not(loom))]
pub(crate) use std::sync::atomic::{AtomicU64, Ordering, fence};

/// Loom cannot look into the one that is shipped: this one stands for what that promises.
#[cfg(loom)]
pub(crate) struct ArcSwap<T>(loom::sync::Mutex<std::sync::Arc<T>>);

#[cfg(loom)]
impl<T> ArcSwap<T> {
    pub(crate) fn new(first: std::sync::Arc<T>) -> Self {
        Self(loom::sync::Mutex::new(first))
    }

    pub(crate) fn store(&self, next: std::sync::Arc<T>) {
        *self.0.lock().expect("the lock is not poisoned") = next;
    }

    pub(crate) fn load_full(&self) -> std::sync::Arc<T> {
        self.0.lock().expect("the lock is not poisoned").clone()
    }
}
