//! The delay buffer: pipelined `EVENT.ADD` beside `SET`, its cost as the buffer grows, and its memory when full.
//!
//! One RESP connection sends batches of 512 requests with 16-byte values, and waits for all replies of a batch. Each stream
//! has one source whose events are 1 ms apart, so a `LAG` of n ms keeps n events held while each add releases one.

use std::fmt;
use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use quorate::cli::resp_client::{Asker, Reply};
use serde::Serialize;

use crate::clock::{Clock as _, OsClock};
use crate::load::{Arrival, Figures, Plan};
use crate::report::{Report, ResultLine, Subject};
use crate::systems::nodes::Nodes;
use crate::systems::peers::ratios::{Ratios, Sample};

const WINDOW: u32 = 512;
const VALUE: &str = "0123456789abcdef";
const KEYS: u64 = 1000;
const MS: u64 = 1_000_000;

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    /// Requests of each kind per round
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    requests: u64,
    /// Events held in the larger stream; the smaller one holds a tenth
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(10..=100_000))]
    held: u64,
    /// MEMORY of the stream that is filled, in MiB
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=64))]
    memory: u64,
    /// Rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// The daemon's binary [default: quorate beside this program]
    #[arg(long, value_name = "PATH")]
    pub(crate) quorate: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct Outcome {
    rounds: u32,
    /// With the smaller stream, to `SET`s of keys in all partitions.
    add_to_set: Ratios,
    /// The same, to `SET`s of keys in the stream's slot.
    add_to_set_in_slot: Ratios,
    /// The smaller stream to the larger one.
    few_to_many_held: Ratios,
    /// The growth of a node's resident memory by a full stream, to its `MEMORY`; the greatest of all nodes.
    resident_to_limit: f64,
}

impl Trial {
    pub(crate) fn run(&self, nodes: &Nodes, report: &mut Report) -> Result<()> {
        let asker = &mut nodes.connect(1)?;
        let resident_to_limit = self.fill_stream(asker, nodes)?;
        let kinds = [
            ("set", "", 0),
            ("set-in-slot", "{shop}", 0),
            ("add-few-held", "few", self.held / 10),
            ("add-many-held", "many", self.held),
        ];
        let streams = kinds.map(|(_, name, _)| format!("{{shop}}{name}"));
        for ((_, _, held), stream) in kinds.iter().zip(&streams).skip(2) {
            configure(asker, &format!("{stream} LAG {held}"))?;
        }
        let plan = Plan { arrival: Arrival::Window(WINDOW), count_max: self.requests, duration_ns_max: u64::MAX };
        let (mut samples, mut first) = ([const { Vec::new() }; 4], 0);
        // Round 0 fills the streams and does not count.
        for round in 0..=self.rounds {
            let numbers = first..first + if round == 0 { 2 * self.held } else { self.requests };
            first = numbers.end;
            for (((kind, prefix, held), stream), samples) in kinds.iter().zip(&streams).zip(&mut samples) {
                let figures = pipeline(asker, numbers.clone(), |n| match held {
                    0 => format!("SET {prefix}key:{} {VALUE}", n % KEYS),
                    _ => format!("EVENT.ADD {stream} {} {VALUE} SOURCE a SEQ {}", n * MS, n + 1),
                })?;
                ensure!(figures.errors == 0, "{kind}: the stream is full");
                if round > 0 {
                    let subject = Subject { system: kind, protocol: "resp", value_bytes: VALUE.len() };
                    let line =
                        ResultLine::new(&subject, &plan, &figures, &[&format!("round {round} of {}", self.rounds)]);
                    report.record(&line, &figures, &format!("-{kind}-round{round}"))?;
                    samples.push(Sample::of(&line));
                }
            }
        }
        let [set, in_slot, few, many] = &samples;
        let (add_to_set, add_to_set_in_slot, few_to_many_held) =
            (Ratios::new(few, set), Ratios::new(few, in_slot), Ratios::new(few, many));
        let outcome =
            Outcome { rounds: self.rounds, add_to_set, add_to_set_in_slot, few_to_many_held, resident_to_limit };
        report.show_object(&outcome, &outcome.to_string())
    }

    /// Fills every share of one stream, and returns [`Outcome::resident_to_limit`].
    fn fill_stream(&self, asker: &mut Asker, nodes: &Nodes) -> Result<f64> {
        let limit = self.memory << 20;
        // The log's pages become resident when they are first written.
        let value = "x".repeat(1000);
        pipeline(asker, 0..2 * limit / 1000, |_| format!("SET full {value}"))?;
        let before = nodes.resident_bytes()?;
        configure(asker, &format!("full MEMORY {limit} LATE side"))?;
        // More events than fit: released ones with ids, late ones, and held ones until the stream is full.
        let count = limit / 400;
        pipeline(asker, 1..count, |n| format!("EVENT.ADD full {n} {VALUE} SOURCE a ID event:{n}"))?;
        pipeline(asker, 0..count / 2, |_| format!("EVENT.ADD full 0 {VALUE} SOURCE a"))?;
        configure(asker, "full LAG 3600000")?;
        let figures = pipeline(asker, count..2 * count, |n| format!("EVENT.ADD full {n} {VALUE} SOURCE a"))?;
        ensure!(figures.errors > 0, "the stream took {count} more events without OVERLOAD");
        let growth =
            nodes.resident_bytes()?.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before)).max();
        asker.ask(&[b"EVENT.DROP", b"full"])?;
        Ok(growth.unwrap_or(0) as f64 / limit as f64)
    }
}

fn configure(asker: &mut Asker, arguments: &str) -> Result<()> {
    pipeline(asker, 0..1, |_| format!("EVENT.CONFIG {arguments} SOURCES a IDLE 3600000")).map(drop)
}

/// Sends one request per number, given as words. `OVERLOAD` counts as an error; any other error ends the run.
fn pipeline(asker: &mut Asker, numbers: std::ops::Range<u64>, request: impl Fn(u64) -> String) -> Result<Figures> {
    let (clock, mut figures) = (OsClock::start(), Figures::default());
    for first in numbers.clone().step_by(WINDOW as usize) {
        let (batch, sent_ns) = (first..numbers.end.min(first + u64::from(WINDOW)), clock.now_ns());
        batch.clone().for_each(|n| asker.push(&request(n).split(' ').map(str::as_bytes).collect::<Vec<_>>()));
        for _ in batch {
            match asker.receive()? {
                Reply::Error(text) if text.starts_with("OVERLOAD") => figures.errors += 1,
                Reply::Error(text) => bail!("{text}"),
                _ => figures.note(clock.now_ns() - sent_ns),
            }
        }
    }
    figures.elapsed_ns = clock.now_ns();
    Ok(figures)
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "delay buffer, {} rounds: median (min-max)", self.rounds)?;
        writeln!(f, "  EVENT.ADD / SET in all partitions, rate: {}", self.add_to_set.per_second)?;
        writeln!(f, "  EVENT.ADD / SET in one slot, rate: {}", self.add_to_set_in_slot.per_second)?;
        writeln!(f, "  cost per event with ten times as many held: {}", self.few_to_many_held.per_second)?;
        write!(f, "  resident memory of a full stream / its MEMORY: {:.2}", self.resident_to_limit)
    }
}
