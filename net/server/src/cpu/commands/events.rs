//! `EVENT.*`: the delay buffer.

use std::borrow::Cow;
use std::time::Duration;

use quorate_engine::Level;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::events::{
    self, EventCounts, Heartbeat, InvalidEvent, LatePolicy, List, Logged, MissingPolicy, NewEvent, StreamOptions,
};
use quorate_engine::machine::extension::Encoded;
use quorate_resp::Args;
use quorate_resp::plan::{self, Options, Parts, Plan, PlanError, Request};
use quorate_resp::render::Shape;
use quorate_resp::table::needs::{Check, Checked, Denial, Need};
use quorate_resp::table::{Argument, CommandRow, Flags, KeyFlags, Property, tips};

use super::{CATALOG, Family, LogArgs, log_args, pairs, row, text};
use crate::metrics::{Page, Scrape, labelled, whole};

const COUNT_DEFAULT: usize = 100;
const LATE: [(&str, LatePolicy); 3] =
    [("reject", LatePolicy::Reject), ("apply", LatePolicy::Apply), ("side", LatePolicy::Side)];
const MISSING: [(&str, MissingPolicy); 2] = [("side", MissingPolicy::Side), ("apply", MissingPolicy::Apply)];

pub(super) static FAMILY: Family = Family { metrics: add_metrics, log_args: show, ..Family::of(ROWS) };

static ROWS: &[CommandRow] = &[
    write("event.add", -4, &[Flags::WRITE, Flags::DENYOOM])
        .docs(
            "0.1.0",
            "O(log N) in the held events",
            "Adds an event, to be released in timestamp order after its dependencies.",
        )
        .args(&[
            STREAM,
            TIMESTAMP,
            Argument::string("payload"),
            Argument::string("id").token("ID").optional(),
            SOURCE,
            Argument::string("dependency").token("AFTER").optional().multiple_token(),
            Argument::block("write", &[Argument::string("command"), Argument::string("arg").multiple()])
                .token("DO")
                .optional(),
        ])
        .planner(add)
        .needs(check_add)
        .properties(&[Property::Nests, Property::MayCompile]),
    write("event.config", -2, &[Flags::WRITE, Flags::DENYOOM])
        .docs(
            "0.1.0",
            "O(N) in the events evicted",
            "Creates a stream or changes its options; without options, returns them.",
        )
        .args(&[
            STREAM,
            Argument::string("names").token("SOURCES").optional(),
            Argument::string("retired-names").token("RETIRE").optional(),
            Argument::integer("lag-ms").token("LAG").optional(),
            Argument::integer("idle-ms").token("IDLE").optional(),
            Argument::integer("gap-ms").token("GAP").optional(),
            Argument::integer("hold-ms").token("HOLD").optional(),
            Argument::integer("ahead-ms").token("AHEAD").optional(),
            Argument::integer("timestamp").token("UNTIL").optional(),
            Argument::integer("bytes").token("MEMORY").optional(),
            Argument::one_of("late", &[Argument::word("reject", "REJECT"), APPLY, SIDE]).token("LATE").optional(),
            Argument::one_of("missing", &[SIDE, APPLY]).token("MISSING").optional(),
        ])
        .planner(configure),
    write("event.drop", 2, &[Flags::WRITE])
        .docs("0.1.0", "O(N) in the events", "Deletes a stream with its held events.")
        .args(&[STREAM])
        .planner(|request, parts| submit(events::drop_stream(request.key()), Level::Commit, parts)),
    read("event.late", -3, &[Flags::READONLY, Flags::BLOCKING])
        .docs(
            "0.1.0",
            "O(N) in the events returned",
            "Reads the side list: late events, missing dependencies and skipped gaps.",
        )
        .args(&[STREAM, CURSOR, COUNT, BLOCK])
        .planner(|request, parts| read_list(List::Side, request, parts)),
    read("event.pending", -2, &[Flags::READONLY])
        .docs("0.1.0", "O(N log N) in the events returned", "Returns a stream's counters and its earliest held events.")
        .args(&[STREAM, COUNT])
        .planner(pending),
    read("event.read", -3, &[Flags::READONLY, Flags::BLOCKING])
        .docs("0.1.0", "O(N) in the events returned", "Reads released events in order.")
        .args(&[STREAM, CURSOR, COUNT, BLOCK])
        .planner(|request, parts| read_list(List::Applied, request, parts)),
    write("event.watermark", -2, &[Flags::WRITE])
        .docs(
            "0.1.0",
            "O(N) in the sources",
            "Returns a stream's watermark, optionally after a heartbeat from a source.",
        )
        .args(&[STREAM, Argument::block("heartbeat", &[TIMESTAMP, SOURCE]).optional()])
        .planner(watermark),
    read("event.why", -3, &[Flags::READONLY, Flags::BLOCKING])
        .docs("0.1.0", "O(log N) in the events", "Returns an event with its state and the reason for its delay.")
        .args(&[STREAM, Argument::string("id"), BLOCK])
        .planner(why),
];

const STREAM: Argument = Argument::key("stream");
const TIMESTAMP: Argument =
    Argument::one_of("timestamp", &[Argument::integer("unix-time-ns"), Argument::word("now", "*")]);
const SOURCE: Argument =
    Argument::block("source", &[Argument::string("source"), Argument::integer("sequence").token("SEQ").optional()])
        .token("SOURCE")
        .optional();
const CURSOR: Argument = Argument::string("cursor");
const COUNT: Argument = Argument::integer("count").token("COUNT").optional();
const BLOCK: Argument = Argument::integer("milliseconds").token("BLOCK").optional();
const APPLY: Argument = Argument::word("apply", "APPLY");
const SIDE: Argument = Argument::word("side", "SIDE");

const fn write(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    row(name, arity, flags).one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
}

const fn read(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    row(name, arity, flags).one_key(&[KeyFlags::RO, KeyFlags::ACCESS]).tips(&[tips::NONDETERMINISTIC])
}

/// The write behind `DO` needs its command too.
fn check_add(args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
    if let Some(at) = pairs(args.skip(4)).position(|(name, _)| name.eq_ignore_ascii_case(b"do"))
        && let Ok(write) = CATALOG.resolve(args.skip(5 + 2 * at))
    {
        check(Need::Command(write.name))?;
    }
    Ok(Checked::Partly)
}

/// Gauges, because they move with leadership and fall when a stream is dropped.
fn add_metrics(scrape: &Scrape<'_>, page: &mut Page) {
    let counts: EventCounts = scrape.census.iter().flatten().map(|census| census.events).sum();
    let EventCounts { applied, side, rejected, held, .. } = counts;
    let states = [("applied", applied), ("side", side), ("rejected", rejected), ("held", held)];
    let states = states.map(|(state, count)| (labelled("state", state), whole(count)));
    page.gauge("delay_buffer_events", "Events of the streams led by this node, by state", states);
}

fn show<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    let (name, args) = match Logged::of(command)? {
        Logged::Configure(options) => ("EVENT.CONFIG", option_args(&options)),
        Logged::Add(event) => {
            let mut args = origin_args(&event.origin, command.time);
            args.insert(1, event.payload.into());
            args.extend(event.id.into_iter().flat_map(|id| [text("ID"), id.into()]));
            args.extend(event.dependencies.into_iter().flat_map(|id| [text("AFTER"), id.into()]));
            args.extend(
                event
                    .write
                    .and_then(|write| log_args(&write))
                    .into_iter()
                    .flat_map(|write| [vec![text("DO")], write].concat()),
            );
            ("EVENT.ADD", args)
        }
        Logged::Heartbeat(heartbeat) => ("EVENT.WATERMARK", origin_args(&heartbeat, command.time)),
        Logged::Drop => ("EVENT.DROP", Vec::new()),
        _ => return None,
    };
    Some([vec![text(name), command.key.into()], args].concat())
}

fn submit(command: Result<Encoded, InvalidEvent>, level: Level, parts: &mut Parts) -> Result<Plan, PlanError> {
    parts.push_extension(&command.map_err(invalid)?)?;
    Ok(Plan::Parts { level, shape: Shape::Reply })
}

fn invalid(error: InvalidEvent) -> PlanError {
    PlanError::Terms { fault: error.cause() }
}

fn timestamp(text: &[u8]) -> Result<Option<u64>, PlanError> {
    if text == b"*" { Ok(None) } else { plan::unsigned(text).map(Some).map_err(|_| invalid(InvalidEvent::TIMESTAMP)) }
}

fn configure(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    if request.args.len() == 2 {
        return submit(events::options(request.key()), Level::Commit, parts);
    }
    let known =
        "SOURCES, RETIRE, LAG, IDLE, GAP, HOLD, AHEAD, UNTIL, MEMORY, LATE reject|apply|side and MISSING side|apply";
    let (mut options, mut changes) = (Options::new(request.args.skip(2), known), StreamOptions::default());
    while let Some(name) = options.next_name() {
        match name.as_bytes() {
            b"SOURCES" => changes.sources = Some(names(options.value()?)),
            b"RETIRE" => changes.retire.extend(names(options.value()?)),
            b"LAG" => changes.lag = Some(options.milliseconds()?),
            b"IDLE" => changes.idle = Some(options.milliseconds()?),
            b"GAP" => changes.gap = Some(options.milliseconds()?),
            b"HOLD" => changes.hold = Some(options.milliseconds()?),
            b"AHEAD" => changes.ahead = Some(options.milliseconds()?),
            b"UNTIL" => changes.until = Some(options.unsigned()?),
            b"MEMORY" => changes.memory = Some(options.unsigned()?),
            b"LATE" => changes.late = Some(options.one_of(&LATE)?),
            b"MISSING" => changes.missing = Some(options.one_of(&MISSING)?),
            _ => return Err(options.unknown()),
        }
    }
    submit(changes.build(request.key()), Level::Commit, parts)
}

fn names(list: &[u8]) -> Vec<Vec<u8>> {
    list.split(|byte| *byte == b',').map(<[u8]>::to_vec).collect()
}

fn add(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let mut options = Options::new(request.args.skip(4), "ID, SOURCE, SEQ, AFTER and DO command");
    let (mut event, mut write) = (NewEvent::new(request.arg(3)), None);
    event.origin.ts = timestamp(request.arg(2))?;
    while let Some(name) = options.next_name() {
        match name.as_bytes() {
            b"ID" => event.id = Some(options.value()?),
            b"SOURCE" => event.origin.source = Some(options.value()?),
            b"SEQ" => event.origin.sequence = Some(options.unsigned()?),
            b"AFTER" => event.dependencies.push(options.value()?),
            b"DO" => write = Some(plan_write(options.rest()?, request, parts)?),
            _ => return Err(options.unknown()),
        }
    }
    event.write = write.as_deref().map(|write| Command::decode(write).expect("planners encode commands"));
    parts.clear();
    submit(event.build(request.key()), Level::Commit, parts)
}

/// Returns the encoded command behind `DO`. The engine's builder checks what kind of write it is.
fn plan_write(args: Args<'_>, request: &Request<'_>, parts: &mut Parts) -> Result<Vec<u8>, PlanError> {
    let refused = |fault| Err(PlanError::Terms { fault });
    let Ok(row) = CATALOG.resolve(args) else {
        return refused("DO names an unknown command, or one with the wrong number of arguments");
    };
    // Also bounds the recursion.
    if row.name == request.row.name || row.name == super::data::run::NAME {
        return refused("DO takes one write to strings or hashes");
    }
    match row.plan(args, request.context, parts)? {
        Plan::Parts { .. } if parts.len() > 1 => Err(PlanError::CrossSlot),
        Plan::Parts { level: Level::Commit, .. } if parts.fence().is_none() && parts.request().is_none() => {
            Ok(parts.get(0).command.to_vec())
        }
        Plan::Parts { .. } => refused("DO cannot take ACK, FENCE or a request id"),
        Plan::EveryGroup { .. } | Plan::AnyGroup { .. } | Plan::Elsewhere => {
            refused("DO takes one write to strings or hashes")
        }
    }
}

fn watermark(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let Some(ts) = request.args.get(2) else { return submit(events::watermark(request.key()), Level::Commit, parts) };
    let (mut options, mut heartbeat) = (Options::new(request.args.skip(3), "SOURCE and SEQ"), Heartbeat::default());
    heartbeat.ts = timestamp(ts)?;
    while let Some(name) = options.next_name() {
        match name.as_bytes() {
            b"SOURCE" => heartbeat.source = Some(options.value()?),
            b"SEQ" => heartbeat.sequence = Some(options.unsigned()?),
            _ => return Err(options.unknown()),
        }
    }
    submit(heartbeat.build(request.key()), Level::Commit, parts)
}

/// Reads `COUNT` and `BLOCK`, as far as `known` names them.
fn count_and_timeout(args: Args<'_>, known: &'static str) -> Result<(usize, Duration), PlanError> {
    let (mut options, mut count, mut timeout) = (Options::new(args, known), COUNT_DEFAULT, Duration::ZERO);
    while let Some(name) = options.next_name() {
        match name.as_bytes() {
            b"COUNT" if known.contains("COUNT") => count = usize::try_from(options.unsigned()?).unwrap_or(usize::MAX),
            b"BLOCK" if known.contains("BLOCK") => timeout = options.block_timeout()?,
            _ => return Err(options.unknown()),
        }
    }
    Ok((count, timeout))
}

/// Coherent, like `why`: a client that has seen an event applied then reads its write on any node.
fn read_list(list: List, request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let (count, timeout) = count_and_timeout(request.args.skip(3), "COUNT and BLOCK")?;
    let cursor = String::from_utf8_lossy(request.arg(2));
    submit(events::read(request.key(), (list, &cursor), count, timeout), Level::Coherent, parts)
}

fn why(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let (_, timeout) = count_and_timeout(request.args.skip(3), "BLOCK")?;
    submit(events::why(request.key(), request.arg(2), timeout), Level::Coherent, parts)
}

fn pending(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let (count, _) = count_and_timeout(request.args.skip(2), "COUNT")?;
    submit(events::pending(request.key(), count), Level::Commit, parts)
}

fn origin_args<'a>(origin: &Heartbeat<'a>, wall_ns: i64) -> Vec<Cow<'a, [u8]>> {
    let mut args = vec![text(origin.ts.unwrap_or(wall_ns.unsigned_abs()))];
    args.extend(origin.source.into_iter().flat_map(|source| [text("SOURCE"), source.into()]));
    args.extend(origin.sequence.into_iter().flat_map(|sequence| [text("SEQ"), text(sequence)]));
    args
}

fn option_args<'a>(options: &StreamOptions) -> Vec<Cow<'a, [u8]>> {
    let milliseconds = |duration: Option<Duration>| duration.map(|duration| text(duration.as_millis()));
    let values = [
        ("SOURCES", options.sources.as_ref().map(|sources| sources.join(&b',').into())),
        ("RETIRE", (!options.retire.is_empty()).then(|| options.retire.join(&b',').into())),
        ("LAG", milliseconds(options.lag)),
        ("IDLE", milliseconds(options.idle)),
        ("GAP", milliseconds(options.gap)),
        ("HOLD", milliseconds(options.hold)),
        ("AHEAD", milliseconds(options.ahead)),
        ("UNTIL", options.until.map(text)),
        ("MEMORY", options.memory.map(text)),
        ("LATE", LATE.iter().find(|(_, late)| options.late == Some(*late)).map(|(name, _)| text(name))),
        ("MISSING", MISSING.iter().find(|(_, missing)| options.missing == Some(*missing)).map(|(name, _)| text(name))),
    ];
    values.into_iter().filter_map(|(name, value)| Some([text(name), value?])).flatten().collect()
}
