//! `quorate ingest`: brings messages of Kafka, NATS JetStream, an MQTT broker or standard input into a cluster, each of them once.

use std::io::IsTerminal as _;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args, ValueEnum};
use quorate_client::wire::Level;

use super::replay::{WINDOW_DEFAULT, log_in};
use super::replay_options::{FormatName, TextOptions, TimeOptions};
use crate::cli::dev::stop_flag;
use crate::cli::login::Login;
use crate::cli::terminal::{Paint, Stream, Tone, escaped, write_output};
use crate::cli::{Exit, Failure};
use crate::connectors::feed::{CommandTemplate, Dialect, WriteText};
use crate::connectors::ingest::address::parse_origin;
use crate::connectors::ingest::{self, FeedKind, Notice, Origin, Settings, Tally, Tuning, forget};

/// Arguments of `quorate ingest`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("writes").args(["key", "command", "forget"]).required(true).multiple(true)))]
pub(crate) struct Arguments {
    /// kafka://HOST[:PORT]/TOPIC (kafka+tls:// for TLS), nats://HOST[:PORT]/STREAM (tls:// requires TLS),
    /// mqtt://HOST[:PORT]/TOPIC, or - for standard input. Each message is a JSON object. Credentials come from KAFKA_USER,
    /// KAFKA_PASSWORD and KAFKA_SASL_MECHANISM, NATS_USER and NATS_PASSWORD, NATS_TOKEN, MQTT_USER and MQTT_PASSWORD, or
    /// USER:PASSWORD@ before the host; TLS files from KAFKA_CA, KAFKA_CERT and KAFKA_KEY, or NATS_CA, NATS_CERT and NATS_KEY
    // Checked after parsing, like `surplus`: clap would echo a rejected URL with its password.
    #[arg(value_name = "ORIGIN")]
    origin: String,
    #[arg(hide = true)]
    surplus: Vec<String>,
    /// Key for each message: a field name, or a template like 'match:{id}'. {data.s} and {b.0.0} select nested fields,
    /// {name?} is optional. Repeat for several writes per message
    #[arg(long, value_name = "TEMPLATE")]
    key: Vec<String>,
    /// Value for the matching --key, like '{home}-{away}'. {@row} is the whole message (the default)
    #[arg(long, value_name = "TEMPLATE")]
    value: Vec<String>,
    /// Write to send for each message, like 'HINCRBY match:{id} {team} {goals}'. A field is always one argument. {@key} is
    /// the Kafka key, NATS subject or MQTT topic. Repeat for several writes per message
    #[arg(long, value_name = "TEMPLATE", value_parser = CommandTemplate::parse)]
    command: Vec<CommandTemplate>,
    /// Write to send for a message without a value, like 'DEL match:{@key}'. Repeat for several
    #[arg(long, value_name = "TEMPLATE", value_parser = CommandTemplate::parse)]
    tombstone: Vec<CommandTemplate>,
    /// Field with a sequence number, used to drop redelivered messages. It must increase over the whole feed, not per key.
    /// Not needed for NATS, and not allowed for Kafka
    #[arg(long, value_name = "FIELD", requires = "source")]
    sequence: Option<String>,
    /// Name of this feed: the scope of its sequence numbers or Kafka offsets, and its NATS consumer name or MQTT client id
    #[arg(long, value_name = "NAME", value_parser = source)]
    source: Option<String>,
    /// When to acknowledge a message to the broker
    #[arg(long, value_enum, value_name = "LEVEL", default_value = "commit")]
    ack: Ack,
    /// Discard messages that do not fit the templates from the start, and those for a state machine or stream that does not
    /// exist. By default, ingest stops without acknowledging them if none of the first ten fits, and waits for what is missing
    #[arg(long)]
    skip: bool,
    /// Read nothing, and free the records that deduplicate this feed. Stop the feed first. Give its --source, or for Kafka
    /// the same templates
    #[arg(long)]
    forget: bool,
    /// Exit with an error when the broker or the cluster has been unavailable this long; 0 retries forever
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    retry_for: u64,
    /// Format of standard input
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "ndjson")]
    format: FormatName,
    #[command(flatten)]
    text: TextOptions,
    #[command(flatten)]
    times: TimeOptions,
    /// Native-protocol addresses of the nodes (listen.native, not the Redis port), tried in turn
    #[arg(long, value_name = "HOST:PORT[,..]", value_delimiter = ',', default_value = "127.0.0.1:7500")]
    connect: Vec<String>,
    #[command(flatten)]
    login: Login,
}

impl Arguments {
    fn origin(&self) -> Result<Origin, &'static str> {
        if !self.surplus.is_empty() {
            return Err("expected one origin, found several arguments; quote values that contain spaces");
        }
        let origin = parse_origin(&self.origin)?;
        if !matches!(origin, Origin::Lines)
            && (self.format != FormatName::Ndjson
                || self.text != TextOptions::default()
                || self.times != TimeOptions::default())
        {
            return Err(
                "--time, --date-order, --decimal-comma, --thousands-comma, --format, --delimiter, --encoding, --columns and \
                 --skip-lines apply only to standard input",
            );
        }
        Ok(origin)
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Ack {
    /// A write quorum holds its writes
    Commit,
    /// Committed, and no node serves an older value
    Coherent,
    /// Committed, and stored in the database
    Sink,
}

pub(in crate::cli) fn source(text: &str) -> Result<String, String> {
    let is_name = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | '_');
    let begins = text.starts_with(|letter: char| letter.is_ascii_alphabetic());
    let is_source = begins && text.len() <= SOURCE_LEN_MAX && text.chars().all(is_name);
    is_source
        .then(|| text.to_owned())
        .ok_or_else(|| format!("expected a letter and up to {} letters, digits, '.', '_' or '-'", SOURCE_LEN_MAX - 1))
}

/// Runs the subcommand.
///
/// # Errors
/// Messages cannot be received, or what they are to write does not fit them; [`Exit::Unreachable`] if there is no cluster.
pub(crate) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let origin = arguments.origin().map_err(|why| Failure::new(Exit::Usage, anyhow::anyhow!(why)))?;
    let usage = |error| Failure::new(Exit::Usage, error);
    let writes = WriteText::pair(&arguments.key, &arguments.value).map_err(usage)?;
    let level = match arguments.ack {
        Ack::Commit => Level::Commit,
        Ack::Coherent => Level::Coherent,
        Ack::Sink => Level::Sink,
    };
    let plan = Settings {
        writes,
        commands: arguments.command.clone(),
        tombstones: arguments.tombstone.clone(),
        sequence: arguments.sequence.clone(),
        source: arguments.source.clone(),
        time: arguments.times.time.clone(),
        level,
        skips: arguments.skip,
        kind: FeedKind::of(&origin),
    };
    plan.check().map_err(|why| Failure::new(Exit::Usage, anyhow::anyhow!(why)))?;
    let client = log_in(&arguments.connect, WINDOW_DEFAULT, &arguments.login)?;
    let is_interrupted = stop_flag()?;
    let is_over = || is_interrupted.load(Ordering::Relaxed);
    let retry_for = retry_timeout(arguments.retry_for);
    let dialect = Dialect { date_order: arguments.times.date_order, ..arguments.text.dialect() };
    let tuning = Tuning { format: arguments.format.format(), dialect, retry_for };
    let mut console = Console::new();
    if arguments.forget {
        let result = forget(&origin, (&plan, retry_for), client, &is_over, &mut |notice| console.show(notice));
        return result
            .map(|()| Exit::Done)
            .map_err(|why| Failure::new(Exit::Failed, anyhow::anyhow!("{}", escaped(&why))));
    }
    let result = ingest::run(&origin, (&plan, tuning), client, &is_over, &mut |notice| console.show(notice));
    console.end_interval();
    if let Some(tally) = console.tally {
        write_output(&console.summary(&Tally { problems: tally.problems + u64::from(result.is_err()), ..tally }))?;
    }
    let tally = result.map_err(|why| Failure::new(Exit::Failed, anyhow::anyhow!("{}", escaped(&why))))?;
    Ok(if tally.problems == 0 { Exit::Done } else { Exit::Failed })
}

/// Reads `--retry-for`.
pub(in crate::cli) fn retry_timeout(seconds: u64) -> Duration {
    if seconds == 0 { Duration::MAX } else { Duration::from_secs(seconds) }
}

/// Prints notices to standard error. Each kind has its own rate limit, so that bad messages cannot hide a loss.
struct Console {
    is_terminal: bool,
    tally: Option<Tally>,
    lag: Option<u64>,
    interval_start: Instant,
    /// Notices in this interval: rejections, losses and warnings.
    counts: [u64; 3],
}

impl Console {
    fn new() -> Self {
        Self {
            is_terminal: std::io::stderr().is_terminal(),
            tally: None,
            lag: None,
            interval_start: Instant::now(),
            counts: [0; 3],
        }
    }

    fn show(&mut self, notice: Notice<'_>) {
        if self.interval_start.elapsed() >= NOTICE_INTERVAL {
            self.end_interval();
            // A log has no status line.
            if let Some(tally) = self.tally.filter(|_| !self.is_terminal && self.lag > Some(0)) {
                eprintln!("{}", self.summary(&tally));
            }
        }
        let (kind, tone, prefix, text) = match notice {
            Notice::Rejected(text) => (0, Tone::Bad, "error:", text),
            Notice::Loss(text) => (1, Tone::Bad, "error:", text),
            Notice::Warning(text) => (2, Tone::Note, "warning:", text),
            Notice::Progress(tally) => {
                self.tally = Some(*tally);
                return self.set_status(&self.summary(tally));
            }
            Notice::Lag(lag) => return self.lag = Some(lag),
        };
        self.counts[kind] += 1;
        if self.counts[kind] <= NOTICES_MAX {
            self.set_status("");
            eprintln!("{} {}", Paint::of(Stream::Error).text(tone, prefix), escaped(text));
        }
    }

    fn end_interval(&mut self) {
        self.set_status("");
        self.interval_start = Instant::now();
        let hidden: u64 = std::mem::take(&mut self.counts).iter().map(|count| count.saturating_sub(NOTICES_MAX)).sum();
        if hidden > 0 {
            eprintln!("and {hidden} more");
        }
    }

    fn set_status(&self, text: &str) {
        if self.is_terminal {
            eprint!("\r\x1b[K{text}");
        }
    }

    fn summary(&self, Tally { messages, duplicates, problems }: &Tally) -> String {
        let lag = self.lag.map_or_else(String::new, |lag| format!(", lag: {lag}"));
        format!("messages processed: {messages}, duplicate writes skipped: {duplicates}, errors: {problems}{lag}")
    }
}

/// With the number behind it, an id has 64 bytes at most.
const SOURCE_LEN_MAX: usize = 40;
/// Notices of one kind that are printed per interval.
const NOTICES_MAX: u64 = 10;
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);
