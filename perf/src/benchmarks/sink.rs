//! Measures a database sink's throughput and its cost to writers.
//!
//! Clients write one key alternately to a cluster with a sink and one without, so both see the same load. The first is
//! then written at full speed and timed until the database has caught up: with write-behind keys (`behind`), keys whose
//! writes wait for it (`group`), and one such key repeatedly.

use std::fmt;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, TcpStream};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use quorate::cli::resp_client::{Asker, Reply};
use quorate::local_cluster::Wait;
use serde::Serialize;

use crate::clients::eager::Eager;
use crate::clock::{Clock as _, OsClock};
use crate::load::Figures;
use crate::report::Report;
use crate::rounds::Rounds;
use crate::systems::nodes::{CORE_NODES, GROUP_PREFIX, Nodes, VALUE};
use crate::systems::peers::ratios::{Ratio, Ratios};

/// What to measure.
#[derive(Clone, Debug)]
pub struct Trial {
    /// The database.
    pub database: String,
    /// Rows written per round, at least 1.
    pub rows: u32,
    /// Writes of each kind in a round, at least 1.
    pub requests: u32,
    /// Rounds, at least 1.
    pub rounds: u32,
    /// Path of this program.
    pub harness: PathBuf,
    /// Path of the daemon.
    pub daemon: PathBuf,
}

/// The result.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    /// Rounds.
    pub rounds: u32,
    /// Writes with a sink / without.
    pub followed_to_alone: Ratios,
    /// Rows per second, from the first write until the database has all.
    pub rows_per_second: Ratio,
    /// The same where each write is acknowledged only when the database has it.
    pub group_rows_per_second: Ratio,
    /// Database transactions for 10,000 such writes to one key within 100 ms.
    pub hot_key_writes: Ratio,
}

const KINDS: [&str; 2] = ["write", "write-followed"];

impl Trial {
    /// Starts both clusters, runs all rounds, and reports and returns the outcome.
    ///
    /// # Errors
    /// A cluster does not start, a request is refused, the database does not get everything, or the output is closed.
    pub fn run(&self, report: &mut Report) -> Result<Outcome> {
        let start = |database| Nodes::start_ready(&self.harness, &self.daemon, database);
        let (alone, followed) = (start(None)?, start(Some(self.database.clone()))?);
        wait_accepted(&followed)?;
        let keys = [alone.key_led_by(1)?, followed.key_led_by(1)?];
        let mut clients = [Eager::connect(&alone.resp(1))?, Eager::connect(&followed.resp(1))?];
        let rounds = Rounds { kinds: KINDS, count: self.rounds, requests: self.requests };
        let [one, other] = rounds.run(report, || self.write(&mut clients, &keys))?;
        let speeds = (0..self.rounds).map(|round| self.fill(&followed, round)).collect::<Result<Vec<f64>>>()?;
        let group_speeds =
            (0..self.rounds).map(|round| self.fill_group(&followed, round)).collect::<Result<Vec<f64>>>()?;
        let hot_key_writes = (0..self.rounds).map(|_| hammer(&followed)).collect::<Result<Vec<f64>>>()?;
        let outcome = Outcome {
            rounds: self.rounds,
            followed_to_alone: Ratios::new(&other, &one),
            rows_per_second: Ratio::of(&speeds),
            group_rows_per_second: Ratio::of(&group_speeds),
            hot_key_writes: Ratio::of(&hot_key_writes),
        };
        report.show_object(&outcome, &outcome.to_string())?;
        Ok(outcome)
    }

    fn write(&self, clients: &mut [Eager; 2], keys: &[String; 2]) -> Result<[Figures; KINDS.len()]> {
        let value = str::from_utf8(VALUE)?;
        let mut figures: [Figures; KINDS.len()] = Default::default();
        for request in 0..self.requests {
            // Neither cluster should always come second.
            let order = if request % 2 == 0 { [0, 1] } else { [1, 0] };
            for at in order {
                let key = &keys[at];
                figures[at].time(|| clients[at].ask(format!("SET {key} {value}\r\n").as_bytes(), b"+OK\r\n"))?;
            }
        }
        Ok(figures)
    }

    /// Writes all keys, and returns the rows per second.
    fn fill(&self, nodes: &Nodes, round: u32) -> Result<f64> {
        let mut askers = askers(nodes)?;
        let clock = OsClock::start();
        let mut client = Eager::connect(&nodes.resp(1))?;
        let all: Vec<u32> = (0..self.rows).collect();
        for some in all.chunks(PIPELINED) {
            let line = |row: &u32| format!("SET row:{row} {round}\r\n");
            client.ask_many(some.iter().map(line).collect::<String>().as_bytes(), b"+OK\r\n", some.len())?;
        }
        wait_written(&mut askers)?;
        Ok(f64::from(self.rows) / Duration::from_nanos(clock.now_ns()).as_secs_f64())
    }

    /// The same with keys whose writes wait for the database, from a client at each node.
    fn fill_group(&self, nodes: &Nodes, round: u32) -> Result<f64> {
        let share = |node: u16| {
            let rows = (u32::from(node)..=self.rows).step_by(CORE_NODES.into());
            (nodes.resp(node), [rows.map(|row| format!("SET {GROUP_PREFIX}{row} {round}\r\n")).collect::<String>()])
        };
        let (shares, clock): (Vec<_>, _) = ((1..=CORE_NODES).map(share).collect(), OsClock::start());
        thread::scope(|scope| {
            let clients: Vec<_> =
                shares.iter().map(|(address, writes)| scope.spawn(|| stream(address, writes))).collect();
            clients.into_iter().try_for_each(|client| client.join().expect("it does not panic"))
        })?;
        // Followers may still be writing their own copies.
        wait_written(&mut askers(nodes)?)?;
        Ok(f64::from(self.rows) / Duration::from_nanos(clock.now_ns()).as_secs_f64())
    }
}

/// Writes one key 10,000 times within 100 ms, and returns the most transactions that a node needed.
fn hammer(nodes: &Nodes) -> Result<f64> {
    let mut askers = askers(nodes)?;
    wait_written(&mut askers)?;
    let before = counts(&mut askers, "transactions")?;
    let burst = |ms| (0..100).map(|number| format!("SET {GROUP_PREFIX}hot {ms}.{number}\r\n")).collect();
    stream(&nodes.resp(1), &(0..100).map(burst).collect::<Vec<String>>())?;
    let written = counts(&mut askers, "transactions")?.into_iter().zip(before).map(|(after, before)| after - before);
    Ok(u32::try_from(written.max().unwrap_or(0))?.into())
}

/// Sends a burst of writes each millisecond, and sleeps until all are acknowledged: the database needs the processors.
fn stream(address: &str, bursts: &[String]) -> Result<()> {
    let (socket, clock) = (TcpStream::connect(address)?, OsClock::start());
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(ANSWER_WITHIN))?;
    thread::scope(|scope| {
        let sender = scope.spawn(|| {
            (0_u64..).zip(bursts).try_for_each(|(ms, burst)| {
                thread::sleep(Duration::from_nanos((ms * 1_000_000).saturating_sub(clock.now_ns())));
                (&socket).write_all(burst.as_bytes())
            })
        });
        let mut replies = BufReader::new(&socket).lines();
        let received = bursts.iter().flat_map(|burst| burst.lines()).try_for_each(|write| {
            let reply = replies.next().context("the node has closed the connection")??;
            ensure!(reply == "+OK", "{write} was answered {reply}");
            Ok(())
        });
        // After a refusal the sender may be blocked. This fails only if the connection is gone, which also unblocks it.
        let _ = socket.shutdown(Shutdown::Both);
        received.and(sender.join().expect("it does not panic").map_err(Into::into))
    })
}

/// Waits until the database has accepted every group. A new cluster answers `LOADING` before that, although it is ready.
fn wait_accepted(nodes: &Nodes) -> Result<()> {
    for mut asker in askers(nodes)? {
        let counted = Wait::up_to(ANSWER_WITHIN).until(|| asker.ask(&[b"DBSIZE"]));
        counted.context("the cluster does not serve; use a database that is up and empty")?;
    }
    Ok(())
}

/// Waits until no node has anything left to write.
fn wait_written(askers: &mut [Asker]) -> Result<()> {
    let written = Wait::up_to(FILLED_WITHIN).until(|| match counts(askers, "waiting") {
        Ok(waiting) if waiting.iter().any(|count| *count != 0) => Err(()),
        outcome => Ok(outcome.map(drop)),
    });
    if let Ok(outcome) = written {
        return outcome;
    }
    let states = askers.iter_mut().map(|asker| status(asker, "state")).collect::<Result<Vec<Reply>>>()?;
    bail!("the database did not catch up within {} s; sink states: {states:?}", FILLED_WITHIN.as_secs())
}

fn askers(nodes: &Nodes) -> Result<Vec<Asker>> {
    (1..=CORE_NODES).map(|node| nodes.connect(node)).collect()
}

/// Returns a number of `SINK STATUS` for each node.
fn counts(askers: &mut [Asker], name: &str) -> Result<Vec<i64>> {
    let count = |asker: &mut Asker| match status(asker, name)? {
        Reply::Int(count) => Ok(count),
        other => bail!("SINK STATUS returned {other:?} for {name}"),
    };
    askers.iter_mut().map(count).collect()
}

/// Returns a field of `SINK STATUS`.
fn status(asker: &mut Asker, name: &str) -> Result<Reply> {
    let Reply::Array(lines) = asker.ask(&[b"SINK", b"STATUS"])? else { bail!("the node has no database") };
    let at = lines.iter().position(|line| *line == Reply::Bulk(name.as_bytes().to_vec()));
    at.and_then(|at| lines.into_iter().nth(at + 1)).with_context(|| format!("SINK STATUS has no field {name}"))
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ratios { p50, p99, .. } = &self.followed_to_alone;
        writeln!(f, "sink, {} rounds: median (min-max)", self.rounds)?;
        writeln!(f, "  write latency with a sink / without: p50 {p50}, p99 {p99}")?;
        writeln!(f, "  rows per second, mode behind: {}", self.rows_per_second)?;
        writeln!(f, "  rows per second, mode group: {}", self.group_rows_per_second)?;
        write!(f, "  transactions for 10,000 writes to one key in 100 ms, group: {}", self.hot_key_writes)
    }
}

const PIPELINED: usize = 1000;
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
const FILLED_WITHIN: Duration = Duration::from_secs(120);
