//! `quorate demo exchange`: the example order book loses its leader, and a consumer still gets every fill once.
//!
//! A trader notes the fills in its replies, while a consumer follows the book's stream. The two lists must be equal.

#[path = "../../../examples/order_book/book.rs"]
mod book;
mod load;

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use quorate_engine::machine::custom::{Machine as _, Machines};
use quorate_engine::slots::slot_of;

use self::book::Book;
use super::desk::{Desk, are_equal};
use super::{REPLY_TIMEOUT, conclude, on_nodes_under, say, seed_or_random};
use crate::cli::cluster::status::ask_node;
use crate::cli::dev::{self, LocalArguments, stop_flag};
use crate::cli::local_cluster::{Conditions, LocalCluster, LocalOptions, follow_parent};
use crate::cli::resp_client::{Asker, Reply};
use crate::cli::terminal::{Tone, write_output};
use crate::cli::{Exit, Failure, start};
use crate::client::ClientOptions;
use crate::client::blocking::Client;
use crate::client::follow::{StreamCursor, StreamId};
use crate::connectors::feed::Random;

/// Arguments of `quorate demo exchange`.
#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Number of orders
    #[arg(long, value_name = "NUMBER", default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(100..=100_000))]
    orders: u32,
    /// Random seed for the orders [default: random, printed at start]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    #[command(flatten)]
    local: LocalArguments,
}

/// How the demo and `packaging/train` start their nodes, since `quorate start` has no book.
#[derive(Debug, Subcommand)]
pub(super) enum NodeCommand {
    /// Run a node that has the example order book
    Start(Box<start::Arguments>),
    /// Send a fixed load to such nodes with the Tokio client
    Load {
        /// Native address of a node
        address: String,
    },
}

pub(super) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    if arguments.local.node_count() < 3 {
        let error = anyhow::anyhow!("the exchange needs at least three nodes; set --nodes to 3 or more");
        return Err(Failure::new(Exit::Usage, error));
    }
    let options = LocalOptions { is_interrupted: stop_flag()?, ..arguments.local.options() };
    let conditions = Conditions { command_prefix: &["demo", "book"], ..Conditions::default() };
    on_nodes_under(&options, conditions, |cluster| {
        conclude(play(arguments, cluster, &options), "the consumer got every fill once, and in order")
    })
}

pub(super) fn run_node(command: &NodeCommand) -> Result<Exit, Failure> {
    follow_parent();
    match command {
        NodeCommand::Start(arguments) => start::run(Machines::default().with::<Book>(), arguments),
        NodeCommand::Load { address } => {
            load::run(address).map(|()| Exit::Done).map_err(|error| Failure::new(Exit::Failed, error))
        }
    }
}

fn play(arguments: &Arguments, cluster: &mut LocalCluster, options: &LocalOptions) -> anyhow::Result<()> {
    let (orders, seed) = (arguments.orders, seed_or_random(arguments.seed));
    write_output(&format!(
        "Quorate demo: exchange\n\n{}\x20 input      {orders} orders for the book {KEY}; reproduce with --seed {seed}\n\x20 \
         output     the stream {FILLS}\n\n",
        dev::node_lines(cluster)
    ))?;
    let mut desk = Desk::of(cluster);
    // This waits until the machine is active.
    desk.ask(&["MACHINE.CALL", KEY, Book::NAME, "CANCEL 0 0"])?;
    desk.open_session(KEY)?;
    let (traded, consumed) = thread::scope(|scope| {
        let trader = scope.spawn(move || trade(&mut desk, orders, seed));
        let consumed = consume(cluster, options, orders as usize / 4, &|| trader.is_finished());
        (trader.join(), consumed)
    });
    let (traded, consumed) = (traded.ok().context("the trader thread panicked; this is a bug")??, consumed?);
    say(Tone::Good, &format!("{} fills in the trader's replies, {} at the consumer", traded.len(), consumed.len()))?;
    for index in 0..traded.len().max(consumed.len()) {
        let (expected, found) = (traded.get(index), consumed.get(index));
        ensure!(found == expected, "fill {} is {found:?}, expected {expected:?}", index + 1);
    }
    ensure!(are_equal(cluster)?, "the nodes differ");
    Ok(())
}

/// Sends random orders, and returns the fills in their replies as `BUY:SELL:PRICE:QUANTITY`.
fn trade(desk: &mut Desk, orders: u32, seed: u64) -> anyhow::Result<Vec<String>> {
    let (mut random, mut fills) = (Random::new(seed), Vec::new());
    for side in ["BUY", "SELL"].into_iter().cycle().take(orders as usize) {
        let order = format!("{side} {} {} {}", random.below(1_000), 99 + random.below(3), 1 + random.below(10));
        let reply = desk.ask(&["MACHINE.CALL", KEY, Book::NAME, &order])?;
        ensure!(matches!(reply, Reply::Bulk(_)), "{order}: {reply:?}");
        let reply = reply.text();
        let id = reply.split(' ').next().unwrap_or_default();
        for (resting, terms) in reply.split(' ').filter_map(|word| word.split_once(':')) {
            let (buy, sell) = if side == "BUY" { (id, resting) } else { (resting, id) };
            fills.push(format!("{buy}:{sell}:{terms}"));
        }
    }
    Ok(fills)
}

/// Returns the fills in the stream. After `kill_after` of them it kills the leader, and resumes with a new client.
fn consume(
    cluster: &mut LocalCluster,
    options: &LocalOptions,
    kill_after: usize,
    is_over: &dyn Fn() -> bool,
) -> anyhow::Result<Vec<String>> {
    let mut fills = Vec::new();
    follow(cluster, &mut fills, kill_after, is_over)?;
    let leader = find_leader(cluster)?;
    cluster.kill(leader);
    say(Tone::Bad, &format!("killed node {leader}, which led the book"))?;
    say(Tone::Note, &format!("the consumer reconnects, and resumes after fill {}", fills.len()))?;
    follow(cluster, &mut fills, usize::MAX, is_over)?;
    cluster.start_again(leader, options)?;
    Ok(fills)
}

/// Connects, and adds to `fills` until there are `len_max`, or trading is over and all are read.
fn follow(
    cluster: &LocalCluster,
    fills: &mut Vec<String>,
    len_max: usize,
    is_over: &dyn Fn() -> bool,
) -> anyhow::Result<()> {
    let mut client = Client::connect(ClientOptions {
        addresses: cluster.native_addresses(),
        cluster: cluster.name().to_owned(),
        request_timeout: REPLY_TIMEOUT,
        ..ClientOptions::default()
    })?;
    let mut cursor = StreamCursor::new(FILLS.as_bytes(), StreamId(fills.len() as u64, 0));
    while fills.len() < len_max {
        // Only a read that begins after the last reply is sure to see its fills.
        let was_over = is_over();
        match client.follow(&mut cursor, WAIT)? {
            Some(fill) => {
                let text = |name: &str| String::from_utf8_lossy(fill.field(name).unwrap_or_default()).into_owned();
                fills.push(["buy", "sell", "price", "quantity"].map(text).join(":"));
            }
            None if was_over => break,
            None => {}
        }
    }
    Ok(())
}

fn find_leader(cluster: &LocalCluster) -> anyhow::Result<u16> {
    let slot = slot_of(KEY.as_bytes()).0;
    let leader = cluster.nodes().iter().find_map(|node| {
        let report = ask_node(&mut Asker::connect(&node.resp_address(), None, REPLY_TIMEOUT).ok()?).ok()?;
        let group = report.groups.iter().find(|group| (group.slots[0]..=group.slots[1]).contains(&slot))?;
        cluster.nodes().iter().any(|node| node.id() == group.leader).then_some(group.leader)
    });
    leader.context("no node knows the leader of the book")
}

const KEY: &str = "{ACME}";
const FILLS: &str = "{ACME}:fills";
const WAIT: Duration = Duration::from_millis(100);
