//! `quorate export`: publishes committed changes to a Kafka topic, in order per key and at least once.
//!
//! A batch is read from the feed and published; only then do the positions move. They are saved in the cluster, so a
//! restart reads again what came after the last save, and skips what it finds at the end of the topic.
//!
//! While there is a backlog, a second thread reads one page ahead.

mod entries;
mod feed;
mod positions;
mod records;
mod source;
mod streams;
mod tail;

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use clap::Args;

use super::ingest::{self, retry_timeout};
use super::replay_options::warn;
use crate::cli::cluster::status::failure;
use crate::cli::dev::stop_flag;
use crate::cli::endpoint::ConnectArgs;
use crate::cli::terminal::{Paint, Stream, Tone, escaped, write_output};
use crate::cli::{Exit, Failure};
use crate::connectors::kafka::{Address, BrokerError};
use entries::Shape;
use feed::Feed;
use records::Publisher;
use source::{Session, Source};
use streams::Streams;

/// The keys that hold positions. Their changes are not exported.
const KEY_PREFIX: &str = "quorate-export:";
const SAVE_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(in crate::cli) struct Arguments {
    /// kafka://HOST[:PORT][,..]/TOPIC, or kafka+tls:// for TLS. The topic must exist. Credentials come from KAFKA_USER,
    /// KAFKA_PASSWORD and KAFKA_SASL_MECHANISM; TLS files from KAFKA_CA, KAFKA_CERT and KAFKA_KEY
    #[arg(value_name = "URL")]
    url: String,
    /// Export only keys that begin with this
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Start a new export with the current keys instead of the oldest changes. An export with a saved position continues there
    #[arg(long)]
    snapshot: bool,
    /// Publish each stream entry as one record with all its fields, instead of one record per field
    #[arg(long)]
    whole_entries: bool,
    /// Name under which the position is saved [default: the topic and the prefix]
    #[arg(long, value_parser = ingest::source)]
    name: Option<String>,
    /// Exit with an error when Kafka or the cluster has been unavailable this long; 0 retries forever
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    retry_for: u64,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

pub(in crate::cli) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let Arguments { url, prefix, name, retry_for, endpoint, .. } = arguments;
    let address = Address::parse(url).map_err(|why| Failure::new(Exit::Usage, anyhow!(why)))?;
    let failed = |why: String| Failure::new(Exit::Failed, anyhow!(escaped(&why)));
    let name = name.clone().unwrap_or_else(|| format!("{}:{prefix}", address.topic()));
    let mut session = Session::open(endpoint, format!("{KEY_PREFIX}{name}")).map_err(failure)?;
    let source = open_source(&mut session, arguments)?;
    let publisher =
        Publisher::connect((address, retry_timeout(*retry_for)), prefix, &mut session.positions).map_err(failed)?;
    session.save().map_err(|failure| failed(failure.into()))?;
    let is_interrupted = stop_flag()?;
    let retry = Retry { retry_timeout: retry_timeout(*retry_for), is_over: &|| is_interrupted.load(Ordering::Relaxed) };
    let shape = if arguments.whole_entries { Shape::Whole } else { Shape::ByField };
    let mut export = Export { session, source, publisher, shape, gaps: 0 };
    let result = export.run(&retry);
    let saved = export.session.save().map_err(String::from);
    let (published, gaps, oversized) = (export.publisher.published(), export.gaps, export.publisher.oversized());
    write_output(&format!("changes exported: {published}, gaps: {gaps}, too large: {oversized}"))?;
    result.and(saved).map_err(failed)?;
    Ok(if gaps == 0 && oversized == 0 { Exit::Done } else { Exit::Failed })
}

fn open_source(session: &mut Session<'_>, arguments: &Arguments) -> Result<Box<dyn Source>, Failure> {
    let is_new = session.positions.cursor().is_none();
    if arguments.snapshot && !is_new {
        warn(["this export has a saved position and continues there; for a new snapshot, choose another --name"
            .to_owned()]);
    }
    match Feed::open(session, arguments.snapshot.then_some(arguments.prefix.as_str())) {
        Ok(feed) => Ok(Box::new(feed)),
        Err(error) if arguments.snapshot && is_new => {
            let why = format!("--snapshot needs FEED.READ: {error}");
            Err(Failure::new(Exit::Failed, anyhow!(escaped(&why))))
        }
        Err(error) => {
            warn([format!("reading with XREAD, because FEED.READ failed: {}", escaped(&error.to_string()))]);
            Ok(Box::new(Streams::open(session, retry_timeout(arguments.retry_for)).map_err(failure)?))
        }
    }
}

struct Export<'a> {
    session: Session<'a>,
    source: Box<dyn Source>,
    publisher: Publisher,
    shape: Shape,
    gaps: usize,
}

impl Export<'_> {
    fn run(&mut self, retry: &Retry<'_>) -> Result<(), String> {
        // The next run must know where the records of this one begin.
        self.flush(retry)?;
        retry.run(|| self.session.save())?;
        let mut saved_at = Instant::now();
        while !(retry.is_over)() {
            let batch = retry.run(|| self.source.read(&mut self.session))?;
            let mut open = self.session.positions.open_entries.clone();
            let (source, nodes, publisher) = (&mut self.source, &mut self.session.nodes, &mut self.publisher);
            let shape = self.shape;
            thread::scope(|scope| -> Result<(), String> {
                if source.can_read_ahead() {
                    // Without the thread, the next read fetches the page.
                    let _ = thread::Builder::new().spawn_scoped(scope, || source.read_ahead(nodes));
                }
                let changes = open.join(&batch, shape, |key| publisher.is_wanted(key))?;
                publisher.queue(changes);
                retry.run(|| publisher.flush(&report))
            })?;
            self.session.set_topic(self.publisher.position());
            self.session.positions.open_entries = open;
            let gaps = self.source.advance(&mut self.session, batch);
            gaps.iter().for_each(|gap| report(gap));
            self.gaps += gaps.len();
            if saved_at.elapsed() >= SAVE_EVERY {
                retry.run(|| self.session.save())?;
                saved_at = Instant::now();
            }
        }
        self.publisher.end_watch();
        self.flush(retry)
    }

    fn flush(&mut self, retry: &Retry<'_>) -> Result<(), String> {
        retry.run(|| self.publisher.flush(&report))?;
        self.session.set_topic(self.publisher.position());
        Ok(())
    }
}

fn report(loss: &str) {
    eprintln!("{} {}", Paint::of(Stream::Error).text(Tone::Bad, "error:"), escaped(loss));
}

struct Retry<'a> {
    retry_timeout: Duration,
    is_over: &'a dyn Fn() -> bool,
}

impl Retry<'_> {
    /// Repeats `attempt` through an outage.
    fn run<T>(&self, mut attempt: impl FnMut() -> Result<T, BrokerError>) -> Result<T, String> {
        let (started, mut is_reported) = (Instant::now(), false);
        loop {
            let why = match attempt() {
                Ok(done) => return Ok(done),
                Err(BrokerError::Transient(why)) => why,
                Err(fatal) => return Err(fatal.into()),
            };
            if (self.is_over)() {
                return Err(format!("stopped during an outage: {why}"));
            } else if started.elapsed() >= self.retry_timeout {
                return Err(format!("{why}; gave up after {} s (--retry-for)", self.retry_timeout.as_secs()));
            } else if !std::mem::replace(&mut is_reported, true) {
                warn([format!("{}; retrying", escaped(&why))]);
            }
            thread::sleep(RETRY_AFTER);
        }
    }
}
