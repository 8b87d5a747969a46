//! `CORE PROMOTE` and `CORE DEMOTE`: the voters of the consistent core.

use quorate_engine::control::voters::{VOTERS_MAX, VoterChange, VoterError};
use quorate_engine::ids::NodeId;
use quorate_resp::Args;
use quorate_resp::render::Shape;
use quorate_resp::table::{Argument, Categories, CommandRow, Flags, Group};

use super::{Context, Family, Handler, Served, parse};
use crate::cpu::connections::resp::finish::Finish;

pub(super) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[
    CommandRow::new("core|promote", -3, Group::Quorate)
        .flags(&[Flags::ADMIN])
        .category(Categories::QUORATE)
        .docs("0.1.0", "O(N) for N groups", "Makes nodes voters of the consistent core.")
        .args(&[Argument::integer("node").multiple()])
        .handler(&Handler(|cx, args| change(cx, args, VoterChange::Promote))),
    CommandRow::new("core|demote", 3, Group::Quorate)
        .flags(&[Flags::ADMIN])
        .category(Categories::QUORATE)
        .docs("0.1.0", "O(N) for N groups", "Takes a voter out of the consistent core; it keeps its groups.")
        .args(&[Argument::integer("node")])
        .handler(&Handler(|cx, args| change(cx, args, |nodes| VoterChange::Demote(nodes[0])))),
];

fn change(cx: &mut Context<'_>, args: Args<'_>, of: fn(Vec<NodeId>) -> VoterChange) -> Served {
    cx.env().check_started()?;
    let nodes: Option<Vec<NodeId>> = args.iter().skip(2).map(|id| parse(id).map(NodeId)).collect();
    let change = match nodes.ok_or("ERR invalid node id; `quorate status` lists the nodes")? {
        nodes if nodes.len() > VOTERS_MAX => return Err(VoterError::TooMany(nodes.len()).into()),
        nodes => of(nodes),
    };
    cx.submit_to_core(Finish::Render(Shape::Reply), vec![change.operation()]);
    Ok(())
}
