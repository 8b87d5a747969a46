//! Lifts an interpreter's memory limit while Rust creates values that are known to fit.
//!
//! Under a limit, mlua wraps every allocation in a protected call, which creates two closures of its own. For a short script,
//! those calls take longer than the script.
//!
//! # Invariants
//! I1. No Lua code runs while the limit is lifted.
//! I2. The limit is lifted only if it cannot be reached: at most half of it is used, doubling the string table adds at most a
//! quarter, and the new values take less than the last quarter.

use mlua::Lua;

use super::MEMORY_BYTES_MAX;

/// No value takes 64 times as much memory in Lua as in RESP.
const ENCODED_BYTES_MAX: usize = MEMORY_BYTES_MAX / 4 / 64;

/// Restores the limit when it is dropped.
pub(super) struct Headroom<'a>(&'a Lua);

impl<'a> Headroom<'a> {
    /// Lifts the limit for values that take `encoded_bytes` in RESP, unless they might reach it (I2).
    pub(super) fn try_new(lua: &'a Lua, encoded_bytes: usize) -> Option<Self> {
        if encoded_bytes > ENCODED_BYTES_MAX || lua.used_memory() > MEMORY_BYTES_MAX / 2 {
            return None;
        }
        lua.set_memory_limit(0).ok()?;
        Some(Self(lua))
    }
}

impl Drop for Headroom<'_> {
    fn drop(&mut self) {
        self.0.set_memory_limit(MEMORY_BYTES_MAX).expect("`try_new` could set it");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_lifted_only_for_what_fits_and_is_restored() {
        let lua = Lua::new();
        assert!(Headroom::try_new(&lua, ENCODED_BYTES_MAX + 1).is_none());
        assert!(Headroom::try_new(&lua, ENCODED_BYTES_MAX).is_some());
        assert_eq!(lua.set_memory_limit(MEMORY_BYTES_MAX).unwrap(), MEMORY_BYTES_MAX);
        let _half = lua.create_buffer_with_capacity(MEMORY_BYTES_MAX / 2).unwrap();
        assert!(Headroom::try_new(&lua, 0).is_none());
    }
}
