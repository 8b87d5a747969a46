//! `SINK` commands: the status of this node's database sink, and operator actions on it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use quorate_engine::ids::CpuId;
use quorate_engine::serving::NO_DATABASE;
use quorate_engine::sink::{Progress, State as Stage};
use quorate_resp::table::needs::{WRITE_ALL, only};
use quorate_resp::table::{CommandRow, Flags, public};
use quorate_resp::{Args, Encoder};

use super::progress::progress;
use crate::config::{SinkMode, SinkSettings};
use crate::context::exchange::SinkMessage;
use crate::context::sink_queue::{SinkQueue, SinkStatus, State};
use crate::cpu::commands::{Context, Family, Handler, Served, row};
use crate::io::clock;
use crate::metrics::{Labels, Page, Scrape, whole};

/// Maximum number of refused rows to report.
const SHOWN_MAX: usize = 16;

pub(crate) static COMMANDS: Family = Family { metrics: add_metrics, ..Family::of(ROWS) };

static ROWS: &[CommandRow] = &[
    public("sink|load").handler(&Handler(load)).needs(|_, check| only([WRITE_ALL], check)),
    public("sink|overwrite").handler(&Handler(overwrite)).needs(|_, check| only([WRITE_ALL], check)),
    public("sink|pause").handler(&Handler(|cx, _| set_paused(cx, true))),
    public("sink|resume").handler(&Handler(|cx, _| set_paused(cx, false))),
    public("sink|retry").handler(&Handler(retry)),
    public("sink|status").handler(&Handler(status)),
    row("sink|progress", 2, &[Flags::ADMIN, Flags::LOADING, Flags::STALE])
        .docs("0.1.0", "O(N) in the groups", "Returns the progress of SINK LOAD on this node, as JSON.")
        .handler(&Handler(report_progress)),
];

/// Runs `serve` if this node has a database.
fn with_sink(cx: &mut Context<'_>, serve: impl FnOnce(&mut Context<'_>, &SinkSettings, &SinkQueue)) -> Served {
    let (facts, shared) = (Arc::clone(&cx.env().facts), Arc::clone(&cx.env().shared));
    let (settings, sink_queue) = facts.settings.sink().zip(shared.sink_queue.as_ref()).ok_or(NO_DATABASE)?;
    serve(cx, settings, sink_queue);
    Ok(())
}

fn load(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    with_sink(cx, |cx, _, sink_queue| start(cx, sink_queue, &SinkMessage::Load, sink_queue.sum(|cpu| cpu.unrestored)))
}

fn overwrite(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    with_sink(cx, |cx, _, sink_queue| {
        start(cx, sink_queue, &SinkMessage::Overwrite, sink_queue.progress().len() as u64)
    })
}

/// Sends `message` to every CPU, and replies with the number of groups that it concerns.
fn start(cx: &mut Context<'_>, sink_queue: &SinkQueue, message: &SinkMessage, group_count: u64) {
    let exchange = &cx.env().shared.exchange;
    sink_queue.clear_halts();
    (0..cx.env().facts.cpu_count).map(CpuId).for_each(|cpu| exchange.post_sink_message(cpu, message.clone()));
    exchange.wake_cpus();
    cx.reply(|out| out.count(group_count));
}

fn set_paused(cx: &mut Context<'_>, is_paused: bool) -> Served {
    with_sink(cx, |cx, _, sink_queue| {
        sink_queue.pause(is_paused);
        cx.reply(|out| out.ok());
    })
}

fn retry(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    with_sink(cx, |cx, _, sink_queue| {
        let (exchange, refused) = (&cx.env().shared.exchange, sink_queue.take_refused());
        let count = refused.len() as u64;
        for row in refused {
            exchange.post_sink_message(row.cpu, SinkMessage::Again { group: row.group, key: row.key });
        }
        exchange.wake_cpus();
        cx.reply(|out| out.count(count));
    })
}

fn status(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    with_sink(cx, |cx, settings, sink_queue| cx.reply(|out| write_status(settings, sink_queue, out)))
}

fn report_progress(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    with_sink(cx, |cx, settings, sink_queue| {
        let json = crate::json::to_string(&progress(&settings.database, sink_queue));
        cx.reply(|out| out.text(&json));
    })
}

fn add_metrics(scrape: &Scrape<'_>, page: &mut Page) {
    let Some(sink_queue) = &scrape.shared.sink_queue else { return };
    let (board, groups) = (sink_queue.board(), sink_queue.progress());
    let waiting = groups.iter().map(|group| group.waiting as u64).sum();
    page.one("sink_queue_entries", "Keys that the database has still to get from this node", whole(waiting));
    let is_stuck = f64::from(u8::from(sink_queue.is_stuck()));
    page.one("sink_stuck", "Whether nothing can be written to the database: it fails, or that is paused", is_stuck);
    page.one("sink_lag_seconds", "How long the database has lacked some change", sink_queue.lag().as_secs_f64());
    page.one("sink_set_aside_rows", "Rows that wait for a lock, a privilege or a table", whole(board.set_aside_count));
    for (name, help, count) in [
        ("sink_transactions", "Transactions of this node that the database has committed", board.transactions),
        ("sink_rows", "Rows written in them", board.rows),
        ("sink_errors", "Attempts that have failed", board.failures),
        ("sink_refused_rows", "Rows that the database does not take", board.refused_count),
    ] {
        page.counter(name, help, [(Labels::new(), whole(count))]);
    }
}

fn write_status(settings: &SinkSettings, sink_queue: &SinkQueue, out: &mut Encoder<'_, Vec<u8>>) {
    let board = sink_queue.board();
    let groups = sink_queue.progress();
    out.map(14);
    let text = |out: &mut Encoder<'_, Vec<u8>>, name: &str, value: &str| {
        out.text(name);
        out.text(value);
    };
    let name = |mode: SinkMode| match mode {
        SinkMode::Behind => "behind",
        SinkMode::Group => "group",
        SinkMode::Sync => "sync",
    };
    text(out, "database", &settings.database.to_string());
    let stricter = settings.stricter.iter().map(|(mode, keys)| format!("; {} for {}", name(*mode), keys.join(" ")));
    text(out, "mode", &format!("{}{}", name(settings.mode), stricter.collect::<String>()));
    text(out, "state", &state_of(&board, &groups));
    out.text("groups");
    out.count(groups.len() as u64);
    out.text("waiting");
    out.count(groups.iter().map(|group| group.waiting as u64).sum());
    for (name, number) in [
        ("transactions", board.transactions),
        ("rows", board.rows),
        ("failures", board.failures),
        ("refused", board.refused_count),
        ("skipped_collections", sink_queue.sum(|cpu| cpu.skipped)),
    ] {
        out.text(name);
        out.count(number);
    }
    out.text("last_refused");
    let shown = board.refused.iter().rev().take(SHOWN_MAX);
    out.array(shown.len());
    for row in shown {
        out.text(&format!("{}: {}", row.key.escape_ascii(), row.why));
    }
    out.text("behind");
    let behind = groups.iter().filter(|group| group.through < group.seen || group.state != Stage::Following);
    let behind: Vec<&Progress> = behind.collect();
    out.array(behind.len());
    for group in behind {
        let Progress { group, state, through, seen, waiting } = group;
        let doing = word(*state);
        out.text(&format!("group {group}: {doing}, written through entry {through} of {seen}, {waiting} to write"));
    }
    out.text("lossy_rollbacks");
    out.count(sink_queue.loads.counters.lossy_rollbacks.load(Relaxed));
    out.text("warnings");
    out.array(board.findings.warnings.len());
    board.findings.warnings.iter().for_each(|why| out.text(why));
}

/// Summarizes the state of the sink.
fn state_of(board: &SinkStatus, groups: &[Progress]) -> String {
    let foreign = groups.iter().filter(|group| group.state == Stage::Foreign).count();
    let set_aside =
        (board.set_aside_count > 0).then(|| format!("{} set aside: {}", board.set_aside_count, board.set_aside_why));
    let refusals = board.findings.refusals().map(|why| format!("refuses the map {why}"));
    let faults: Vec<String> = set_aside.into_iter().chain(refusals).collect();
    match &board.state {
        _ if board.is_paused => String::from("paused: run SINK RESUME to continue"),
        State::Failing { since, why } => {
            format!("failing for {} s: {why}", clock::now().since(*since).as_secs())
        }
        _ if foreign > 0 => format!(
            "holds rows of {foreign} groups that this cluster has lost or never had: restore them with `quorate sink \
             load`, or discard them with SINK OVERWRITE"
        ),
        _ if !faults.is_empty() => faults.join("; "),
        State::Idle => String::from("idle"),
        State::Connected => String::from("connected"),
    }
}

fn word(state: Stage) -> &'static str {
    match state {
        Stage::Claiming => "claiming",
        Stage::Following => "following",
        Stage::Copying => "copying",
        Stage::Foreign => "waiting for SINK LOAD or SINK OVERWRITE",
    }
}
