//! `CACHE.EVICT`, and the metrics of read-through loads.

use std::sync::atomic::Ordering::Relaxed;

use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::eviction;
use quorate_resp::table::{Argument, Categories, CommandRow, Flags, KeyFlags};

use crate::cpu::commands::{Family, LogArgs, row, text};
use crate::metrics::{Labels, Page, Scrape, whole};

pub(crate) static FAMILY: Family = Family { metrics: add_metrics, log_args: show, ..Family::of(ROWS) };

static ROWS: &[CommandRow] = &[row("cache.evict", 2, &[Flags::WRITE])
    .category(Categories::KEYSPACE)
    .one_key(&[KeyFlags::RM, KeyFlags::DELETE])
    .docs("0.1.0", "O(1)", "Drops a key from memory and keeps its row, so that the next request loads it again.")
    .args(&[Argument::key("key")])
    .planner(|request, parts| super::plan_one(&eviction::cache_evict(request.arg(1)), parts))];

fn show<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    (eviction::is_eviction(command) && !command.is_internal()).then(|| vec![text("CACHE.EVICT"), command.key.into()])
}

fn add_metrics(scrape: &Scrape<'_>, page: &mut Page) {
    let Some(counters) = scrape.shared.load_counters(scrape.facts) else { return };
    for (name, help, counter) in [
        ("read_through_misses", "Reads that have waited at this node for a row of the database", &counters.misses),
        ("load_queries", "Batches of keys that this node has looked up in the database", &counters.queries),
        ("load_failures", "Loads that have failed", &counters.failures),
        (
            "sink_lossy_rollbacks",
            "Times that the database has lost commits of a group that could not all be repeated",
            &counters.lossy_rollbacks,
        ),
    ] {
        page.counter(name, help, [(Labels::new(), whole(counter.load(Relaxed)))]);
    }
}
