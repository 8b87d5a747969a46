//! The command line: one binary, one file per subcommand.
//!
//! A subcommand takes its parsed arguments, writes what it was asked for to standard output and everything else to standard
//! error, and returns `Ok(Exit)` or a `Failure`. Nothing here ends the process: [`run`] returns the exit code and
//! `main` passes it on.

mod cert;
pub(crate) mod cluster;
mod config;
pub(crate) mod data;
mod demo;
mod dev;
pub(crate) mod endpoint;
mod generate;
#[doc(hidden)]
pub mod local_cluster;
mod logging;
mod login;
mod nodes;
mod redis_files;
#[doc(hidden)]
pub mod resp_client;
mod secrets;
mod signals;
mod start;
mod start_flags;
#[cfg(target_os = "linux")]
mod teardown;
pub(crate) mod terminal;
#[doc(hidden)]
pub mod version;

use std::ffi::OsString;
use std::io;

pub use crate::program::Exit;
use clap::{Parser, Subcommand};
use cluster::partition;
use cluster::safe_to_stop;
use cluster::stop;
use cluster::top;
use cluster::upgrade;
use cluster::{core, drain};
#[doc(hidden)]
pub use cluster::{events, status};
use data::backup;
use data::copy;
use data::export;
use data::flush_rings;
use data::machine;
use data::restore;
use data::sink;
use data::{ingest, replay};
use quorate_engine::machine::custom::Machines;
use quorate_server::config::ConfigErrors;
use secrets::Secrets;
use terminal::{Paint, Stream, Tone};
use thiserror::Error;

/// A replicated in-memory store that acknowledges a write once a quorum of nodes holds it.
#[derive(Debug, Parser)]
#[command(name = "quorate", version = version::BUILD.as_str(), propagate_version = false, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node until SIGTERM or SIGINT; without a configuration, a single one
    Start(start::Arguments),
    /// Stop a node or the whole cluster, and keep the data for the next start
    Stop(stop::Arguments),
    /// Copy a running cluster into a directory, or verify such a backup
    Backup(backup::Arguments),
    /// Prepare a node of a new cluster from a backup; takes the configuration of `start`
    Restore(restore::Arguments),
    /// Write the rings of a crashed node to its logs, as its next start would
    #[command(hide = true)]
    FlushRings(flush_rings::Arguments),
    /// Copy all keys from one Redis-compatible server to another, such as from Redis to Quorate
    Copy(copy::Arguments),
    /// Run a temporary three-node cluster on this machine
    Dev(dev::Arguments),
    /// Run a self-checking demo on a temporary local cluster
    Demo(demo::Arguments),
    /// Show cluster status: nodes, groups and replicas
    Status(status::Arguments),
    /// Watch rates, latencies, load, replica lag, moves and failovers live; q quits
    Top(top::Arguments),
    /// Show cluster events: node failures, failovers, membership changes and data loss
    Events(events::Arguments),
    /// Move all leaderships and replicas off a node
    Drain(drain::Arguments),
    /// Show where groups are and how busy they are, and move them
    Partition(partition::Arguments),
    /// Check that a node can be stopped without losing data or a quorum; exits with 4 if not
    SafeToStop(safe_to_stop::Arguments),
    /// Administer the consistent core: recover groups, replace or remove nodes, store metadata
    Core(core::Arguments),
    /// Load a CSV, NDJSON or ITCH file into a cluster, at its recorded pace or faster
    Replay(replay::Arguments),
    /// Write messages from Kafka, NATS JetStream, MQTT or standard input to a cluster, skipping duplicates
    Ingest(ingest::Arguments),
    /// Publish committed changes to a Kafka topic, in order per key
    Export(export::Arguments),
    /// Restore the cluster from its database, or print the transitions in a database file
    #[command(subcommand)]
    Sink(sink::Command),
    /// Save an instance of a state machine and its journal, and replay them against this build
    #[command(subcommand)]
    Machine(machine::Command),
    /// Create a certificate authority and node certificates for TLS
    #[command(subcommand)]
    Cert(cert::Command),
    /// Check, print or describe the configuration
    Config(config::Arguments),
    /// Show or finalize a rolling upgrade
    #[command(subcommand)]
    Upgrade(upgrade::Command),
    /// Print a shell completion script
    Completions(generate::Completions),
    /// Write the manual pages
    Man(generate::Man),
    /// Print version and build information
    Version(version::Arguments),
}

/// Why a subcommand did not do what it was asked.
#[derive(Debug, Error)]
#[non_exhaustive]
#[doc(hidden)]
pub enum Failure {
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] ConfigErrors),
    /// Standard output cannot be written.
    #[error("cannot write to standard output: {0}")]
    Output(#[from] io::Error),
    /// An error of a subcommand, with the exit code that it means.
    #[error("{}", with_causes(.error))]
    Verb {
        /// How the process ends.
        exit: Exit,
        /// What went wrong.
        error: anyhow::Error,
    },
}

impl Failure {
    /// Wraps an error of a subcommand.
    pub fn new(exit: Exit, error: impl Into<anyhow::Error>) -> Self {
        Self::Verb { exit, error: error.into() }
    }

    /// Returns how the process ends.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Config(errors) if errors.is_usage() => Exit::Usage,
            // The reader has closed the pipe, as in `quorate config print | head -1`.
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => Exit::Done,
            Self::Config(_) | Self::Output(_) => Exit::Failed,
            Self::Verb { exit, .. } => *exit,
        }
    }

    /// Says on standard error what went wrong.
    fn report(&self, secrets: &Secrets) {
        let paint = Paint::of(Stream::Error);
        let text = match self {
            Self::Config(errors) => config::render_errors(errors, paint),
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => return,
            Self::Output(_) | Self::Verb { .. } => format!("{} {self}\n", paint.text(Tone::Bad, "error:")),
        };
        logging::write(&secrets.hide(&text));
    }
}

/// Writes an error and its causes, less those whose words it has already used.
fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

/// Runs the command line and returns how it ended. The first argument is the name of the program.
pub fn run(arguments: impl IntoIterator<Item = OsString>) -> Exit {
    run_with(Machines::default(), arguments)
}

/// As [`run`], for a program whose nodes run the application's state machines.
pub fn run_with(machines: Machines, arguments: impl IntoIterator<Item = OsString>) -> Exit {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let secrets = Secrets::of(&arguments);
    if let Some(advice) = redis_files::advice(&arguments) {
        Failure::new(Exit::Usage, anyhow::Error::msg(advice)).report(&secrets);
        return Exit::Usage;
    }
    let cli = match Cli::try_parse_from(arguments) {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() && secrets.hide(&error.to_string()) != error.to_string() => {
            eprint!("{}", secrets.hide(&error.to_string()));
            return Exit::Usage;
        }
        Err(error) => {
            // Help that was asked for goes to standard output and is no error. A closed pipe is no reason to complain.
            let is_usage = error.use_stderr();
            return match error.print() {
                Ok(()) if is_usage => Exit::Usage,
                Ok(()) => Exit::Done,
                Err(error) => Failure::Output(error).exit(),
            };
        }
    };
    signals::exit_by_default();
    let ended = match cli.command {
        Command::Start(arguments) => {
            crate::cli::local_cluster::follow_parent();
            start::run(machines, &arguments)
        }
        Command::Stop(arguments) => stop::run(&arguments),
        Command::Backup(arguments) => backup::run(&machines, &arguments),
        Command::Restore(arguments) => restore::run(machines, &arguments),
        Command::FlushRings(arguments) => flush_rings::run(&arguments),
        Command::Copy(arguments) => copy::run(&arguments),
        Command::Dev(arguments) => dev::run(&arguments),
        Command::Demo(arguments) => demo::run(&arguments),
        Command::Status(arguments) => status::run(&arguments),
        Command::Events(arguments) => events::run(&arguments),
        Command::Drain(arguments) => drain::run(&arguments),
        Command::Partition(arguments) => partition::run(&arguments),
        Command::SafeToStop(arguments) => safe_to_stop::run(&arguments),
        Command::Core(arguments) => core::run(&arguments),
        Command::Replay(arguments) => replay::run(&arguments),
        Command::Ingest(arguments) => ingest::run(&arguments),
        Command::Sink(command) => sink::run(&command),
        Command::Machine(command) => machine::run(&machines, &command),
        Command::Cert(command) => cert::run(&command),
        Command::Config(arguments) => config::run(&arguments),
        Command::Upgrade(command) => upgrade::run(&command),
        Command::Top(arguments) => top::run(&arguments),
        Command::Export(arguments) => export::run(&arguments),
        Command::Completions(arguments) => generate::completions(&arguments),
        Command::Man(arguments) => generate::man(&arguments),
        Command::Version(arguments) => version::run(&arguments),
    };
    let exit = ended.unwrap_or_else(|failure| {
        failure.report(&secrets);
        failure.exit()
    });
    logging::finish();
    exit
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn causes_are_said_once() {
        let cause = || anyhow::anyhow!("no such file");
        assert_eq!(with_causes(&cause().context("cannot read it")), "cannot read it: no such file");
        assert_eq!(
            with_causes(&cause().context("cannot read it: no such file; why?")),
            "cannot read it: no such file; why?"
        );
    }

    #[test]
    fn a_closed_pipe_is_no_failure() {
        assert_eq!(Failure::Output(io::ErrorKind::BrokenPipe.into()).exit(), Exit::Done);
        assert_eq!(Failure::Output(io::ErrorKind::StorageFull.into()).exit(), Exit::Failed);
        assert_eq!(Failure::new(Exit::NoQuorum, anyhow::anyhow!("2 of 3")).exit().code(), 4);
    }
}
