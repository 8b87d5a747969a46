//! `CLUSTER`: the topology, as Redis Cluster clients expect it.

use quorate_engine::slots::slot_of;
use quorate_resp::table::{CommandRow, Flags, Group, Property, public, tips};
use quorate_resp::{Args, Encoder};

use super::{Context, Family, Handler, Served};
use crate::cpu::introspection::cluster::Map;

pub(super) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[
    public("cluster|info").handler(&Handler(|cx, _| describe(cx, |map, out| out.verbatim(&map.info())))),
    public("cluster|keyslot").handler(&Handler(key_slot)),
    public("cluster|myid").handler(&Handler(|cx, _| describe(cx, |map, out| out.text(&map.own_id())))),
    public("cluster|nodes").handler(&Handler(nodes)),
    public("cluster|slots").handler(&Handler(slots)).properties(&[Property::ReportsSlots]),
    CommandRow::new("cluster|shards", 2, Group::Cluster)
        .flags(&[Flags::LOADING, Flags::STALE])
        .docs("7.0.0", "O(N) in nodes and groups", "Returns one shard per CPU, with its slot ranges and endpoints.")
        .tips(&[tips::NONDETERMINISTIC])
        .handler(&Handler(shards)),
];

fn key_slot(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    cx.reply(|out| out.count(u64::from(slot_of(&args[2]).0)));
    Ok(())
}

fn shards(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    let map = Map::of(cx.view());
    cx.reply(|out| map.write_shards(out));
    Ok(())
}

/// Replies with the map as the connection's listener shows it.
fn describe(cx: &mut Context<'_>, write: impl FnOnce(&Map, &mut Encoder<'_, Vec<u8>>)) -> Served {
    let scope = cx.scope();
    let map = Map::of(cx.view()).seen_from(scope);
    cx.reply(|out| write(&map, out));
    Ok(())
}

fn nodes(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    cx.record_topology_sent();
    describe(cx, |map, out| out.verbatim(&map.nodes_text()))
}

fn slots(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    cx.record_topology_sent();
    describe(cx, |map, out| map.write_slots(out))
}
