//! The feed: requests on one connection, in an open loop.
//!
//! Unlike [`crate::load`], it sleeps until a reply arrives or a request is due. Busy servers leave it no processor to spin on, and
//! each yield would put it behind them for a whole time slice.

use std::collections::VecDeque;
use std::os::fd::AsFd as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::prctl::set_timerslack;
use quorate_engine::slots::{SLOT_COUNT, slot_of};
use quorate_engine::time::nanos;
use serde::{Deserialize, Serialize};

use super::catalog::Beside;
use super::data::TAG;
use crate::clients::connection::Connection;
use crate::clients::resp::{Reply, encode, parse};
use crate::histogram::Latencies;
use crate::load::{Pacer, Spacing};
use crate::report::round;
use crate::systems::nodes::VALUE;

pub(in crate::benchmarks) struct Feed {
    rate: u64,
    /// When the first request is due.
    origin: Instant,
}

/// The latencies of a window, from when each request was due. A refused request ranks last.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::benchmarks) struct Figures {
    pub(in crate::benchmarks) count: u64,
    pub(in crate::benchmarks) errors: u64,
    pub(in crate::benchmarks) p50_us: f64,
    pub(in crate::benchmarks) p99_us: f64,
    pub(in crate::benchmarks) max_us: f64,
}

impl Feed {
    pub(in crate::benchmarks) fn new(rate: u64, origin: Instant) -> Self {
        Self { rate, origin }
    }

    /// Writes until `is_over`, and measures the requests that are due from `start` on, once that is set.
    pub(in crate::benchmarks) fn run(
        self,
        address: &str,
        mut requests: impl Iterator<Item = Vec<u8>>,
        start: &OnceLock<Instant>,
        is_over: &AtomicBool,
    ) -> Result<Figures> {
        set_timerslack(1)?;
        let mut connection = Connection::connect_to_host(address)?;
        let now_ns = || nanos(self.origin.elapsed());
        let (mut pacer, mut in_flight) = (Pacer::new(0, self.rate, Spacing::Even), VecDeque::new());
        let (mut latencies, mut errors, mut refused_ns_max, mut end_ns) = (Latencies::new(), 0, 0, None);
        std::thread::sleep(self.origin.saturating_duration_since(Instant::now()));
        while end_ns.is_none() || !in_flight.is_empty() {
            // Relaxed: the flag publishes no other data.
            end_ns = end_ns.or_else(|| is_over.load(Ordering::Relaxed).then(now_ns));
            while pacer.due_ns() <= end_ns.unwrap_or_else(now_ns) {
                connection.queue(&requests.next().context("the requests repeat")?);
                in_flight.push_back(pacer.due_ns());
                pacer.advance();
            }
            connection.flush()?;
            let wait_ns = if end_ns.is_some() { DRAIN_POLL_NS } else { pacer.due_ns().saturating_sub(now_ns()) };
            if await_input(&connection, Duration::from_nanos(wait_ns))? {
                connection.fill()?;
            }
            let (received_ns, start_ns) = (now_ns(), start.get().map_or(u64::MAX, |start| nanos(*start - self.origin)));
            while let Some((reply, len)) = parse(connection.received())? {
                let due_ns = in_flight.pop_front().context("an unsolicited reply")?;
                if due_ns >= start_ns && !matches!(reply, Reply::Error(_)) {
                    latencies.record(received_ns - due_ns);
                } else if due_ns >= start_ns {
                    (errors, refused_ns_max) = (errors + 1, refused_ns_max.max(received_ns - due_ns));
                }
                connection.consume(len);
            }
            let waited = Duration::from_nanos(in_flight.front().map_or(0, |due_ns| received_ns - due_ns));
            ensure!(waited < REPLY_WITHIN, "no reply within {REPLY_WITHIN:?}");
        }
        latencies.record_longest(errors, refused_ns_max);
        let [p50_us, p99_us] = [0.5, 0.99].map(|quantile| round(latencies.quantile_us(quantile)));
        Ok(Figures { count: latencies.count(), errors, p50_us, p99_us, max_us: round(latencies.max_us()) })
    }
}

/// Returns `SET`s without end. With a prefix, each has its own request id.
pub(super) fn sets(beside: Beside, id_prefix: Option<&'static str>) -> impl Iterator<Item = Vec<u8>> {
    let partition = |key: &str| slot_of(key.as_bytes()).0 / (SLOT_COUNT / PARTITIONS);
    let avoided = (beside == Beside::OtherPartitions).then(|| partition(TAG));
    let keys = (0..KEYS).cycle().map(|number| format!("feed:{number:08}"));
    let value = String::from_utf8_lossy(VALUE);
    keys.filter(move |key| Some(partition(key)) != avoided).enumerate().map(move |(number, key)| match id_prefix {
        Some(prefix) => encode(&["REQUEST.RUN", &key, "ID", &format!("{prefix}-{number}"), "DO", "SET", &key, &value]),
        None => encode(&["SET", &key, &value]),
    })
}

fn await_input(connection: &Connection, timeout: Duration) -> Result<bool> {
    match ppoll(&mut [PollFd::new(connection.as_fd(), PollFlags::POLLIN)], Some(timeout.into()), None) {
        Err(Errno::EINTR) => Ok(false),
        ready => Ok(ready? > 0),
    }
}

/// The feed writes these in turn.
pub(in crate::benchmarks) const KEYS: u32 = 5_000;
/// The default of `cluster.partitions`.
const PARTITIONS: u16 = 64;
const DRAIN_POLL_NS: u64 = 1_000_000;
const REPLY_WITHIN: Duration = Duration::from_secs(60);
