//! The events, in the order in which they run.

use std::time::Duration;

use anyhow::Result;

use super::actions::{self, time_script};
use super::data::{KEYS, LOADED_KEYS, Stage, UNLINKED_KEYS};
use super::servers::Durability;

pub(super) struct Event {
    pub(super) name: &'static str,
    pub(super) label: &'static str,
    /// Writes the data that it needs, unless an earlier event has left that.
    pub(super) prepare: fn(&mut Stage) -> Result<()>,
    /// Causes it, checks that it has happened, and returns how long that took.
    pub(super) cause: fn(&mut Stage) -> Result<Duration>,
    pub(super) end: End,
    pub(super) beside: Beside,
    pub(super) durability: Durability,
    pub(super) is_in_valkey: bool,
}

/// When an event is complete.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// It is a state, and has no duration.
    Never,
    Reply,
    /// Once all servers have applied it and freed its memory.
    Settled,
}

/// The feed that runs beside an event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Beside {
    AllPartitions,
    /// It has no key in the partition of the event.
    OtherPartitions,
    Nothing,
}

pub(super) const EVENTS: &[Event] = &[
    script("script-loop", "A loop of three million additions", |stage| time_script(stage, actions::LOOP)),
    script("script-sort", "`table.sort` of 100,000 numbers", |stage| time_script(stage, actions::SORT)),
    script("script-cjson", "A hundred round trips through `cjson`", |stage| time_script(stage, actions::CJSON)),
    script("script-calls", "20,000 calls of `redis.call`", |stage| time_script(stage, actions::CALLS)),
    read("zrange", "`ZRANGE` of 20,000, five times a second", actions::read_ranges).after(Stage::fill_sorted_set),
    write("zrem", "Removing half of a sorted set of a million", actions::remove_half).after(Stage::fill_sorted_set),
    write("del", "`DEL` of a sorted set of a million", actions::delete_sorted_set).after(Stage::fill_sorted_set),
    read("xrange", "Reading a million entries with `XRANGE`", actions::catch_up).after(Stage::fill_stream),
    write("xautoclaim", "`XAUTOCLAIM` of 10,000 entries", actions::claim).after(Stage::fill_pending),
    write("delconsumer", "`XGROUP DELCONSUMER` with 500,000 pending", actions::delete_consumer)
        .after(Stage::fill_pending),
    write("xtrim", "`XTRIM` of a million entries", actions::trim).after(Stage::fill_stream),
    read("info", "`INFO` and `/metrics`, ten times a second", actions::monitor),
    read("connect", "900 clients connect", actions::connect),
    read("script", "A script of three million additions", |stage| actions::run_script(stage, actions::LOOP))
        .beside(Beside::OtherPartitions),
    write("transaction", "A transaction of 100,000 writes", actions::transact).beside(Beside::OtherPartitions),
    write("large-write", "One write of 15 MB", actions::write_large),
    state("quiet", "Nothing"),
    write("expiry", "500,000 keys expire at once", actions::await_expiry).after(Stage::write_expiring),
    write("load", "A client loads 1.5 million keys", actions::load).after(|stage| stage.keep_keys(0)),
    write("unlink", "`UNLINK` of 10,000 keys, twenty times", actions::unlink)
        .after(|stage| stage.keep_keys(KEYS + UNLINKED_KEYS)),
    read("keys", "`KEYS` among a million", actions::list_keys).after(Stage::fill_keys),
    read("backup", "A backup of a million keys", |stage| actions::timed(|| stage.servers.back_up()))
        .after(Stage::fill_keys),
    Event { is_in_valkey: false, ..write("split", "A split of a partition", actions::split).after(Stage::fill_keys) },
    read("rejoin", "A follower rejoins with a million keys", actions::rejoin).after(actions::lose_follower),
    write("flush", "`FLUSHALL ASYNC` of a million keys", actions::flush).after(Stage::fill_keys),
    state("sync", "`sync` mode: nothing").durable(),
    state("sync-loaded", "`sync` mode: just after loading 1.5 million keys")
        .after(|stage| stage.keep_keys(LOADED_KEYS))
        .durable(),
    read("checkpoint", "`sync` mode: a checkpoint of 1.5 million keys", actions::checkpoint)
        .after(actions::approach_checkpoint)
        .durable(),
];

impl Event {
    const fn after(self, prepare: fn(&mut Stage) -> Result<()>) -> Self {
        Self { prepare, ..self }
    }

    const fn beside(self, beside: Beside) -> Self {
        Self { beside, ..self }
    }

    const fn durable(self) -> Self {
        Self { durability: Durability::Sync, ..self }
    }
}

const fn read(name: &'static str, label: &'static str, cause: fn(&mut Stage) -> Result<Duration>) -> Event {
    let (end, beside, durability) = (End::Reply, Beside::AllPartitions, Durability::Memory);
    Event { name, label, prepare: |_| Ok(()), cause, end, beside, durability, is_in_valkey: true }
}

const fn write(name: &'static str, label: &'static str, cause: fn(&mut Stage) -> Result<Duration>) -> Event {
    Event { end: End::Settled, ..read(name, label, cause) }
}

const fn state(name: &'static str, label: &'static str) -> Event {
    Event { end: End::Never, ..read(name, label, |_| Ok(Duration::ZERO)) }
}

const fn script(name: &'static str, label: &'static str, cause: fn(&mut Stage) -> Result<Duration>) -> Event {
    read(name, label, cause).beside(Beside::Nothing)
}
