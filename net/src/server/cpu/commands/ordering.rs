//! `CLIENT ORDERED`: strict execution order for the pipelined commands of one connection.

use super::{Context, Family, Served};
use crate::protocol::resp::Args;
use crate::protocol::resp::table::{Argument, Categories, CommandSpec, Flags, Group};

pub(super) struct Ordering;

static SPECS: &[CommandSpec] = &[CommandSpec::named("client|ordered", 3, Group::Quorate)
    .flags(&[Flags::LOADING, Flags::STALE])
    .category(Categories::CONNECTION.with(Categories::QUORATE))
    .docs("0.2.0", "O(1)", "Makes each command on this connection wait until the previous one has completed.")
    .args(&[Argument::one_of("status", &[Argument::word("on", "ON"), Argument::word("off", "OFF")])])];

impl Family for Ordering {
    fn specs(&self) -> &'static [CommandSpec] {
        SPECS
    }

    fn serve(&self, cx: &mut Context<'_>, _name: &str, args: Args<'_>) -> Served {
        cx.client().is_ordered = match args[2].to_ascii_lowercase().as_slice() {
            b"on" => true,
            b"off" => false,
            _ => return Err("ERR syntax error; use CLIENT ORDERED ON or OFF".into()),
        };
        cx.reply(|out| out.ok());
        Ok(())
    }
}
