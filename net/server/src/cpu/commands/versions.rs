//! The `VV.*` commands.

use std::borrow::Cow;

use quorate_engine::Level;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::Encoded;
use quorate_engine::versions::{Acknowledge, ParseError, Request as Versioned, Stats, VersionVector, describe_entry};
use quorate_resp::plan::{Parts, Plan, PlanError, Request};
use quorate_resp::render::Shape;
use quorate_resp::table::needs::{Check, Checked, Denial, READ_ALL, only};
use quorate_resp::table::{Argument, Barrier, CommandRow, Flags, KeyFlags};
use quorate_resp::{Args, Encoder};

use super::{Context, Family, Handler, LogArgs, Served, container, help, parse, row};
use crate::access::needs::of_pause;
use crate::cpu::connections::resp::finish::Finish;
use crate::metrics::{Labels, Page, Scrape, whole};

pub(super) static FAMILY: Family = Family { metrics: add_metrics, log_args: show, ..Family::of(ROWS) };

static ROWS: &[CommandRow] = &[
    write("vv.put", -3, &[Flags::WRITE, Flags::DENYOOM])
        .docs("0.1.0", SIBLINGS, "Writes a versioned value at any replica, and returns the key's vector.")
        .args(&[KEY, Argument::string("value"), CONTEXT, W])
        .planner(put)
        .barrier(IN_ORDER),
    write("vv.del", -2, &[Flags::WRITE])
        .docs("0.1.0", SIBLINGS, "Deletes the versioned values that were seen, or a counter.")
        .args(&[KEY, CONTEXT, W])
        .planner(delete)
        .barrier(ALONE),
    write("vv.delta", -3, &[Flags::WRITE, Flags::DENYOOM])
        .docs("0.1.0", "O(1)", "Adds to a versioned counter at any replica, and returns the key's vector.")
        .args(&[KEY, Argument::integer("amount"), W])
        .planner(delta)
        .barrier(IN_ORDER),
    row("vv.get", 2, &[Flags::READONLY])
        .one_key(&[KeyFlags::RO, KeyFlags::ACCESS])
        .docs("0.1.0", SIBLINGS, "Returns a key's value, siblings, vector, conflict count and context at this node.")
        .args(&[KEY])
        .planner(|request, parts| one(&Versioned::get(request.key()), parts))
        .barrier(IN_ORDER),
    write("vv.policy", -2, &[Flags::WRITE, Flags::DENYOOM])
        .docs("0.1.0", "O(1)", "Returns or sets the rule that chooses a key's value among concurrent writes.")
        .args(&[KEY, RULE])
        .planner(policy)
        .barrier(ALONE),
    row("vv.compare", 4, &[Flags::READONLY, Flags::FAST])
        .one_key(&[KeyFlags::RO])
        .docs("0.1.0", "O(N) for N nodes", "Compares two vectors of a key: EQUAL, BEFORE, AFTER or CONCURRENT.")
        .args(&[KEY, Argument::string("vector1"), Argument::string("vector2")])
        .handler(&Handler(compare))
        .barrier(IN_ORDER),
    container("vv", "0.1.0", "A container for commands on all versioned keys of a node."),
    row("vv|conflicts", -2, &[Flags::READONLY])
        .docs("0.1.0", "O(N) in the count, for each group", "Lists keys that have several siblings at this node.")
        .args(&[Argument::integer("count").token("COUNT").optional()])
        .handler(&Handler(list_conflicts))
        .barrier(IN_ORDER)
        .needs(|_, check| only([READ_ALL], check)),
    row("vv|sync", -2, &[])
        .docs(
            "0.1.0",
            "O(N) for N groups",
            "Waits until this node's pending writes are logged and it has caught up, or pauses or resumes sending them.",
        )
        .args(&[
            Argument::one_of("mode", &[Argument::word("pause", "PAUSE"), Argument::word("resume", "RESUME")]).optional()
        ])
        .planner(sync)
        .barrier(ALONE)
        .needs(check_sync),
    help("vv|help", "0.1.0"),
];

/// For those that take effect in the order in which they are submitted.
const IN_ORDER: Barrier = Barrier::Versioned { runs_alone: false };
/// For those that may go through the log first, and so could be overtaken.
const ALONE: Barrier = Barrier::Versioned { runs_alone: true };

const SIBLINGS: &str = "O(N) in the siblings";
const KEY: Argument = Argument::key("key");
const CONTEXT: Argument = Argument::string("context").token("CONTEXT").optional();
const W: Argument =
    Argument::one_of("w", &[Argument::integer("copies"), Argument::word("commit", "COMMIT")]).token("W").optional();
const RULE: Argument = Argument::one_of(
    "rule",
    &[
        Argument::word("siblings", "SIBLINGS"),
        Argument::word("sum", "SUM"),
        Argument::word("max", "MAX"),
        Argument::word("min", "MIN"),
        Argument::word("union", "UNION"),
        Argument::word("lww", "LWW"),
        Argument::string("nodes").token("PRIORITY"),
    ],
)
.optional();

const CONFLICTS_DEFAULT: u32 = 100;
const CONFLICTS_MAX: u32 = 10_000;

const fn write(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    row(name, arity, flags).one_key(&[KeyFlags::RW, KeyFlags::UPDATE])
}

fn put(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let (context, acknowledge) = options(request.args.skip(3))?;
    one(&Versioned::put(request.key(), request.arg(2), context, acknowledge), parts)
}

fn delete(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let (context, acknowledge) = options(request.args.skip(2))?;
    one(&Versioned::delete(request.key(), context, acknowledge), parts)
}

fn delta(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let amount = parse(request.arg(2)).ok_or(PlanError::NotInteger)?;
    let (None, acknowledge) = options(request.args.skip(3))? else { return Err(PlanError::Syntax) };
    one(&Versioned::delta(request.key(), amount, acknowledge), parts)
}

fn compare(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let [left, right] = [2, 3].map(|at| parse::<VersionVector>(&args[at]).ok_or(PlanError::from(ParseError::Vector)));
    let order = left?.compare(&right?).to_string();
    cx.reply(|out| out.simple(&order));
    Ok(())
}

fn check_sync(args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
    if args.len() > 2 { of_pause(check).map(|()| Checked::Fully) } else { Ok(Checked::Partly) }
}

/// Adds the sums over all CPUs, unless one has not answered.
fn add_metrics(Scrape { census, .. }: &Scrape<'_>, page: &mut Page) {
    if census.iter().any(Option::is_none) {
        return;
    }
    let sum = |of: fn(&Stats) -> u64| whole(census.iter().flatten().map(|census| of(&census.versions)).sum());
    let help = "Versioned writes held here that are not logged yet";
    page.one("vv_pending_writes", help, sum(|stats| stats.pending_writes as u64));
    page.one("vv_pending_bytes", "Memory of pending versioned writes", sum(|stats| stats.pending_bytes as u64));
    for (name, help, count) in [
        ("vv_writes", "Versioned writes accepted from clients", sum(|stats| stats.accepted)),
        ("vv_conflicts", "Conflicts applied by the current replicas here", sum(|stats| stats.conflicts)),
        ("vv_sent_bytes", "Bytes of anti-entropy messages sent", sum(|stats| stats.sent_bytes)),
        ("vv_retirements", "Retirements of replaced actors appended, one per slot", sum(|stats| stats.retirements)),
    ] {
        page.counter(name, help, [(Labels::new(), count)]);
    }
}

fn show<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    Some(describe_entry(command)?.into_iter().map(Cow::Owned).collect())
}

#[inline]
fn one(request: &Encoded, parts: &mut Parts) -> Result<Plan, PlanError> {
    parts.push_extension(request)?;
    Ok(Plan::Parts { level: Level::Commit, shape: Shape::Reply })
}

/// Parses `[CONTEXT c] [W k|COMMIT]`, in any order.
fn options(args: Args<'_>) -> Result<(Option<&[u8]>, Acknowledge), PlanError> {
    let (mut context, mut acknowledge) = (None, None);
    let mut words = args.iter();
    while let Some(word) = words.next() {
        let value = words.next().ok_or(PlanError::Syntax)?;
        if word.eq_ignore_ascii_case(b"context") && context.is_none() {
            context = Some(value);
        } else if word.eq_ignore_ascii_case(b"w") && acknowledge.is_none() {
            let commit = value.eq_ignore_ascii_case(b"commit").then_some(Acknowledge::Commit);
            let fault = "W is out of range; use 1 to the number of replicas, or COMMIT";
            acknowledge = Some(commit.or(parse(value).map(Acknowledge::Copies)).ok_or(PlanError::Terms { fault })?);
        } else {
            return Err(PlanError::Syntax);
        }
    }
    Ok((context, acknowledge.unwrap_or_default()))
}

fn policy(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    match request.args.len() {
        2 => one(&Versioned::rule(request.key()), parts),
        3 | 4 => {
            let words: Vec<&[u8]> = request.args.skip(2).iter().collect();
            one(&Versioned::set_rule(request.key(), parse(&words.join(&b' ')).ok_or(ParseError::Rule)?), parts)
        }
        _ => Err(request.arity()),
    }
}

fn sync(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let build = match (request.args.len(), request.arg(2).to_ascii_lowercase().as_slice()) {
        (2, _) => Versioned::sync,
        (3, b"pause") => Versioned::pause,
        (3, b"resume") => Versioned::resume,
        _ => return Err(PlanError::Syntax),
    };
    let map = request.context.map;
    for group in (0..map.group_count()).map(quorate_engine::ids::GroupId) {
        parts.push_extension(&build(map.slots_of(group)))?;
    }
    Ok(Plan::Parts { level: Level::Commit, shape: Shape::Done })
}

fn list_conflicts(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let count = match args.len() {
        2 => CONFLICTS_DEFAULT,
        4 if args[2].eq_ignore_ascii_case(b"count") => parse(&args[3])
            .filter(|count| (1..=CONFLICTS_MAX).contains(count))
            .ok_or(PlanError::Terms { fault: "COUNT is out of range; use 1 to 10000" })?,
        _ => return Err(PlanError::Syntax.into()),
    };
    let (groups, map) = (cx.env().facts.groups(), cx.env().facts.placement.slots());
    let queries: Vec<_> = groups.map(|group| (group, Versioned::conflicts(map.slots_of(group), count))).collect();
    let commands = queries.iter().map(|(group, query)| (*group, map.slots_of(*group).first, query.command()));
    cx.submit(Finish::With(write_conflicts), &count.to_le_bytes(), &commands.collect::<Vec<_>>());
    Ok(())
}

/// Writes the first `count` keys of the groups' lists.
fn write_conflicts(answers: &[&[u8]], count: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    let count = count.first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
    let members =
        answers.iter().flat_map(|list| std::iter::successors(Answer::read(list), |(_, rest)| Answer::read(rest)));
    let mut keys = Vec::new();
    for (member, _) in members {
        match member {
            Answer::Bulk(key) if keys.len() < count as usize => keys.push(key),
            Answer::Error(text) => return out.error(&String::from_utf8_lossy(text)),
            _ => {}
        }
    }
    out.array(keys.len());
    keys.into_iter().for_each(|key| out.bulk(key));
}
