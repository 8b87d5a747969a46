//! `SINK PROGRESS`: this node's share of a restore. `quorate sink load` polls it.

use quorate_engine::ids::LogIndex;
use quorate_engine::serving::NO_DATABASE;

use crate::config::DatabaseAddress;
use crate::protocol::resp::Args;
use crate::protocol::resp::table::{Categories, CommandSpec, Flags, Group};
use crate::server::context::sink_queue::{Halt, Outlet};
use crate::server::cpu::commands::{Context, Family, Served};
use crate::server::sink::RestoreProgress;

pub(crate) struct SinkProgress;

static SPECS: &[CommandSpec] = &[CommandSpec::named("sink|progress", 2, Group::Quorate)
    .flags(&[Flags::ADMIN, Flags::LOADING, Flags::STALE])
    .category(Categories::QUORATE)
    .docs("0.2.0", "O(N) in the groups", "Returns the progress of SINK LOAD on this node, as JSON.")];

impl Family for SinkProgress {
    fn specs(&self) -> &'static [CommandSpec] {
        SPECS
    }

    fn serve(&self, cx: &mut Context<'_>, _name: &str, _args: Args<'_>) -> Served {
        let (settings, outlet) =
            cx.env().facts.settings.sink().zip(cx.env().shared.outlet.as_ref()).ok_or(NO_DATABASE)?;
        let json = serde_json::to_string(&progress(&settings.database, outlet)).expect("plain data");
        cx.reply(|out| out.text(&json));
        Ok(())
    }
}

fn progress(database: &DatabaseAddress, outlet: &Outlet) -> RestoreProgress {
    let groups = outlet.progress();
    let (waiting, error) = match outlet.halt() {
        Some((group, Halt::Failed(why))) => (None, Some(format!("group {group}: {why}"))),
        _ if outlet.is_stuck() => (Some(outlet.reason()), None),
        Some((group, Halt::Retry(why))) => (Some(format!("group {group}: {why}")), None),
        None => (None, None),
    };
    let restored = groups.iter().filter(|one| one.through > LogIndex(0));
    RestoreProgress {
        per_node: matches!(database, DatabaseAddress::Redb(_)),
        restored: restored.map(|one| one.group.0).collect(),
        unrestored: outlet.sum(|cpu| cpu.unrestored),
        loaded: outlet.sum(|cpu| cpu.loaded),
        rewritten: outlet.sum(|cpu| cpu.rewritten),
        partial: outlet.partial_count(),
        waiting,
        error,
    }
}
