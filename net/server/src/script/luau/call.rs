//! The native half of `redis.call`: passes a script's arguments to [`Commands`], and returns the reply.
//!
//! An interpreter has one such function, which finds the commands of the running slice in a scoped thread local. Creating a
//! function that borrows them would take a tenth of a short script's time.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Error, Function, Lua, MultiValue, Result, Value};
use quorate_engine::machine::extension::evaluation::Abort;
use quorate_resp::{Args, Encoder, Protocol};
use scoped_tls_hkt::{ReborrowMut, scoped_thread_local};

use super::headroom::Headroom;
use super::meter::Meter;
use super::reply::Reader;
use super::{Commands, number};

/// The arguments of one command, together: the most that a log entry holds.
const COMMAND_BYTES_MAX: usize = 16 << 20;
const KEPT_BYTES_MAX: usize = 64 << 10;

scoped_thread_local!(static mut RUNNING: for<'a> Running<'a>);

/// The buffers of `redis.call`.
#[derive(Default)]
pub(super) struct Call {
    bytes: Vec<u8>,
    ranges: Vec<(u32, u32)>,
    reply: Vec<u8>,
}

impl Call {
    /// Creates the function. It returns a reply, and whether that is an error.
    pub(super) fn create_function(lua: &Lua, meter: Rc<Meter>, protocol: Rc<Cell<Protocol>>) -> Result<Function> {
        lua.create_function(move |lua, args: MultiValue| {
            // Converting a script's result must not run Lua code. If it ever does, that is no reason to panic.
            if !RUNNING.is_set() {
                return Err(Error::runtime("a command was called after the script had ended"));
            }
            RUNNING.with(|Running { call, commands }| {
                call.execute(&args, protocol.get(), commands).map_err(|abort| meter.abort(abort))?;
                meter.check()?;
                let is_integer = call.reply.starts_with(b":");
                let _headroom = if is_integer { None } else { Headroom::try_new(lua, call.reply.len()) };
                Ok((Reader { lua, meter: &meter, rest: &call.reply }.value()?, call.reply.starts_with(b"-")))
            })
        })
    }

    /// Runs a slice of a script, whose calls go to `commands`.
    pub(super) fn serve<T>(&mut self, commands: &mut dyn Commands, slice: impl FnOnce() -> T) -> T {
        RUNNING.set(Running { call: self, commands }, slice)
    }

    fn execute(
        &mut self,
        args: &MultiValue,
        protocol: Protocol,
        commands: &mut dyn Commands,
    ) -> std::result::Result<(), Abort> {
        self.reply.clear();
        let gathered = self.gather(args);
        let reply = &mut Encoder::new(&mut self.reply, protocol);
        match gathered {
            Ok(()) => commands.call(Args::new(&self.bytes, &self.ranges), reply)?,
            Err(text) => reply.error(text),
        }
        Ok(())
    }

    fn gather(&mut self, args: &MultiValue) -> std::result::Result<(), &'static str> {
        self.bytes.clear();
        self.ranges.clear();
        let mut start = 0;
        for arg in args {
            match (arg, number::of(arg)) {
                (Value::String(text), _) => self.bytes.extend_from_slice(&text.as_bytes()),
                (_, Some(number)) => number::write_shortest(number, &mut self.bytes),
                _ => return Err("ERR Lua redis lib command arguments must be strings or integers"),
            }
            let end = u32::try_from(self.bytes.len()).ok().filter(|end| *end as usize <= COMMAND_BYTES_MAX);
            let end = end.ok_or("ERR the arguments of this call exceed 16 MiB; split it")?;
            self.ranges.push((core::mem::replace(&mut start, end), end));
        }
        if args.is_empty() { Err("ERR Please specify at least one argument for this redis lib call") } else { Ok(()) }
    }

    pub(super) fn shrink(&mut self) {
        for buffer in [&mut self.bytes, &mut self.reply] {
            buffer.clear();
            buffer.shrink_to(KEPT_BYTES_MAX);
        }
    }
}

struct Running<'a> {
    call: &'a mut Call,
    commands: &'a mut dyn Commands,
}

impl<'a> ReborrowMut<'a> for Running<'_> {
    type Result = Running<'a>;

    fn reborrow_mut(&'a mut self) -> Running<'a> {
        Running { call: self.call, commands: self.commands }
    }
}
