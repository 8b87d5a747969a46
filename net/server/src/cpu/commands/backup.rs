//! The commands from which `quorate backup` assembles a backup.

use std::time::Duration;

use quorate_engine::control::keyspace::{KEY_BYTES_MAX, Page};
use quorate_engine::ids::Slot;
use quorate_engine::slots::SLOT_COUNT;
use quorate_engine::wal::Batch;
use quorate_resp::Args;
use quorate_resp::render::Shape;
use quorate_resp::table::needs::{READ_ALL, only};
use quorate_resp::table::{Argument, CommandRow, Flags};

use super::{Context, Family, Handler, Served, parse, row};
use crate::cpu::connections::resp::finish::Finish;

pub(super) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[
    row("backup.read", -2, &[Flags::ADMIN])
        .docs("0.1.0", "O(1)", "Returns a page of the group that holds a slot, from its leader: first slot, last slot, next cursor, bytes.")
        .args(&[Argument::integer("slot"), Argument::string("cursor").optional()])
        .handler(&Handler(read_page))
        .needs(|_, check| only([READ_ALL], check)),
    row("backup.keys", 2, &[Flags::ADMIN])
        .docs("0.1.0", "O(1)", "Returns the next keys of the consistent core after this one, as JSON.")
        .args(&[Argument::string("after")])
        .handler(&Handler(read_keys))
        .needs(|_, check| only([READ_ALL], check)),
    row("backup.hold", 2, &[Flags::ADMIN])
        .docs("0.1.0", "O(N)", "Holds the commits of the groups that this thread leads, for at most a second. Returns a ticket.")
        .args(&[Argument::integer("milliseconds")])
        .handler(&Handler(hold))
        .needs(|_, check| only([READ_ALL], check)),
    row("backup.release", 2, &[Flags::ADMIN])
        .docs("0.1.0", "O(N)", "Ends a hold. Returns where the logs ended when it began, for the groups that were still held.")
        .args(&[Argument::integer("ticket")])
        .handler(&Handler(release))
        .needs(|_, check| only([READ_ALL], check)),
];

fn read_page(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    cx.env().check_started()?;
    let slot = parse(&args[1]).filter(|slot| *slot < SLOT_COUNT && args.len() <= 3);
    let table = cx.table();
    let group = table.group_of(Slot(slot.ok_or("ERR syntax error; use BACKUP.READ slot [cursor]")?));
    let (slots, mut page) = (table.slots_around(group), Batch::default());
    let cursor = cx.read_backup(group, args.get(2), &mut page)?;
    cx.reply(|out| {
        out.array(4);
        [slots.first, slots.last].into_iter().for_each(|slot| out.integer(slot.0.into()));
        out.bulk(&cursor.unwrap_or_default());
        out.bulk(page.records());
    });
    Ok(())
}

fn hold(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    cx.env().check_started()?;
    let limit_ms: u64 = parse(&args[1]).ok_or("ERR syntax error; use BACKUP.HOLD milliseconds")?;
    let ticket = cx.hold_commits(Duration::from_millis(limit_ms));
    cx.reply(|out| out.bulk(ticket.to_string().as_bytes()));
    Ok(())
}

fn release(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    cx.env().check_started()?;
    let ticket: u64 = parse(&args[1]).ok_or("ERR syntax error; use BACKUP.RELEASE ticket")?;
    let marks = cx.release_commits(ticket);
    cx.reply(|out| out.bulk(&marks));
    Ok(())
}

fn read_keys(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    cx.env().check_started()?;
    let after = std::str::from_utf8(&args[1]).ok().filter(|key| key.len() <= KEY_BYTES_MAX);
    let operation = Page::operation(after.ok_or("ERR that is not a key of the consistent core")?);
    cx.submit_to_core(Finish::Render(Shape::Reply), vec![operation]);
    Ok(())
}
