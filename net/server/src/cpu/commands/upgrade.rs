//! `UPGRADE STATUS` and `UPGRADE FINALIZE`: the cluster's feature version.

use quorate_engine::control::upgrade::UpgradeStatus;
use quorate_engine::feature::FeatureVersion;
use quorate_resp::Args;
use quorate_resp::render::Shape;
use quorate_resp::table::{Argument, Categories, CommandRow, Flags, Group};
use serde_json::json;

use super::{Context, Family, Handler, Served, container, help};
use crate::cpu::connections::resp::finish::Finish;
use crate::cpu::subscriptions::core_events::write_value;

pub(super) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[
    container("upgrade", "0.1.0", "A container for rolling upgrade commands."),
    CommandRow::new("upgrade|status", -2, Group::Quorate)
        .flags(&[Flags::LOADING, Flags::STALE])
        .category(Categories::QUORATE)
        .docs("0.1.0", "O(N) for N nodes", "Returns the cluster's feature version and the version each node supports.")
        .args(&[Argument::word("json", "JSON").optional()])
        .handler(&Handler(status)),
    CommandRow::new("upgrade|finalize", 2, Group::Quorate)
        .flags(&[Flags::ADMIN])
        .category(Categories::QUORATE)
        .docs(
            "0.1.0",
            "O(N) for N nodes",
            "Starts raising the feature version for good; returns 0 if there is nothing to start.",
        )
        .handler(&Handler(finalize)),
    help("upgrade|help", "0.1.0"),
];

fn current(cx: &Context<'_>) -> Result<UpgradeStatus, &'static str> {
    cx.env()
        .shared
        .upgrade
        .status()
        .ok_or("UNAVAILABLE no core node has reported the feature version; start the core nodes")
}

fn status(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let status = current(cx)?;
    match args.len() {
        2 => cx.reply(|out| write_value(&json!(status), out)),
        3 if args[2].eq_ignore_ascii_case(b"json") => cx.reply(|out| out.text(&json!(status).to_string())),
        _ => return Err("ERR syntax error; use UPGRADE STATUS [JSON]".into()),
    }
    Ok(())
}

fn finalize(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    let status = current(cx)?;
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
    Ok(())
}
