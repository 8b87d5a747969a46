//! Three nodes with one order book and the archiver of its journal, and what happens to them in a day.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use quorate::cli::resp_client::{Asker, Reply};

use super::orders;
use crate::benchmarks::disturb::feed::{Feed, Figures};
use crate::benchmarks::disturb::servers::{ask, ask_json, info, poll};
use crate::benchmarks::disturb::turns::Reading;
use crate::clients::resp::encode;
use crate::systems::nodes::{CORE_NODES, Nodes, Options};
use crate::systems::process::{Process, Program, TempFolder};

/// Requests in one write of a pipeline. Two such batches are in flight.
const BATCH_LEN: usize = 256;
/// A burst is timed in pieces of a second or two, and waits for the archiver after each.
const PIECE_LEN: u32 = 100_000;
/// The feed runs for this long before a window opens.
const LEAD_TIME: Duration = Duration::from_millis(300);

pub(super) struct Exchange {
    archiver: Option<Process>,
    nodes: Nodes,
    harness: PathBuf,
    folder: TempFolder,
    key: String,
    /// The node that leads the book, and the one that the feed enters at.
    leader: u16,
    entry: u16,
    rate: u64,
    best_rate: f64,
    /// The leader's processor time per order, in the last burst.
    order_ns: f64,
}

/// What the feed and the nodes went through during one event.
#[derive(Debug)]
pub(super) struct Window {
    pub(super) feed: Figures,
    /// The upper bound of the longest turn, in processor time.
    pub(super) turn_us: f64,
    #[expect(dead_code, reason = "it is printed")]
    details: String,
}

impl Exchange {
    /// Starts the nodes, fills a book that the last of them leads, and starts its journal.
    pub(super) fn open(harness: &Path, resting: u32, rate: u64) -> Result<Self> {
        let flags = "--set node.durability=async".to_owned();
        let nodes =
            Nodes::start_with((harness, harness), Options { flags, dir: std::env::temp_dir(), ..Options::default() })?;
        let mut asker = nodes.connect(CORE_NODES)?;
        // The balancer would move the leader.
        poll("pausing the balancer", || Ok(ask(&mut asker, "PARTITION PAUSE").is_ok()))?;
        let key = format!("{{{}}}", nodes.key_led_by(CORE_NODES)?);
        poll("the book's activation", || Ok(ask(&mut asker, &format!("MACHINE.CALL {key} book PUBLISH")).is_ok()))?;
        let mut exchange = Self {
            archiver: None,
            nodes,
            harness: harness.to_owned(),
            folder: TempFolder::new()?,
            key: key.clone(),
            leader: CORE_NODES,
            entry: CORE_NODES,
            rate,
            best_rate: 0.0,
            order_ns: 0.0,
        };
        exchange.send(resting, orders::resting)?;
        ask(&mut asker, &format!("MACHINE.JOURNAL {key} {key}:journal MAXLEN 2000000"))?;
        let archiver = Process::start(harness, "archiver", &exchange.archive_command(), exchange.folder.path())?;
        // The resting orders are cheaper than those that will be replayed.
        eprintln!("  filled the book at up to {:.0} orders/s", exchange.best_rate);
        Ok(Self { archiver: Some(archiver), best_rate: 0.0, ..exchange })
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(super) fn best_rate(&self) -> f64 {
        self.best_rate
    }

    pub(super) fn order_ns(&self) -> f64 {
        self.order_ns
    }

    /// Runs an event beside the steady feed of orders.
    pub(super) fn beside_feed(&mut self, event: impl FnOnce(&mut Self) -> Result<()>) -> Result<Window> {
        self.beside(self.orders(), self.rate, |_| Ok(()), event)
    }

    /// Runs only the feed.
    pub(super) fn idle(&mut self, time: Duration) -> Result<Window> {
        self.beside_feed(|_| {
            sleep(time);
            Ok(())
        })
    }

    pub(super) fn dump(&mut self, file: &Path) -> Result<()> {
        self.command("machine dump").arg(&self.key).arg(file).output().map(drop)
    }

    pub(super) fn back_up(&mut self) -> Result<()> {
        self.command("backup").arg(TempFolder::new()?.path()).output().map(drop)
    }

    /// Sends a burst, and returns the most resident megabytes of a node afterwards.
    pub(super) fn burst(&mut self, count: u32) -> Result<f64> {
        let mut flow = orders::flow();
        self.send(count.next_multiple_of(6), |_| flow.next().unwrap_or_default())?;
        Ok(self.nodes.resident_bytes()?.into_iter().max().unwrap_or(0) as f64 / 1e6)
    }

    /// Brings the leader's write-ahead log close to its limit in bursts, and measures the checkpoint that the feed then causes.
    pub(super) fn checkpoint(&mut self) -> Result<Window> {
        let files = |it: &Self| it.nodes.wal_files(it.leader);
        loop {
            poll("an earlier checkpoint", || Ok(files(self)?.len() == 1))?;
            let used: u64 = info(&mut self.nodes.connect(self.leader)?, "memory", "used_memory")?.parse()?;
            // A file grows by 8 MiB in advance.
            let room = ((64 << 20) + 2 * used).saturating_sub(files(self)?.iter().map(|file| file.1).sum());
            if room < 8 << 20 {
                break;
            }
            self.burst(u32::try_from(room / 2_000)?)?;
        }
        let old = files(self)?.pop().context("the leader has no write-ahead log")?.0;
        let begin =
            |it: &mut Self| poll("the start of a checkpoint", || Ok(files(it)?.iter().any(|file| file.0 != old)));
        self.beside(self.orders(), self.rate, begin, |_| poll("the checkpoint", || Ok(!old.exists())))
    }

    /// Kills the leader, and returns the longest wait of the feed, which enters at another node, in microseconds.
    pub(super) fn fail_over(&mut self) -> Result<f64> {
        self.entry = 1;
        let window = self.beside_feed(|it| {
            let began = Instant::now();
            it.nodes.kill_last();
            eprintln!("  the killed leader took {:.0?} to exit", began.elapsed());
            it.nodes.wait_taken_over().map(drop)
        })?;
        let place = ask_json(&mut self.nodes.connect(1)?, &format!("PARTITION OF {} JSON", self.key))?;
        self.leader = place["leader"].as_u64().context("the book has no leader")?.try_into()?;
        self.entry = self.leader;
        Ok(window.feed.max_us)
    }

    pub(super) fn rejoin(&mut self) -> Result<()> {
        self.nodes.start_killed()?;
        // It keeps its incarnation, so the core has no event for the groups in which it has only followed.
        poll("the killed node's return", || Ok(self.nodes.is_whole().unwrap_or(false)))
    }

    /// Has orders expire at one time, beside `SET`s in the book's slot. Also returns the leader's processor time meanwhile.
    pub(super) fn close(&mut self, count: u32) -> Result<(Window, Duration)> {
        let of_bursts = (self.best_rate, self.order_ns);
        // The best rate is far above the usual one on a host that steals time.
        let delay = Duration::from_secs_f64(2.0 + 4.0 * f64::from(count) / self.best_rate);
        let (close, unix_ms) = (Instant::now() + delay, (UNIX_EPOCH.elapsed()? + delay).as_millis());
        self.send(count, |number| orders::expiring(number, unix_ms))?;
        (self.best_rate, self.order_ns) = of_bursts;
        ensure!(Instant::now() + LEAD_TIME < close, "the orders of the day were not placed before the close");
        let (mut asker, mut spent) = (self.nodes.connect(self.leader)?, Duration::ZERO);
        let sets = std::iter::repeat(encode(&["SET", &format!("{}:price", self.key), "100"]));
        let before = Cell::new(Duration::ZERO);
        let begin = |it: &mut Self| {
            sleep(close.saturating_duration_since(Instant::now() + Duration::from_millis(20)));
            before.set(it.nodes.process(it.leader).processor_time()?);
            Ok(())
        };
        let window = self.beside(sets, self.rate.div_ceil(10), begin, |it| {
            poll("the close", || Ok(timer_count(&mut asker, &it.key)? == 0))?;
            spent = it.nodes.process(it.leader).processor_time()? - before.get();
            Ok(())
        })?;
        Ok((window, spent))
    }

    /// Kills the archiver, has another one catch up, and returns their directory.
    pub(super) fn finish_archive(&mut self) -> Result<PathBuf> {
        self.archiver.take().map_or(Ok(()), |mut archiver| archiver.ensure_running())?;
        self.archive_command().arg("--once").output()?;
        Ok(self.file("journal"))
    }

    /// Stops the nodes, and returns the directory of the dumps and the archive.
    pub(super) fn stop(self) -> TempFolder {
        self.folder
    }

    fn orders(&self) -> impl Iterator<Item = Vec<u8>> + Send + use<> {
        let key = self.key.clone();
        orders::flow().map(move |order| encode(&["MACHINE.CALL", &key, "book", &order]))
    }

    /// Measures `requests` from the end of `begin` to that of `event`, and the turns of both.
    fn beside(
        &mut self,
        requests: impl Iterator<Item = Vec<u8>> + Send,
        rate: u64,
        begin: impl FnOnce(&mut Self) -> Result<()>,
        event: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<Window> {
        let (address, start, is_over) =
            (self.nodes.resp(self.entry), std::sync::OnceLock::new(), AtomicBool::new(false));
        let feed = Feed::new(rate, Instant::now());
        std::thread::scope(|scope| {
            let feed = scope.spawn(|| feed.run(&address, requests, &start, &is_over));
            sleep(LEAD_TIME);
            let measured = self.turns(true).and_then(|before| {
                begin(self)?;
                let began = *start.get_or_init(Instant::now);
                event(self).map(|()| (before, began.elapsed()))
            });
            // Relaxed: the flag publishes no other data.
            is_over.store(true, Ordering::Relaxed);
            let feed = feed.join().map_err(|_| anyhow!("the feed has panicked"))??;
            let (before, duration) = measured?;
            let turns = self.turns(false)?.since(&before).context("the nodes report no turns")?;
            Ok(Window { feed, turn_us: turns.max_us, details: format!("{duration:.2?}, {turns:?}") })
        })
    }

    fn turns(&self, resets_runs: bool) -> Result<Reading> {
        let mut reading = Reading::default();
        for id in (1..).take(self.nodes.processes().len()) {
            if resets_runs {
                ask(&mut self.nodes.connect(id)?, "LATENCY RESET")?;
            }
            reading.add(id, &self.nodes.metrics(id)?)?;
        }
        Ok(reading)
    }

    /// Pipelines `count` orders to the leader. All must be accepted.
    fn send(&mut self, count: u32, mut order: impl FnMut(u32) -> String) -> Result<()> {
        let mut asker = self.nodes.connect(self.leader)?;
        for first in (0..count).step_by(PIECE_LEN as usize) {
            let (len, leader) = (PIECE_LEN.min(count - first), self.nodes.process(self.leader));
            let (began, time_before) = (Instant::now(), leader.processor_time()?);
            pipeline(&mut asker, &self.key, (first..first + len).map(&mut order))?;
            if len == PIECE_LEN || self.best_rate == 0.0 {
                self.best_rate = self.best_rate.max(f64::from(len) / began.elapsed().as_secs_f64());
                self.order_ns = (leader.processor_time()? - time_before).as_secs_f64() * 1e9 / f64::from(len);
            }
            poll("the archiver", || {
                self.archiver.as_mut().map_or(Ok(()), Process::ensure_running)?;
                Ok(matches!(ask(&mut asker, &format!("XLEN {}:journal", self.key))?, Reply::Int(..20_000)))
            })?;
        }
        Ok(())
    }

    fn archive_command(&self) -> Program {
        self.command("machine archive --trim").arg(format!("{}:journal", self.key)).arg(self.file("journal"))
    }

    /// Returns a subcommand of `quorate` with the book built in.
    fn command(&self, words: &str) -> Program {
        Program::new(&self.harness).arg("book").words(words).arg("--connect").arg(self.nodes.resp(self.leader))
    }
}

/// Sends the refused orders again, at the end.
fn pipeline(asker: &mut Asker, key: &str, mut orders: impl Iterator<Item = String>) -> Result<()> {
    let (mut in_flight, mut refused) = (std::collections::VecDeque::new(), Vec::new());
    loop {
        while in_flight.len() < 2 * BATCH_LEN
            && let Some(order) = orders.next().or_else(|| refused.pop())
        {
            asker.push(&[b"MACHINE.CALL", key.as_bytes(), b"book", order.as_bytes()]);
            in_flight.push_back(order);
        }
        if in_flight.is_empty() {
            return Ok(());
        }
        for order in in_flight.drain(..BATCH_LEN.min(in_flight.len())) {
            match asker.receive()? {
                Reply::Bulk(reply) if reply.split(|byte| *byte == b' ').nth(2) == Some(b"ACCEPTED") => {}
                Reply::Error(error) if error.contains("OVERLOAD") => refused.push(order),
                Reply::Bulk(reply) => bail!("{order} returned {}", reply.escape_ascii()),
                reply => bail!("{order} returned {reply:?}"),
            }
        }
    }
}

fn timer_count(asker: &mut Asker, key: &str) -> Result<i64> {
    let Reply::Array(fields) = ask(asker, &format!("MACHINE.INFO {key}"))? else { bail!("the book is gone") };
    let timers = fields.chunks(2).find_map(|pair| match pair {
        [Reply::Word(name), Reply::Int(count)] if name == "timers" => Some(*count),
        [Reply::Bulk(name), Reply::Int(count)] if name == b"timers" => Some(*count),
        _ => None,
    });
    timers.context("MACHINE.INFO has no timers")
}
