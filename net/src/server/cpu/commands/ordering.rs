//! `CLIENT ORDERED`: strict execution order for the pipelined commands of one connection.

use super::Family;
use crate::io::transport::ConnId;
use crate::protocol::resp::Args;
use crate::protocol::resp::table::{Argument, Categories, CommandSpec, Flags, Group};
use crate::server::cpu::Cpu;
use crate::server::cpu::connections::resp::Step;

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

    fn serve(&self, cpu: &mut Cpu, conn: ConnId, _name: &str, args: Args<'_>) -> Step {
        let Some(resp) = cpu.front.conns.resp_mut(conn) else { return Step::Close };
        let is_on = args[2].eq_ignore_ascii_case(b"on");
        if is_on || args[2].eq_ignore_ascii_case(b"off") {
            resp.is_ordered = is_on;
            cpu.front.reply_now(conn, |out| out.ok());
        } else {
            cpu.front.reply_now(conn, |out| out.error("ERR syntax error; use CLIENT ORDERED ON or OFF"));
        }
        Step::Handled
    }
}
