//! `quorate demo trading`: market data through a cluster of three, checked against its input at the end.
//!
//! Each tick makes two writes: the tick itself under its own number, and the latest price of its symbol. A model keeps
//! what was acknowledged; at the end each node must hold exactly that, and all nodes must have the same digests. Before
//! that, two engines want to quote one price.

mod check;
mod exclusive;
mod model;
mod monitor;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use quorate_client::clock;
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::time::Instant;
use serde_json::{Value, json};

use super::on_started;
use crate::cli::data::replay::progress::{Beat, Progress, Rhythm};
use crate::cli::data::replay::sender::{Finished, Flow, Sender, Watcher, shown};
use crate::cli::data::replay::tally::Tally;
use crate::cli::data::replay::{WINDOW_DEFAULT, connect, problem_lines, window};
use crate::cli::data::replay_options::{Replay, ReplayOptions};
use crate::cli::dev::{self, LocalArguments, stop_flag};
use crate::cli::local_cluster::{LocalCluster, LocalOptions, random_number};
use crate::cli::terminal::{Paint, Stream, Tone, write_output};
use crate::cli::{Exit, Failure};
use crate::client::{ClientOptions, Token};
use crate::connectors::feed::generated::GeneratedOptions;
use crate::connectors::feed::{Feed, Generated, Speed};
use check::{Verdict, Witness};
use model::Model;
use monitor::Monitor;

/// Arguments of `quorate demo trading`.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// A recording to play instead of generated ticks: CSV, NDJSON or ITCH 5.0
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    options: ReplayOptions,
    /// Duration in seconds [default: 10 for generated ticks, the whole file with --file]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: Option<u64>,
    /// Random seed; the same seed, --seconds and --speed generate the same ticks [default: random, printed at start]
    #[arg(long, value_name = "NUMBER", conflicts_with = "file")]
    seed: Option<u64>,
    /// Maximum writes in flight
    #[arg(long, value_name = "WRITES", default_value_t = WINDOW_DEFAULT, value_parser = window)]
    window: usize,
    #[command(flatten)]
    local: LocalArguments,
    /// Corrupt one value on one node, to show that the final check detects it
    #[arg(long)]
    corrupt: bool,
    /// Print one JSON object for each second, one for the summary and one for the verdict
    #[arg(long)]
    json: bool,
}

/// Runs the demo.
///
/// # Errors
/// What is wrong with the file; see [`LocalError`](crate::cli::local_cluster::LocalError) for what may be in the way of the nodes.
pub(crate) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let is_interrupted = stop_flag()?;
    let input = Input::open(arguments)?;
    let options = LocalOptions {
        has_debug_commands: arguments.corrupt,
        is_interrupted: Arc::clone(&is_interrupted),
        ..arguments.local.options()
    };
    on_started(LocalCluster::start_steady(&options, None), |cluster| {
        let text = if arguments.json { start_json(cluster, &input).to_string() } else { introduction(cluster, &input) };
        write_output(&text)?;
        play(arguments, input, cluster, is_interrupted)
    })
}

/// What is sent.
struct Input {
    feed: Box<dyn Feed>,
    speed: Speed,
    /// For people.
    title: String,
    /// The seed, if the rows are generated.
    seed: Option<u64>,
    /// Rows, if they are known.
    rows: Option<u64>,
    /// When to stop reading.
    time_max: Option<Duration>,
}

impl Input {
    fn open(arguments: &Arguments) -> Result<Self, Failure> {
        let Some(path) = &arguments.file else {
            if arguments.options.is_about_a_file() {
                let error = anyhow::anyhow!("--key, --value and the other input options require --file");
                return Err(Failure::new(Exit::Usage, error));
            }
            return Ok(Self::generate(arguments));
        };
        let Replay { reader, speed } = arguments.options.open(path, SPEED_DEFAULT)?;
        let mapping = reader.mapping();
        let title = format!("{}\n             {mapping}{}; speed {speed}", path.display(), mapping.time_form());
        let time_max = arguments.seconds.map(Duration::from_secs);
        Ok(Self { feed: Box::new(reader), speed, title, seed: None, rows: None, time_max })
    }

    /// Makes as many ticks as the time needs, so that a seed means the same ticks; without a pace, as many as the time
    /// allows.
    fn generate(arguments: &Arguments) -> Self {
        let seconds = arguments.seconds.unwrap_or(SECONDS_DEFAULT);
        let speed =
            arguments.options.speed().unwrap_or(if cfg!(debug_assertions) { SPEED_DEVELOPMENT } else { SPEED_DEFAULT });
        let rows = match speed {
            Speed::Thousandths(speed) => Some((seconds * ROWS_PER_SECOND).saturating_mul(speed) / 1_000),
            Speed::Max => None,
        };
        let seed = arguments.seed.unwrap_or_else(|| random_number() % SEED_LIMIT);
        let feed = Generated::new(GeneratedOptions {
            seed,
            rows: rows.unwrap_or(u64::MAX),
            rows_per_second: ROWS_PER_SECOND,
            ..GeneratedOptions::default()
        });
        let title = format!(
            "generated ticks; reproduce with --seed {seed} --speed {speed}\n             tick:<number> and \
             px:<symbol> = bid,quantity,ask,quantity"
        );
        let time_max = rows.is_none().then(|| Duration::from_secs(seconds));
        Self { feed: Box::new(feed), speed, title, seed: Some(seed), rows, time_max }
    }
}

/// Sends the rows, then checks.
fn play(
    arguments: &Arguments,
    mut input: Input,
    cluster: &LocalCluster,
    is_interrupted: Arc<AtomicBool>,
) -> Result<Exit, Failure> {
    let client = connect(ClientOptions {
        addresses: cluster.native_addresses(),
        cluster: cluster.name().to_owned(),
        window: arguments.window,
        ..ClientOptions::default()
    })?;
    // Checked by the client: 1 to 16384 partitions.
    let slots = client.cluster().and_then(|cluster| SlotMap::new(cluster.partitions)).expect("it is connected");
    let witnesses: Vec<Witness> =
        cluster.nodes().iter().map(|node| Witness { node: node.id(), address: node.resp_address() }).collect();
    let mut sender = Sender::new(client, input.speed);
    let mut watcher = TradingWatcher {
        model: Model::default(),
        monitor: Monitor::start(witnesses.clone()),
        progress: Progress::with_rows(arguments.json, input.rows),
        rhythm: Rhythm::new(clock::now()),
        rate: "   0 s".to_owned(),
        stop_at: input.time_max.map(|time| clock::now().saturating_add(time)),
        is_interrupted,
    };
    let finished = sender.run(input.feed.as_mut(), &mut watcher);
    watcher.progress.finish();
    let TradingWatcher { mut model, monitor, is_interrupted, .. } = watcher;
    drop(monitor);
    let (finished, tally) = (finished?, sender.tally());
    let is_cut_short = matches!(finished, Finished::Unreachable(_)) || is_interrupted.load(Ordering::Relaxed);
    let act = if is_cut_short { None } else { Some(exclusive::play(cluster, &mut model)?) };
    if arguments.json {
        act.iter().try_for_each(|act| write_output(&act.json().to_string()))?;
        write_output(&tally.summary_json().to_string())?;
    } else {
        write_output(&format!(
            "{}build         {}\n{}\n",
            tally.summary(),
            dev::BUILD,
            stop_reason(&finished, &model)
        ))?;
        eprint!("{}", problem_lines(tally, Paint::of(Stream::Error)));
        act.iter().try_for_each(|act| write_output(&format!("{}\n", act.render(Paint::of(Stream::Output)))))?;
    }
    let mut verdict = judge(arguments, cluster, &finished, (&witnesses, &model, slots))?;
    if let Some(problem) = act.and_then(|act| act.problem()) {
        verdict.add_problem(problem);
    }
    let text =
        if arguments.json { verdict.json(tally).to_string() } else { verdict.render(tally, Paint::of(Stream::Output)) };
    write_output(&text)?;
    Ok(if verdict.is_passed(tally) { Exit::Done } else { Exit::Failed })
}

/// Waits until all nodes have applied everything, damages one if that was asked for, and checks.
fn judge(
    arguments: &Arguments,
    cluster: &LocalCluster,
    finished: &Finished,
    (witnesses, model, slots): (&[Witness], &Model, SlotMap),
) -> Result<Verdict, Failure> {
    if !arguments.json {
        write_output("checking every node against what was sent:\n")?;
    }
    let settled = check::settle(witnesses);
    if arguments.corrupt {
        damage(cluster, model, slots, arguments.json)?;
    }
    let mut verdict = check::check(witnesses, model, slots);
    if let Err(problem) = settled {
        verdict.add_problem(problem);
    }
    if let Finished::Unreachable(error) = finished {
        verdict.add_problem(format!("lost the connection to the cluster: {error}"));
        eprint!("{}", cluster.log_tails());
    }
    Ok(verdict)
}

fn damage(cluster: &LocalCluster, model: &Model, slots: SlotMap, is_json: bool) -> Result<(), Failure> {
    let nothing =
        || Failure::new(Exit::Failed, anyhow::anyhow!("--corrupt: no key was written, so none can be corrupted"));
    let (key, _) = *model.sorted().first().ok_or_else(nothing)?;
    let node = cluster.nodes().last().ok_or_else(nothing)?;
    let group = slots.group_of(slot_of(key));
    check::corrupt(&node.resp_address_of(group.0), key).map_err(|error| Failure::new(Exit::Failed, error))?;
    if !is_json {
        let text = format!("corrupted one byte of {} on node {}, group {group}", shown(key), node.id());
        write_output(&format!("  {}\n", Paint::of(Stream::Output).text(Tone::Note, &text)))?;
    }
    Ok(())
}

/// Watches the rows go by.
struct TradingWatcher {
    model: Model,
    monitor: Monitor,
    progress: Progress,
    rhythm: Rhythm,
    /// The line of the last whole second.
    rate: String,
    stop_at: Option<Instant>,
    is_interrupted: Arc<AtomicBool>,
}

impl Watcher for TradingWatcher {
    fn acknowledged(&mut self, key: &[u8], value: &[u8], token: &Token) {
        self.model.record(key, value, token.index);
    }

    fn tick(&mut self, now: Instant, tally: &mut Tally, outstanding: usize) -> Result<Flow, Failure> {
        match self.rhythm.beat(now) {
            Beat::None => {}
            Beat::Update => {
                self.progress.advance(tally.rows_acknowledged);
                self.progress.update(|| format!("{}\n        {}", self.rate, self.monitor.seen().line()));
            }
            Beat::Line => {
                let interval = tally.take_interval(now);
                self.rate = interval.line();
                match self.progress {
                    Progress::Live(_) => {}
                    Progress::Lines => {
                        self.progress.line(&format!("{}   {}", self.rate, self.monitor.seen().line()))?
                    }
                    Progress::Json => self.progress.line(&interval.json(tally, outstanding).to_string())?,
                }
            }
        }
        let is_over = self.stop_at.is_some_and(|stop_at| now >= stop_at)
            || self.is_interrupted.load(Ordering::Relaxed)
            || self.model.is_full();
        Ok(if is_over { Flow::Finish } else { Flow::Continue })
    }
}

fn introduction(cluster: &LocalCluster, input: &Input) -> String {
    let nodes = cluster.nodes().len();
    format!(
        "Quorate demo: trading\n\n{}\
         \x20 transport  {}\n\
         \x20 quorum     a write is acknowledged once {} of {nodes} nodes hold it; ready after {} ms\n\
         \x20 input      {}\n\
         \x20 shown      commit and applied are sums of the log indexes of all groups, applied for each node\n\n",
        dev::node_lines(cluster),
        cluster.io(),
        nodes / 2 + 1,
        cluster.ready_after().as_millis(),
        input.title,
    )
}

fn start_json(cluster: &LocalCluster, input: &Input) -> Value {
    json!({
        "kind": "start",
        "cluster": cluster.name(),
        "nodes": cluster.nodes().len(),
        "transport": cluster.io(),
        "build": if cfg!(debug_assertions) { "debug" } else { "release" },
        "ready_ms": cluster.ready_after().as_secs_f64() * 1e3,
        "seed": input.seed,
        "speed": input.speed.to_string(),
    })
}

/// Says why no more rows were read, if there is something to say.
fn stop_reason(finished: &Finished, model: &Model) -> &'static str {
    match finished {
        Finished::Stopped if model.is_full() => {
            "stopped early: the record of expected values reached its 1 GiB limit\n"
        }
        Finished::AllRows | Finished::Stopped | Finished::Unreachable(_) => "",
    }
}

const _: () = assert!(model::BYTES_MAX == 1 << 30, "the text above says so");

/// Rows a second at 1x. At 10x three optimised nodes and their client on two CPUs have time left.
const ROWS_PER_SECOND: u64 = 500;
const SECONDS_DEFAULT: u64 = 10;
const SPEED_DEFAULT: Speed = Speed::Thousandths(10_000);
/// For generated ticks. At 10x a development build falls behind, and its latencies measure the queue.
const SPEED_DEVELOPMENT: Speed = Speed::Thousandths(1_000);
/// Seeds that are drawn are short enough to be typed.
const SEED_LIMIT: u64 = 1_000_000;
