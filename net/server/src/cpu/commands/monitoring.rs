//! `SLOWLOG`, `LATENCY` and `NODE STATS`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_engine::scheduler::Job;
use quorate_engine::time::nanos;
use quorate_resp::table::{Argument, Barrier, CommandRow, Flags, Group};
use quorate_resp::{Args, Encoder};

use super::users::admin;
use super::{Context, Family, Handler, Served, parse, row};
use crate::context::Shared;
use crate::context::slow_log::SlowRequest;
use crate::context::stalls::NS_PER_MS;
use crate::cpu::introspection::status;
use crate::cpu::peers::links::RecordKind;

pub(super) static FAMILY: Family = Family::of(ROWS);

/// Those with figures wait for the earlier requests of their connection, so that they are counted.
static ROWS: &[CommandRow] = &[
    row("node|stats", 2, &[Flags::LOADING, Flags::STALE])
        .docs(
            "0.1.0",
            "O(N) in the groups",
            "Returns the latencies, load and replica lag of each CPU of this node, as JSON.",
        )
        .handler(&Handler(stats))
        .barrier(Barrier::All),
    CommandRow::new("latency", -2, Group::Server).docs(
        "2.8.13",
        "Depends on subcommand.",
        "A container for latency monitor commands.",
    ),
    CommandRow::new("latency|help", 2, Group::Server).flags(&[Flags::LOADING, Flags::STALE]).docs(
        "2.8.13",
        "O(1)",
        "Lists the subcommands.",
    ),
    admin("latency|latest", 2)
        .docs("2.8.13", "O(1)", "Returns the latest and the longest stall of each job on this node's data threads.")
        .tips(&["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"])
        .handler(&Handler(latest_events))
        .barrier(Barrier::All),
    admin("latency|reset", -2)
        .docs("2.8.13", "O(1)", "Forgets the stalls and the longest runs of these jobs, or of all.")
        .args(&[Argument::string("event").optional().multiple()])
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum"])
        .handler(&Handler(reset_events))
        .barrier(Barrier::All),
    CommandRow::new("slowlog", -2, Group::Server).docs(
        "2.2.12",
        "Depends on subcommand.",
        "A container for slow log commands.",
    ),
    admin("slowlog|get", -2)
        .docs("2.2.12", "O(N) in the entries returned", "Returns this node's latest slow requests, newest first.")
        .args(&[Argument::integer("count").optional()])
        .handler(&Handler(|cx, args| with_slow_log(cx, |shared, out| write_newest(shared, args, out))))
        .barrier(Barrier::All),
    CommandRow::new("slowlog|help", 2, Group::Server).flags(&[Flags::LOADING, Flags::STALE]).docs(
        "6.2.0",
        "O(1)",
        "Lists the subcommands.",
    ),
    admin("slowlog|len", 2)
        .docs("2.2.12", "O(1)", "Returns the number of entries in the slow log.")
        .handler(&Handler(|cx, _| with_slow_log(cx, |shared, out| out.count(shared.slow_log.len() as u64))))
        .barrier(Barrier::All),
    admin("slowlog|reset", 2)
        .docs("2.2.12", "O(N) in the entries", "Clears the slow log.")
        .handler(&Handler(reset))
        .barrier(Barrier::All),
];

const COUNT_DEFAULT: i64 = 10;

fn stats(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    cx.record_timings();
    cx.ask_all_cpus(RecordKind::Stats, status::write_stats, b"");
    Ok(())
}

fn latest_events(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    let events = cx.env().shared.stalls.events();
    cx.reply(|out| {
        out.array(events.len());
        for event in &events {
            out.array(4);
            out.text(&event.name());
            out.count(event.latest.unix_ms / 1_000);
            [event.latest.length(), event.length_max]
                .into_iter()
                .for_each(|it| out.count(nanos(it).div_ceil(NS_PER_MS)));
        }
    });
    Ok(())
}

fn reset_events(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let is_chosen =
        |name: &str| args.len() == 2 || args.skip(2).iter().any(|it| it.eq_ignore_ascii_case(name.as_bytes()));
    let shared = &cx.env().shared;
    for job in Job::ALL.iter().filter(|job| is_chosen(job.name())) {
        // Relaxed: a run that its thread records meanwhile may count or not.
        shared.all_counters().for_each(|counters| counters.job_runs_max_us[*job as usize].store(0, Ordering::Relaxed));
    }
    let count = shared.stalls.reset(is_chosen);
    cx.reply(|out| out.count(count as u64));
    Ok(())
}

/// Replies from the slow log, once it is up to date.
fn with_slow_log(cx: &mut Context<'_>, write: impl FnOnce(&Shared, &mut Encoder<'_, Vec<u8>>)) -> Served {
    cx.record_timings();
    let shared = Arc::clone(&cx.env().shared);
    cx.reply(|out| write(&shared, out));
    Ok(())
}

fn reset(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    cx.record_timings();
    cx.env().shared.slow_log.clear();
    cx.reply(|out| out.ok());
    Ok(())
}

fn write_newest(shared: &Shared, args: Args<'_>, out: &mut Encoder<'_, Vec<u8>>) {
    let count = args.get(2).map_or(Some(COUNT_DEFAULT), parse);
    let Some(count) = count.filter(|count| *count >= -1 && args.len() <= 3) else {
        return out.error("ERR count should be greater than or equal to -1");
    };
    let entries = shared.slow_log.newest(usize::try_from(count).unwrap_or(usize::MAX));
    out.array(entries.len());
    for (id, SlowRequest { unix_seconds, latency_us, name, key, client, address }) in entries {
        out.array(6);
        [id, unix_seconds, latency_us].into_iter().for_each(|number| out.count(number));
        let words = name.split('|').map(|word| word.to_ascii_uppercase().into_bytes());
        let words: Vec<Vec<u8>> = words.chain(Some(key.to_vec()).filter(|key| !key.is_empty())).collect();
        out.array(words.len());
        words.iter().for_each(|word| out.bulk(word));
        out.text(&address.map_or_else(String::new, |address| address.to_string()));
        out.text(&shared.clients.get(&client).map_or_else(String::new, |row| row.name.clone()));
    }
}
