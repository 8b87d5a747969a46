//! One write in flight on one host: shared memory, a member inside the client's process, and a state machine of the application's.
//!
//! Such replicas survive the loss of a process, not of the machine. Each round starts every system anew, in `memory` mode.

#[path = "../../../net/examples/order_book/book.rs"]
mod book;
mod drivers;
mod orders;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use quorate::cli::resp_client::Reply;
use quorate::machine::{Machine as _, Machines};
use quorate_engine::machine::command::{Command, Op};

use crate::clock::OsClock;
use crate::load::{Arrival, Driver, Generator, Spacing};
use crate::report::{Report, ResultLine};
use crate::rounds::{Comparison, Row};
use crate::systems::floor;
use crate::systems::nodes::{Link, Nodes, Options, VALUE};
use crate::systems::system::{KEYS, Setup, Transport};
use drivers::{Client, Member};
use orders::Trader;

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    #[command(flatten)]
    comparison: Comparison,
    /// Instead, compare a book of this many resting orders with one of 1,000, at 2,000 orders per second
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=200_000))]
    resting: Option<u32>,
    /// Instead, measure the time from an order to its fill at a consumer, and pipelined orders per second, with the Tokio client
    #[arg(long, conflicts_with_all = ["resting", "quorate"])]
    orders: bool,
    /// Also compare that rate with the order_book example or the quorate-perf of another build
    #[arg(long, value_name = "PATH", requires = "orders")]
    baseline: Option<PathBuf>,
}

/// The names of the rows for p50, p99 and p99.9.
macro_rules! figures {
    ($name:literal) => {
        [concat!($name, ", p50 us"), concat!($name, ", p99 us"), concat!($name, ", p99.9 us")]
    };
}

pub(crate) fn machines() -> Machines {
    Machines::default().with::<book::Book>()
}

/// Runs `quorate` with the order book built in.
pub(crate) fn run_with_book(arguments: impl IntoIterator<Item = OsString>) -> bool {
    quorate::cli::run_with(machines(), ["quorate".into()].into_iter().chain(arguments)).code() == 0
}

impl Trial {
    pub(crate) fn run(&self, harness: &Path, report: &mut Report) -> Result<()> {
        self.comparison.run(report, |_| match self.resting {
            Some(resting) => self.compare_books(harness, resting),
            None if self.orders => {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(self.compare_orders(harness))
            }
            None => self.run_round(harness),
        })
    }

    /// Each measurement has new nodes, so that it finds an empty stream.
    async fn compare_orders(&self, harness: &Path) -> Result<Vec<Row>> {
        const RATE: &str = "pipelined orders/s";
        let plan = self.comparison.plan(Arrival::Window(1));
        let mut rows = {
            let (nodes, key) = start_book((harness, harness), 0)?;
            let trader = Trader::connect(&nodes, &key).await?;
            trader.compare_latencies(plan).await?
        };
        let (orders, sets) = {
            let (nodes, key) = start_book((harness, harness), 0)?;
            let trader = Trader::connect(&nodes, &key).await?;
            (trader.measure_order_rate(plan).await?, trader.measure_set_rate(plan).await?)
        };
        rows.push((RATE, orders, "SET", sets));
        if let Some(baseline) = self.baseline.as_deref() {
            let (nodes, key) = start_book((harness, baseline), 0)?;
            let trader = Trader::connect(&nodes, &key).await?;
            rows.push((RATE, orders, "baseline", trader.measure_order_rate(plan).await?));
        }
        Ok(rows)
    }

    /// The loop is open, so that a stall counts for every order that falls due during it.
    /// The client has one order in flight, so the rate must stay well below one per round trip.
    fn compare_books(&self, harness: &Path, resting: u32) -> Result<Vec<Row>> {
        const BASELINE: &str = "1,000 orders";
        let measure = |resting| {
            let (nodes, key) = start_book((harness, harness), resting)?;
            self.measure_fills(&nodes, &key, Arrival::Rate { per_second: 2_000, spacing: Spacing::Even })
        };
        let (large, small) = (measure(resting)?, measure(1_000)?);
        let mut rows = rows(figures!("large book"), &large, BASELINE, &small).to_vec();
        rows.push(("large book, max us", large.max_us, BASELINE, small.max_us));
        Ok(rows)
    }

    fn measure_fills(&self, nodes: &Nodes, key: &str, arrival: Arrival) -> Result<ResultLine> {
        let client = Client::connect(nodes.native(1), drivers::fills(key.as_bytes()))?;
        let line = self.comparison.measure(&mut Generator::new(Box::new(client), OsClock::start()), arrival)?;
        let length = nodes.connect(1)?.ask(&[b"XLEN", format!("{key}:fills").as_bytes()])?;
        ensure!(matches!(length, Reply::Int(1..)), "the book wrote no fills: XLEN returned {length:?}");
        Ok(line)
    }

    fn run_round(&self, harness: &Path) -> Result<Vec<Row>> {
        let setup = Setup { transport: Transport::Unix, ..Setup::three(harness, Some(1)) };
        let start = |daemon: &Path, link| Nodes::start_with((harness, daemon), Options { link, ..Options::default() });
        let measure_generator =
            |generator: &mut Generator<OsClock>| self.comparison.measure(generator, Arrival::Window(1));
        let measure = |driver: Box<dyn Driver>| measure_generator(&mut Generator::new(driver, OsClock::start()));
        let all_keys = |nodes: &Nodes| measure_generator(&mut nodes.generator(1, KEYS)?);
        let one_key = |nodes: &Nodes, key: &[u8]| measure(Box::new(Client::connect(nodes.native(1), vec![set(key)])?));
        let daemon = self.comparison.daemon(harness)?;

        let floor = measure_generator(&mut floor::start_shared(&setup)?.generator)?;
        let shared = all_keys(&start(&daemon, Link::SharedMemory)?)?;
        let (nodes, node) = Nodes::start_with_member((harness, &daemon))?;
        let key = nodes.key_led_by(node.facts().node.0)?.into_bytes();
        let member = measure(Box::new(Member::new(node.handle(), set(&key))));
        node.stop();
        drop(nodes);
        let nodes = start(&daemon, Link::Tcp)?;
        let (tcp, native, member) = (all_keys(&nodes)?, one_key(&nodes, &key)?, member?);
        drop(nodes);

        let mut rows = [
            rows(figures!("shared memory"), &shared, "TCP", &tcp),
            rows(figures!("shared memory"), &shared, "shared-memory floor", &floor),
            rows(figures!("embedded leader"), &member, "native client", &native),
        ]
        .concat();
        for (link, names) in
            [(Link::Tcp, figures!("order book, TCP")), (Link::SharedMemory, figures!("order book, shared memory"))]
        {
            let nodes = start(harness, link)?;
            let book = Client::connect(nodes.native(1), drivers::orders(&key))?.when_active()?;
            rows.extend(self::rows(names, &measure(Box::new(book))?, "SET", &one_key(&nodes, &key)?));
        }
        let (nodes, key) = start_book((harness, harness), 0)?;
        let fills = self.measure_fills(&nodes, &key, Arrival::Window(1))?;
        rows.extend(self::rows(figures!("order with a fill, TCP"), &fills, "SET", &one_key(&nodes, key.as_bytes())?));
        Ok(rows)
    }
}

/// Starts nodes with a book of `resting` orders that never trade. Node 1 leads its key, whose hash tag gives it a stream.
/// `programs` are the harness and a daemon that has the book.
fn start_book(programs: (&Path, &Path), resting: u32) -> Result<(Nodes, String)> {
    let nodes = Nodes::start_with(programs, Options { link: Link::Tcp, ..Options::default() })?;
    let key = format!("{{{}}}", nodes.key_led_by(1)?);
    Client::connect(nodes.native(1), vec![drivers::call(key.as_bytes(), "CANCEL 0 0")])?.when_active()?;
    let mut asker = nodes.connect(1)?;
    for number in 0..resting {
        // Many accounts, because each has a position limit.
        let order = format!("SELL {} {} 1", 10 + number / 500, 200 + number % 1_000);
        let reply = asker.ask(&[b"MACHINE.CALL", key.as_bytes(), book::Book::NAME.as_bytes(), order.as_bytes()])?;
        ensure!(matches!(&reply, Reply::Bulk(text) if text.ends_with(b"ACCEPTED")), "{order} returned {reply:?}");
    }
    Ok((nodes, key))
}

fn set(key: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    Command { value: VALUE, ..Command::new(Op::Set, key) }.encode_into(&mut encoded);
    encoded
}

fn rows(
    [p50, p99, p999]: [&'static str; 3],
    ours: &ResultLine,
    baseline: &'static str,
    theirs: &ResultLine,
) -> [Row; 3] {
    [
        (p50, ours.p50_us, baseline, theirs.p50_us),
        (p99, ours.p99_us, baseline, theirs.p99_us),
        (p999, ours.p999_us, baseline, theirs.p999_us),
    ]
}
