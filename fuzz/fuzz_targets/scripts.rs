//! `cargo fuzz run scripts`: any bytes as a Lua script, or as the input of its decoders.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_fuzz::scripts::check);

/// A cloned handle of mlua points just past its reference count, so LeakSanitizer takes that for unreachable.
#[expect(unsafe_code, reason = "the sanitizer defines this symbol weakly, with the same signature")]
#[unsafe(no_mangle)]
extern "C" fn __lsan_default_suppressions() -> *const core::ffi::c_char {
    c"leak:<mlua::* as core::clone::Clone>::clone".as_ptr()
}
