//! `LEASE.*`.

use std::borrow::Cow;

use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::lease::{GRANT_SESSION, LeaseVerb};
use quorate_resp::Args;
use quorate_resp::table::{CommandRow, public};

use crate::context::pubsub::Kind;
use crate::cpu::commands::{Context, Family, Handler, LogArgs, Served, text};
use crate::metrics::{Page, Scrape, whole};

pub(crate) static FAMILY: Family = Family { metrics: add_metrics, log_args: show, ..Family::of(ROWS) };

static ROWS: &[CommandRow] = &[
    public("lease.use").handler(&Handler(use_token)),
    public("lease.watch")
        .handler(&Handler(|cx, args| cx.subscribe(Kind::Channel, b"lease:", args)))
        .needs(super::check_watched),
];

fn use_token(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    cx.write_options().use_token(&args[1], &args[2])?;
    cx.reply(|out| out.ok());
    Ok(())
}

fn add_metrics(scrape: &Scrape<'_>, page: &mut Page) {
    let leases = scrape.led().map(|status| status.lease_count as u64).sum();
    page.one("leases_held", "Active leases in groups led by this node", whole(leases));
}

fn show<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    let (key, value) = (Cow::Borrowed(command.key), Cow::Borrowed(command.value));
    if command.op != Op::Lease {
        return (command.op == Op::LeaseRenew).then(|| vec![text("LEASE"), text("KEEPALIVE"), value]);
    }
    let ttl = [text("PX"), text(command.number / 1_000_000)];
    let mut args = match LeaseVerb::of(command)? {
        LeaseVerb::Grant if command.flags == GRANT_SESSION => vec![text("LEASE.GRANT"), key, value, text("SESSION")],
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
