//! `SINK` commands: the status of this node's database sink, and operator actions on it.

use std::sync::Arc;

use quorate_engine::ids::CpuId;
use quorate_engine::serving::NO_DATABASE;
use quorate_engine::sink::{Progress, State as Stage};

use crate::config::{SinkMode, SinkSettings};
use crate::io::clock;
use crate::protocol::resp::Encoder;
use crate::protocol::resp::table::CommandId;
use crate::server::context::exchange::SinkMessage;
use crate::server::context::sink_queue::{SinkQueue, SinkStatus, State};
use crate::server::cpu::commands::{Context, Served};

/// Maximum number of refused rows to report.
const SHOWN_MAX: usize = 16;

/// Serves `SINK` commands.
pub(crate) fn serve(cx: &mut Context<'_>, id: CommandId) -> Served {
    let (facts, shared) = (Arc::clone(&cx.env().facts), Arc::clone(&cx.env().shared));
    let (settings, sink_queue) = facts.settings.sink().zip(shared.sink_queue.as_ref()).ok_or(NO_DATABASE)?;
    match id {
        CommandId::SinkPause | CommandId::SinkResume => {
            sink_queue.pause(id == CommandId::SinkPause);
            cx.reply(|out| out.ok());
        }
        CommandId::SinkRetry => {
            let refused = sink_queue.take_refused();
            let count = refused.len() as u64;
            for row in refused {
                shared.exchange.post_sink_message(row.cpu, SinkMessage::Again { group: row.group, key: row.key });
            }
            shared.exchange.wake_cpus();
            cx.reply(|out| out.count(count));
        }
        CommandId::SinkLoad | CommandId::SinkOverwrite => {
            let (word, count) = if id == CommandId::SinkLoad {
                (SinkMessage::Load, sink_queue.sum(|cpu| cpu.unrestored))
            } else {
                (SinkMessage::Overwrite, sink_queue.progress().len() as u64)
            };
            sink_queue.clear_halts();
            (0..facts.cpu_count).map(CpuId).for_each(|cpu| shared.exchange.post_sink_message(cpu, word.clone()));
            shared.exchange.wake_cpus();
            cx.reply(|out| out.count(count));
        }
        _ => cx.reply(|out| write_status(settings, sink_queue, out)),
    }
    Ok(())
}

fn write_status(settings: &SinkSettings, sink_queue: &SinkQueue, out: &mut Encoder<'_, Vec<u8>>) {
    let board = sink_queue.board();
    let groups = sink_queue.progress();
    out.map(12);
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
}

/// Summarizes the state of the sink.
fn state_of(board: &SinkStatus, groups: &[Progress]) -> String {
    let foreign = groups.iter().filter(|group| group.state == Stage::Foreign).count();
    match &board.state {
        _ if board.is_paused => String::from("paused: run SINK RESUME to continue"),
        State::Failing { since, why } => {
            format!("failing for {} s: {why}", clock::now().since(*since).as_secs())
        }
        _ if foreign > 0 => format!(
            "holds rows of {foreign} groups that this cluster has lost or never had: restore them with `quorate sink \
             load`, or discard them with SINK OVERWRITE"
        ),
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
