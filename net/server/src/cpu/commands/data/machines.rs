//! `MACHINE.*` and `MACHINE`: the application's [state machines](quorate_engine::machine::custom).

use std::sync::Arc;

use quorate_engine::control::state::MachineStatus;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::custom::journal::{self, Switch};
use quorate_engine::machine::custom::{Call, InstanceCounts, Maintenance, SnapshotPart};
use quorate_engine::slots::slot_of;
use quorate_resp::Args;
use quorate_resp::plan::{Parts, Plan, PlanError, Request};
use quorate_resp::render::Shape;
use quorate_resp::table::needs::{WRITE_ALL, only};
use quorate_resp::table::{Argument, CommandRow, Flags, KeyFlags};
use serde_json::{Value, json};

use crate::cpu::commands::{Context, Family, Handler, LogArgs, Served, container, help, parse, row, text};
use crate::cpu::connections::resp::finish::Finish;
use crate::cpu::subscriptions::core_events::write_value;
use crate::metrics::{Page, Scrape, whole};

pub(crate) static FAMILY: Family = Family { metrics: add_metrics, log_args: show, ..Family::of(ROWS) };

const SINCE: &str = "0.1.0";
const NAME: Argument = Argument::string("machine");
const KEY: &[Argument] = &[Argument::key("key")];
const CALL: &[Argument] = &[Argument::key("key"), NAME, Argument::string("input")];
const PART: Argument = Argument::block("part", RANGE).token("PART").optional();
const RANGE: &[Argument] = &[Argument::integer("offset"), Argument::integer("total")];
const LENGTH: &[Argument] = &[Argument::integer("count").token("MAXLEN"), Argument::word("off", "OFF")];
const FORMS: &[Argument] = &[Argument::word("replay", "REPLAY"), Argument::integer("cursor").token("PART")];
const READS: &[KeyFlags] = &[KeyFlags::RO, KeyFlags::ACCESS];
const UPDATES: &[KeyFlags] = &[KeyFlags::RW, KeyFlags::UPDATE];

static ROWS: &[CommandRow] = &[
    row("machine.call", 4, &[Flags::WRITE, Flags::DENYOOM])
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs(SINCE, "Depends on the machine.", "Applies an input to an instance of the application's state machine.")
        .args(CALL)
        .planner(|request, parts| call(Call::new, request, parts)),
    row("machine.query", -4, &[Flags::READONLY])
        .one_key(READS)
        .docs(
            SINCE,
            "Depends on the machine.",
            "Queries an instance; returns nil if there is none. POSITIONS adds the position of each output stream.",
        )
        .args(&[Argument::key("key"), NAME, Argument::string("input"), Argument::word("positions", "POSITIONS").optional()])
        .planner(query),
    row("machine.info", 2, &[Flags::READONLY])
        .one_key(READS)
        .docs(SINCE, "O(1)", "Returns an instance's machine, version, state, memory and timers.")
        .args(KEY)
        .planner(|request, parts| super::plan_one(&Maintenance::Info.encode(request.key()), parts)),
    row("machine.dump", -2, &[Flags::READONLY])
        .one_key(READS)
        .docs(
            SINCE,
            "O(N) in the snapshot",
            "Returns an instance's snapshot, even if it is frozen. REPLAY returns the dump that a replay starts from, and \
             PART the next cursor and a part of it.",
        )
        .args(&[Argument::key("key"), Argument::one_of("form", FORMS).optional()])
        .planner(dump),
    row("machine.journal", -4, &[Flags::WRITE])
        .key_range(1, 1, &[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .later_keys(UPDATES)
        .docs(SINCE, "O(1)", "Starts or stops recording an instance's inputs in a stream of its slot.")
        .args(&[Argument::key("key"), Argument::second_key("stream"), Argument::one_of("length", LENGTH)])
        .planner(switch_journal),
    row("machine.load", -3, &[Flags::WRITE, Flags::DENYOOM])
        .one_key(UPDATES)
        .docs(SINCE, "O(N) in the snapshot", "Replaces a frozen instance's state with a snapshot, whole or in parts.")
        .args(&[Argument::key("key"), PART, Argument::string("snapshot")])
        .planner(load),
    row("machine.del", 2, &[Flags::WRITE])
        .one_key(&[KeyFlags::RM, KeyFlags::DELETE])
        .docs(SINCE, "O(N) in the instance", "Deletes an instance and its timers.")
        .args(KEY)
        .planner(|request, parts| super::plan_one(&Maintenance::Delete.encode(request.key()), parts)),
    row("machine.freeze", 2, &[Flags::WRITE])
        .one_key(UPDATES)
        .docs(SINCE, "O(1)", "Makes an instance refuse inputs and queries, and holds its timers.")
        .args(KEY)
        .planner(|request, parts| super::plan_one(&Maintenance::Freeze.encode(request.key()), parts)),
    row("machine.resume", 2, &[Flags::WRITE])
        .one_key(UPDATES)
        .docs(SINCE, "O(N) in the snapshot", "Continues a frozen instance from its current state.")
        .args(KEY)
        .planner(|request, parts| super::plan_one(&Maintenance::Resume.encode(request.key()), parts)),
    container("machine", SINCE, "A container for commands on the application's state machines."),
    row("machine|status", 2, &[Flags::LOADING, Flags::STALE])
        .docs(SINCE, "O(N) for N nodes", "Returns each machine's active version, and the versions that each node has.")
        .handler(&Handler(status)),
    // A version decides on the instances under any key.
    row("machine|activate", -3, &[Flags::ADMIN])
        .docs(SINCE, "O(N) for N nodes", "Raises a machine's active version for good, by default to the newest.")
        .args(&[NAME, Argument::integer("version").optional()])
        .handler(&Handler(activate))
        .needs(|_, check| only([WRITE_ALL], check)),
    row("machine|retire", 3, &[Flags::ADMIN])
        .docs(SINCE, "O(1)", "Makes a machine refuse calls, so that nodes may run without it.")
        .args(&[NAME])
        .handler(&Handler(retire))
        .needs(|_, check| only([WRITE_ALL], check)),
    help("machine|help", SINCE),
];

fn current(cx: &Context<'_>) -> Result<Arc<MachineStatus>, PlanError> {
    cx.env().shared.exchange.machines.read(Clone::clone).ok_or(PlanError::Starting)
}

fn status(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    let status = current(cx)?;
    cx.reply(|out| write_value(&describe(&status), out));
    Ok(())
}

fn activate(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let status = current(cx)?;
    let version = match args.len() {
        3 => None,
        4 if let Some(version) = parse(&args[3]) => Some(version),
        _ => return Err("ERR syntax error; use MACHINE ACTIVATE machine [version]".into()),
    };
    let operation = status.activate(machine_name(&args[2])?, version)?;
    cx.submit_to_core(Finish::Render(Shape::Done), vec![operation]);
    Ok(())
}

fn retire(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let operation = current(cx)?.retire(machine_name(&args[2])?)?;
    cx.submit_to_core(Finish::Render(Shape::Done), vec![operation]);
    Ok(())
}

fn add_metrics(scrape: &Scrape<'_>, page: &mut Page) {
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

fn show<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    if let Some((machine, input)) = Call::arguments_of(command) {
        return Some(vec![text("MACHINE.CALL"), command.key.into(), machine.into(), input.into()]);
    }
    if let Some(SnapshotPart { offset, total, bytes }) = SnapshotPart::of(command) {
        let [offset, total] = [offset, total].map(|number| number.to_string().into_bytes());
        let (name, key) = (text("MACHINE.LOAD"), command.key.into());
        return Some(vec![name, key, text("PART"), offset.into(), total.into(), bytes.into()]);
    }
    if let Some(Switch { stream, length_max }) = Switch::of(command) {
        let (name, key) = (text("MACHINE.JOURNAL"), command.key.into());
        return Some(match length_max {
            0 => vec![name, key, stream.into(), text("OFF")],
            _ => vec![name, key, stream.into(), text("MAXLEN"), length_max.to_string().into_bytes().into()],
        });
    }
    let name = match Maintenance::of(command)? {
        Maintenance::Delete => "MACHINE.DEL",
        Maintenance::Freeze => "MACHINE.FREEZE",
        Maintenance::Resume => "MACHINE.RESUME",
        _ => return None,
    };
    Some(vec![text(name), command.key.into()])
}

fn call<'a>(
    new: fn(&'a [u8], &'a str, &'a [u8]) -> Call<'a>,
    request: &Request<'a>,
    parts: &mut Parts,
) -> Result<Plan, PlanError> {
    let plan = super::plan_one(&new(request.key(), machine_name(request.arg(2))?, request.arg(3)).encode(), parts)?;
    parts.attribute_to_user();
    Ok(plan)
}

fn query(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    match request.args.len() {
        4 => call(Call::query, request, parts),
        5 if request.arg(4).eq_ignore_ascii_case(b"POSITIONS") => {
            call(|key, machine, input| Call::query(key, machine, input).with_positions(), request, parts)
        }
        _ => Err(PlanError::Terms { fault: "syntax error; use MACHINE.QUERY key machine input [POSITIONS]" }),
    }
}

fn load(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let bytes = request.arg(request.args.len() - 1);
    let range = match request.args.len() {
        3 => Some((0, bytes.len() as u64)),
        6 if request.arg(2).eq_ignore_ascii_case(b"PART") => parse(request.arg(3)).zip(parse(request.arg(4))),
        _ => None,
    };
    let fault = "syntax error; use MACHINE.LOAD key [PART offset total] snapshot";
    let (offset, total) = range.ok_or(PlanError::Terms { fault })?;
    super::plan_one(&SnapshotPart { offset, total, bytes }.encode(request.key()), parts)
}

fn dump(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    match request.args.len() {
        2 => super::plan_one(&Maintenance::Dump.encode(request.key()), parts),
        3 if request.arg(2).eq_ignore_ascii_case(b"REPLAY") => super::plan_one(&journal::dump(request.key()), parts),
        4 if request.arg(2).eq_ignore_ascii_case(b"PART")
            && let Some(cursor) = parse(request.arg(3)) =>
        {
            super::plan_one(&journal::dump_part(request.key(), cursor), parts)
        }
        _ => Err(PlanError::Syntax),
    }
}

fn switch_journal(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let length_max = match request.args.len() {
        4 if request.arg(3).eq_ignore_ascii_case(b"OFF") => Some(0),
        5 if request.arg(3).eq_ignore_ascii_case(b"MAXLEN") => parse::<u64>(request.arg(4)).filter(|count| *count > 0),
        _ => None,
    };
    let fault = "syntax error; after the stream, give MAXLEN and a positive count, or OFF";
    let (stream, length_max) = (request.arg(2), length_max.ok_or(PlanError::Terms { fault })?);
    if slot_of(stream) != slot_of(request.key()) {
        return Err(PlanError::CrossSlot);
    } else if stream.len() > journal::STREAM_BYTES_MAX {
        return Err(PlanError::Terms { fault: "the key of a journal may have at most 1024 bytes" });
    }
    super::plan_one(&Switch { stream, length_max }.encode(request.key()), parts)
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
