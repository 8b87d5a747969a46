//! `FEED.READ`: the changes of the whole cluster behind one cursor. The rules are in [`quorate_engine::feed`].

use std::time::Duration;

use quorate_engine::changes::COUNT_MAX;
use quorate_engine::feed::{self, Cursor, Read, Start};
use quorate_resp::Args;
use quorate_resp::plan::{Options, PlanError};
use quorate_resp::table::needs::{Check, Checked, Denial, Need, Right};
use quorate_resp::table::{Argument, Barrier, Categories, CommandRow, Flags, Group, KeyFlags};

use crate::cpu::commands::{Context, Family, Handler, Served};

const COUNT_DEFAULT: usize = 1000;

pub(crate) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[CommandRow::new("feed.read", -2, Group::Quorate)
    .flags(&[Flags::READONLY, Flags::BLOCKING])
    .category(Categories::QUORATE)
    // Cluster clients refuse to route a command without a key. Any node will do, so the cursor stands in for one.
    .one_key(&[KeyFlags::NOT_KEY])
    .docs(
        "0.1.0",
        "O(N) in the groups and the entries looked at",
        "Returns the cluster's changes after a cursor, and the next cursor. $ starts now; SNAPSHOT first gives the current keys.",
    )
    .args(&[
        Argument::string("cursor"),
        Argument::string("prefix").token("PREFIX").optional(),
        Argument::integer("count").token("COUNT").optional(),
        Argument::integer("milliseconds").token("BLOCK").optional(),
        Argument::word("raw", "RAW").optional(),
    ])
    .handler(&Handler(read))
    // It must report the writes before it in a pipeline.
    .barrier(Barrier::Writes)
    .needs(check_prefix)];

fn check_prefix(args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
    // A request that cannot be parsed is refused when it is served.
    if let Ok((options, _)) = options(args) {
        check(Need::Prefix(&options.prefix, Right::Read))?;
    }
    Ok(Checked::Fully)
}

fn read(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let options = options(args);
    if options.as_ref().is_ok_and(|(options, block)| cx.join_feed(&args[1], options, *block)) {
        return Ok(());
    }
    let (start, (options, block)) = (start(&args[1])?, options?);
    cx.env().check_started()?;
    let read = Read::new(start, options, cx.table());
    cx.read_feed(read, block);
    Ok(())
}

fn start(cursor: &[u8]) -> Result<Start, PlanError> {
    let fault = "invalid cursor; pass $, SNAPSHOT, 0 or the `next` of an earlier reply";
    match cursor {
        b"$" => Ok(Start::Now),
        b"0" => Ok(Start::Oldest),
        _ if cursor.eq_ignore_ascii_case(b"snapshot") => Ok(Start::Snapshot),
        _ => Cursor::parse(cursor).map(Start::At).ok_or(PlanError::Terms { fault }),
    }
}

/// Returns the options, and how long to wait for a change.
fn options(args: Args<'_>) -> Result<(feed::Options, Duration), PlanError> {
    let mut words = Options::new(args.skip(2), "PREFIX, COUNT, BLOCK and RAW");
    let (mut options, mut block) = (feed::Options { count: COUNT_DEFAULT, ..Default::default() }, Duration::ZERO);
    while let Some(name) = words.next_name() {
        match name.as_bytes() {
            b"PREFIX" => options.prefix = words.value()?.to_vec(),
            b"COUNT" => {
                let count = usize::try_from(words.unsigned()?.min(COUNT_MAX)).ok().filter(|count| *count > 0);
                options.count = count.ok_or(PlanError::Terms { fault: "COUNT must be at least 1" })?;
            }
            b"BLOCK" => (block, options.is_blocking) = (words.block_timeout()?, true),
            b"RAW" => options.is_raw = true,
            _ => return Err(words.unknown()),
        }
    }
    Ok((options, block))
}
