//! What a delivery to a blocked reader costs all servers: `FEED.READ` beside Valkey's `XREAD`.
//!
//! One client writes, and writes again once every reader has received that and sent its next request. The processor time includes
//! replication, polling and idle work. [`streams`] compares the stream commands of both.

mod streams;

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use fastrand::Rng;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::clients::resp::encode;
use crate::load::{Arrival, Plan};
use crate::report::Report;
use crate::rounds::{Comparison, Valkey};
use crate::systems::nodes::{Nodes, Options};
use crate::systems::peers::redis::serve_replicated;
use crate::systems::process::{Process, Program};

const STREAM: &str = "matches";
const KEYS: u32 = 1_000;
const WARM_UP_WRITES: u32 = 5;
const TIMEOUT: Duration = Duration::from_secs(15);

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    /// Blocked readers
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    readers: u32,
    /// Instead, compare the latency from XADD to one blocked XREAD
    #[arg(long, conflicts_with = "readers")]
    latency: bool,
    /// Instead, compare the leader's processor time for waking this many consumer groups with one XADD
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["readers", "latency"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=5_000))]
    groups: Option<u32>,
    #[command(flatten)]
    comparison: Comparison,
    #[command(flatten)]
    valkey: Valkey,
}

#[derive(Clone, Copy)]
enum Source {
    Feed,
    Stream,
}

struct Client(BufReader<TcpStream>);

impl Trial {
    pub(crate) fn run(&self, harness: &Path, seed: u64, report: &mut Report) -> Result<()> {
        let valkey = self.valkey.find().context("valkey-server is not installed; pass --valkey")?;
        // Each reader takes a socket.
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
            .context("cannot raise the limit on open files")?;
        let nodes = Nodes::start_with((harness, &self.comparison.daemon(harness)?), Options::default())?;
        let (servers, _folder, primary) = serve_replicated(&Program::new(valkey), harness, 2)?;
        let (node, primary, plan) = (nodes.resp(1), primary.to_string(), self.comparison.plan(Arrival::Window(1)));
        self.comparison.run(report, |round| {
            if self.latency {
                let key = nodes.key_led_by(1)?;
                let ours = streams::measure_latency(&node, &key, plan)?;
                let theirs = streams::measure_latency(&primary, &key, plan)?;
                return Ok(vec![("XADD to XREAD, p50 us", ours, "Valkey", theirs)]);
            }
            if let Some(count) = self.groups {
                let key = nodes.key_led_by(1)?;
                let ours = streams::measure_groups((&node, nodes.processes()), &key, count, plan)?;
                let theirs = streams::measure_groups((&primary, &servers), &key, count, plan)?;
                return Ok(vec![("processor us to wake all groups", ours, "Valkey", theirs)]);
            }
            let seed = seed.wrapping_add(round.into());
            let ours = self.measure(Source::Feed, (&node, nodes.processes()), seed)?;
            let theirs = self.measure(Source::Stream, (&primary, &servers), seed)?;
            Ok(vec![("processor ns per delivery", ours, "Valkey XREAD", theirs)])
        })
    }

    /// Returns the nanoseconds of processor time per delivery.
    fn measure(&self, source: Source, (address, servers): (&str, &[Process]), seed: u64) -> Result<f64> {
        let (mut writer, mut rng) = (Client::connect(address)?, Rng::with_seed(seed));
        let mut readers = (0..self.readers).map(|_| Client::connect(address)).collect::<Result<Vec<_>>>()?;
        let cursor = source.start(&mut writer)?;
        readers.iter_mut().try_for_each(|reader| source.request(reader, &cursor))?;
        let mut deliver = || -> Result<()> {
            let (key, value) = (format!("match:{}", rng.u32(..KEYS)), format!("{:064}", rng.u64(..)));
            source.write(&mut writer, (&key, &value))?;
            readers.iter_mut().try_for_each(|reader| source.follow(reader, (&key, &value)))
        };
        (0..WARM_UP_WRITES).try_for_each(|_| deliver())?;

        let Plan { count_max, duration_ns_max, .. } = self.comparison.plan(Arrival::Window(1));
        let spent = || servers.iter().map(Process::processor_time).sum::<Result<Duration>>();
        let (before, start, mut count) = (spent()?, Instant::now(), 0);
        while count == 0 || (count < count_max && start.elapsed() < Duration::from_nanos(duration_ns_max)) {
            deliver()?;
            count += u64::from(self.readers);
        }
        Ok(spent()?.saturating_sub(before).as_nanos() as f64 / count as f64)
    }
}

impl Source {
    /// Returns the cursor after the latest write.
    fn start(self, client: &mut Client) -> Result<String> {
        let (request, position) = match self {
            Self::Feed => (&["FEED.READ", "$"][..], 1),
            Self::Stream => (&["XADD", STREAM, "*", "start", "1"][..], 0),
        };
        client.send(request)?;
        client.receive()?.into_iter().nth(position).context("the reply has no cursor")
    }

    fn write(self, client: &mut Client, (key, value): (&str, &str)) -> Result<()> {
        match self {
            Self::Feed => client.send(&["SET", key, value])?,
            Self::Stream => client.send(&["XADD", STREAM, "*", key, value])?,
        }
        client.receive().map(drop)
    }

    fn request(self, client: &mut Client, cursor: &str) -> Result<()> {
        match self {
            Self::Feed => client.send(&["FEED.READ", cursor, "PREFIX", "match:", "BLOCK", "0"]),
            Self::Stream => client.send(&["XREAD", "BLOCK", "0", "STREAMS", STREAM, cursor]),
        }
    }

    /// Checks that a reader gets exactly the key and value that were written, and sends its next request.
    fn follow(self, client: &mut Client, written: (&str, &str)) -> Result<()> {
        let reply = client.receive()?;
        match reply.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["next", cursor, "events", "event", "set", "key", key, "value", value, "group", _, "id", _, "more", _]
            | [STREAM, cursor, key, value]
                if (key, value) == written =>
            {
                self.request(client, cursor)
            }
            _ => bail!("a reader got {reply:?} instead of {written:?}"),
        }
    }
}

impl Client {
    fn connect(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address).with_context(|| format!("cannot connect to {address}"))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    fn send(&mut self, request: &[&str]) -> Result<()> {
        Ok(self.0.get_mut().write_all(&encode(request))?)
    }

    /// Returns the strings and numbers of a reply, at any depth. None of them may contain a line break.
    fn receive(&mut self) -> Result<Vec<String>> {
        let (mut items, mut missing) = (Vec::new(), 1);
        while missing > 0 {
            let line = self.read_line()?;
            match line.split_at_checked(1) {
                Some(("*", len)) => missing += len.parse::<usize>()?,
                Some(("$", _)) => items.push(self.read_line()?),
                Some(("+" | ":", item)) => items.push(item.to_owned()),
                _ => bail!("the server replied {line}"),
            }
            missing -= 1;
        }
        Ok(items)
    }

    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(self.0.read_line(&mut line).context("no reply")? > 0, "the server closed the connection");
        line.truncate(line.trim_end().len());
        Ok(line)
    }
}
