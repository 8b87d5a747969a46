//! The requests that `latency` and `curve` send to a running cluster.
//!
//! Each measurement has new connections. A request that fails or stays unanswered does not end the benchmark: it counts
//! in the percentiles, and the command fails after it has reported them.

use anyhow::{Context as _, Result, ensure};

use super::workloads::target::{Login, TIMEOUT, Target};
use crate::clients::native::NativeDriver;
use crate::clients::resp::RespDriver;
use crate::clients::subscriber::SubscriberDriver;
use crate::clock::OsClock;
use crate::load::{Arrival, Driver, Figures, Generator, Plan, Recording};
use crate::report::{Report, Subject};
use crate::systems::nodes::VALUE;
use crate::systems::system::{KEY_BYTES, write_numbered_key};

/// The flags that name a running cluster.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct RemoteArgs {
    /// Measure a running cluster instead, through this RESP address, under a new key prefix that is removed afterwards
    #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["quorate", "valkey"])]
    connect: Option<String>,
    /// Also measure the native client, through this native address of the same cluster
    #[arg(long, value_name = "HOST:PORT", requires = "connect")]
    native: Option<String>,
    /// Also measure native calls of one new instance of this Rust machine
    #[arg(long, value_name = "NAME", requires = "native", requires = "input")]
    machine: Option<String>,
    /// An input for --machine; several are sent in turn
    #[arg(long, value_name = "TEXT", requires = "machine")]
    input: Vec<String>,
    /// The RESP address of the subscriber's node [default: that of --connect]
    #[arg(long, value_name = "HOST:PORT", requires = "connect")]
    subscriber: Option<String>,
    /// Only these kinds of requests
    #[arg(long, value_enum, value_name = "KINDS", value_delimiter = ',', requires = "connect")]
    only: Vec<Kind>,
    #[command(flatten)]
    login: Login,
}

impl RemoteArgs {
    /// Connects to the cluster, if one is given. Writes will go to `keys` keys in turn.
    pub(super) fn open(&self, keys: u64) -> Result<Option<Remote<'_>>> {
        let Some(address) = &self.connect else { return Ok(None) };
        ensure!(
            !self.native.iter().chain(&self.subscriber).any(|address| address.contains('@') || address.contains("://")),
            "--native and --subscriber take an address, not a URL or a login; put the password in QUORATE_PASSWORD"
        );
        let mut kinds = vec![Kind::Resp, Kind::Subscriber];
        kinds.extend(self.native.is_some().then_some(Kind::Native));
        kinds.extend(self.machine.is_some().then_some(Kind::Machine));
        ensure!(
            self.only.iter().all(|kind| kinds.contains(kind)),
            "--only names a kind that is not set up; native needs --native, and machine needs --machine"
        );
        kinds.retain(|kind| self.only.is_empty() || self.only.contains(kind));
        if self.only.is_empty() && self.native.is_none() {
            eprintln!("to measure the native client too, add --native HOST:PORT");
        }
        let mut target = Target::remote(address, self.login.clone())?;
        if kinds.contains(&Kind::Machine) {
            target.reserve_instance()?;
        }
        Ok(Some(Remote { arguments: self, target, kinds, keys, sent_max: 0, failed_count: 0 }))
    }
}

/// A running cluster, and what was written to it.
pub(super) struct Remote<'a> {
    arguments: &'a RemoteArgs,
    target: Target,
    kinds: Vec<Kind>,
    keys: u64,
    /// The most requests that one driver has sent. Every driver begins with key 0.
    sent_max: u64,
    /// Includes warm-ups and repeated attempts.
    failed_count: u64,
}

impl Remote<'_> {
    pub(super) fn kinds(&self) -> Vec<Kind> {
        self.kinds.clone()
    }

    /// Runs a plan, with the gaps of a recording if there is one.
    pub(super) fn measure(
        &mut self,
        kind: Kind,
        (plan, recording): (&Plan, Option<&Recording>),
        report: &Report,
    ) -> Result<Figures> {
        report.repeat_unless(Figures::has_failed, || self.attempt(kind, (plan, recording), report)).context(kind.name())
    }

    /// Removes the keys, and fails if `measured` or any request did.
    pub(super) fn finish(self, measured: Result<()>) -> Result<()> {
        let (prefix, count) = (self.target.prefix(), self.failed_count);
        let keys = (0..self.sent_max.min(self.keys)).map(|number| {
            let mut key = [0; KEY_BYTES];
            write_numbered_key(&mut key, number);
            [prefix.as_bytes(), &key[..]].concat()
        });
        self.target.clean_up(keys, measured)?;
        ensure!(
            count == 0,
            "{count} requests failed or were not answered; late writes may leave keys that match {prefix}*"
        );
        Ok(())
    }

    fn attempt(&mut self, kind: Kind, load: (&Plan, Option<&Recording>), report: &Report) -> Result<Figures> {
        let mut generator = Generator::new(self.connect(kind)?, OsClock::start());
        let mut sent = 0;
        let mut run = |(plan, recording): (&Plan, Option<&Recording>)| -> Result<Figures> {
            let figures = generator.replay_until(plan, recording, || self.target.is_interrupted());
            sent += figures.sent;
            self.sent_max = self.sent_max.max(sent);
            self.failed_count += figures.failed_count();
            ensure!(!self.target.is_interrupted(), "interrupted");
            if let Err(error) = generator.check(&figures) {
                report.remark(&format!("{}: {error}", kind.name()))?;
            }
            Ok(figures)
        };
        let remedy = match kind {
            Kind::Resp | Kind::Native => "quorate status",
            Kind::Subscriber => "that notify-keyspace-events has K and $",
            Kind::Machine => "MACHINE STATUS",
        };
        ensure!(run((&WARM_UP, None))?.count > 0, "no request succeeded; check the user's permissions and {remedy}");
        run(load)
    }

    fn connect(&self, kind: Kind) -> Result<Box<dyn Driver>> {
        let (arguments, target) = (self.arguments, &self.target);
        let (address, prefix) = (&target.addresses()[0], target.prefix());
        let resp = || anyhow::Ok(RespDriver::over(target.open(address)?, prefix, VALUE).with_keys(self.keys));
        let native = || {
            let client = target.open_native(arguments.native.as_deref().context("--native is missing")?)?;
            anyhow::Ok(NativeDriver::over(client, prefix, VALUE.to_vec(), self.keys))
        };
        Ok(match kind {
            Kind::Resp => Box::new(resp()?),
            Kind::Subscriber => {
                let subscriber = target.open(arguments.subscriber.as_ref().unwrap_or(address))?;
                Box::new(SubscriberDriver::new(resp()?, subscriber, prefix, TIMEOUT)?)
            }
            Kind::Native => Box::new(native()?),
            Kind::Machine => {
                let machine = arguments.machine.as_deref().context("--machine is missing")?;
                Box::new(native()?.calling(target.instance().as_bytes(), machine, &arguments.input))
            }
        })
    }
}

/// What is timed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Kind {
    /// A SET over RESP
    Resp,
    /// From a SET over RESP until a subscriber has its keyspace notification
    Subscriber,
    /// A SET of the native client
    Native,
    /// A call of --machine
    Machine,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        self.subject().system
    }

    pub(super) fn subject(self) -> Subject {
        let (system, protocol, value_bytes) = match self {
            Self::Resp => ("resp", "resp", VALUE.len()),
            Self::Subscriber => ("subscriber", "resp", VALUE.len()),
            Self::Native => ("native", "native", VALUE.len()),
            Self::Machine => ("machine", "native", 0),
        };
        Subject { system, protocol, value_bytes }
    }
}

/// Long enough for the native client to connect to the leaders, also if they are distant.
const WARM_UP: Plan = Plan {
    arrival: Arrival::Window(8),
    count_max: if cfg!(debug_assertions) { 100 } else { 2_000 },
    duration_ns_max: 2_000_000_000,
};
