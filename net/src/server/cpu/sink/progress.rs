//! `SINK PROGRESS`: this node's share of a restore. `quorate sink load` polls it.

use quorate_engine::ids::LogIndex;
use quorate_engine::serving::NO_DATABASE;

use crate::config::DatabaseAddress;
use crate::protocol::resp::Args;
use crate::protocol::resp::table::{Categories, CommandSpec, Flags, Group};
use crate::server::context::sink_queue::{LoadHalt, SinkQueue};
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
        let (settings, sink_queue) =
            cx.env().facts.settings.sink().zip(cx.env().shared.sink_queue.as_ref()).ok_or(NO_DATABASE)?;
        let json = serde_json::to_string(&progress(&settings.database, sink_queue)).expect("plain data");
        cx.reply(|out| out.text(&json));
        Ok(())
    }
}

fn progress(database: &DatabaseAddress, sink_queue: &SinkQueue) -> RestoreProgress {
    let groups = sink_queue.progress();
    let (waiting, error) = match sink_queue.halt() {
        Some((group, LoadHalt::Failed(why))) => (None, Some(format!("group {group}: {why}"))),
        _ if sink_queue.is_stuck() => (Some(sink_queue.reason()), None),
        Some((group, LoadHalt::Retry(why))) => (Some(format!("group {group}: {why}")), None),
        None => (None, None),
    };
    let restored = groups.iter().filter(|one| one.through > LogIndex(0));
    RestoreProgress {
        per_node: matches!(database, DatabaseAddress::Redb(_)),
        restored: restored.map(|one| one.group.0).collect(),
        unrestored: sink_queue.sum(|cpu| cpu.unrestored),
        loaded: sink_queue.sum(|cpu| cpu.loaded),
        rewritten: sink_queue.sum(|cpu| cpu.rewritten),
        partial: sink_queue.partial_count(),
        waiting,
        error,
    }
}
