//! `LEASE.*`.

use std::borrow::Cow;

use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::lease::LeaseVerb;

use crate::protocol::resp::{Args, CommandSpec, table};
use crate::server::access::Denial;
use crate::server::access::needs::Check;
use crate::server::cpu::commands::{Checked, Family, LogArgs, text};
use crate::server::metrics::{Page, Scrape, whole};

pub(crate) struct Leases;

impl Family for Leases {
    fn specs(&self) -> &'static [CommandSpec] {
        table::leases::COMMANDS
    }

    fn needs(&self, name: &str, args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
        if name == "lease.watch" { super::check_watched(args, check) } else { Ok(Checked::Partly) }
    }

    fn metrics(&self, scrape: &Scrape<'_>, page: &mut Page) {
        let leases = scrape.led().map(|status| status.lease_count as u64).sum();
        page.one("leases_held", "Active leases in groups led by this node", whole(leases));
    }

    fn log_args<'a>(&self, command: &Command<'a>) -> Option<LogArgs<'a>> {
        let (key, value) = (Cow::Borrowed(command.key), Cow::Borrowed(command.value));
        if command.op != Op::Lease {
            return (command.op == Op::LeaseRenew).then(|| vec![text("LEASE"), text("KEEPALIVE"), value]);
        }
        let ttl = [text("PX"), text(command.number / 1_000_000)];
        let mut args = match LeaseVerb::of(command)? {
            LeaseVerb::Grant => vec![text("LEASE.GRANT"), key, value],
            LeaseVerb::Stage => vec![text("LEASE.GRANT"), key, value, text("PREFIX")],
            LeaseVerb::KeepAlive => vec![text("LEASE.KEEPALIVE"), key],
            LeaseVerb::Release => return Some(vec![text("LEASE.RELEASE"), key]),
            LeaseVerb::Discard => return Some(vec![text("LEASE.RELEASE"), key, text("DISCARD")]),
            LeaseVerb::Transfer => return Some(vec![text("LEASE.TRANSFER"), key, text("TO"), value]),
            LeaseVerb::Protect => return Some(vec![text("LEASE.PROTECT"), key, text("ON")]),
            LeaseVerb::Unprotect => return Some(vec![text("LEASE.PROTECT"), key, text("OFF")]),
            LeaseVerb::End => return None,
        };
        if command.number > 0 {
            args.extend(ttl);
        }
        Some(args)
    }
}
