//! `SM.*`.

use quorate_engine::machine::automaton::MachineVerb;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::extension::Extension;

use crate::protocol::resp::{Args, CommandSpec, table};
use crate::server::access::Denial;
use crate::server::access::needs::Check;
use crate::server::cpu::commands::{Checked, Family, LogArgs, text};

pub(crate) struct Automata;

impl Family for Automata {
    fn specs(&self) -> &'static [CommandSpec] {
        table::machines::COMMANDS
    }

    fn needs(&self, name: &str, args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
        if name == "sm.watch" { super::check_watched(args, check) } else { Ok(Checked::Partly) }
    }

    /// The table and the event are shown in their log encoding.
    fn log_args<'a>(&self, command: &Command<'a>) -> Option<LogArgs<'a>> {
        let (key, verb) = (command.key.into(), command.flags.0);
        let name = match command.op {
            // RESP clients cannot send this.
            Op::Hosted => "HOSTED",
            Op::Machine if verb == MachineVerb::Delete as u8 => return Some(vec![text("SM.DELETE"), key]),
            Op::Machine if verb == MachineVerb::Define as u8 => "SM.DEFINE",
            Op::Machine if Extension::of(command).is_none() => "SM.APPLY",
            _ => return None,
        };
        Some(vec![text(name), key, command.value.into()])
    }
}
