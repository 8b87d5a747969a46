//! What `quorate-perf network` measures from outside: counters, a bulk load, write latency and the end of an outage.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use quorate::cli::resp_client::{Asker, Reply};
use quorate_engine::slots::slot_of;

use super::nodes::Nodes;
use crate::workers::Workers;

/// A request that is sent for a key of every group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Read,
    Write,
}

/// One key of each group.
#[derive(Clone, Debug)]
pub(super) struct Keys(Arc<[String]>);

impl Keys {
    pub(super) fn find() -> Result<Self> {
        let key_in = |[first, last]: [u16; 2]| {
            let mut keys = (0..u32::MAX).map(|number| format!("probe:{number}"));
            keys.find(|key| (first..=last).contains(&slot_of(key.as_bytes()).0)).context("every slot has a key")
        };
        let keys: Vec<String> =
            Nodes::status(1)?.groups.iter().map(|group| key_in(group.slots)).collect::<Result<_>>()?;
        ensure!(!keys.is_empty(), "node 1 reports no group");
        Ok(Self(keys.into()))
    }

    /// Writes each key once at `node`. Returns the latencies in ascending order, and how many writes failed.
    pub(super) fn time_writes(&self, node: u16) -> Result<(Vec<Duration>, u64)> {
        let shares = self.0.chunks(WRITES_PER_CONNECTION).map(<[String]>::to_vec);
        let mut writers = Workers::start(shares, move |keys, _| write_each(node, &keys));
        let mut writes = writers.stop()?.into_iter().collect::<Result<Vec<_>>>()?.concat();
        writes.sort_unstable();
        let errors: u64 = writes.iter().map(|(_, has_failed)| u64::from(*has_failed)).sum();
        Ok((writes.into_iter().map(|(latency, _)| latency).collect(), errors))
    }

    /// Connects a probe for each node and access. Each has used its connection, as an application would have.
    pub(super) fn connect(
        &self,
        targets: impl Iterator<Item = (u16, Access)>,
        timeout: Duration,
    ) -> Result<Vec<Probe>> {
        let keys = self.clone();
        let mut probes = Workers::start(targets, move |(node, access), _| -> Result<Probe> {
            let mut probe = Probe { asker: Nodes::connect(node, timeout)?, keys, access };
            ensure!(probe.access_all()?, "node {node} refused a request before the fault");
            Ok(probe)
        });
        probes.stop()?.into_iter().collect()
    }
}

/// A client that reads or writes one key of each group at one node.
pub(super) struct Probe {
    asker: Asker,
    keys: Keys,
    access: Access,
}

impl Probe {
    /// Sends one pipeline, and returns whether all of it succeeded.
    fn access_all(&mut self) -> Result<bool> {
        for key in self.keys.0.iter() {
            match self.access {
                Access::Read => self.asker.push(&[b"GET", key.as_bytes()]),
                Access::Write => self.asker.push(&[b"SET", key.as_bytes(), b"1"]),
            }
        }
        let mut has_succeeded = true;
        for _ in 0..self.keys.0.len() {
            has_succeeded &= !matches!(self.asker.receive()?, Reply::Error(_));
        }
        Ok(has_succeeded)
    }
}

/// Returns how long after `began` every probe had succeeded. Each tries again after an error, and gives up at three times the
/// `bound` or if it loses its connection.
pub(super) fn time_recovery(probes: Vec<Probe>, began: Instant, bound: Duration) -> Result<Option<Duration>> {
    let mut clients = Workers::start(probes, move |mut probe, _| {
        while began.elapsed() < 3 * bound {
            if probe.access_all().ok()? {
                return Some(began.elapsed());
            }
            thread::sleep(bound / ATTEMPTS_PER_BOUND_MAX);
        }
        None
    });
    Ok(clients.stop()?.into_iter().try_fold(Duration::ZERO, |slowest, time| Some(slowest.max(time?))))
}

/// Returns the latency of each write, and whether it failed.
fn write_each(node: u16, keys: &[String]) -> Result<Vec<(Duration, bool)>> {
    let mut asker = Nodes::connect(node, REPLY_TIMEOUT)?;
    let mut writes = Vec::new();
    for key in keys {
        let began = Instant::now();
        asker.push(&[b"SET", key.as_bytes(), b"1"]);
        let errors = count_errors(&mut asker, 1)?;
        writes.push((began.elapsed(), errors > 0));
    }
    Ok(writes)
}

/// Sends [`BULK_WRITES`] `SET`s to a node in one pipeline, and returns how many failed.
pub(super) fn bulk_load(node: u16) -> Result<u64> {
    let mut asker = Nodes::connect(node, REPLY_TIMEOUT)?;
    for number in 0..BULK_WRITES {
        asker.push(&[b"SET", format!("bulk:{number}").as_bytes(), &[b'v'; 64]]);
    }
    count_errors(&mut asker, BULK_WRITES).context("the bulk load failed")
}

/// Receives the replies to this many writes, and prints the first error.
fn count_errors(asker: &mut Asker, writes: u32) -> Result<u64> {
    let mut errors = 0;
    for _ in 0..writes {
        let reply = asker.receive()?;
        if !matches!(&reply, Reply::Word(word) if word == "OK") {
            if errors == 0 {
                eprintln!("a SET without a fault was answered {reply:?}");
            }
            errors += 1;
        }
    }
    Ok(errors)
}

/// The highest values of some metrics among all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Counters {
    /// Grows with every election of the core.
    pub(super) core_round: f64,
    /// Groups whose leader was considered failed.
    pub(super) takeovers: f64,
    /// Groups whose leader was moved on purpose.
    pub(super) moves: f64,
}

impl Counters {
    pub(super) fn read(nodes: &Nodes) -> Result<Self> {
        let mut highest = Self::default();
        for node in nodes.ids() {
            let metrics = Metrics::fetch(node)?;
            let takeovers = |reason: &str| metrics.value(&format!("quorate_takeovers_total{{reason=\"{reason}\"}}"));
            highest.core_round = highest.core_round.max(metrics.value("quorate_core_round")?);
            highest.takeovers = highest.takeovers.max(takeovers("leader_gone")? + takeovers("leader_down")?);
            highest.moves = highest.moves.max(takeovers("leader_moved")?);
        }
        Ok(highest)
    }
}

/// A node's response to `GET /metrics`.
struct Metrics(String);

impl Metrics {
    fn fetch(node: u16) -> Result<Self> {
        let (mut stream, mut text) = (TcpStream::connect(Nodes::admin(node))?, String::new());
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut text).with_context(|| format!("cannot read the metrics of node {node}"))?;
        Ok(Self(text))
    }

    fn value(&self, series: &str) -> Result<f64> {
        let value = self.0.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("a node has no metric {series}"))?.parse()?)
    }
}

/// Longer than the daemon's request timeout.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
const BULK_WRITES: u32 = 100_000;
const WRITES_PER_CONNECTION: usize = 8;
const ATTEMPTS_PER_BOUND_MAX: u32 = 50;
