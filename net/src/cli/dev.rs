//! `quorate dev`: a cluster on this machine until it is told to stop.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use clap::{Arg, Args, Command, ValueEnum};
use quorate_client::clock;
use quorate_server::config::DatabaseAddress;
use quorate_server::config::is_origin;
use quorate_server::report::happenings::{Happenings, Line};
use quorate_server::sink;
use serde_json::Value;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::cluster::events;
use super::cluster::status::TIMEOUT;
use super::resp_client::Asker;
use super::terminal::{Paint, Stream, Tone, write_output};
use super::{Exit, Failure};
use crate::cli::local_cluster::{CPUS_MAX, LocalCluster, LocalError, LocalNode, LocalOptions, NODES_MAX, PortBase};

/// Signals this close together count as one: `timeout` signals a process and then its group.
const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(200);

/// What kind of build this is, for readers of its timings.
pub(super) const BUILD: &str = if cfg!(debug_assertions) {
    "development, which is much slower; for real timings, build with --release"
} else {
    "optimised"
};

/// Arguments of `quorate dev`.
#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Add a cache node for keys that match a pattern such as 'match:*'; repeatable
    #[arg(long, value_name = "PATTERN")]
    cache: Vec<String>,
    /// Serve reads of keys such as 'match:*' on every node, without READONLY; repeatable
    #[arg(long, value_name = "PATTERN")]
    reads_any: Vec<String>,
    /// Serve the feed to pages from a site such as `http://localhost:8000`, one port above each admin port; repeatable
    #[arg(long, value_name = "ORIGIN", value_parser = parse_origin)]
    http: Vec<String>,
    /// Also serve as one Redis server with 16 databases, and as its Sentinel, ten ports above each RESP port
    #[arg(long)]
    standalone: bool,
    #[command(flatten)]
    local: LocalArguments,
}

/// What every subcommand that starts nodes on this machine takes.
#[derive(Debug, Args)]
pub(super) struct LocalArguments {
    /// Number of nodes
    #[arg(long, value_name = "NUMBER", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: u16,
    /// Data threads per node
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=i64::from(CPUS_MAX)))]
    cpus: u16,
    /// Network I/O backend
    #[arg(long, value_enum, value_name = "WORD", default_value = "auto")]
    io: IoName,
    /// The RESP port of the first node, or any: further nodes add 20 each; native, peer and admin ports add 100, 200 and 300
    /// [default: 7400 if it is free, else any]
    #[arg(long, value_name = "PORT")]
    port_base: Option<PortBase>,
    /// Write data to this PostgreSQL database: postgresql://USER:PASSWORD@HOST/NAME [default: none]
    #[arg(long, value_name = "URL", value_parser = DatabaseParser, hide_env_values = true, env = "QUORATE_SINK__DATABASE")]
    database: Option<String>,
}

fn parse_origin(text: &str) -> Result<String, &'static str> {
    is_origin(text)
        .then(|| text.to_owned())
        .ok_or("expected a scheme and host without a path, like http://localhost:8000")
}

/// Checks a database URL. With a plain function as the parser, clap would quote the URL and its password in errors.
#[derive(Clone)]
struct DatabaseParser;

impl TypedValueParser for DatabaseParser {
    type Value = String;

    fn parse_ref(&self, command: &Command, _: Option<&Arg>, value: &OsStr) -> Result<String, clap::Error> {
        let text = value.to_str().ok_or_else(|| String::from("it is not UTF-8"));
        text.and_then(|text| DatabaseAddress::parse(text).map(|_| text.to_owned())).map_err(|why| {
            let message = format!("invalid --database or QUORATE_SINK__DATABASE: {why}\n");
            clap::Error::raw(ErrorKind::ValueValidation, message).with_cmd(command)
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum IoName {
    /// io_uring if the system has it, else mio
    Auto,
    /// io_uring
    Uring,
    /// Readiness: epoll, kqueue
    Mio,
}

impl LocalArguments {
    /// Returns how many nodes were asked for.
    #[must_use]
    pub(super) fn node_count(&self) -> u16 {
        self.nodes
    }

    /// Returns the cluster to be started.
    #[must_use]
    pub(super) fn options(&self) -> LocalOptions {
        let io = match self.io {
            IoName::Auto => "auto",
            IoName::Uring => "uring",
            IoName::Mio => "mio",
        };
        LocalOptions {
            nodes: self.nodes,
            cpus: self.cpus,
            io: io.to_owned(),
            port_base: self.port_base.unwrap_or_default(),
            database: self.database.clone(),
            ..LocalOptions::default()
        }
    }
}

/// Runs the subcommand. Returns when it was stopped by a signal: nodes that have ended may be started again by hand, all of them too.
///
/// # Errors
/// See [`LocalError`].
pub(super) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let is_interrupted = stop_flag()?;
    let (is_interrupted_too, cache) = (Arc::clone(&is_interrupted), arguments.cache.clone());
    let reads_any = arguments.reads_any.clone();
    let options = LocalOptions {
        is_interrupted: is_interrupted_too,
        cache,
        reads_any,
        http_origins: arguments.http.clone(),
        has_standalone: arguments.standalone,
        ..arguments.local.options()
    };
    if !options.cache.is_empty() && options.nodes == NODES_MAX {
        let text = format!("--cache adds a node, and the limit is {NODES_MAX} nodes; use --nodes {}", NODES_MAX - 1);
        return Err(Failure::new(Exit::Usage, anyhow::anyhow!(text)));
    }
    if has_rows(&options)? {
        let text = "the database holds rows of another cluster; requests get LOADING until you restore them with \
                    `quorate sink load`, or discard them with SINK OVERWRITE on every node";
        write_output(&format!("{} {text}\n\n", Paint::of(Stream::Output).text(Tone::Note, "note:")))?;
    }
    let mut cluster = match LocalCluster::start(&options) {
        Ok(cluster) => cluster,
        Err(LocalError::Interrupted) => return Ok(Exit::Done),
        Err(error) => return Err(failure(error)),
    };
    write_output(&introduction(&cluster, Paint::of(Stream::Output)))?;
    let mut happenings = Happenings::default();
    let mut event_reader = EventReader::default();
    // How it began is known.
    event_reader.take(&cluster);
    for look in (0..LOOKS_PER_READ).cycle().take_while(|_| !is_interrupted.load(Ordering::Relaxed)) {
        let recent = if look == 0 { event_reader.take(&cluster) } else { Vec::new() };
        for line in recent.iter().filter_map(|event| happenings.take(event)) {
            write_output(&render_line(&line, Paint::of(Stream::Output)))?;
        }
        if let Some((id, ended)) = cluster.try_ended() {
            let node = cluster.nodes().iter().find(|node| node.id() == id).expect("it is one of ours");
            write_output(&obituary(node, &ended.to_string(), Paint::of(Stream::Output)))?;
        }
        thread::sleep(LOOK_INTERVAL);
    }
    let folder = cluster.folder().display().to_string();
    let left = cluster.stop();
    if !left.is_empty() {
        let nodes: Vec<String> = left.iter().map(u16::to_string).collect();
        let nodes = nodes.join(", ");
        write_output(&format!("manually started nodes are still running: {nodes}; their files stay in {folder}\n"))?;
    }
    write_output("stopped\n")?;
    Ok(Exit::Done)
}

/// Whether the database of a cluster that is to be started holds something already.
///
/// # Errors
/// It cannot be reached.
pub(super) fn has_rows(options: &LocalOptions) -> Result<bool, Failure> {
    let Some(address) = &options.database else { return Ok(false) };
    let failed =
        |why| Failure::new(Exit::Unreachable, anyhow::anyhow!("cannot use the database: {why}; see --database"));
    sink::is_taken(address).map_err(failed)
}

/// Returns a flag that the first of the usual signals sets; another one, more than 200 ms later, ends the process at once.
///
/// # Errors
/// The system does not let us.
pub(super) fn stop_flag() -> Result<Arc<AtomicBool>, Failure> {
    let flag = Arc::new(AtomicBool::new(false));
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP]).map_err(|error| Failure::new(Exit::Failed, error))?;
    super::signals::record_handled();
    let is_asked = Arc::clone(&flag);
    thread::spawn(move || {
        let mut first = None;
        for signal in signals.forever() {
            is_asked.store(true, Ordering::Relaxed);
            let now = clock::now();
            if now > first.get_or_insert(now).saturating_add(SIGNAL_DEBOUNCE) {
                std::process::exit(128 + signal);
            }
        }
    });
    Ok(flag)
}

/// Gives an error of a local cluster the exit code it means.
#[must_use]
pub(super) fn failure(error: LocalError) -> Failure {
    let exit = if matches!(error, LocalError::PortRange { .. }) { Exit::Usage } else { Exit::Failed };
    Failure::new(exit, error)
}

/// Returns how this binary was called, to show commands that can be copied.
#[must_use]
pub(super) fn own_name() -> String {
    std::env::args().next().unwrap_or_else(|| "quorate".to_owned())
}

/// Returns one line for each node, and one that names the build.
#[must_use]
pub(super) fn node_lines(cluster: &LocalCluster) -> String {
    let line = |node: &LocalNode| {
        format!(
            "  {:<5} {}  pid {:<7}  resp {}  native {}  peer {}  admin {}\n",
            if node.is_cache() { "cache" } else { "node" },
            node.id(),
            node.pid(),
            node.resp_address(),
            node.native_address(),
            node.peer_address(),
            node.admin_address()
        )
    };
    let mut lines: String = cluster.nodes().iter().map(line).collect();
    let feeds: Vec<String> = cluster.nodes().iter().filter_map(LocalNode::feed_url).collect();
    if !feeds.is_empty() {
        lines.push_str(&format!("  feed       {}\n", feeds.join("  ")));
    }
    let standalone = cluster.nodes().iter().filter_map(LocalNode::standalone_address);
    let urls: Vec<String> = standalone.map(|address| format!("redis://{address}")).collect();
    if !urls.is_empty() {
        lines.push_str(&format!("  standalone {}  (Sentinel master name {})\n", urls.join("  "), cluster.name()));
    }
    lines + &format!("  build      {BUILD}\n")
}

fn introduction(cluster: &LocalCluster, paint: Paint) -> String {
    let nodes = cluster.nodes();
    let first = &nodes[0];
    let (port, own) = (first.resp_address().rsplit(':').next().unwrap_or_default().to_owned(), own_name());
    let mut out = format!(
        "cluster {}: {} nodes on this machine, write quorum {}\n\n",
        cluster.name(),
        nodes.len(),
        nodes.iter().filter(|node| !node.is_cache()).count() / 2 + 1
    );
    out.push_str(&node_lines(cluster));
    // Writing to a string cannot fail.
    let _ = write!(
        out,
        "\n  console    http://{}/\n  transport  {}\n  files      {}  (configuration, data and logs; removed on exit)\n\n\
         {} after {} ms; press Ctrl-C to stop. Try next:\n\n  \
         redis-cli -p {port} set greeting hello\n  \
         {own} status --connect {}\n  \
         kill -9 {}   # then check the status again\n",
        first.admin_address(),
        cluster.io(),
        cluster.folder().display(),
        paint.text(Tone::Good, "ready"),
        cluster.ready_after().as_millis(),
        first.resp_address(),
        nodes.iter().rfind(|node| !node.is_cache()).map_or(0, LocalNode::pid),
    );
    out
}

/// Reads the events of a cluster from whichever of its nodes answers.
#[derive(Debug, Default)]
struct EventReader {
    asker: Option<Asker>,
    /// Which node is asked first: not the one that did not answer last.
    first: usize,
    next: u64,
}

impl EventReader {
    /// Returns the events since the last time; none if no node answers.
    fn take(&mut self, cluster: &LocalCluster) -> Vec<Value> {
        let mut all = Vec::new();
        loop {
            let connect = |node: &LocalNode| Asker::connect(&node.resp_address(), None, TIMEOUT).ok();
            let nodes = cluster.nodes();
            let others = nodes.iter().cycle().skip(self.first).take(nodes.len());
            let Some(mut asker) = self.asker.take().or_else(|| others.clone().find_map(connect)) else {
                return all;
            };
            let Ok(page) = events::page(&mut asker, self.next.max(1)) else {
                self.first = (self.first + 1) % nodes.len();
                return all;
            };
            self.asker = Some(asker);
            let Some(last) = page.last().and_then(|event| event["index"].as_u64()) else { return all };
            self.next = last + 1;
            all.extend(page);
        }
    }
}

fn render_line(line: &Line, paint: Paint) -> String {
    match line {
        Line::Trouble(text) => format!("{} {text}\n", paint.text(Tone::Note, "note:")),
        Line::TakenOver { text, .. } | Line::Whole(text) => format!("{} {text}\n", paint.text(Tone::Good, "good:")),
    }
}

fn obituary(node: &LocalNode, ended: &str, paint: Paint) -> String {
    format!(
        "{} node {} exited ({ended}); its log ends with:\n{}to start it again: {} start --config {}\n",
        paint.text(Tone::Note, "note:"),
        node.id(),
        node.log_tail(),
        own_name(),
        node.config().display()
    )
}

/// How often to look after the nodes.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// Events are read less often, because that wakes a node.
const LOOKS_PER_READ: u32 = 5;
