//! Passes the engine's loads to the loader thread, and reports the commits that the database has lost.

use std::sync::atomic::Ordering::Relaxed;

use quorate_engine::flat::FlatSet;
use quorate_engine::ids::GroupId;
use quorate_engine::machine::stored::Stored;
use quorate_engine::sink::{Load, Rollback, Sink, State};
use quorate_engine::time::Instant;

use crate::context::cluster_time;
use crate::context::load_queue::QueuedLoad;
use crate::cpu::env::Env;
use crate::cpu::origin::Shard;

const FOREIGN: &str = "the database belongs to another cluster, or holds rows that this one has lost; see SINK STATUS";
/// The lost keys of a group that the log names.
const LOGGED_KEYS_MAX: usize = 64;

/// The cluster time decides whether the row has expired, as it does for a client's `EXPIREAT`.
pub(super) fn finish_load(shard: &mut Shard, now: Instant, load: &Load, row: Result<Option<Stored>, String>) {
    let ends_at_ns = row.as_ref().ok().and_then(|row| row.as_ref()?.ends_at_ns);
    let ttl_ns = ends_at_ns.map(|at| at.saturating_sub_unsigned(cluster_time::now_ns()));
    shard.engine_mut().finish_load(now, load, row.map(|row| row.map(|it| it.value)), ttl_ns);
}

pub(super) fn report_rollbacks(sink: &mut Sink, env: &Env) {
    for Rollback { group: GroupId(group), rewritten_count, lost_keys, has_gap, .. } in sink.take_rollbacks() {
        tracing::warn!(group, keys = rewritten_count, "the database has lost commits; writing read-through keys again");
        if !lost_keys.is_empty() {
            let keys: Vec<_> = lost_keys.iter().take(LOGGED_KEYS_MAX).map(|key| String::from_utf8_lossy(key)).collect();
            let count = lost_keys.len();
            tracing::error!(group, count, ?keys, "the database has lost writes to evicted keys; check their rows");
        }
        if has_gap {
            tracing::error!(
                group,
                "the database has lost commits that are no longer in the log, so any read-through writes among them are \
                 lost and the copies were dropped; check the rows"
            );
        }
        let is_lossy = has_gap || !lost_keys.is_empty();
        super::sink_queue(env).loads.counters.lossy_rollbacks.fetch_add(is_lossy.into(), Relaxed);
    }
}

/// Queues the loads of this turn. Those that cannot be queued fail through the CPU's mailbox, like all others.
pub(super) fn submit_loads(shard: &mut Shard, sink: &Sink, env: &Env) {
    let (engine, queue) = (shard.engine_mut(), super::sink_queue(env));
    let misses = engine.take_read_misses();
    if misses > 0 {
        queue.loads.counters.misses.fetch_add(misses, Relaxed);
    }
    let loads = std::iter::from_fn(|| engine.next_load());
    let mut loads: Vec<QueuedLoad> = loads.map(|load| QueuedLoad { cpu: env.id, load, since: env.now }).collect();
    if loads.is_empty() {
        return;
    }
    // Another cluster may have a newer value than the row, and would not invalidate the copy.
    let foreign: FlatSet<GroupId> =
        sink.progress().filter(|it| it.state == State::Foreign).map(|it| it.group).collect();
    if !foreign.is_empty() {
        let refused: Vec<QueuedLoad>;
        (refused, loads) = loads.into_iter().partition(|queued| foreign.contains(&queued.load.group));
        queue.loads.fail(&env.shared.exchange, refused, FOREIGN);
    }
    if !loads.is_empty()
        && let Some(why) = queue.pause_reason().or_else(|| queue.loads.try_append(&mut loads).err())
    {
        queue.loads.fail(&env.shared.exchange, loads, &why);
    }
}
