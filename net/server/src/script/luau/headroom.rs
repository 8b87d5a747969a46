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

/// No value takes 64 times as much memory in Lua as in RESP.
const EXPANSION_MAX: usize = 64;

/// Restores the limit when it is dropped.
pub(super) struct Headroom<'a> {
    lua: &'a Lua,
    limit: usize,
}

impl<'a> Headroom<'a> {
    /// Lifts the limit for values that take `encoded_bytes` in RESP, unless they might reach it (I2).
    pub(super) fn try_new(lua: &'a Lua, encoded_bytes: usize) -> Option<Self> {
        let headroom = Self { lua, limit: lua.set_memory_limit(0).ok()? };
        let fits = encoded_bytes <= headroom.limit / 4 / EXPANSION_MAX && lua.used_memory() <= headroom.limit / 2;
        fits.then_some(headroom)
    }
}

impl Drop for Headroom<'_> {
    fn drop(&mut self) {
        self.lua.set_memory_limit(self.limit).expect("`try_new` could set it");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_lifted_only_for_what_fits_and_is_restored() {
        const LIMIT: usize = 8 << 20;
        const ENCODED_BYTES_MAX: usize = LIMIT / 4 / EXPANSION_MAX;
        let lua = Lua::new();
        lua.set_memory_limit(LIMIT).unwrap();
        assert!(Headroom::try_new(&lua, ENCODED_BYTES_MAX + 1).is_none());
        assert!(Headroom::try_new(&lua, ENCODED_BYTES_MAX).is_some());
        assert_eq!(lua.set_memory_limit(LIMIT).unwrap(), LIMIT);
        let _half = lua.create_buffer_with_capacity(LIMIT / 2).unwrap();
        assert!(Headroom::try_new(&lua, 0).is_none());
    }
}
