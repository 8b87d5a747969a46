//! The `CLIENT` subcommands that need more than the session.

use quorate_engine::machine::strings::parse_integer;
use quorate_resp::Args;
use quorate_resp::plan::PlanError;
use quorate_resp::table::needs::{Check, Checked, Denial, Need, Right, only};
use quorate_resp::table::{Argument, Barrier, Categories, CommandRow, Flags, Group, public};

use super::{Context, Family, Handler, Served, token};
use crate::cpu::queries::unblock::Reason;

pub(super) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[
    public("client|token").handler(&Handler(token::serve)).barrier(Barrier::All),
    public("client|tracking").needs(of_tracking),
    CommandRow::new("client|ordered", 3, Group::Quorate)
        .flags(&[Flags::LOADING, Flags::STALE])
        .category(Categories::CONNECTION.with(Categories::QUORATE))
        .docs("0.1.0", "O(1)", "Makes each command on this connection wait until the previous one has completed.")
        .args(&[Argument::one_of("status", &[Argument::word("on", "ON"), Argument::word("off", "OFF")])])
        .handler(&Handler(set_ordered)),
    CommandRow::new("client|unblock", -3, Group::Connection)
        .flags(&[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE])
        .category(Categories::CONNECTION)
        .docs("5.0.0", "O(N) in the blocked clients", "Ends the blocking command of a client of this node.")
        .args(&[Argument::integer("client-id"), Argument::one_of("unblock-type", UNBLOCK_TYPES).optional()])
        .handler(&Handler(unblock)),
];

const UNBLOCK_TYPES: &[Argument] = &[Argument::word("timeout", "TIMEOUT"), Argument::word("error", "ERROR")];

fn unblock(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    if args.len() > 4 {
        return Err("ERR unknown subcommand or wrong number of arguments for 'unblock'. Try CLIENT HELP.".into());
    }
    let reason = match args.get(3).map(<[u8]>::to_ascii_lowercase).as_deref() {
        None | Some(b"timeout") => Reason::Timeout,
        Some(b"error") => Reason::Error,
        Some(_) => return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into()),
    };
    let id = parse_integer(&args[2]).ok_or(PlanError::NotInteger)?;
    match u64::try_from(id) {
        Ok(id @ 1..) => cx.unblock(id, reason),
        _ => cx.reply(|out| out.integer(0)),
    }
    Ok(())
}

fn set_ordered(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    cx.set_ordered(match args[2].to_ascii_lowercase().as_slice() {
        b"on" => true,
        b"off" => false,
        _ => return Err("ERR syntax error; use CLIENT ORDERED ON or OFF".into()),
    });
    cx.reply(|out| out.ok());
    Ok(())
}

/// With `BCAST` the names of keys are sent that the client has not read.
fn of_tracking(args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
    let (mut rest, mut is_broadcast, mut prefixes) = (args.iter().skip(3), false, Vec::new());
    while let Some(word) = rest.next() {
        match word.to_ascii_lowercase().as_slice() {
            b"bcast" => is_broadcast = true,
            b"prefix" => prefixes.extend(rest.next()),
            _ => {}
        }
    }
    if is_broadcast && prefixes.is_empty() {
        prefixes.push(b"");
    }
    only(prefixes.into_iter().map(|prefix| Need::Prefix(prefix, Right::Read)), check)
}
