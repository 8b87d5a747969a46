//! `MACHINE.*` and `MACHINE`: the application's [state machines](quorate_engine::machine::custom).

use quorate_engine::control::state::MachineStatus;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::custom::{Call, InstanceCounts, Maintenance};
use serde_json::{Value, json};

use crate::protocol::resp::Args;
use crate::protocol::resp::plan::{Parts, Plan, PlanError, Planner, Request};
use crate::protocol::resp::render::Shape;
use crate::protocol::resp::table::{Argument, CommandSpec, Flags, Group, KeyFlags};
use crate::server::access::Denial;
use crate::server::access::needs::{Check, Need, Right};
use crate::server::cpu::commands::{Checked, Context, Family, LogArgs, Served, row, text};
use crate::server::cpu::connections::finish::Finish;
use crate::server::cpu::subscriptions::core_events::write_value;
use crate::server::metrics::{Page, Scrape, whole};

pub(crate) struct Machines;

const SINCE: &str = "0.3.0";
const NAME: Argument = Argument::string("machine");
const KEY: &[Argument] = &[Argument::key("key")];
const CALL: &[Argument] = &[Argument::key("key"), NAME, Argument::string("input")];
const READS: &[KeyFlags] = &[KeyFlags::RO, KeyFlags::ACCESS];
const UPDATES: &[KeyFlags] = &[KeyFlags::RW, KeyFlags::UPDATE];

static SPECS: &[CommandSpec] = &[
    row("machine.call", 4, &[Flags::WRITE, Flags::DENYOOM])
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs(SINCE, "Depends on the machine.", "Applies an input to an instance of the application's state machine.")
        .args(CALL),
    row("machine.query", 4, &[Flags::READONLY])
        .one_key(READS)
        .docs(SINCE, "Depends on the machine.", "Queries an instance; returns nil if there is none.")
        .args(CALL),
    row("machine.info", 2, &[Flags::READONLY])
        .one_key(READS)
        .docs(SINCE, "O(1)", "Returns an instance's machine, version, state, memory and timers.")
        .args(KEY),
    row("machine.dump", 2, &[Flags::READONLY])
        .one_key(READS)
        .docs(SINCE, "O(N) in the snapshot", "Returns an instance's snapshot, even if it is frozen.")
        .args(KEY),
    row("machine.del", 2, &[Flags::WRITE])
        .one_key(&[KeyFlags::RM, KeyFlags::DELETE])
        .docs(SINCE, "O(N) in the instance", "Deletes an instance and its timers.")
        .args(KEY),
    row("machine.freeze", 2, &[Flags::WRITE])
        .one_key(UPDATES)
        .docs(SINCE, "O(1)", "Makes an instance refuse inputs and queries, and holds its timers.")
        .args(KEY),
    row("machine.resume", 2, &[Flags::WRITE])
        .one_key(UPDATES)
        .docs(SINCE, "O(N) in the snapshot", "Continues a frozen instance from its current state.")
        .args(KEY),
    CommandSpec::named("machine", -2, Group::Quorate).docs(
        SINCE,
        "Depends on subcommand.",
        "A container for commands on the application's state machines.",
    ),
    row("machine|status", 2, &[Flags::LOADING, Flags::STALE]).docs(
        SINCE,
        "O(N) for N nodes",
        "Returns each machine's active version, and the versions that each node has.",
    ),
    row("machine|activate", -3, &[Flags::ADMIN])
        .docs(SINCE, "O(N) for N nodes", "Raises a machine's active version for good, by default to the newest.")
        .args(&[NAME, Argument::integer("version").optional()]),
    row("machine|retire", 3, &[Flags::ADMIN])
        .docs(SINCE, "O(1)", "Makes a machine refuse calls, so that nodes may run without it.")
        .args(&[NAME]),
    CommandSpec::named("machine|help", 2, Group::Quorate).flags(&[Flags::LOADING, Flags::STALE]).docs(
        SINCE,
        "O(1)",
        "Lists the subcommands.",
    ),
];

impl Family for Machines {
    fn specs(&self) -> &'static [CommandSpec] {
        SPECS
    }

    /// A version decides on the instances under any key.
    fn needs(&self, name: &str, _args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
        match name {
            "machine|activate" | "machine|retire" => check(Need::Prefix(b"", Right::Write)).map(|()| Checked::Fully),
            _ => Ok(Checked::Partly),
        }
    }

    fn planner(&self, name: &str) -> Option<Planner> {
        Some(match name {
            "machine.call" => |request, parts| call(Call::new, request, parts),
            "machine.query" => |request, parts| call(Call::query, request, parts),
            "machine.info" => |request, parts| super::plan_one(&Maintenance::Info.encode(request.key()), parts),
            "machine.dump" => |request, parts| super::plan_one(&Maintenance::Dump.encode(request.key()), parts),
            "machine.del" => |request, parts| super::plan_one(&Maintenance::Delete.encode(request.key()), parts),
            "machine.freeze" => |request, parts| super::plan_one(&Maintenance::Freeze.encode(request.key()), parts),
            "machine.resume" => |request, parts| super::plan_one(&Maintenance::Resume.encode(request.key()), parts),
            _ => return None,
        })
    }

    fn serve(&self, cx: &mut Context<'_>, name: &str, args: Args<'_>) -> Served {
        let env = cx.env();
        let status = env.shared.exchange.machines.status();
        let status = status.ok_or_else(|| PlanError::below_version(FeatureVersion::V3, env.own.is_none()))?;
        let operation = match (name, args.len()) {
            ("machine|status", _) => {
                cx.reply(|out| write_value(&describe(&status), out));
                return Ok(());
            }
            ("machine|retire", _) => status.retire(machine_name(&args[2])?)?,
            (_, 3) => status.activate(machine_name(&args[2])?, None)?,
            (_, 4) if let Some(version) = str::from_utf8(&args[3]).ok().and_then(|text| text.parse().ok()) => {
                status.activate(machine_name(&args[2])?, Some(version))?
            }
            _ => return Err("ERR syntax error; use MACHINE ACTIVATE machine [version]".into()),
        };
        cx.submit_to_core(Finish::Render(Shape::Done), vec![operation]);
        Ok(())
    }

    fn metrics(&self, scrape: &Scrape<'_>, page: &mut Page) {
        let mut counts = InstanceCounts::default();
        scrape.census.iter().flatten().for_each(|census| counts.add(&census.instances));
        let running = counts.running.iter().map(|((machine, version), count)| {
            (vec![("machine", (*machine).to_owned()), ("version", version.to_string())], whole(*count as u64))
        });
        page.gauge("machine_instances", "Running instances of the application's state machines held here", running);
        page.one("machine_instances_frozen", "Frozen instances held here", whole(counts.frozen as u64));
        let help = "Instances held here whose machine or version this program lacks";
        page.one("machine_instances_dormant", help, whole(counts.dormant as u64));
    }

    fn log_args<'a>(&self, command: &Command<'a>) -> Option<LogArgs<'a>> {
        if let Some((machine, input)) = Call::arguments_of(command) {
            return Some(vec![text("MACHINE.CALL"), command.key.into(), machine.into(), input.into()]);
        }
        let name = match Maintenance::of(command)? {
            Maintenance::Delete => "MACHINE.DEL",
            Maintenance::Freeze => "MACHINE.FREEZE",
            Maintenance::Resume => "MACHINE.RESUME",
            _ => return None,
        };
        Some(vec![text(name), command.key.into()])
    }
}

fn call<'a>(
    new: fn(&'a [u8], &'a str, &'a [u8]) -> Call<'a>,
    request: &Request<'a>,
    parts: &mut Parts,
) -> Result<Plan, PlanError> {
    super::plan_one(&new(request.key(), machine_name(request.arg(2))?, request.arg(3)).encode(), parts)
}

fn machine_name(name: &[u8]) -> Result<&str, PlanError> {
    let fault = "invalid machine name; MACHINE STATUS lists the machines";
    str::from_utf8(name).ok().filter(|name| Call::is_valid_name(name)).ok_or(PlanError::Terms { fault })
}

/// Returns a map by machine.
fn describe(status: &MachineStatus) -> Value {
    let declared = status.nodes.values().flat_map(|declaration| declaration.keys());
    let machines = status.activations.keys().chain(declared).map(|name| {
        let active = status.activations.get(name);
        let state = active.map_or("inactive", |active| if active.is_retired { "retired" } else { "active" });
        let nodes = status.nodes.iter().map(|(node, declaration)| (node.to_string(), json!(declaration.get(name))));
        let nodes = Value::Object(nodes.collect());
        (name.clone(), json!({ "state": state, "version": active.map(|active| active.version), "nodes": nodes }))
    });
    Value::Object(machines.collect())
}
