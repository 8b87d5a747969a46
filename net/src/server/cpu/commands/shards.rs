//! `CLUSTER SHARDS`.

use super::{Context, Family, Served};
use crate::protocol::resp::Args;
use crate::protocol::resp::table::{CommandSpec, Flags, Group, tips};
use crate::server::cpu::introspection::cluster;

pub(super) struct Shards;

static SPECS: &[CommandSpec] = &[CommandSpec::named("cluster|shards", 2, Group::Cluster)
    .flags(&[Flags::LOADING, Flags::STALE])
    .docs("7.0.0", "O(N) in nodes and groups", "Returns one shard per CPU, with its slot ranges and endpoints.")
    .tips(&[tips::NONDETERMINISTIC])];

impl Family for Shards {
    fn specs(&self) -> &'static [CommandSpec] {
        SPECS
    }

    fn serve(&self, cx: &mut Context<'_>, _name: &str, _args: Args<'_>) -> Served {
        let map = cluster::Map::of(cx.view());
        cx.reply(|out| map.write_shards(out));
        Ok(())
    }
}
