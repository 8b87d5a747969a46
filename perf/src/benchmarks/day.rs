//! A trading day of the example order book: the open, bursts, a checkpoint, a backup, a killed leader, its rejoin and the close.
//! The archive of its journal is then replayed, and must lead to the state of the cluster.
//!
//! The nodes are the harness itself, in `async` mode, with their files and the archive in the temporary directory.

mod exchange;
mod orders;

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use quorate::archive::Replay;
use serde::{Deserialize, Serialize};

use super::local::machines;
use crate::measure::seconds;
use crate::report::Report;
use crate::rounds::{Row, run_rounds};
use exchange::{Exchange, Window};

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    /// Days
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    #[command(flatten)]
    sizes: Sizes,
    /// Orders per second of the steady feed
    #[arg(long, default_value_t = RATE, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: u64,
    /// Length of the quiet window. A second one is 2.2 times as long, so that by default it has an audit
    #[arg(long, default_value = "5", value_parser = seconds)]
    seconds: Duration,
}

/// The size of the day.
#[derive(Clone, Debug, clap::Args, Serialize, Deserialize)]
pub(crate) struct Sizes {
    /// Orders that rest all day
    #[arg(long, default_value_t = 5_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) resting: u32,
    /// Orders that expire at the close
    #[arg(long, default_value_t = 400_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) expiring: u32,
    /// Inputs of the long burst, over which memory is compared
    #[arg(long, default_value_t = 50_000_000, value_parser = clap::value_parser!(u32).range(50..=1_000_000_000))]
    pub(crate) burst: u32,
}

/// The default of `--rate`, which `record` uses.
pub(crate) const RATE: u64 = 5_000;

/// The rows of a window, beside the quiet one.
macro_rules! window_rows {
    ($name:literal, $window:expr, $quiet:expr) => {{
        let (window, quiet): (Window, &Window) = ($window, $quiet);
        eprintln!("  {}: {window:?}", $name);
        [
            (concat!($name, ", p99 us"), window.feed.p99_us, "quiet", quiet.feed.p99_us),
            (concat!($name, ", longest turn us"), window.turn_us, "quiet", quiet.turn_us),
        ]
    }};
}

impl Trial {
    pub(crate) fn run(&self, harness: &Path, report: &mut Report) -> Result<()> {
        run_rounds(self.rounds, report, |_| self.run_day(harness))
    }

    fn run_day(&self, harness: &Path) -> Result<Vec<Row>> {
        let Sizes { resting, expiring, burst } = self.sizes;
        let small_failover = Exchange::open(harness, 1_000, self.rate)?.fail_over()?;
        let mut exchange = Exchange::open(harness, resting, self.rate)?;
        let (opening, closing) = (exchange.file("open.dump"), exchange.file("close.dump"));
        // The nodes are still writing out the book at first.
        exchange.idle(self.seconds)?;
        let (audit, quiet) = (exchange.idle(self.seconds.mul_f64(2.2))?, exchange.idle(self.seconds)?);
        eprintln!("  quiet: {quiet:?}");
        let mut rows = window_rows!("audit", audit, &quiet).to_vec();
        rows.extend(window_rows!("dump", exchange.beside_feed(|it| it.dump(&opening))?, &quiet));
        rows.extend(window_rows!("checkpoint", exchange.checkpoint()?, &quiet));
        rows.extend(window_rows!("backup", exchange.beside_feed(Exchange::back_up)?, &quiet));
        rows.push(("failover, us", exchange.fail_over()?, "1,000 orders", small_failover));
        // The absent node falls behind the log.
        exchange.burst(resting / 5)?;
        rows.extend(window_rows!("rejoin", exchange.beside_feed(Exchange::rejoin)?, &quiet));

        let before = exchange.burst(burst / 10)?;
        let resident = (0..9).map(|_| exchange.burst(burst / 10)).collect::<Result<Vec<_>>>()?;
        eprintln!("  resident MB after each tenth of the long burst: {before:.0} {resident:.0?}");
        rows.push(("resident MB after the long burst", resident[8], "after its first tenth", before));

        let (close, leader_time) = exchange.close(expiring)?;
        let per_order = leader_time.as_secs_f64() * 1e9 / f64::from(expiring);
        rows.push(("close, leader's ns per order", per_order, "per pipelined order", exchange.order_ns()));
        rows.extend(window_rows!("SET beside the close", close, &quiet));

        exchange.dump(&closing)?;
        let (archive, live_rate) = (exchange.finish_archive()?, exchange.best_rate());
        let _folder = exchange.stop();
        rows.push((
            "replay, inputs/s",
            replay([&opening, &archive, &closing])?,
            "the cluster's best with them",
            live_rate,
        ));
        Ok(rows)
    }
}

/// Replays an archive from one dump, checks that it leads to the other, and returns its records per second.
fn replay([opening, archive, closing]: [&Path; 3]) -> Result<f64> {
    let expected = Replay::open(&machines(), closing)?.digest()?;
    let mut replay = Replay::open(&machines(), opening)?;
    let began = Instant::now();
    let count = replay.run(archive, Some(SystemTime::now()))?;
    let (rate, digest) = (count as f64 / began.elapsed().as_secs_f64(), replay.digest()?);
    ensure!(digest == expected, "the replay ends with the digest {digest:016x}, and the cluster with {expected:016x}");
    eprintln!("  replayed {count} records to the digest of the cluster, {digest:016x}");
    Ok(rate)
}
