//! `CLUSTER SHARDS`.

use super::Family;
use crate::io::transport::ConnId;
use crate::protocol::resp::Args;
use crate::protocol::resp::table::{CommandSpec, Flags, Group, tips};
use crate::server::cpu::Cpu;
use crate::server::cpu::connections::resp::Step;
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

    fn serve(&self, cpu: &mut Cpu, conn: ConnId, _name: &str, _args: Args<'_>) -> Step {
        let map = cluster::Map::of(&cpu.front);
        cpu.front.reply_now(conn, |out| map.write_shards(out));
        Step::Handled
    }
}
