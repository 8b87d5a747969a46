//! `PARTITION`: where groups are, how busy they are, and moving, splitting and merging them.

use quorate_engine::control::balance::{Decision, Order, Query, Reshape, Transfer};
use quorate_engine::control::journal::Recorded;
use quorate_engine::control::operation::Operation;
use quorate_engine::ids::{GroupId, NodeId, Slot};
use quorate_engine::machine::answer::Answer;
use quorate_engine::partition::GROUPS_MAX;
use quorate_engine::slots::slot_of;
use quorate_resp::render::Shape;
use quorate_resp::table::{Argument, CommandRow, Flags};
use quorate_resp::{Args, Encoder};
use serde_json::{Value, json};

use super::{Context, Family, Handler, Served, container, help, parse, row};
use crate::cpu::connections::resp::finish::Finish;
use crate::cpu::introspection::CpuView;
use crate::cpu::subscriptions::core_events::{flat, write_value};

pub(super) static FAMILY: Family = Family::of(ROWS);

const DECISIONS_SHOWN_MAX: usize = 100;

static ROWS: &[CommandRow] = &[
    container("partition", "0.1.0", "A container for placement and rebalancing commands."),
    row("partition|map", -2, LOCAL)
        .docs("0.1.0", "O(N) in the groups", "Returns the slots, leader, members and learners of every group.")
        .args(&[JSON])
        .handler(&Handler(map)),
    row("partition|of", -3, LOCAL)
        .docs("0.1.0", "O(1)", "Returns the slot of a key, and the group that holds it.")
        .args(&[Argument::string("key"), JSON])
        .handler(&Handler(locate)),
    row("partition|load", -2, LOCAL)
        .docs("0.1.0", "O(N) in the CPUs", "Returns the busy time and memory of every CPU, with its busiest groups.")
        .args(&[JSON])
        .handler(&Handler(|cx, args| query(cx, Query::Load, args))),
    row("partition|plan", -2, LOCAL)
        .docs(
            "0.1.0",
            "O(N) in the groups",
            "Returns the moves, splits and merges in progress, and the moves that are left.",
        )
        .args(&[JSON])
        .handler(&Handler(|cx, args| query(cx, Query::Plan, args))),
    row("partition|explain", -2, LOCAL)
        .docs("0.1.0", "O(N) in the events", "Returns the last 100 rebalancing decisions with their reasons.")
        .args(&[JSON])
        .handler(&Handler(|cx, args| report(cx, &decisions(cx.view()), args.skip(2)))),
    row("partition|move", -4, &[Flags::ADMIN])
        .docs("0.1.0", "O(1)", "Starts moving a group's leader or one replica and pins the group; AUTO unpins it.")
        .args(&[Argument::integer("group"), Argument::one_of("target", TARGETS)])
        .handler(&Handler(|cx, args| order(cx, parse_move(cx.view(), args)?))),
    row("partition|split", -3, &[Flags::ADMIN])
        .docs("0.1.0", "O(N) in the group's keys", "Starts replacing a group by several, by default by its two halves.")
        .args(&[Argument::integer("group"), Argument::one_of("parts", PARTS).optional()])
        .handler(&Handler(|cx, args| order(cx, Order::Reshape(parse_split(cx.view(), args)?)))),
    row("partition|merge", 4, &[Flags::ADMIN])
        .docs(
            "0.1.0",
            "O(N) in the deadlines and records",
            "Starts replacing two neighboring groups by one, on the nodes of the first.",
        )
        .args(&[Argument::integer("first"), Argument::integer("second")])
        .handler(&Handler(merge)),
    row("partition|pause", 2, &[Flags::ADMIN])
        .docs("0.1.0", "O(1)", "Stops automatic moves; those in progress finish.")
        .handler(&Handler(|cx, _| order(cx, Order::Pause(true)))),
    row("partition|resume", 2, &[Flags::ADMIN])
        .docs("0.1.0", "O(1)", "Resumes automatic moves.")
        .handler(&Handler(|cx, _| order(cx, Order::Pause(false)))),
    help("partition|help", "0.1.0"),
];

const LOCAL: &[Flags] = &[Flags::LOADING, Flags::STALE];
const JSON: Argument = Argument::word("json", "JSON").optional();
const TARGETS: &[Argument] = &[
    Argument::integer("node").token("LEADER"),
    Argument::block("replica", &[Argument::integer("source").token("FROM"), Argument::integer("target").token("TO")]),
    Argument::word("auto", "AUTO"),
];

const PARTS: &[Argument] =
    &[Argument::integer("count").token("INTO"), Argument::integer("slot").token("AT").multiple()];

/// How a report is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Maps,
    Json,
}

fn map(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let groups = cx.table().groups().map(|group| describe(cx.view(), group)).collect();
    report(cx, &groups, args.skip(2))
}

fn locate(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let slot = slot_of(&args[2]);
    let mut group = describe(cx.view(), cx.table().group_of(slot));
    group["slot"] = slot.0.into();
    report(cx, &group, args.skip(3))
}

fn merge(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let (first, second) = (cx.view().group_named(&args[2])?, cx.view().group_named(&args[3])?);
    order(cx, Order::Reshape(Reshape::Merge { first, second }))
}

/// Replies with what this node knows.
fn report(cx: &mut Context<'_>, value: &Value, options: Args<'_>) -> Served {
    let format = Format::read(options)?;
    cx.reply(|out| format.write(value, out));
    Ok(())
}

/// Replies with what the balancer knows.
fn query(cx: &mut Context<'_>, query: Query, args: Args<'_>) -> Served {
    submit(cx, Format::read(args.skip(2))?.finish(), query.operation())
}

fn order(cx: &mut Context<'_>, order: Order) -> Served {
    submit(cx, Finish::Render(Shape::Reply), order.operation())
}

fn submit(cx: &mut Context<'_>, finish: Finish, operation: Operation) -> Served {
    cx.env().check_started()?;
    cx.submit_to_core(finish, vec![operation]);
    Ok(())
}

fn parse_move(cpu: CpuView<'_>, args: Args<'_>) -> Result<Order, String> {
    let group = cpu.group_named(&args[2])?;
    let is = |at: usize, word: &[u8]| args[at].eq_ignore_ascii_case(word);
    let node = |at: usize| parse(&args[at]).map(NodeId).ok_or("ERR invalid node id; `quorate status` lists the nodes");
    match args.len() {
        4 if is(3, b"auto") => Ok(Order::Unpin(vec![group])),
        5 if is(3, b"leader") => Ok(Order::MoveLeader(group, node(4)?)),
        7 if is(3, b"from") && is(5, b"to") => Ok(Order::MoveReplica(group, Transfer { from: node(4)?, to: node(6)? })),
        _ => Err(String::from("ERR syntax error; use PARTITION MOVE group LEADER node, FROM node TO node, or AUTO")),
    }
}

fn parse_split(cpu: CpuView<'_>, args: Args<'_>) -> Result<Reshape, String> {
    let group = cpu.group_named(&args[2])?;
    let number = parse::<u16>;
    let equal_parts = |count: u16| {
        let slots = cpu.table().slots_around(group);
        (1..usize::from(count)).filter_map(|part| slots.slots().nth(part * slots.len() / usize::from(count))).collect()
    };
    let at = match (args.get(3).map(<[u8]>::to_ascii_lowercase).as_deref(), args.len()) {
        (None, _) => equal_parts(2),
        (Some(b"into"), 5) => {
            let count = number(&args[4]).filter(|count| (2..=GROUPS_MAX).contains(&usize::from(*count)));
            equal_parts(count.ok_or_else(|| format!("ERR invalid count; use 2 to {GROUPS_MAX}"))?)
        }
        (Some(b"at"), 5..) => {
            let slots = args.iter().skip(4).take(GROUPS_MAX).map(|text| number(text).map(Slot));
            slots.collect::<Option<_>>().ok_or("ERR invalid slot; PARTITION MAP lists the slots of each group")?
        }
        _ => return Err(String::from("ERR syntax error; use PARTITION SPLIT group [INTO count | AT slot [slot ...]]")),
    };
    Ok(Reshape::Split { group, at, leaders: Vec::new() })
}

/// Describes a group as this CPU last heard of it.
fn describe(cpu: CpuView<'_>, group: GroupId) -> Value {
    let (slots, update) = (cpu.table().slots_around(group), cpu.table().config_update(group));
    let members: Vec<NodeId> =
        update.iter().flat_map(|update| &update.active.members).map(|member| member.node).collect();
    let learners: Vec<NodeId> = update.iter().flat_map(|update| &update.learners).map(|learner| learner.node).collect();
    json!({
        "group": group,
        "partition": cpu.table().first_group(group),
        "slots": [slots.first.0, slots.last.0],
        "epoch": update.map(|update| update.active.epoch),
        "leader": update.map(|update| update.active.leader),
        "members": members,
        "learners": learners,
    })
}

fn decisions(cpu: CpuView<'_>) -> Value {
    let journal = cpu.env.shared.exchange.journal();
    let events: Vec<&Recorded> = journal.from(1).collect();
    let newest = events.into_iter().rev().filter(|recorded| Decision::of(&recorded.event).is_some());
    let mut decisions: Vec<Value> = newest.take(DECISIONS_SHOWN_MAX).map(flat).collect();
    decisions.reverse();
    decisions.into()
}

impl Format {
    fn read(options: Args<'_>) -> Result<Self, &'static str> {
        match options.len() {
            0 => Ok(Self::Maps),
            1 if options[0].eq_ignore_ascii_case(b"json") => Ok(Self::Json),
            _ => Err("ERR syntax error; the only option is JSON"),
        }
    }

    fn finish(self) -> Finish {
        Finish::With(match self {
            Self::Maps => |answers, _, out| Self::Maps.write_report(answers[0], out),
            Self::Json => |answers, _, out| Self::Json.write_report(answers[0], out),
        })
    }

    fn write(self, value: &Value, out: &mut Encoder<'_, Vec<u8>>) {
        match self {
            Self::Maps => write_value(value, out),
            Self::Json => out.text(&value.to_string()),
        }
    }

    /// Writes the core's answer to a [`Query`].
    fn write_report(self, answer: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
        match Answer::read(answer) {
            Some((Answer::Bulk(json), _)) if let Ok(value) = serde_json::from_slice(json) => self.write(&value, out),
            _ => out.error("UNAVAILABLE the leader of the consistent core sent no report; retry"),
        }
    }
}
