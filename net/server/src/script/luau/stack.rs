//! Passes a script's arguments, commands and scalar replies directly on Luau's stack.
//!
//! Through mlua, each run needs a new closure and each value a counted reference, which takes longer than a short script.
//!
//! # Invariants
//! I1. No Lua error is raised here. The functions used run no metamethod and can fail only for lack of memory, and values are
//! created only if [`has_room`] holds. All else is left to mlua.
//! I2. A command's panic does not enter Luau. It aborts the script, and continues once the coroutine has returned.
//! I3. A coroutine's thread data is null, except during [`resume`]. It then points to a [`Host`] that only [`execute`] uses.
//! mlua does not use thread data.
#![expect(unsafe_code, reason = "Luau's C interface")]

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::ffi::c_int;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use mlua::{FromLuaMulti, Function, IntoLuaMulti, Lua, Result, Thread, ffi};
use quorate_engine::machine::extension::evaluation::Abort;
use quorate_resp::Protocol;

use super::Commands;
use super::budget::Budget;
use super::call::{Argument, Call};
use super::headroom::has_room;
use super::reply::Scalar;

/// What the commands of one slice use.
pub(super) struct Host<'a> {
    pub(super) lua: &'a Lua,
    pub(super) budget: &'a Budget,
    pub(super) protocol: &'a Cell<Protocol>,
    pub(super) call: &'a RefCell<Call>,
    pub(super) commands: &'a mut dyn Commands,
}

struct ThreadData<'a> {
    host: Host<'a>,
    panic: Option<Box<dyn Any + Send>>,
}

/// Clears a coroutine's thread data when it is dropped.
struct Attached<'a>(&'a Thread);

impl Drop for Attached<'_> {
    fn drop(&mut self) {
        // SAFETY: the handle keeps the thread alive, and `resume` borrows its interpreter.
        unsafe { ffi::lua_setthreaddata(self.0.state(), std::ptr::null_mut()) };
    }
}

/// Returns the Lua function that executes a command. That returns a scalar reply, or nothing if the reply is left in the [`Call`].
pub(super) fn create_execute(lua: &Lua) -> Result<Function> {
    // SAFETY: `execute` accepts any arguments on any thread, and returns the number of values that it has pushed.
    unsafe { lua.create_c_function(execute) }
}

/// Resumes a coroutine of the host's interpreter.
pub(super) fn resume<R: FromLuaMulti>(coroutine: &Thread, host: Host<'_>, args: impl IntoLuaMulti) -> Result<R> {
    let mut data = ThreadData { host, panic: None };
    let attached = Attached(coroutine);
    // SAFETY: the handle keeps the thread alive. `attached` clears the pointer before `data` is used or dropped (I3).
    unsafe { ffi::lua_setthreaddata(coroutine.state(), (&raw mut data).cast()) };
    let result = coroutine.resume(args);
    drop(attached);
    match data.panic {
        Some(panic) => resume_unwind(panic),
        None => result,
    }
}

/// Passes two tables as the first arguments of a new or reset coroutine of `lua`. Returns `false` if they might not fit.
pub(super) fn try_push_lists(lua: &Lua, coroutine: &Thread, lists: [&[&[u8]]; 2]) -> bool {
    let state = coroutine.state();
    let encoded_bytes = lists.into_iter().flatten().map(|item| item.len() + b"$0\r\n\r\n".len()).sum();
    // SAFETY: the handle keeps the thread alive. This function reports failure by its result.
    let has_slots = unsafe { ffi::lua_checkstack(state, 3) } != 0;
    if !has_slots || !has_room(lua, encoded_bytes) {
        return false;
    }
    for list in lists {
        let len = c_int::try_from(list.len()).expect("`has_room` bounds it");
        // SAFETY: two of the three slots are for the tables, and there is memory (I1).
        unsafe { ffi::lua_createtable(state, len, 0) };
        for (index, item) in (1..).zip(list) {
            // SAFETY: the third slot is free, there is memory (I1), and the bytes are copied.
            unsafe { ffi::lua_pushlstring(state, item.as_ptr().cast(), item.len()) };
            // SAFETY: the new table is below the string, is writable, and has room for this index.
            unsafe { ffi::lua_rawseti_(state, -2, index) };
        }
    }
    true
}

/// # Safety
/// 1. Luau calls it, so `state` is the running thread and has `LUA_MINSTACK` free slots.
unsafe extern "C-unwind" fn execute(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: the thread is alive (1).
    let data = unsafe { ffi::lua_getthreaddata(state) }.cast::<ThreadData<'_>>();
    // SAFETY: it is null or valid (I3). The reference is unique, since no code of this interpreter runs before we return.
    let data = unsafe { data.as_mut() };
    let Some(ThreadData { host, panic }) = data else { return 0 };
    // SAFETY: the thread is alive (1).
    let count = unsafe { ffi::lua_gettop(state) };
    let args = (1..=count).map(|index| {
        // SAFETY: the index is that of an argument, which stays on the stack until we return.
        unsafe { argument(state, index) }
    });
    let Host { lua, budget, protocol, call, .. } = *host;
    let run = || call.borrow_mut().execute(args, protocol.get(), &mut *host.commands);
    let executed = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|payload| {
        *panic = Some(payload);
        Err(Abort("ERR a command has panicked".to_owned()))
    });
    // After an abort, the caller's next call raises the error.
    if executed.map_err(|abort| budget.abort(abort)).and_then(|()| budget.check()).is_err() {
        return 0;
    }
    let call = call.borrow();
    match Scalar::of(call.reply()) {
        Some(Scalar::Number(number)) => {
            // SAFETY: a slot is free (1).
            unsafe { ffi::lua_pushnumber(state, number) };
        }
        Some(Scalar::False) => {
            // SAFETY: a slot is free (1).
            unsafe { ffi::lua_pushboolean(state, 0) };
        }
        Some(Scalar::Bulk(text)) if has_room(lua, text.len()) => {
            // SAFETY: a slot is free (1), there is memory (I1), and the bytes are copied.
            unsafe { ffi::lua_pushlstring(state, text.as_ptr().cast(), text.len()) };
        }
        Some(Scalar::Status(text)) if has_room(lua, text.len()) => {
            // SAFETY: a slot is free (1), and there is memory (I1).
            unsafe { ffi::lua_createtable(state, 0, 1) };
            // SAFETY: likewise, and the bytes are copied.
            unsafe { ffi::lua_pushlstring(state, text.as_ptr().cast(), text.len()) };
            // SAFETY: the new table is below the string, is writable, and has room for one field.
            unsafe { ffi::lua_rawsetfield(state, -2, c"ok".as_ptr()) };
        }
        Some(Scalar::Bulk(_) | Scalar::Status(_)) | None => return 0,
    }
    1
}

/// # Safety
/// 1. The stack of `state` has a value at `index`, which stays there for `'a`.
unsafe fn argument<'a>(state: *mut ffi::lua_State, index: c_int) -> Argument<'a> {
    // SAFETY: the index is valid (1).
    let kind = unsafe { ffi::lua_type(state, index) };
    match kind {
        ffi::LUA_TSTRING => {
            let mut len = 0;
            // SAFETY: the index is valid (1). A string is not converted, so nothing is allocated.
            let start = unsafe { ffi::lua_tolstring(state, index, &raw mut len) };
            // SAFETY: Luau neither changes nor moves a string, and does not free one that is on a stack (1).
            let text = unsafe { std::slice::from_raw_parts(start.cast::<u8>(), len) };
            Argument::Text(text)
        }
        ffi::LUA_TNUMBER => {
            // SAFETY: the index is valid (1).
            let number = unsafe { ffi::lua_tonumber(state, index) };
            Argument::Number(number)
        }
        _ => Argument::Other,
    }
}
