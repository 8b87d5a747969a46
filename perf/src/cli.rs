//! The command line: subcommands and their options.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};

use crate::benchmarks::core_commits::Trial;
use crate::benchmarks::embed::EmbedRun;
use crate::benchmarks::local::run_with_book;
use crate::benchmarks::sweep::{self, Sweep};
use crate::benchmarks::{coherence, fanout, leases, quorum_reads, rejoin, sink, versions};
use crate::clients::connection::Address;
use crate::clock::OsClock;
use crate::faults::clients::Commands;
use crate::faults::delay::Layout;
use crate::faults::nodes::{Nodes, Shape};
use crate::faults::plan::Selection;
use crate::faults::{Limit, ROUND_TRIP_MS_MAX, Run};
use crate::load::{Arrival, Generator, Spacing};
use crate::machine::Fingerprint;
use crate::measure::{LimitArgs, LoadArgs, measure, measure_with, seconds};
use crate::plot::Chart;
use crate::report::{Report, Style};
use crate::steal::StealLimit;
use crate::systems::floor::{self, FollowerOptions, LeaderOptions, follow, lead};
use crate::systems::nodes::{CORE_NODES, NODES_MAX};
use crate::systems::peers::{self, Contest};
use crate::systems::process::exec_child;
use crate::systems::quorum::{DaemonArgs, Protocol, find_daemon};
use crate::systems::system::{Setup, System, Transport};

/// Benchmark Quorate and other systems end to end, with real processes and sockets, checking every reply
#[derive(Debug, Parser)]
#[command(name = "quorate-perf", version, subcommand_required = true, arg_required_else_help = true)]
pub struct Cli {
    #[command(flatten)]
    output: OutputArgs,
    #[command(subcommand)]
    action: Action,
}

/// How results are shown and kept.
#[derive(Clone, Debug, Args)]
struct OutputArgs {
    /// Print one JSON object per result instead of a table
    #[arg(long, global = true)]
    json: bool,
    /// Save results in this directory: histograms as .hgrm and .json, workloads and disturb as .json and .svg, curve as .svg
    #[arg(long, global = true, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Random seed for arrival times, keys and fault schedules
    #[arg(long, global = true, default_value_t = 24_301)]
    seed: u64,
    #[command(flatten)]
    steal_limit: StealLimit,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Measure the kernel baseline: the same processes and sockets, forwarding only
    Floor(FloorArgs),
    /// Run one node of the floor on this host, for one run of floor --connect
    #[command(subcommand)]
    FloorNode(FloorNode),
    /// Measure quorum writes against real daemons
    Quorum(QuorumArgs),
    /// Measure append-to-commit latency of three replicas embedded in one process
    Embed(EmbedArgs),
    /// Compare Quorate, the baseline and each installed system in interleaved rounds
    Peers(PeersArgs),
    /// Compare everyday workloads, collections and scripts with Valkey, or load your own cluster
    Workloads(crate::benchmarks::workloads::Trial),
    /// Compare SET and GET rates and memory per key with Valkey, through redis-benchmark
    Throughput(crate::benchmarks::throughput::Trial),
    /// Compare the native client's latency with the floor and with one follower stopped, and its rate with Valkey SET + WAIT; or measure your own cluster
    Latency(crate::benchmarks::latency::Trial),
    /// Compare latency against load with Valkey and the floor, with Poisson and recorded arrivals; or measure your own cluster
    Curve(crate::benchmarks::curve::Trial),
    /// Measure a steady feed beside one event at a time, such as an expiry, a load or a backup, and compare it with Valkey
    Disturb(crate::benchmarks::disturb::Trial),
    /// A trading day of the example order book, from the open to the replay of its archive
    ///
    /// A day takes about half an hour on two CPUs, 4 GB of memory and 20 GB in the temporary directory.
    Day(crate::benchmarks::day::Trial),
    /// Any subcommand of quorate, with the order book built in
    #[command(hide = true)]
    Book {
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        arguments: Vec<OsString>,
    },
    /// Run the benchmarks of docs/performance.md, and save their results in one file
    Record(crate::record::Record),
    /// Render docs/performance.md and its charts from that file
    Page(crate::page::Page),
    /// Compare shared memory with TCP and its floor, an embedded leader with the native client, and the order book with SET
    Local(crate::benchmarks::local::Trial),
    /// Compare the durability modes with each other, etcd and Valkey with fsync, all on one disk; time the recovery after a crash
    Durability(crate::benchmarks::durability::Trial),
    /// Find a system's saturation rate, then measure latency at 50, 70 and 90 % of it
    Sweep(SweepArgs),
    /// Inject faults into daemons in network namespaces and check linearizability (requires root)
    Faults(FaultsArgs),
    /// Check failover and cut links between distant nodes against their time bounds (requires root)
    Network(crate::faults::distances::Trial),
    /// Compare commit latency of the consistent core in a 3-node cluster and a larger one
    ///
    /// Starts both clusters, each with three core nodes, and alternates between them, sending one CORE.SET at a time to
    /// the core leader. Latency runs from request to acknowledgement. The core stores are in /dev/shm, so disk latency
    /// is excluded. Also reports entries and messages per commit, which do not depend on the hardware.
    ///
    /// With fewer CPUs than nodes, scheduling delay inflates both results. Use many rounds and read the ratio.
    Core(CoreArgs),
    /// Measure a restarted node's catch-up time and its effect on write latency
    Rejoin(RejoinArgs),
    /// Measure the latency of writes at a steady rate during a split and two moves
    Moves(crate::benchmarks::moves::Trial),
    /// Compare the hit rate of eviction with Valkey's allkeys-lru
    HitRate(crate::benchmarks::hit_rate::Trial),
    /// Measure how the reads of one key scale from one node to three
    HotKey(crate::benchmarks::hot_key::Trial),
    /// Measure the latency of fenced writes, lease grants and lease notifications
    Leases(LeasesArgs),
    /// Measure the throughput and memory of the delay buffer
    Events(crate::benchmarks::events::Trial),
    /// Measure QUORUM.GET and QUORUM.SET against SET
    QuorumReads(RoundsArgs),
    /// Measure local reads and coherent writes
    Coherence(RoundsArgs),
    /// Measure database sink throughput and its effect on write latency
    Sink(SinkArgs),
    /// Measure pub/sub fan-out throughput, compared with Redis
    Fanout(FanoutArgs),
    /// Compare the processor time per FEED.READ delivery to blocked readers with Valkey's XREAD
    Feed(crate::benchmarks::feed::Trial),
    /// Measure the latency of version vector writes and reads, relative to SET
    Versions(RoundsArgs),
    /// Plot saved histograms as SVG percentile curves
    Plot(PlotArgs),
    #[command(hide = true)]
    ExecChild {
        parent: u32,
        program: PathBuf,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    #[command(hide = true)]
    Start {
        #[arg(allow_hyphen_values = true)]
        arguments: Vec<std::ffi::OsString>,
    },
}

#[derive(Debug, Args)]
struct FloorArgs {
    /// Measure the floor whose leader, started with floor-node lead, listens here
    #[arg(long, value_name = "IP:PORT", conflicts_with_all = ["nodes", "socket"])]
    connect: Option<Address>,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    shape: ShapeArgs,
}

#[derive(Debug, Args)]
struct QuorumArgs {
    /// Client protocol
    #[arg(long, value_enum, default_value_t = Protocol::Native)]
    protocol: Protocol,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    shape: ShapeArgs,
    #[command(flatten)]
    daemon: DaemonArgs,
}

#[derive(Debug, Args)]
struct EmbedArgs {
    /// Requests in flight
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    window: u32,
    /// Value size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 64)]
    value: usize,
    /// Pin the leader's thread and the followers' to these processors
    #[arg(long, value_name = "CPU", num_args = 2, value_names = ["LEADER", "FOLLOWERS"])]
    pin: Option<Vec<usize>>,
    #[command(flatten)]
    limit: LimitArgs,
}

#[derive(Debug, Args)]
struct PeersArgs {
    /// Requests in flight
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    window: u32,
    /// Interleaved rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Value size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 64)]
    value: usize,
    /// Only these systems
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<System>,
    #[command(flatten)]
    limit: LimitArgs,
    #[command(flatten)]
    daemon: DaemonArgs,
}

#[derive(Debug, Args)]
struct SweepArgs {
    /// System to measure
    #[arg(long, value_enum, default_value_t = System::Floor)]
    system: System,
    /// Requests per second to start with
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    first_rate: u64,
    /// Spread requests as a Poisson process
    #[arg(long)]
    poisson: bool,
    #[command(flatten)]
    limit: LimitArgs,
    #[command(flatten)]
    shape: ShapeArgs,
    #[command(flatten)]
    daemon: DaemonArgs,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("limit").required(true))]
struct FaultsArgs {
    /// Nodes: 3 or 5
    #[arg(long, default_value_t = 3)]
    nodes: u16,
    /// Stop starting new rounds after this many minutes
    #[arg(long, group = "limit", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    minutes: Option<u64>,
    /// Stop after this many rounds
    #[arg(long, group = "limit", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    rounds: Option<u32>,
    /// Inject only these faults, and order no moves, splits or merges; kill-leader also reports write downtime
    #[arg(long, value_enum, default_value_t = Selection::All)]
    only: Selection,
    /// Read and write registers with QUORUM.GET and QUORUM.SET
    #[arg(long)]
    quorum: bool,
    /// Use TLS between the nodes and for all clients
    #[arg(long)]
    tls: bool,
    /// Round trip between the nodes, in milliseconds; clients have no delay
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(0..=ROUND_TRIP_MS_MAX))]
    rtt: Option<u64>,
    /// Delay only the links of these nodes
    #[arg(long, value_name = "NODE", value_delimiter = ',', requires = "rtt")]
    far: Vec<u16>,
    /// Clients, each with one request at a time
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..=64))]
    clients: u16,
    /// Partitions [default: the daemon's default]
    #[arg(long, value_parser = clap::value_parser!(u32).range(4..=16_384))]
    partitions: Option<u32>,
    #[command(flatten)]
    binary: Binary,
    /// Directory for the history and logs of a failed run
    #[arg(long, value_name = "DIR", default_value = "faults-found")]
    keep: PathBuf,
}

#[derive(Debug, Args)]
struct CoreArgs {
    /// Nodes of the large cluster; the small one has 3
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u16).range(i64::from(CORE_NODES) + 1..=i64::from(NODES_MAX)))]
    nodes: u16,
    /// Interleaved rounds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Writes to each cluster in a round
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    writes: u32,
    #[command(flatten)]
    binary: Binary,
}

#[derive(Debug, Args)]
struct RejoinArgs {
    /// Keys that the restarted node must copy
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// Writes per second
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: u64,
    /// Seconds of writes before each kill, and of the pause after it [default: 4]
    #[arg(long, value_parser = seconds)]
    seconds: Option<Duration>,
    /// Number of times to kill the node
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    #[command(flatten)]
    binary: Binary,
}

#[derive(Debug, Args)]
struct LeasesArgs {
    /// Sequential lease grants per round
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    leases: u32,
    /// Background leases that 100 holders renew while writes are measured
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    held: u32,
    #[command(flatten)]
    repeat: Repeat,
}

#[derive(Debug, Args)]
struct RoundsArgs {
    /// Sequential requests of each kind per round
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    requests: u32,
    #[command(flatten)]
    repeat: Repeat,
}

#[derive(Debug, Args)]
struct SinkArgs {
    /// Database URL, like postgresql://USER:PASSWORD@HOST/NAME; use an empty database
    #[arg(long, value_name = "URL", default_value = "redb")]
    database: String,
    /// Rows written per round
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    rows: u32,
    /// Sequential writes of each kind per round
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    requests: u32,
    #[command(flatten)]
    repeat: Repeat,
}

#[derive(Debug, Args)]
struct FanoutArgs {
    /// Subscriber connections
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    subscribers: u32,
    /// Messages published per round
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    messages: u32,
    #[command(flatten)]
    repeat: Repeat,
}

#[derive(Debug, Args)]
struct PlotArgs {
    /// Saved .json or .hgrm files, or a directory of them
    #[arg(required = true)]
    paths: Vec<PathBuf>,
    /// The file to write
    #[arg(long, value_name = "FILE")]
    svg: PathBuf,
    /// Title of the chart
    #[arg(long)]
    title: Option<String>,
}

#[derive(Debug, Args)]
struct Repeat {
    /// Rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    #[command(flatten)]
    binary: Binary,
}

#[derive(Debug, Args)]
struct Binary {
    /// The daemon's binary [default: quorate beside this program]
    #[arg(long, value_name = "PATH")]
    quorate: Option<PathBuf>,
}

/// Size and sockets of the system.
#[derive(Clone, Debug, Args)]
struct ShapeArgs {
    /// Value size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 64)]
    value: usize,
    /// Nodes: 3 or 5
    #[arg(long, default_value_t = 3)]
    nodes: u16,
    /// Sockets between the processes
    #[arg(long, value_enum, default_value_t = Transport::Tcp)]
    socket: Transport,
}

#[derive(Debug, Subcommand)]
enum FloorNode {
    /// Forward one client's requests to the followers, which must be listening
    Lead(LeaderOptions),
    /// Answer one leader
    Follow(FollowerOptions),
}

/// Runs the subcommand, and returns whether every result is valid.
///
/// # Errors
/// What stopped it, for the user.
pub fn run(cli: Cli) -> Result<bool> {
    let output = cli.output;
    match cli.action {
        Action::Floor(arguments) => run_floor(&output, &arguments),
        Action::Quorum(arguments) => run_quorum(&output, &arguments),
        Action::Embed(arguments) => run_embed(&output, &arguments),
        Action::Peers(arguments) => run_peers(&output, &arguments),
        Action::Sweep(arguments) => run_sweep(&output, &arguments),
        Action::Faults(arguments) => run_faults(&output, &arguments),
        Action::Network(trial) => run_network(&output, &trial),
        Action::Core(arguments) => run_core(&output, arguments),
        Action::Rejoin(RejoinArgs { keys, rate, rounds, seconds, binary }) => {
            run_with(&output, &binary, |harness, daemon, report| {
                rejoin::Trial { keys, rate, rounds, harness, daemon }.run_with(seconds.unwrap_or(rejoin::PHASE), report)
            })
        }
        Action::Leases(LeasesArgs { leases, held, repeat: Repeat { rounds, binary } }) => {
            run_with(&output, &binary, |harness, daemon, report| {
                leases::Trial { leases, held, rounds, harness, daemon }.run(report)
            })
        }
        Action::Throughput(trial) => run_trial(&output, |harness, report| trial.run(harness, report)),
        Action::Workloads(trial) => run_trial(&output, |harness, report| trial.run(harness, output.seed, report)),
        Action::Moves(trial) => run_trial(&output, |harness, report| trial.run(harness, report)),
        Action::HitRate(trial) => run_trial(&output, |harness, report| trial.run(harness, output.seed, report)),
        Action::HotKey(trial) => run_trial(&output, |harness, report| trial.run(harness, report)),
        Action::Local(trial) => run_trial(&output, |harness, report| trial.run(harness, report)),
        Action::Start { arguments } => Ok(run_with_book(["start".into()].into_iter().chain(arguments))),
        Action::Book { arguments } => Ok(run_with_book(arguments)),
        Action::Day(trial) => run_trial(&output, |harness, report| trial.run(harness, report)),
        Action::Latency(trial) => run_trial(&output, |harness, report| trial.run(harness, output.seed, report)),
        Action::Curve(trial) => run_trial(&output, |harness, report| trial.run(harness, output.seed, report)),
        Action::Disturb(trial) => run_trial(&output, |harness, report| trial.run(harness, report)),
        Action::Feed(trial) => run_trial(&output, |harness, report| trial.run(harness, output.seed, report)),
        Action::Record(record) => record.run(&find_harness()?, output.seed, output.steal_limit).map(|()| true),
        Action::Page(page) => page.write().map(|()| true),
        Action::Durability(trial) => run_trial(&output, |harness, report| trial.run(harness, report)),
        Action::Events(trial) => run_events(&output, &trial),
        Action::QuorumReads(RoundsArgs { requests, repeat: Repeat { rounds, binary } }) => {
            run_with(&output, &binary, |harness, daemon, report| {
                quorum_reads::run(report, (&harness, &daemon), rounds, requests)
            })
        }
        Action::Coherence(RoundsArgs { requests, repeat: Repeat { rounds, binary } }) => {
            run_with(&output, &binary, |harness, daemon, report| {
                coherence::Trial { requests, rounds, harness, daemon }.run(report)
            })
        }
        Action::Sink(SinkArgs { database, rows, requests, repeat: Repeat { rounds, binary } }) => {
            run_with(&output, &binary, |harness, daemon, report| {
                sink::Trial { database, rows, requests, rounds, harness, daemon }.run(report)
            })
        }
        Action::Fanout(FanoutArgs { subscribers, messages, repeat: Repeat { rounds, binary } }) => {
            run_with(&output, &binary, |harness, daemon, report| {
                fanout::Trial { subscribers, messages, rounds, harness, daemon }.run(report)
            })
        }
        Action::Versions(RoundsArgs { requests, repeat: Repeat { rounds, binary } }) => {
            run_with(&output, &binary, |harness, daemon, report| {
                versions::run(report, (&harness, &daemon), rounds, requests)
            })
        }
        Action::Plot(arguments) => run_plot(&arguments),
        Action::ExecChild { parent, program, arguments } => exec_child(parent, &program, &arguments).map(|()| true),
        Action::FloorNode(FloorNode::Lead(options)) => lead(&options).map(|()| true),
        Action::FloorNode(FloorNode::Follow(options)) => follow(&options).map(|()| true),
    }
}

fn run_floor(output: &OutputArgs, FloorArgs { connect, load, shape }: &FloorArgs) -> Result<bool> {
    let setup = shape.setup(load.window(), DaemonArgs::default())?;
    let Some(address) = connect else { return run_one(output, System::Floor, &setup, load) };
    run_trial(output, |_, report| {
        let mut generator = Generator::new(floor::connect(address, setup.value_bytes)?, OsClock::start());
        let measured = measure_with(&mut generator, &System::Floor.subject(&setup), &load.plan(output.seed), [""; 2]);
        report.record(&measured.line, &measured.figures, "")
    })
}

fn run_quorum(output: &OutputArgs, arguments: &QuorumArgs) -> Result<bool> {
    let setup = arguments.shape.setup(arguments.load.window(), arguments.daemon.clone())?;
    let system = match arguments.protocol {
        Protocol::Native => System::QuorateNative,
        Protocol::Resp => System::QuorateResp,
    };
    run_one(output, system, &setup, &arguments.load)
}

fn run_one(output: &OutputArgs, system: System, setup: &Setup, load: &LoadArgs) -> Result<bool> {
    run_trial(output, |_, report| {
        let measured = measure(&mut system.start(setup)?, &system.subject(setup), &load.plan(output.seed), "");
        report.record(&measured.line, &measured.figures, "")
    })
}

fn run_embed(output: &OutputArgs, arguments: &EmbedArgs) -> Result<bool> {
    let pin = arguments.pin.as_deref().and_then(|cpus| cpus.first_chunk().copied());
    let run = EmbedRun { window: arguments.window, value_bytes: arguments.value, pin };
    let mut report = output.begin()?;
    let measured = run.measure(&arguments.limit.plan(Arrival::Window(arguments.window)))?;
    report.record(&measured.line, &measured.figures, "")?;
    report.finish()
}

fn run_events(output: &OutputArgs, trial: &crate::benchmarks::events::Trial) -> Result<bool> {
    run_with(output, &Binary { quorate: trial.quorate.clone() }, |harness, daemon, report| {
        trial.run(&crate::systems::nodes::Nodes::start_ready(&harness, &daemon, None)?, report)
    })
}

fn run_peers(output: &OutputArgs, arguments: &PeersArgs) -> Result<bool> {
    let shape = ShapeArgs { value: arguments.value, nodes: 3, socket: Transport::Tcp };
    let setup = shape.setup(Some(arguments.window), arguments.daemon.clone())?;
    let plan = arguments.limit.plan(Arrival::Window(arguments.window));
    let systems = if arguments.only.is_empty() { System::ALL.to_vec() } else { arguments.only.clone() };
    let contest = Contest { systems, rounds: arguments.rounds, setup, plan };
    run_trial(output, |_, report| peers::run(&contest, report))
}

fn run_sweep(output: &OutputArgs, arguments: &SweepArgs) -> Result<bool> {
    let spacing = if arguments.poisson { Spacing::Poisson { seed: output.seed } } else { Spacing::Even };
    let sweep = Sweep {
        system: arguments.system,
        setup: arguments.shape.setup(None, arguments.daemon.clone())?,
        first_rate: arguments.first_rate,
        spacing,
        limit: arguments.limit.clone(),
    };
    run_trial(output, |_, report| sweep::run(&sweep, report))
}

fn run_faults(output: &OutputArgs, arguments: &FaultsArgs) -> Result<bool> {
    let harness = find_harness()?;
    let daemon = find_daemon(&harness, arguments.binary.quorate.as_ref())?;
    let limit = match (arguments.minutes, arguments.rounds) {
        (Some(minutes), _) => Limit::Time(Duration::from_secs(60 * minutes)),
        (None, rounds) => Limit::Rounds(rounds.unwrap_or(1)),
    };
    let FaultsArgs { nodes, partitions, .. } = *arguments;
    let run = Run {
        shape: Shape { nodes, partitions, request_timeout: None, suspicion: None, harness, daemon },
        seed: output.seed,
        selection: arguments.only,
        limit,
        clients: usize::from(arguments.clients),
        keep: arguments.keep.clone(),
    };
    eprintln!("seed {}, {} nodes", run.seed, run.shape.nodes);
    let commands = if arguments.quorum { Commands::Quorum } else { Commands::Plain };
    let layout = Layout { round_trip: Duration::from_millis(arguments.rtt.unwrap_or(0)), far: arguments.far.clone() };
    let nodes = Nodes::start_with(run.shape.clone(), arguments.tls, &layout)?;
    let summary = run.run_on(nodes, commands, |round, outcome| match outcome {
        None => eprintln!("{round}"),
        Some(outcome) if output.json => print_json(outcome),
        Some(outcome) => println!("{}", outcome.told()),
    })?;
    if output.json {
        print_json(&summary)
    } else {
        println!("{}", summary.told())
    }
    Ok(summary.violations == 0)
}

fn run_core(output: &OutputArgs, CoreArgs { nodes, rounds, writes, binary }: CoreArgs) -> Result<bool> {
    run_with(output, &binary, |harness, daemon, report| {
        Trial { nodes, rounds, writes, suspicion: None, harness, daemon }.run(report)
    })
}

fn run_network(output: &OutputArgs, trial: &crate::faults::distances::Trial) -> Result<bool> {
    trial.run(
        &find_harness()?,
        output.seed,
        |row| if output.json { print_json(row) } else { println!("{}", row.told()) },
    )
}

fn run_trial(output: &OutputArgs, run: impl FnOnce(&Path, &mut Report) -> Result<()>) -> Result<bool> {
    let mut report = output.begin()?;
    run(&find_harness()?, &mut report)?;
    report.finish()
}

/// As [`run_trial`], with the paths of this program and of the daemon.
fn run_with<T>(
    output: &OutputArgs,
    binary: &Binary,
    run: impl FnOnce(PathBuf, PathBuf, &mut Report) -> Result<T>,
) -> Result<bool> {
    let daemon = find_daemon(&find_harness()?, binary.quorate.as_ref())?;
    run_trial(output, |harness, report| run(harness.to_owned(), daemon, report).map(drop))
}

fn find_harness() -> Result<PathBuf> {
    std::env::current_exe().context("cannot find this program's own path")
}

fn print_json(value: &impl serde::Serialize) {
    println!("{}", serde_json::to_string(value).expect("names and numbers have a form in JSON"));
}

fn run_plot(arguments: &PlotArgs) -> Result<bool> {
    let chart = Chart::read(&arguments.paths, arguments.title.clone())?;
    fs::write(&arguments.svg, chart.to_svg()).with_context(|| format!("cannot write {}", arguments.svg.display()))?;
    Ok(true)
}

impl OutputArgs {
    fn begin(&self) -> Result<Report> {
        let style = if self.json { Style::Json } else { Style::Table };
        let fingerprint = Fingerprint::take(self.seed, &OsClock::start());
        Ok(Report::begin(style, self.out.clone(), fingerprint)?.with_steal_limit(self.steal_limit))
    }
}

impl ShapeArgs {
    fn setup(&self, window: Option<u32>, daemon: DaemonArgs) -> Result<Setup> {
        let three = Setup::three(&find_harness()?, window);
        Ok(Setup { value_bytes: self.value, nodes: self.nodes, transport: self.socket, daemon, ..three })
    }
}
