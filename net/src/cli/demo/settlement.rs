//! `quorate demo settlement`: trades that wait for clearing and one of two others, while a node is killed.
//!
//! Confirmations arrive in any order. Some name a different price, some parties refuse, and some trades are never
//! cleared. Each outcome is compared with one computed locally from the confirmations.

use clap::Args;
use quorate_engine::flat::FlatMap;

use super::desk::{Desk, are_equal};
use super::{on_nodes, say, seed_or_random, summarize};
use crate::cli::dev::{self, LocalArguments, stop_flag};
use crate::cli::local_cluster::{LocalCluster, LocalOptions};
use crate::cli::resp_client::Reply;
use crate::cli::terminal::{Paint, Stream, Tone, write_output};
use crate::cli::{Exit, Failure};
use crate::connectors::feed::Random;

/// Arguments of `quorate demo settlement`.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Number of trades
    #[arg(long, value_name = "NUMBER", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    trades: u32,
    /// Random seed for trades and confirmations [default: random, printed at start]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    #[command(flatten)]
    local: LocalArguments,
}

/// What a party says of a trade.
#[derive(Clone, Copy)]
struct Confirmation {
    trade: u32,
    by: &'static str,
    response: Response,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Response {
    Yes,
    No,
    AnotherPrice,
}

/// Runs the demo.
///
/// # Errors
/// See [`LocalError`](crate::cli::local_cluster::LocalError) for what may be in the way of the nodes.
pub(crate) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let options = LocalOptions { is_interrupted: stop_flag()?, ..arguments.local.options() };
    let seed = seed_or_random(arguments.seed);
    on_nodes(&options, |cluster| play(arguments.trades, seed, cluster, &options))
}

fn play(trades: u32, seed: u64, cluster: &mut LocalCluster, options: &LocalOptions) -> Result<Exit, Failure> {
    write_output(&format!(
        "Quorate demo: settlement\n\n{}\x20 input      {trades} trades; reproduce with --seed {seed}\n\x20 \
         terms      two of engine, clearing, settlement; clearing is required; price and volume must match\n\n",
        dev::node_lines(cluster)
    ))?;
    let words = words(trades, seed);
    let outcomes = expected_outcomes(trades, &words);
    let mut desk = Desk::of(cluster);
    for (trade, outcome) in (0..).zip(&outcomes) {
        let reply = desk.ask(&[
            "WAITLIST.SUBMIT",
            &key(trade),
            "trade",
            "100 ACME",
            "NEED",
            "2",
            "OF",
            "engine,clearing,settlement",
            "MUST",
            "clearing",
            "MATCH",
            "price,volume",
            "PX",
            if *outcome == "EXPIRED" { SHORT_DEADLINE_MS } else { LONG_DEADLINE_MS },
            "KEEP",
            LONG_DEADLINE_MS,
        ])?;
        if let Reply::Error(text) = reply {
            return Err(Failure::new(Exit::Failed, anyhow::anyhow!("trade {trade}: {text}")));
        }
    }
    say(Tone::Faint, &format!("{trades} trades pending"))?;
    let mut killed = None;
    for (number, Confirmation { trade, by, response }) in words.iter().copied().enumerate() {
        if number == words.len() / 2 {
            show_why(&mut desk, trade)?;
            if cluster.nodes().len() >= 3 {
                let victim = cluster.nodes()[0].id();
                cluster.kill(victim);
                killed = Some(victim);
                say(Tone::Bad, &format!("killed node {victim}; confirmations continue"))?;
            }
        }
        let key = key(trade);
        let mut request = vec!["WAITLIST.CONFIRM", &key, "trade", by];
        match response {
            Response::Yes => request.extend(["FIELD", "price", "100", "FIELD", "volume", "100"]),
            Response::No => request.extend(["REJECT", "unknown account"]),
            Response::AnotherPrice => request.extend(["FIELD", "price", "101", "FIELD", "volume", "100"]),
        }
        desk.ask(&request)?;
    }
    if let Some(victim) = killed {
        cluster.start_again(victim, options).map_err(dev::failure)?;
    }
    judge(&outcomes, &mut desk, cluster)
}

/// Shows what one trade waits for.
fn show_why(desk: &mut Desk, trade: u32) -> Result<(), Failure> {
    let why = desk.ask(&["WAITLIST.WHY", &key(trade), "trade"])?;
    let Reply::Array(lines) = &why else { return Ok(()) };
    say(Tone::Note, &format!("trade {trade} is {}:", lines.first().map(Reply::text).unwrap_or_default()))?;
    for line in lines.iter().skip(1) {
        say(Tone::Faint, &format!("  {}", line.text()))?;
    }
    Ok(())
}

/// Compares what the trades ended as with what was said of them.
fn judge(outcomes: &[&str], desk: &mut Desk, cluster: &LocalCluster) -> Result<Exit, Failure> {
    let (trades, mut wrong, mut tally) = (outcomes.len(), Vec::new(), FlatMap::new());
    for (trade, &expected) in (0..).zip(outcomes) {
        let state = loop {
            let state = desk.ask(&["WAITLIST.AWAIT", &key(trade), "trade", "PX", "1000"])?.field("state").text();
            if state != "PENDING" || expected != "EXPIRED" {
                break state;
            }
        };
        if state != expected {
            wrong.push(format!("trade {trade} is {state}, expected {expected}"));
        }
        *tally.entry(state).or_insert(0) += 1;
    }
    let are_equal = are_equal(cluster)?;
    let tally: Vec<String> = tally.iter().map(|(state, count)| format!("{count} {}", state.to_lowercase())).collect();
    let is_passed = wrong.is_empty() && are_equal;
    let mut out = format!("\n{trades} trades: {}; all nodes equal: {are_equal}", tally.join(", "));
    for line in wrong.iter().take(10) {
        out.push_str(&format!("\n  {}", Paint::of(Stream::Output).text(Tone::Bad, line)));
    }
    summarize(&out, is_passed, "every trade completed exactly once, with the expected outcome")
}

/// Returns the outcome of each trade.
fn expected_outcomes(trades: u32, words: &[Confirmation]) -> Vec<&'static str> {
    let mut by_trade = vec![Vec::new(); trades as usize];
    words.iter().for_each(|word| by_trade[word.trade as usize].push(word));
    by_trade.into_iter().map(|words| expected(words.into_iter())).collect()
}

/// Returns what a trade has to end as, by what was said of it in this order.
fn expected<'a>(words: impl Iterator<Item = &'a Confirmation>) -> &'static str {
    let (mut price, mut yes, mut no, mut is_cleared) = (None, 0, 0, false);
    for word in words {
        match word.response {
            Response::No if word.by == "clearing" || no == 1 => return "REJECTED",
            Response::No => no += 1,
            response if price.is_some_and(|price| price != response) => return "DISCREPANCY",
            response => {
                (price, yes) = (Some(response), yes + 1);
                is_cleared |= word.by == "clearing";
            }
        }
        if yes >= 2 && is_cleared {
            return "APPROVED";
        }
    }
    "EXPIRED"
}

/// Returns what is said of all trades, in the order in which it comes.
fn words(trades: u32, seed: u64) -> Vec<Confirmation> {
    let mut random = Random::new(seed);
    let mut words = Vec::new();
    for trade in 0..trades {
        for by in ["engine", "clearing", "settlement"] {
            let response = match random.below(20) {
                0 => Response::AnotherPrice,
                1 => Response::No,
                // Never says anything.
                2 => continue,
                _ => Response::Yes,
            };
            words.push(Confirmation { trade, by, response });
        }
    }
    for last in (1..words.len()).rev() {
        words.swap(last, usize::try_from(random.below(last as u64 + 1)).expect("below a length"));
    }
    words
}

/// Each in a slot of its own, so that all nodes lead some.
fn key(trade: u32) -> String {
    format!("trade:{trade}")
}

/// For the trades that their confirmations do not decide, so that the demo ends soon.
const SHORT_DEADLINE_MS: &str = "5000";
/// For the others, so that no outcome depends on the speed of this machine.
const LONG_DEADLINE_MS: &str = "3600000";
