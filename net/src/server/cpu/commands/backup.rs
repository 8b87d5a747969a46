//! `BACKUP.READ` and `BACKUP.KEYS`, from which `quorate backup` assembles a backup.

use quorate_engine::control::keyspace::{KEY_BYTES_MAX, Page};
use quorate_engine::ids::Slot;
use quorate_engine::slots::SLOT_COUNT;
use quorate_engine::wal::Batch;

use super::{Checked, Context, Family, Served, row};
use crate::protocol::resp::Args;
use crate::protocol::resp::render::Shape;
use crate::protocol::resp::table::{Argument, CommandSpec, Flags};
use crate::server::access::Denial;
use crate::server::access::needs::{Check, READ_ALL};
use crate::server::cpu::connections::finish::Finish;

pub(super) struct Backup;

static SPECS: &[CommandSpec] = &[
    row("backup.read", -2, &[Flags::ADMIN])
        .docs("0.2.0", "O(1)", "Returns a page of the group that holds a slot, from its leader: first slot, last slot, next cursor, bytes.")
        .args(&[Argument::integer("slot"), Argument::string("cursor").optional()]),
    row("backup.keys", 2, &[Flags::ADMIN])
        .docs("0.2.0", "O(1)", "Returns the next keys of the consistent core after this one, as JSON.")
        .args(&[Argument::string("after")]),
];

impl Family for Backup {
    fn specs(&self) -> &'static [CommandSpec] {
        SPECS
    }

    fn needs(&self, _name: &str, _args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
        check(READ_ALL).map(|()| Checked::Fully)
    }

    fn serve(&self, cx: &mut Context<'_>, name: &str, args: Args<'_>) -> Served {
        cx.env().check_extensions()?;
        if name == "backup.read" { read_page(cx, args) } else { read_keys(cx, args) }
    }
}

fn read_page(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let slot = std::str::from_utf8(&args[1]).ok().and_then(|text| text.parse().ok());
    let slot = slot.filter(|slot| *slot < SLOT_COUNT && args.len() <= 3);
    let table = cx.table();
    let group = table.group_of(Slot(slot.ok_or("ERR syntax error; use BACKUP.READ slot [cursor]")?));
    let (slots, mut page) = (table.slots_around(group), Batch::default());
    let now = cx.env().now;
    let cursor = cx.engine().read_backup(now, (group, args.get(2)), &mut page)?;
    cx.reply(|out| {
        out.array(4);
        [slots.first, slots.last].into_iter().for_each(|slot| out.integer(slot.0.into()));
        out.bulk(&cursor.unwrap_or_default());
        out.bulk(page.records());
    });
    Ok(())
}

fn read_keys(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let after = std::str::from_utf8(&args[1]).ok().filter(|key| key.len() <= KEY_BYTES_MAX);
    let operation = Page::operation(after.ok_or("ERR that is not a key of the consistent core")?);
    cx.submit_to_core(Finish::Render(Shape::Reply), vec![operation]);
    Ok(())
}
