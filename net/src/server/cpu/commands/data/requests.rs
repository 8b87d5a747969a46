//! `REQUEST.*`.

use quorate_engine::machine::command::{Command, Op};

use crate::protocol::resp::{CommandSpec, table};
use crate::server::cpu::commands::{Family, LogArgs, text};

pub(crate) struct Requests;

impl Family for Requests {
    fn specs(&self) -> &'static [CommandSpec] {
        table::requests::COMMANDS
    }

    fn log_args<'a>(&self, command: &Command<'a>) -> Option<LogArgs<'a>> {
        match command.op {
            Op::SessionTime => Some(vec![text("REQUEST.SESSION"), command.key.into()]),
            Op::RequestClose => Some(vec![text("REQUEST.CLOSE"), command.key.into(), command.value.into()]),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_shown_as_the_command_that_opened_it() {
        let shown = Requests.log_args(&Command::new(Op::SessionTime, b"k"));
        assert_eq!(shown, Some(vec![text("REQUEST.SESSION"), text("k")]));
    }
}
