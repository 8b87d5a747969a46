//! Makes requests panic, for tests of [containment](crate::engine::Engine::take_panics). Without the `testing` feature it is empty.
//!
//! Once enabled, a command whose key begins with one of these prefixes panics:
//!
//! | Prefix | Where |
//! |---|---|
//! | `panic:request` | At the leader, before the request has an effect |
//! | `panic:script` | In a write of a script |
//! | `panic:apply` | On every replica that applies it, after it has changed the state |
//! | `panic:shard` | In the shard, outside any group |
//! | `panic:versions` | In the version vectors |

#[cfg(feature = "testing")]
thread_local! {
    /// A workspace build gives a release daemon the `testing` feature too, and that must ignore the variable.
    static IS_ENABLED: core::cell::Cell<bool> =
        core::cell::Cell::new(cfg!(debug_assertions) && std::env::var_os("QUORATE_POISON").is_some());
}

/// Enables or disables the prefixes on this thread. With debug assertions, `QUORATE_POISON` enables them in a whole process.
#[cfg(feature = "testing")]
pub fn set_enabled(is_enabled: bool) {
    IS_ENABLED.set(is_enabled);
}

#[cfg(feature = "testing")]
#[inline(always)]
pub(crate) fn check<'a>(prefix: &str, key: impl FnOnce() -> &'a [u8]) {
    assert!(!(IS_ENABLED.get() && key().starts_with(prefix.as_bytes())), "injected by {prefix}");
}

#[cfg(not(feature = "testing"))]
#[inline(always)]
pub(crate) fn check<'a>(_: &str, _: impl FnOnce() -> &'a [u8]) {}
