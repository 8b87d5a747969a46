//! Turns the arguments of `redis.call` into a request, and keeps its reply.

use quorate_engine::machine::extension::evaluation::Abort;
use quorate_resp::{Args, Encoder, Protocol};

use super::{Commands, number};

/// The arguments of one command, together: the most that a log entry holds.
const COMMAND_BYTES_MAX: usize = 16 << 20;
const KEPT_BYTES_MAX: usize = 64 << 10;

pub(super) enum Argument<'a> {
    Text(&'a [u8]),
    Number(f64),
    Other,
}

/// The buffers of the last call.
#[derive(Default)]
pub(super) struct Call {
    bytes: Vec<u8>,
    ranges: Vec<(u32, u32)>,
    reply: Vec<u8>,
}

impl Call {
    pub(super) fn execute<'a>(
        &mut self,
        args: impl Iterator<Item = Argument<'a>>,
        protocol: Protocol,
        commands: &mut dyn Commands,
    ) -> Result<(), Abort> {
        self.reply.clear();
        let gathered = self.gather(args);
        let reply = &mut Encoder::new(&mut self.reply, protocol);
        match gathered {
            Ok(()) => commands.call(Args::new(&self.bytes, &self.ranges), reply)?,
            Err(text) => reply.error(text),
        }
        Ok(())
    }

    pub(super) fn reply(&self) -> &[u8] {
        &self.reply
    }

    pub(super) fn clear(&mut self) {
        for buffer in [&mut self.bytes, &mut self.reply] {
            buffer.clear();
            buffer.shrink_to(KEPT_BYTES_MAX);
        }
    }

    fn gather<'a>(&mut self, args: impl Iterator<Item = Argument<'a>>) -> Result<(), &'static str> {
        self.bytes.clear();
        self.ranges.clear();
        let mut start = 0;
        for arg in args {
            match arg {
                Argument::Text(text) => self.bytes.extend_from_slice(text),
                Argument::Number(number) => number::write_shortest(number, &mut self.bytes),
                Argument::Other => return Err("ERR Lua redis lib command arguments must be strings or integers"),
            }
            let end = u32::try_from(self.bytes.len()).ok().filter(|end| *end as usize <= COMMAND_BYTES_MAX);
            let end = end.ok_or("ERR the arguments of this call exceed 16 MiB; split it")?;
            self.ranges.push((core::mem::replace(&mut start, end), end));
        }
        if self.ranges.is_empty() {
            Err("ERR Please specify at least one argument for this redis lib call")
        } else {
            Ok(())
        }
    }
}
