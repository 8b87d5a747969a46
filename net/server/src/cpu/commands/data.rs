//! The families of commands on replicated data.

pub(super) mod automata;
pub(super) mod cache;
pub(super) mod changes;
pub(super) mod collections;
pub(super) mod definitions;
#[cfg(test)]
pub(super) mod example;
pub(super) mod feed;
pub(super) mod inspection;
pub(super) mod keys;
pub(super) mod leases;
pub(super) mod listing;
pub(super) mod machines;
#[cfg(test)]
mod prefixes;
pub(super) mod requests;
pub(super) mod run;
pub(crate) mod scripts;
pub(super) mod waitlist;

use quorate_engine::Level;
use quorate_engine::machine::extension::Encoded;
use quorate_engine::slots::SlotRange;
use quorate_resp::Args;
use quorate_resp::plan::{Parts, Plan, PlanError};
use quorate_resp::render::Shape;
use quorate_resp::table::needs::{Check, Checked, Denial, Need, Right, only};

use super::{Context, Served};
use crate::cpu::connections::resp::finish::Finish;

fn plan_one(command: &Encoded, parts: &mut Parts) -> Result<Plan, PlanError> {
    parts.push_extension(command)?;
    Ok(Plan::Parts { level: Level::Commit, shape: Shape::Reply })
}

/// Executes a command in every partition. `build` gets the slots of each.
fn submit_to_partitions(
    cx: &mut Context<'_>,
    (finish, pattern): (Finish, &[u8]),
    build: impl Fn(SlotRange) -> Encoded,
) -> Served {
    let env = cx.env();
    let map = env.facts.placement.slots();
    let built: Vec<_> = env.facts.groups().map(|group| (group, build(map.slots_of(group)))).collect();
    let commands = built.iter().map(|(group, built)| (*group, map.slots_of(*group).first, built.command()));
    cx.submit(finish, pattern, &commands.collect::<Vec<_>>());
    Ok(())
}

/// Checks a subscription to changes of the keys in `args`.
fn check_watched(args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
    only(args.iter().skip(1).map(|key| Need::Key(key, Right::Read)), check)
}
