//! The daemon's log: the `tracing` subscriber, the panic hook, and the one thread that writes to standard error.
//!
//! A write to a pipe blocks while its reader hangs. So everything that a running daemon prints goes through a [`Queue`].

mod queue;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io;
use std::panic::PanicHookInfo;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_server::config::Settings;
use quorate_server::node::{avoid_data_processors, record_dropped_log_line};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::fmt::format::debug_fn;

use super::terminal::{Paint, Stream, escaped};
use queue::Queue;

const QUEUED_BYTES_MAX: usize = 1 << 20;
/// How long an exit waits for the last lines.
const EXIT_PATIENCE: Duration = Duration::from_secs(2);
/// How long a thread that panics waits for its message, which an abort would lose.
const PANIC_PATIENCE: Duration = Duration::from_millis(20);

static QUEUE: LazyLock<Queue> = LazyLock::new(|| Queue::new(QUEUED_BYTES_MAX, record_dropped_log_line));
/// Whether a thread empties the queue. Relaxed: only the thread that runs the command line uses it.
static HAS_WRITER: AtomicBool = AtomicBool::new(false);

/// Starts the log. Its thread inherits the caller's signal mask.
///
/// # Errors
/// The thread cannot be started.
pub(super) fn start(settings: &Settings) -> io::Result<()> {
    if HAS_WRITER.load(Ordering::Relaxed) {
        return Ok(());
    }
    let settings = settings.clone();
    let run = move || {
        avoid_data_processors(&settings);
        let report = |count: u64| tracing::warn!(count, "dropped log lines, because standard error did not take them");
        loop {
            QUEUE.write_next(&mut io::stderr(), report);
        }
    };
    std::thread::Builder::new().name("log".to_owned()).spawn(run).map(drop::<std::thread::JoinHandle<()>>)?;
    HAS_WRITER.store(true, Ordering::Relaxed);
    // A program that has a subscriber of its own keeps its panic hook too.
    if try_subscribe() {
        std::panic::set_hook(Box::new(log_panic));
    }
    Ok(())
}

/// Writes a text of the command line itself, such as a fatal error, after the lines of the log. A full queue takes it too.
pub(super) fn write(text: &str) {
    if HAS_WRITER.load(Ordering::Relaxed) {
        QUEUE.push_beyond_limit(text.as_bytes());
    } else {
        eprint!("{text}");
    }
}

/// Waits for the last lines, for a limited time.
pub(super) fn finish() {
    QUEUE.flush(EXIT_PATIENCE);
}

/// Returns `false` if there is a subscriber already.
fn try_subscribe() -> bool {
    let filter = std::env::var("QUORATE_LOG").ok().and_then(|directives| log_filter(&directives));
    let filter = filter.unwrap_or_else(|| EnvFilter::new("info"));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| Line).with_target(false);
    // Keys, names and errors from other systems must not forge log lines.
    let fields = debug_fn(|out, field, value| {
        let value = escaped(&format!("{value:?}"));
        if field.name() == "message" { write!(out, "{value}") } else { write!(out, "{field}={value}") }
    });
    let log = log.fmt_fields(fields.delimited(" "));
    // The subscriber would print its own errors past the queue.
    let log = log.log_internal_errors(false);
    log.with_ansi(Paint::of(Stream::Error).is_coloured()).try_init().is_ok()
}

/// Parses `QUORATE_LOG`. Targets match by prefix, so `quorate` covers every crate; the server's modules also answer to
/// their paths in earlier releases.
fn log_filter(directives: &str) -> Option<EnvFilter> {
    let directives =
        directives.replace("quorate::server", "quorate_server").replace("quorate::io", "quorate_server::io");
    EnvFilter::builder().parse(directives).ok()
}

/// Replaces the default hook, which writes to standard error. A data thread goes on after the panic of a replica.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let (thread, backtrace) = (std::thread::current(), Backtrace::capture());
    let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
    if backtrace.status() == BacktraceStatus::Captured {
        text.push_str(&format!("stack backtrace:\n{backtrace}"));
    }
    QUEUE.push(text.as_bytes());
    if QUEUE.is_keeping_up(PANIC_PATIENCE) {
        QUEUE.flush(PANIC_PATIENCE);
    }
}

/// The subscriber's writer, which gets each line in one piece.
struct Line;

impl io::Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        QUEUE.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_filters_of_earlier_releases_select_the_servers_modules() {
        let parsed = |directives| log_filter(directives).map(|filter| filter.to_string());
        assert_eq!(parsed("quorate::server::sink=debug").as_deref(), Some("quorate_server::sink=debug"));
        assert_eq!(parsed("quorate::io=warn").as_deref(), Some("quorate_server::io=warn"));
        assert_eq!(parsed("quorate=debug").as_deref(), Some("quorate=debug"));
        assert_eq!(parsed("quorate=loud"), None);
    }
}
