//! `UPGRADE STATUS` and `UPGRADE FINALIZE`: the cluster's feature version.

use quorate_engine::control::upgrade::UpgradeStatus;
use quorate_engine::feature::FeatureVersion;
use serde_json::json;

use super::{Context, Family, Served};
use crate::protocol::resp::Args;
use crate::protocol::resp::render::Shape;
use crate::protocol::resp::table::{Argument, Categories, CommandSpec, Flags, Group};
use crate::server::cpu::connections::finish::Finish;
use crate::server::cpu::subscriptions::core_events::write_value;

pub(super) struct Upgrade;

static SPECS: &[CommandSpec] = &[
    CommandSpec::named("upgrade", -2, Group::Quorate).docs(
        "0.2.0",
        "Depends on subcommand.",
        "A container for rolling upgrade commands.",
    ),
    CommandSpec::named("upgrade|status", -2, Group::Quorate)
        .flags(&[Flags::LOADING, Flags::STALE])
        .category(Categories::QUORATE)
        .docs("0.2.0", "O(N) for N nodes", "Returns the cluster's feature version and the version each node supports.")
        .args(&[Argument::word("json", "JSON").optional()]),
    CommandSpec::named("upgrade|finalize", 2, Group::Quorate)
        .flags(&[Flags::ADMIN])
        .category(Categories::QUORATE)
        .docs(
            "0.2.0",
            "O(N) for N nodes",
            "Starts raising the feature version for good; returns 0 if there is nothing to start.",
        ),
    CommandSpec::named("upgrade|help", 2, Group::Quorate).flags(&[Flags::LOADING, Flags::STALE]).docs(
        "0.2.0",
        "O(1)",
        "Lists the subcommands.",
    ),
];

impl Family for Upgrade {
    fn specs(&self) -> &'static [CommandSpec] {
        SPECS
    }

    fn serve(&self, cx: &mut Context<'_>, name: &str, args: Args<'_>) -> Served {
        let status = cx.env().shared.upgrade.status().ok_or(
            "UNAVAILABLE no upgraded core node has reported the feature version; start or upgrade the core nodes",
        )?;
        match args.len() {
            _ if name == "upgrade|finalize" => finalize(cx, &status),
            2 => cx.reply(|out| write_value(&json!(status), out)),
            3 if args[2].eq_ignore_ascii_case(b"json") => cx.reply(|out| out.text(&json!(status).to_string())),
            _ => return Err("ERR syntax error; use UPGRADE STATUS [JSON]".into()),
        }
        Ok(())
    }
}

fn finalize(cx: &mut Context<'_>, status: &UpgradeStatus) {
    match status.request() {
        Ok(_) if status.target >= FeatureVersion::LATEST => cx.reply(|out| out.integer(0)),
        Ok(operation) => {
            cx.submit_to_core(Finish::Render(Shape::Reply), vec![operation]);
        }
        Err(outdated) => {
            let nodes: Vec<String> = outdated.iter().map(|node| format!("node {node}")).collect();
            let text = format!(
                "ERR feature version {} is not supported by {}; restart each with the new release, then finalize again",
                FeatureVersion::LATEST,
                nodes.join(", ")
            );
            cx.reply(|out| out.error(&text));
        }
    }
}
