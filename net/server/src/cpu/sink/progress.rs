//! `SINK PROGRESS`: this node's share of a restore. `quorate sink load` polls it.

use quorate_engine::ids::LogIndex;

use crate::config::DatabaseAddress;
use crate::context::sink_queue::{LoadHalt, SinkQueue};
use crate::sink::RestoreProgress;

pub(super) fn progress(database: &DatabaseAddress, sink_queue: &SinkQueue) -> RestoreProgress {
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
        stale: sink_queue.stale_count(),
        waiting,
        error,
    }
}
