//! What one `XADD` takes to wake blocked readers: the latency for one `XREAD`, and the processor time for many consumer groups.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use quorate::cli::resp_client::Asker;

use super::{Client, TIMEOUT};
use crate::histogram::Latencies;
use crate::load::Plan;
use crate::measure::{nanoseconds, request_numbers, warm_up};
use crate::systems::nodes::connect;
use crate::systems::process::Process;

/// The kernel updates the processor time of a running process only at its ticks, so the servers get this long to fall asleep.
const PAUSE: Duration = Duration::from_millis(10);

/// A new stream and its clients, all at one server.
struct Stream<'a> {
    key: &'a str,
    writer: Client,
    readers: Vec<Client>,
    observer: Asker,
}

/// Returns the median microseconds from sending an `XADD` until a blocked `XREAD` has the entry.
pub(super) fn measure_latency(address: &str, key: &str, plan: Plan) -> Result<f64> {
    let mut stream = Stream::create(address, key)?;
    stream.readers.push(Client::connect(address)?);
    let mut cursor = "0-0".to_owned();
    let mut measure = |plan: Plan| -> Result<f64> {
        let mut latencies = Latencies::new();
        for number in request_numbers(plan) {
            stream.readers[0].send(&["XREAD", "BLOCK", "0", "STREAMS", key, &cursor])?;
            stream.wait_blocked()?;
            let (id, latency) = stream.deliver(number)?;
            latencies.record(nanoseconds(latency));
            cursor = id;
        }
        Ok(latencies.quantile_us(0.5))
    };
    measure(warm_up(&plan))?;
    measure(plan)
}

/// Returns the busiest server's mean microseconds of processor time for waking `count` groups, each with one consumer.
pub(super) fn measure_groups((address, servers): (&str, &[Process]), key: &str, count: u32, plan: Plan) -> Result<f64> {
    let mut stream = Stream::create(address, key)?;
    let groups: Vec<String> = (0..count).map(|number| format!("group-{number}")).collect();
    for group in &groups {
        let mut reader = Client::connect(address)?;
        reader.send(&["XGROUP", "CREATE", key, group, "$", "MKSTREAM"])?;
        reader.receive()?;
        stream.readers.push(reader);
    }
    let read_times = || {
        sleep(PAUSE);
        servers.iter().map(Process::processor_time).collect::<Result<Vec<_>>>()
    };
    let mut wake = |number: u64| -> Result<Duration> {
        for (reader, group) in stream.readers.iter_mut().zip(&groups) {
            reader.send(&["XREADGROUP", "GROUP", group, "consumer", "BLOCK", "0", "NOACK", "STREAMS", key, ">"])?;
        }
        stream.wait_blocked()?;
        let before = read_times()?;
        stream.deliver(number)?;
        let spent = read_times()?.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before));
        spent.max().context("there is no server")
    };
    // The first read of a group creates its consumer.
    wake(0)?;
    let times = request_numbers(plan).map(wake).collect::<Result<Vec<_>>>()?;
    Ok(times.iter().sum::<Duration>().as_secs_f64() * 1e6 / times.len() as f64)
}

impl<'a> Stream<'a> {
    fn create(address: &str, key: &'a str) -> Result<Self> {
        let mut observer = connect(address)?;
        observer.ask(&[b"DEL", key.as_bytes()])?;
        Ok(Self { key, writer: Client::connect(address)?, readers: Vec::new(), observer })
    }

    /// Waits until all readers are blocked. A read may count as blocked while it awaits a quorum, so a write to its slot follows.
    fn wait_blocked(&mut self) -> Result<()> {
        self.wait_counted()?;
        self.observer.ask(&[b"SET", format!("{{{}}}:barrier", self.key).as_bytes(), b"1"])?;
        self.wait_counted()
    }

    fn wait_counted(&mut self) -> Result<()> {
        let (began, expected) = (Instant::now(), format!("blocked_clients:{}", self.readers.len()));
        while !self.observer.ask_text(&[b"INFO", b"clients"])?.lines().any(|line| line == expected) {
            ensure!(began.elapsed() < TIMEOUT, "the readers have not blocked: INFO lacks {expected}");
        }
        Ok(())
    }

    /// Adds an entry, and checks that each reader gets exactly that. Returns its id, and the time until the last reader had it.
    fn deliver(&mut self, number: u64) -> Result<(String, Duration)> {
        let value = format!("{number:064}");
        let began = Instant::now();
        self.writer.send(&["XADD", self.key, "*", "field", &value])?;
        let replies = self.readers.iter_mut().map(Client::receive).collect::<Result<Vec<_>>>()?;
        let latency = began.elapsed();
        let id = self.writer.receive()?.pop().context("XADD returned no id")?;
        let written = [self.key, id.as_str(), "field", value.as_str()];
        for reply in replies {
            ensure!(reply == written, "a reader got {reply:?} instead of {written:?}");
        }
        Ok((id, latency))
    }
}
