//! `quorate copy`: copies the keys of one Redis-compatible server to another.
//!
//! It uses only the commands that an application would, so it needs no `DUMP`, `SYNC` or `CONFIG`. Its one operation makes a key
//! of the target equal to that of the source. That is idempotent, so it also serves for retries and for following changes.

mod address;
mod compare;
mod fault;
mod info;
mod job;
mod refusals;
mod reply;
mod rows;
mod server;
mod sink;
mod step;
mod stream;
mod transfer;
mod value;
mod watcher;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use clap::Args;
use nix::sys::signal::Signal;

use self::address::Address;
use self::fault::Fault;
use self::job::{Job, Mode};
use self::server::Server;
use crate::cli::terminal::write_output;
use crate::cli::{Exit, Failure};

#[derive(Debug, Args)]
pub(in crate::cli) struct Arguments {
    /// Source, as redis://USER:PASSWORD@HOST:PORT/DATABASE or rediss:// for TLS; the password may be in QUORATE_FROM_PASSWORD
    from: String,
    /// Target, in the same form; the password may be in QUORATE_TO_PASSWORD
    to: String,
    /// Keep copying changes until Ctrl-C, then copy the last ones
    #[arg(long)]
    follow: bool,
    /// Compare both sides after copying
    #[arg(long)]
    verify: bool,
    /// Compare both sides, and write nothing
    #[arg(long, conflicts_with_all = ["follow", "verify", "replace"])]
    verify_only: bool,
    /// Accept a target that is not empty: overwrite its keys, and delete those that the source lacks
    #[arg(long)]
    replace: bool,
}

pub(in crate::cli) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    // The `redis` crate uses the default provider, and panics if a program links two and chooses none. An earlier choice stands.
    #[expect(deprecated, reason = "ring is the only provider in this build")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let from = Address::parse("source", &arguments.from, "QUORATE_FROM_PASSWORD")?;
    let to = Address::parse("target", &arguments.to, "QUORATE_TO_PASSWORD")?;
    let mode = match (arguments.verify_only, arguments.replace) {
        (true, _) => Mode::Compare,
        (false, true) => Mode::Replace,
        (false, false) => Mode::Fill,
    };
    let source = Server::connect(from)?;
    // Quorate cannot say when it has reported all changes, so only a comparison shows that none was missed.
    let is_verified = arguments.verify || arguments.verify_only || (arguments.follow && source.is_quorate());
    let mut job = Job::new(source, Server::connect(to)?, mode)?;
    // A closed standard output counts as success, so its error must not come before the result.
    let mut printed = Ok(());
    if !arguments.verify_only {
        let copied = copy(&mut job, arguments).inspect_err(|_| {
            job.report_problems();
            eprintln!("The copy is incomplete. To run it again, add --replace.");
        })?;
        printed = write_output(&format!("Copied {copied} keys.\n"));
    }
    let compared = if is_verified { job.verify().map(Some) } else { job.check_presence().map(|()| None) };
    let count = job.report_problems();
    let compared = compared?;
    if count > 0 {
        return Err(Fault::Fatal(format!("the target differs from the source in {count} keys")).into());
    }
    job.conclude()?;
    if let Some(count) = compared {
        write_output(&format!("Verified {count} keys: both sides are equal.\n"))?;
    }
    printed?;
    Ok(Exit::Done)
}

/// Returns how many keys the first pass copied.
fn copy(job: &mut Job, arguments: &Arguments) -> Result<u64, Fault> {
    if arguments.follow {
        job.watch();
    }
    let copied = job.copy_all()?;
    if arguments.follow {
        let is_stopped = stop_flag().map_err(|error| Fault::Fatal(format!("cannot handle signals: {error}")))?;
        job.report_problems();
        eprintln!("Following changes. To cut over, stop writing to the source, then press Ctrl-C.");
        job.follow(&is_stopped)?;
    }
    Ok(copied)
}

/// Returns a flag that the first SIGINT or SIGTERM sets. The second ends the process.
///
/// A handler would interrupt reads from sockets that have a timeout, so a thread waits for the signal.
fn stop_flag() -> std::io::Result<Arc<AtomicBool>> {
    let signals = Signal::SIGTERM | Signal::SIGINT;
    signals.thread_block()?;
    let flag = Arc::new(AtomicBool::new(false));
    let is_stopped = Arc::clone(&flag);
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        // Both fail only for an invalid signal.
        let _ = signals.wait();
        let _ = signals.thread_unblock();
        // Relaxed: it guards no other memory.
        is_stopped.store(true, Ordering::Relaxed);
        loop {
            thread::park();
        }
    })?;
    Ok(flag)
}
