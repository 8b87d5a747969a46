//! `SM.*`.

use quorate_engine::machine::automaton::MachineVerb;
use quorate_engine::machine::command::{Command, Op};
use quorate_resp::table::{CommandRow, public};

use crate::context::pubsub::Kind;
use crate::cpu::commands::{Family, Handler, LogArgs, text};

pub(crate) static FAMILY: Family = Family { log_args: show, ..Family::of(ROWS) };

static ROWS: &[CommandRow] = &[public("sm.watch")
    .handler(&Handler(|cx, args| cx.subscribe(Kind::Channel, b"sm:", args)))
    .needs(super::check_watched)];

/// The table and the event are shown in their log encoding.
fn show<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    let (key, verb) = (command.key.into(), command.flags.0);
    let name = match command.op {
        // RESP clients cannot send this.
        Op::Hosted => "HOSTED",
        Op::Machine if verb == MachineVerb::Delete as u8 => return Some(vec![text("SM.DELETE"), key]),
        Op::Machine if verb == MachineVerb::Define as u8 => "SM.DEFINE",
        Op::Machine if !command.is_extension() => "SM.APPLY",
        _ => return None,
    };
    Some(vec![text(name), key, command.value.into()])
}
