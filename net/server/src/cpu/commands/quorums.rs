//! `QUORUM.GET`, `QUORUM.SET`, `QUORUM CONFIG` and `QUORUM ADVISE`.

use quorate_engine::machine::extension::quorum::QuorumCommand;
use quorate_resp::Args;
use quorate_resp::plan::quorums;
use quorate_resp::render::Shape;
use quorate_resp::table::{Argument, Barrier, CommandRow, Flags, KeyFlags, Property};

use super::{Context, Family, Handler, Served, container, help, row};
use crate::metrics::{Labels, Page, Scrape, labelled, whole};

pub(super) static FAMILY: Family = Family { metrics: add_metrics, ..Family::of(ROWS) };

static ROWS: &[CommandRow] = &[
    row("quorum.get", -2, &[Flags::READONLY, Flags::FAST])
        .one_key(&[KeyFlags::RO, KeyFlags::ACCESS])
        .docs("0.1.0", "O(1)", "Returns a string once R replicas have confirmed it, without relying on clocks.")
        .args(&[KEY, Argument::one_of("r", &[COUNT, MAJORITY, ALL]).token("R").optional(), STALE])
        .properties(&[Property::MayReadStale])
        .planner(quorums::get),
    row("quorum.set", -3, &[Flags::WRITE, Flags::DENYOOM])
        .one_key(&[KeyFlags::OW, KeyFlags::UPDATE])
        .docs("0.1.0", "O(1)", "Sets a string and replies once W replicas hold it.")
        .args(&[
            KEY,
            Argument::string("value"),
            Argument::one_of("w", &[COUNT, MAJORITY, ALL, LOCAL, EACH]).token("W").optional(),
        ])
        .planner(quorums::set),
    container("quorum", "0.1.0", "A container for quorum configuration commands."),
    // A pipelined query must see the change before it.
    row("quorum|config", -2, &[Flags::ADMIN])
        .docs("0.1.0", "O(N) in the groups", "Returns or changes the replica count and the read and write quorums.")
        .args(&[Argument::block("config", CONFIG).optional()])
        .handler(&Handler(configure))
        .barrier(Barrier::All),
    row("quorum|advise", 2, &[Flags::LOADING, Flags::STALE])
        .docs(
            "0.1.0",
            "O(N) in the latency samples",
            "Returns the measured latency and the fault tolerance of each write quorum.",
        )
        .handler(&Handler(advise))
        .barrier(Barrier::All),
    help("quorum|help", "0.1.0"),
];

const KEY: Argument = Argument::key("key");
const COUNT: Argument = Argument::integer("count");
const MAJORITY: Argument = Argument::word("majority", "MAJORITY");
const ALL: Argument = Argument::word("all", "ALL");
const LOCAL: Argument = Argument::word("local", "LOCAL");
const EACH: Argument = Argument::word("each", "EACH");
const STALE: Argument = Argument::word("stale", "STALE").optional();
const CONFIG: &[Argument] = &[
    Argument::integer("replicas").token("N"),
    Argument::integer("read-quorum").token("R"),
    Argument::integer("write-quorum").token("W"),
    STALE,
];

fn configure(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    cx.env().check_started()?;
    if args.len() == 2 {
        cx.administer_quorums(Shape::Reply, QuorumCommand::Status);
    } else {
        cx.administer_quorums(Shape::Done, QuorumCommand::Configure(quorums::config(args)?));
    }
    Ok(())
}

fn advise(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    cx.env().check_started()?;
    cx.administer_quorums(Shape::Reply, QuorumCommand::Advise);
    Ok(())
}

fn add_metrics(Scrape { facts, shared, .. }: &Scrape<'_>, page: &mut Page) {
    let config = shared.exchange.quorums.config(facts);
    let sizes = [("n", config.replicas()), ("r", config.read_quorum()), ("w", config.write_quorum())];
    let sizes = sizes.map(|(name, size)| (labelled("parameter", name), whole(size as u64)));
    page.gauge("quorum_config", "The cluster's replica count, read quorum and write quorum", sizes);
    let measured = shared.exchange.quorums.measured();
    let (counts, outcome) = (measured.counts, |(name, count)| (labelled("outcome", name), whole(count)));
    let reads =
        [("confirmed", counts.reads_confirmed), ("stale", measured.stale_reads), ("noquorum", counts.reads_refused)];
    page.counter("quorum_reads", "QUORUM.GET requests that this node has led or polled", reads.map(outcome));
    let writes = [
        ("committed", counts.writes_committed),
        ("accepted", counts.writes_accepted),
        ("underreplicated", counts.writes_underreplicated),
    ];
    page.counter("quorum_writes", "QUORUM.SET requests that this node has led", writes.map(outcome));
    let help = "Replicas that caught up while a quorum read waited for them";
    page.counter("quorum_repairs", help, [(Labels::new(), whole(counts.repairs))]);
}
