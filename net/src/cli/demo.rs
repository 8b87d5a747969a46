//! `quorate demo`: self-checking scenarios on a temporary local cluster.

mod bank;
mod clinic;
mod desk;
mod exchange;
pub(super) mod factory;
pub(super) mod failover;
pub(super) mod insurer;
pub(super) mod scores;
pub(super) mod settlement;
mod shop;
mod telecom;
pub(super) mod trading;
mod warehouse;

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};

use super::terminal::{Paint, Stream, Tone, output_count, write_output};
use super::{Exit, Failure, dev};
use crate::cli::local_cluster::{Conditions, Growth, LocalCluster, LocalError, LocalOptions, random_number};

/// A demo is silent for at most twice this long.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// Longer than a node takes to refuse a request, also on a busy machine.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// The round trip between distant sites.
const ROUND_TRIP: Duration = Duration::from_millis(20);

/// Arguments of `quorate demo`.
#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(subcommand)]
    demo: Demo,
}

#[derive(Debug, Subcommand)]
enum Demo {
    /// Grow a bank from three nodes to five under load, and compare what moves with hashing modulo the node count
    Bank(bank::Arguments),
    /// The nodes of the exchange demo
    #[command(subcommand, hide = true)]
    Book(exchange::NodeCommand),
    /// Share patient records by quorum: five nodes work with two down and refuse with three
    Clinic(clinic::Arguments),
    /// Kill the leader of an order book, and check every fill at a consumer that reconnects
    Exchange(exchange::Arguments),
    /// A replicated state machine shuts down an overheating machine
    Factory(factory::Arguments),
    /// Kill leaders under write load, time each failover and check that no acknowledged write is lost
    Failover(failover::Arguments),
    /// Update thousands of insurance premiums atomically under a lease
    Insurer(insurer::Arguments),
    /// Serve live scores from every node's local memory without stale reads
    Scores(scores::Arguments),
    /// Hold trades until clearing and one other party have confirmed them
    Settlement(settlement::Arguments),
    /// Apply promotions that arrive after their orders, through a delay buffer
    Shop(shop::Arguments),
    /// Split an overloaded urban shard under load, and spread its parts over the nodes and a new one
    Telecom(telecom::Arguments),
    /// Replicate market data by quorum, then verify it on every node
    Trading(trading::Arguments),
    /// Change stock at separated nodes, and merge the changes with version vectors
    Warehouse(warehouse::Arguments),
}

/// Starts nodes, runs a demo on them, and stops them however it ends.
fn on_nodes(
    options: &LocalOptions,
    play: impl FnOnce(&mut LocalCluster) -> Result<Exit, Failure>,
) -> Result<Exit, Failure> {
    on_started(LocalCluster::start(options), |cluster| with_heartbeat(Box::new(|| play(cluster))))
}

/// Like [`on_nodes`], for a demo that injects no fault and so should meet no failover.
fn on_steady_nodes(
    options: &LocalOptions,
    growth: Option<Growth>,
    play: impl FnOnce(&mut LocalCluster) -> Result<Exit, Failure>,
) -> Result<Exit, Failure> {
    on_started(LocalCluster::start_steady(options, growth), |cluster| with_heartbeat(Box::new(|| play(cluster))))
}

/// Like [`on_nodes`], under these conditions.
fn on_nodes_under(
    options: &LocalOptions,
    conditions: Conditions,
    play: impl FnOnce(&mut LocalCluster) -> Result<Exit, Failure>,
) -> Result<Exit, Failure> {
    on_started(LocalCluster::start_under(options, conditions), |cluster| with_heartbeat(Box::new(|| play(cluster))))
}

/// Runs `play`, and prints the elapsed time whenever it has printed nothing for a while.
fn with_heartbeat(play: Box<dyn FnOnce() -> Result<Exit, Failure> + '_>) -> Result<Exit, Failure> {
    let (started, mut seen, (running, ended)) = (Instant::now(), output_count(), channel::<()>());
    thread::scope(|scope| {
        let _running = running;
        scope.spawn(move || {
            while ended.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if output_count() == seen {
                    let text = format!("  still running after {} s", started.elapsed().as_secs());
                    // The demo's own next write reports a closed output.
                    let _ = write_output(&Paint::of(Stream::Output).text(Tone::Faint, &text).to_string());
                }
                seen = output_count();
            }
        });
        play()
    })
}

fn on_started(
    started: Result<LocalCluster, LocalError>,
    play: impl FnOnce(&mut LocalCluster) -> Result<Exit, Failure>,
) -> Result<Exit, Failure> {
    let mut cluster = match started {
        Ok(cluster) => cluster,
        Err(LocalError::Interrupted) => return Ok(Exit::Failed),
        Err(error) => return Err(dev::failure(error)),
    };
    let played = play(&mut cluster);
    cluster.stop();
    played
}

/// Returns the given seed, or a random one that is short enough to type again.
fn seed_or_random(seed: Option<u64>) -> u64 {
    seed.unwrap_or_else(|| random_number() % 1_000_000)
}

/// Prints a step of a demo.
fn say(tone: Tone, text: &str) -> std::io::Result<()> {
    write_output(&format!("  {}\n", Paint::of(Stream::Output).text(tone, text)))
}

/// Prints the verdict of a demo; `passed` says what it has checked.
fn conclude(played: anyhow::Result<()>, passed: &str) -> Result<Exit, Failure> {
    write_verdict("", played.map_err(|error| format!("FAILED: {error:#}")), passed)
}

/// As [`conclude`], below a summary that shows what is wrong.
fn summarize(summary: &str, is_passed: bool, passed: &str) -> Result<Exit, Failure> {
    write_verdict(summary, if is_passed { Ok(()) } else { Err("FAILED".to_owned()) }, passed)
}

fn write_verdict(summary: &str, checked: Result<(), String>, passed: &str) -> Result<Exit, Failure> {
    let (tone, verdict, exit) = match checked {
        Ok(()) => (Tone::Good, format!("PASSED: {passed}"), Exit::Done),
        Err(failed) => (Tone::Bad, failed, Exit::Failed),
    };
    write_output(&format!("{summary}\n{}\n", Paint::of(Stream::Output).text(tone, &verdict)))?;
    Ok(exit)
}

/// Runs the subcommand.
///
/// # Errors
/// As the demo.
pub(super) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    match &arguments.demo {
        Demo::Bank(arguments) => bank::run(arguments),
        Demo::Book(command) => exchange::run_node(command),
        Demo::Clinic(arguments) => clinic::run(arguments),
        Demo::Exchange(arguments) => exchange::run(arguments),
        Demo::Factory(arguments) => factory::run(arguments),
        Demo::Failover(arguments) => failover::run(arguments),
        Demo::Insurer(arguments) => insurer::run(arguments),
        Demo::Scores(arguments) => scores::run(arguments),
        Demo::Settlement(arguments) => settlement::run(arguments),
        Demo::Shop(arguments) => shop::run(arguments),
        Demo::Telecom(arguments) => telecom::run(arguments),
        Demo::Trading(arguments) => trading::run(arguments),
        Demo::Warehouse(arguments) => warehouse::run(arguments),
    }
}
