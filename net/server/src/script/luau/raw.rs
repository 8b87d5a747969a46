//! The uses of Luau's C API for which mlua is too slow: interrupts, steps of the collector, and converting many small values.
//!
//! mlua's interrupt handler takes ten times as long as a short loop iteration, so one that only counts down runs before it. And
//! mlua registers each string or table that it returns, and protects each allocation. A [`Stack`] does neither.
//!
//! # Invariants
//! I1. A [`Stack`] lives within one protected call, whose frame holds exactly `len` values and has room for `room`.
//! I2. Luau raises a lack of memory as a C++ exception. It unwinds the Rust frames up to that call, none of which catches panics.
//!
//! # Threads
//! The countdown belongs to the thread, which runs one script at a time.
#![expect(unsafe_code, reason = "Luau's C API")]

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::OnceLock;

use mlua::{FromLuaMulti, IntoLuaMulti, Lua, Result, VmState, ffi};

/// After a longer allocation, single operators may take long.
const LARGE_BYTES: usize = 16 << 10;
const ROOM_STEP: c_int = 16;

/// mlua's interrupt handler, which is the same for all interpreters.
static HANDLER: OnceLock<ffi::lua_InterruptFunction> = OnceLock::new();

thread_local! {
    static SKIPPED: Cell<usize> = const { Cell::new(0) };
    static LONGEST_STRING_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// As [`Lua::set_interrupt`], except for the interrupts that are [skipped](skip_interrupts).
pub(super) fn set_interrupt(lua: &Lua, handle: impl Fn(&Lua) -> Result<VmState> + 'static) -> Result<()> {
    lua.set_interrupt(handle);
    let install = |state| {
        // SAFETY: `exec_raw` passes a live state.
        let callbacks = unsafe { ffi::lua_callbacks(state) };
        // SAFETY: they are a part of that state, which only this thread uses, and no Lua code runs during the borrow.
        let callbacks = unsafe { &mut *callbacks };
        if let Some(handler) = callbacks.interrupt {
            HANDLER.get_or_init(|| handler);
            callbacks.interrupt = Some(on_interrupt);
            callbacks.onallocate = Some(on_allocate);
        }
    };
    // SAFETY: the closure neither touches the stack nor panics.
    unsafe { lua.exec_raw((), install) }
}

/// Ignores the next `count` interrupts of this thread, or those before a large allocation.
#[inline]
pub(super) fn skip_interrupts(count: usize) {
    SKIPPED.set(count);
}

/// Returns the size of the longest string among this thread's large allocations since the last call, or 0.
#[inline]
pub(super) fn take_longest_string_bytes() -> usize {
    LONGEST_STRING_BYTES.take()
}

/// # Safety
/// Only Luau may call it, as the interrupt callback that [`set_interrupt`] has installed.
unsafe extern "C-unwind" fn on_interrupt(state: *mut ffi::lua_State, gc: c_int) {
    if let Some(left) = SKIPPED.get().checked_sub(1) {
        SKIPPED.set(left);
    } else if let Some(handler) = HANDLER.get() {
        // SAFETY: mlua has installed this handler for the same state, and it gets Luau's arguments.
        unsafe { handler(state, gc) }
    }
}

extern "C-unwind" fn on_allocate(
    _: *mut ffi::lua_State,
    _: *mut c_void,
    _: usize,
    bytes: usize,
    _: u8,
    kind: c_int,
    _: c_int,
) {
    if bytes > LARGE_BYTES {
        SKIPPED.set(0);
        if kind == ffi::LUA_TSTRING {
            LONGEST_STRING_BYTES.set(LONGEST_STRING_BYTES.get().max(bytes));
        }
    }
}

/// Takes one step of a stopped collector, and stops it again. Returns whether a cycle has ended.
///
/// [`Lua::gc_step`] leaves it running, with the whole heap as its debt. The return from that very call then finishes a phase at
/// once, and may end the cycle unreported.
pub(super) fn step_collector(lua: &Lua) -> Result<bool> {
    let mut has_ended = false;
    let step = |state: *mut ffi::lua_State| {
        // SAFETY: `exec_raw` passes a live state, and catches a lack of memory (I2).
        has_ended = unsafe { ffi::lua_gc(state, ffi::LUA_GCSTEP, 0) } != 0;
        // SAFETY: as above.
        unsafe { ffi::lua_gc(state, ffi::LUA_GCSTOP, 0) };
    };
    // SAFETY: the closure neither touches the stack nor panics.
    unsafe { lua.exec_raw::<()>((), step) }?;
    Ok(has_ended)
}

/// Lua's stack, with checked access. Misuse panics, which aborts the process.
pub(super) struct Stack {
    state: *mut ffi::lua_State,
    len: c_int,
    room: c_int,
}

/// A value on the stack.
#[derive(Clone, Copy)]
pub(super) enum Item<'a> {
    Nil,
    /// `cjson.null`.
    Null,
    Boolean(bool),
    Number(f64),
    String(&'a [u8]),
    Table,
    Function,
    Other,
}

impl Stack {
    /// Calls `work` with a stack that holds `args`. Returns its result, and the values that it has left.
    pub(super) fn with<T, R: FromLuaMulti>(
        lua: &Lua,
        args: impl IntoLuaMulti,
        work: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<(T, R)> {
        let mut result = None;
        let run = |state| {
            // SAFETY: `exec_raw` passes a live state.
            let len = unsafe { ffi::lua_gettop(state) };
            let mut stack = Self { state, len, room: len };
            if result.insert(work(&mut stack)).is_err() {
                stack.pop(stack.len);
            }
        };
        // SAFETY: the closure runs in a protected call, and reaches the state only through a `Stack` (I1, I2).
        let left = unsafe { lua.exec_raw::<R>(args, run) };
        match result {
            Some(Err(error)) => Err(error),
            Some(Ok(value)) => Ok((value, left?)),
            None => Err(left.err().unwrap_or_else(|| mlua::Error::runtime("a protected call did not run"))),
        }
    }

    /// Returns the value that has `depth` others above it.
    #[inline]
    pub(super) fn peek(&self, depth: c_int) -> Item<'_> {
        let (state, index) = (self.state, -1 - depth);
        match self.type_at(depth) {
            ffi::LUA_TNIL => Item::Nil,
            // SAFETY: `type_at` has checked the index.
            ffi::LUA_TBOOLEAN => Item::Boolean(unsafe { ffi::lua_toboolean(state, index) } != 0),
            // SAFETY: as above.
            ffi::LUA_TNUMBER => Item::Number(unsafe { ffi::lua_tonumber(state, index) }),
            // SAFETY: as above.
            ffi::LUA_TLIGHTUSERDATA if unsafe { ffi::lua_tolightuserdata(state, index) }.is_null() => Item::Null,
            ffi::LUA_TSTRING => {
                let mut len = 0;
                // SAFETY: as above.
                let start = unsafe { ffi::lua_tolstring(state, index, &raw mut len) };
                // SAFETY: a string never moves or changes, and it stays on the stack while that is borrowed.
                Item::String(unsafe { std::slice::from_raw_parts(start.cast(), len) })
            }
            ffi::LUA_TTABLE => Item::Table,
            ffi::LUA_TFUNCTION => Item::Function,
            _ => Item::Other,
        }
    }

    /// Pushes a scalar or an empty table. Any other item becomes nil.
    #[inline]
    pub(super) fn push(&mut self, item: Item<'_>) {
        let state = self.reserve(1);
        match item {
            // SAFETY: `reserve` has made room.
            Item::Nil | Item::Function | Item::Other => unsafe { ffi::lua_pushnil(state) },
            // SAFETY: as above.
            Item::Null => unsafe { ffi::lua_pushlightuserdata(state, std::ptr::null_mut()) },
            // SAFETY: as above.
            Item::Boolean(value) => unsafe { ffi::lua_pushboolean(state, value.into()) },
            // SAFETY: as above.
            Item::Number(number) => unsafe { ffi::lua_pushnumber(state, number) },
            // SAFETY: as above. Luau copies the bytes, and may run out of memory (I2).
            Item::String(bytes) => unsafe { ffi::lua_pushlstring_(state, bytes.as_ptr().cast(), bytes.len()) },
            // SAFETY: as above.
            Item::Table => unsafe { ffi::lua_createtable(state, 0, 0) },
        }
        self.len += 1;
    }

    #[inline]
    pub(super) fn pop(&mut self, count: c_int) {
        assert!((0..=self.len).contains(&count), "I1");
        self.len -= count;
        // SAFETY: the frame has at least that many values.
        unsafe { ffi::lua_settop(self.state, self.len) }
    }

    /// Removes the value that has `depth` others above it.
    #[inline]
    pub(super) fn remove(&mut self, depth: c_int) {
        assert!((0..self.len).contains(&depth), "I1");
        self.len -= 1;
        // SAFETY: the index is within the frame.
        unsafe { ffi::lua_remove(self.state, -1 - depth) }
    }

    /// Pushes an element of the table on top.
    #[inline]
    pub(super) fn push_element(&mut self, index: c_int) {
        self.push_element_of(0, index);
    }

    /// Pushes the next key and value of the table on top, from position 0 on. Returns the position behind them.
    #[inline]
    pub(super) fn push_pair(&mut self, position: c_int) -> Option<c_int> {
        assert!(position >= 0 && self.type_at(0) == ffi::LUA_TTABLE);
        // SAFETY: it is a table, there is room, and Luau checks the upper bound of the position.
        let next = Some(unsafe { ffi::lua_rawiter(self.reserve(2), -1, position) }).filter(|next| *next >= 0)?;
        self.len += 2;
        Some(next)
    }

    /// Pops a value into the table below it.
    #[inline]
    pub(super) fn set_element(&mut self, index: c_int) {
        assert_eq!(self.type_at(1), ffi::LUA_TTABLE);
        // SAFETY: it is a table, with a value above it. It may run out of memory (I2).
        unsafe { ffi::lua_rawseti_(self.state, -2, index) };
        self.len -= 1;
    }

    /// Pops a key and a value into the table below them.
    #[inline]
    pub(super) fn set_field(&mut self) {
        assert_eq!(self.type_at(2), ffi::LUA_TTABLE);
        // SAFETY: it is a table, with two values above it. It may run out of memory, or refuse the key in the same way (I2).
        unsafe { ffi::lua_rawset(self.state, -3) };
        self.len -= 2;
    }

    /// Replaces all values, none of which may be nil, by a list of them.
    pub(super) fn pack(&mut self) {
        self.push(Item::Table);
        // SAFETY: the frame is not empty.
        unsafe { ffi::lua_insert(self.state, 1) };
        while self.len > 1 {
            self.len -= 1;
            // SAFETY: the first value is that table, and there is another above it. It may run out of memory (I2).
            unsafe { ffi::lua_rawseti_(self.state, 1, self.len) };
        }
    }

    /// Replaces the list on top by its elements.
    pub(super) fn unpack(&mut self) {
        for count in 0.. {
            self.push_element_of(count, count + 1);
            if let Item::Nil = self.peek(0) {
                self.pop(1);
                return self.remove(count);
            }
        }
    }

    /// Reads a number as Lua's `tonumber` does.
    pub(super) fn parse_number(&mut self, text: &[u8]) -> Option<f64> {
        let mut is_number = 0;
        self.push(Item::String(text));
        // SAFETY: the frame is not empty.
        let number = unsafe { ffi::lua_tonumberx(self.state, -1, &raw mut is_number) };
        self.pop(1);
        (is_number != 0).then_some(number)
    }

    #[inline]
    fn push_element_of(&mut self, depth: c_int, index: c_int) {
        assert_eq!(self.type_at(depth), ffi::LUA_TTABLE);
        // SAFETY: it is a table, and there is room.
        unsafe { ffi::lua_rawgeti_(self.reserve(1), -1 - depth, index) };
        self.len += 1;
    }

    #[inline]
    fn type_at(&self, depth: c_int) -> c_int {
        assert!((0..self.len).contains(&depth), "I1");
        // SAFETY: the index is within the frame.
        unsafe { ffi::lua_type(self.state, -1 - depth) }
    }

    /// Makes room for `count` more values, and returns the state.
    #[inline]
    fn reserve(&mut self, count: c_int) -> *mut ffi::lua_State {
        if self.len + count > self.room {
            // SAFETY: the state is live, and the size is positive. It may run out of memory (I2).
            unsafe { ffi::lua_rawcheckstack(self.state, count + ROOM_STEP) };
            self.room = self.len + count + ROOM_STEP;
        }
        self.state
    }
}

impl Item<'_> {
    pub(super) fn type_name(self) -> &'static str {
        match self {
            Self::Nil => "nil",
            Self::Null => "lightuserdata",
            Self::Boolean(_) => "boolean",
            Self::Number(_) => "number",
            Self::String(_) => "string",
            Self::Table => "table",
            Self::Function => "function",
            Self::Other => "userdata",
        }
    }
}
