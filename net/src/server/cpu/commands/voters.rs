//! `CORE PROMOTE` and `CORE DEMOTE`: the voters of the consistent core.

use quorate_engine::control::voters::{VOTERS_MAX, VoterChange, VoterError};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::NodeId;

use super::{Context, Family, Served};
use crate::protocol::resp::render::Shape;
use crate::protocol::resp::table::{Argument, Categories, Flags, Group};
use crate::protocol::resp::{Args, CommandSpec};
use crate::server::cpu::connections::finish::Finish;

pub(super) struct Voters;

static SPECS: &[CommandSpec] = &[
    CommandSpec::named("core|promote", -3, Group::Quorate)
        .flags(&[Flags::ADMIN])
        .category(Categories::QUORATE)
        .docs("0.3.0", "O(N) for N groups", "Makes nodes voters of the consistent core.")
        .args(&[Argument::integer("node").multiple()]),
    CommandSpec::named("core|demote", 3, Group::Quorate)
        .flags(&[Flags::ADMIN])
        .category(Categories::QUORATE)
        .docs("0.3.0", "O(N) for N groups", "Takes a voter out of the consistent core; it keeps its groups.")
        .args(&[Argument::integer("node")]),
];

impl Family for Voters {
    fn specs(&self) -> &'static [CommandSpec] {
        SPECS
    }

    fn serve(&self, cx: &mut Context<'_>, name: &str, args: Args<'_>) -> Served {
        cx.env().check_started()?;
        let id = |text: &[u8]| str::from_utf8(text).ok()?.parse().ok().map(NodeId);
        let nodes: Option<Vec<NodeId>> = args.iter().skip(2).map(id).collect();
        let change = match nodes.ok_or("ERR invalid node id; `quorate status` lists the nodes")? {
            _ if cx.env().shared.feature_version() < FeatureVersion::V3 => return Err(VoterError::NeedsUpgrade.into()),
            nodes if nodes.len() > VOTERS_MAX => return Err(VoterError::TooMany(nodes.len()).into()),
            nodes if name == "core|promote" => VoterChange::Promote(nodes),
            nodes => VoterChange::Demote(nodes[0]),
        };
        cx.submit_to_core(Finish::Render(Shape::Reply), vec![change.operation()]);
        Ok(())
    }
}
