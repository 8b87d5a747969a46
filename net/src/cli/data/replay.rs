//! `quorate replay`: sends the rows of a file to a cluster, as fast as they were recorded or faster.

pub(crate) mod progress;
pub(crate) mod sender;
pub(crate) mod tally;

mod commands;
mod pipe;
mod stream;

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use quorate_client::clock;
use quorate_client::wire::{DecodeError, RejectCode};

use super::replay_options::{Replay, ReplayOptions, warn};
use crate::cli::dev::stop_flag;
use crate::cli::login::Login;
use crate::cli::secrets::{NOT_AN_ADDRESS, may_hold_password};
use crate::cli::terminal::{Paint, Stream, Tone, write_output};
use crate::cli::{Exit, Failure};
use crate::client::polling::Client;
use crate::client::{ClientOptions, ConnectError, Security, WINDOW_MAX};
use crate::connectors::feed::{CommandTemplate, Feed, Reader, Speed, WRITES_MAX};
use commands::CommandSender;
use pipe::Pipe;
use progress::{Progress, ReplayWatcher};
use sender::{Finished, Sender};
use stream::{StreamFlags, StreamSender};
use tally::{PROBLEMS_MAX, Tally};

/// Arguments of `quorate replay`.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// CSV, NDJSON or ITCH 5.0 file, optionally gzipped; - reads standard input (for live feeds use `quorate ingest`)
    file: PathBuf,
    /// Native-protocol addresses of the nodes (listen.native, not the Redis port), tried in turn
    #[arg(long, value_name = "HOST:PORT[,..]", value_delimiter = ',', default_value = "127.0.0.1:7500")]
    connect: Vec<String>,
    #[command(flatten)]
    login: Login,
    #[command(flatten)]
    options: ReplayOptions,
    /// Write to send for each row, like 'HINCRBY match:{id} {team} {goals}'. A field is always one argument. Repeat for
    /// several writes per row
    #[arg(long, value_name = "TEMPLATE", value_parser = CommandTemplate::parse, conflicts_with = "stream")]
    command: Vec<CommandTemplate>,
    #[command(flatten)]
    stream: StreamFlags,
    /// Maximum number of writes in flight
    #[arg(long, value_name = "WRITES", default_value_t = WINDOW_DEFAULT, value_parser = window)]
    window: usize,
    /// Print one JSON object for each second and one for the summary
    #[arg(long)]
    json: bool,
}

impl Arguments {
    fn open(&self) -> Result<Replay, Failure> {
        let count = self.options.key_count() + self.command.len();
        if self.stream.is_given() {
            self.stream.open(&self.options, &self.file, SPEED_DEFAULT)
        } else if count > WRITES_MAX && !self.command.is_empty() {
            Err(Failure::new(Exit::Usage, anyhow::anyhow!("{count} writes for one row; the limit is {WRITES_MAX}")))
        } else {
            self.options.open_with(&self.file, SPEED_DEFAULT, &[], &self.command)
        }
    }
}

/// Most writes under way unless something else is said: enough to keep a local cluster busy, and far below what its
/// nodes let wait.
pub(crate) const WINDOW_DEFAULT: usize = 1024;

/// Reads the size of a window.
///
/// # Errors
/// It is none.
pub(crate) fn window(text: &str) -> Result<usize, String> {
    let window = text.parse().ok().filter(|window| (1..=WINDOW_MAX).contains(window));
    window.ok_or_else(|| format!("expected a number from 1 to {WINDOW_MAX}"))
}

/// Runs the subcommand.
///
/// # Errors
/// What is wrong with the file or its mapping; [`Exit::Unreachable`] if there is no cluster.
pub(crate) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let Replay { reader, speed } = arguments.open()?;
    let client = log_in(&arguments.connect, arguments.window, &arguments.login)?;
    let is_interrupted = stop_flag()?;
    if !arguments.json {
        let mapping = arguments.stream.description().unwrap_or_else(|| reader.mapping().to_string());
        let mapping = mapping + &reader.mapping().time_form();
        write_output(&introduction(&arguments.file.display().to_string(), &client, &mapping, speed))?;
    }
    let mut watcher = ReplayWatcher::new(Progress::new(arguments.json), clock::now(), Arc::clone(&is_interrupted));
    let (mut pipe, mut file) = match arguments.file.as_os_str() != "-" && arguments.file.is_file() {
        true => (None, Some(reader)),
        false => (Some(Pipe::spawn(reader)), None),
    };
    let feed: &mut dyn Feed = match &mut pipe {
        Some(pipe) => pipe,
        None => file.as_mut().expect("it is one or the other"),
    };
    let (mut writes, mut events, mut commands);
    let (finished, tally, warnings) = if arguments.stream.is_given() {
        events = StreamSender::new(client, &arguments.stream);
        (events.run(feed, speed, &mut watcher), events.tally(), events.warnings().collect())
    } else if !arguments.command.is_empty() {
        commands = CommandSender::new(client, arguments.window);
        (commands.run(feed, speed, &mut watcher), commands.tally(), Vec::new())
    } else {
        writes = Sender::new(client, speed);
        (writes.run(feed, &mut watcher), writes.tally(), Vec::new())
    };
    watcher.progress().finish();
    warn(file.iter_mut().flat_map(Reader::take_warnings).chain(warnings));
    let finished = finished?;
    if finished == Finished::AllRows && tally.rows + tally.errors == 0 {
        warn([format!("{} has no rows", arguments.file.display())]);
    }
    if arguments.json {
        write_output(&tally.summary_json().to_string())?;
    } else {
        write_output(&tally.summary())?;
        eprint!("{}", problem_lines(tally, Paint::of(Stream::Error)));
    }
    match finished {
        Finished::Unreachable(error) => {
            let error = anyhow::anyhow!("lost the connection to the cluster after {} rows: {error}", tally.rows);
            Err(Failure::new(Exit::Unreachable, error))
        }
        Finished::Stopped => Err(Failure::new(Exit::Failed, anyhow::anyhow!("interrupted after {} rows", tally.rows))),
        Finished::AllRows => Ok(if tally.is_clean() { Exit::Done } else { Exit::Failed }),
    }
}

/// Connects to a cluster.
///
/// # Errors
/// Each with the exit code it means, and with what to do.
pub(crate) fn connect(options: ClientOptions) -> Result<Client, Failure> {
    connect_with(options, &Security::default())
}

pub(in crate::cli) fn log_in(addresses: &[String], window: usize, login: &Login) -> Result<Client, Failure> {
    let password = login.password().unwrap_or_default().to_owned();
    let options = ClientOptions { addresses: addresses.to_vec(), password, window, ..ClientOptions::default() };
    connect_with(options, &login.security())
}

fn connect_with(options: ClientOptions, security: &Security) -> Result<Client, Failure> {
    if options.addresses.iter().any(|address| may_hold_password(address)) {
        return Err(Failure::new(Exit::Usage, anyhow::anyhow!(NOT_AN_ADDRESS)));
    }
    Client::connect_with(options, security).map_err(|error| {
        let (exit, advice) = match &error {
            ConnectError::Unreachable { .. } => {
                (Exit::Unreachable, "; is the node running, and is this its listen.native?")
            }
            ConnectError::Silent { .. } => {
                (Exit::Unreachable, "; the node is unresponsive, or this is not its listen.native")
            }
            ConnectError::Wire { source: DecodeError::Magic { .. }, .. } => {
                (Exit::Unreachable, "; connect to the node's listen.native (default port 7500), not its Redis port")
            }
            ConnectError::Wire { .. } => (Exit::Unreachable, ""),
            ConnectError::Rejected { code: RejectCode::WrongPassword, .. } => {
                (Exit::Failed, "; give the password with --password or QUORATE_PASSWORD")
            }
            ConnectError::Resolve { .. } => (Exit::Usage, "; expected HOST:PORT or unix:/PATH, like 127.0.0.1:7500"),
            ConnectError::NoAddress | ConnectError::TooLong { .. } | ConnectError::Window { .. } => (Exit::Usage, ""),
            _ => (Exit::Failed, ""),
        };
        Failure::new(exit, anyhow::anyhow!("{error}{advice}"))
    })
}

/// Writes what went wrong, one line each.
#[must_use]
pub(crate) fn problem_lines(tally: &Tally, paint: Paint) -> String {
    let mut out = String::new();
    for problem in tally.problems() {
        out.push_str(&format!("{} {problem}\n", paint.text(Tone::Bad, "error:")));
    }
    let count = tally.errors + tally.unknown;
    if count > PROBLEMS_MAX as u64 {
        out.push_str(&format!("and {} more\n", count - PROBLEMS_MAX as u64));
    }
    out
}

fn introduction(file: &str, client: &Client, mapping: &str, speed: Speed) -> String {
    let cluster = client.cluster().map_or_else(String::new, |cluster| {
        format!("cluster {}, write quorum {} of {}", cluster.name, cluster.write_quorum, cluster.replicas)
    });
    format!("{file} -> {cluster}\n{mapping}; speed {speed}\n\n")
}

/// As recorded.
const SPEED_DEFAULT: Speed = Speed::Thousandths(1000);
