//! Clients that keep sending requests during faults and record the replies.
//!
//! Half use the native protocol and half RESP. Each has one request in flight, and moves to the next node after an
//! unknown outcome. Every written value is unique within the run.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;
use quorate::cli::resp_client::{AskError, Asker, Reply};
use quorate::client::ClientOptions;
use quorate::client::blocking::{Client as Native, RequestError, Value};
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::quorum::{ReadOptions, WriteQuorum};

use super::history::{COUNTER, Call, Ending, Order, Question};
use super::nodes::{CLUSTER, Nodes};
use crate::workers::{StopSignal, Workers};

/// Running clients.
#[derive(Debug)]
pub struct Clients {
    shared: Arc<Shared>,
    threads: Workers<Result<Vec<Call>>>,
}

/// State that all clients share.
#[derive(Debug)]
struct Shared {
    settings: ClientSettings,
    order: Order,
    began: Instant,
    /// How many requests were acknowledged.
    done: AtomicU64,
}

/// How clients read and write registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Commands {
    /// `GET` and `SET`.
    Plain,
    /// `QUORUM.GET` and `QUORUM.SET`, with the configured R and W.
    Quorum,
}

/// How clients make their requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientSettings {
    pub(super) commands: Commands,
    /// How long a client waits for a reply before it tries another node.
    pub(super) timeout: Duration,
    /// Whether no request should fail, so that each error is printed.
    pub(super) prints_errors: bool,
}

impl From<Commands> for ClientSettings {
    fn from(commands: Commands) -> Self {
        Self { commands, timeout: TIMEOUT, prints_errors: false }
    }
}

/// The configuration of the clients.
#[derive(Clone, Debug)]
pub struct Load {
    /// Part of every key, so that each round has its own keys.
    pub round: u32,
    /// How many nodes there are.
    pub nodes: u16,
    /// How many clients.
    pub clients: usize,
    /// The seed of their requests.
    pub seed: u64,
    /// An additional client that increments this key through this node, and reads another key of its slot.
    pub probe: Option<(String, u16)>,
}

impl Clients {
    /// Starts them in the network namespace of the calling thread.
    #[must_use]
    pub fn start(load: &Load) -> Self {
        Self::start_with(load, Commands::Plain.into())
    }

    pub(super) fn start_with(load: &Load, settings: ClientSettings) -> Self {
        let shared = Arc::new(Shared { settings, order: Order::default(), began: Instant::now(), done: 0.into() });
        let numbers = 0..load.clients + usize::from(load.probe.is_some());
        let (load, theirs) = (load.clone(), Arc::clone(&shared));
        Self { threads: Workers::start(numbers, move |number, stop| run_client(number, &load, &theirs, stop)), shared }
    }

    /// Returns how many requests were acknowledged so far.
    #[must_use]
    pub fn done(&self) -> u64 {
        self.shared.done.load(Ordering::Relaxed)
    }

    /// Returns the time from which their history counts.
    pub(super) fn began(&self) -> Instant {
        self.shared.began
    }

    /// Stops them, and returns their history.
    ///
    /// # Errors
    /// A reply did not match its request.
    pub fn stop(&mut self) -> Result<Vec<Call>> {
        Ok(self.threads.stop()?.into_iter().collect::<Result<Vec<_>>>()?.concat())
    }

    /// Reads all keys after the recovery, and appends those reads to `calls`.
    ///
    /// # Errors
    /// A key cannot be read.
    pub fn read_all(&self, load: &Load, calls: &mut Vec<Call>) -> Result<()> {
        let mut keys: Vec<String> = calls.iter().map(|call| call.key.clone()).collect();
        keys.sort_unstable();
        keys.dedup();
        let mut session = Session::new(load.clients + usize::from(load.probe.is_some()), load.nodes);
        for key in keys {
            let mut attempts = 0;
            loop {
                let call = session.call(&self.shared, key.clone(), Question::Get)?;
                let (is_read, ending) = (matches!(call.ending, Ending::Read(_)), call.ending.clone());
                calls.push(call);
                if is_read {
                    break;
                }
                attempts += 1;
                ensure!(attempts < LAST_ATTEMPTS, "{key} cannot be read after recovery: {ending:?}");
                thread::sleep(PAUSE_LOST);
            }
        }
        Ok(())
    }
}

fn run_client(number: usize, load: &Load, shared: &Shared, stop: &StopSignal) -> Result<Vec<Call>> {
    let mut rng = Rng::with_seed(load.seed ^ (u64::from(load.round) << 32) ^ number as u64);
    let probe = load.probe.as_ref().filter(|_| number == load.clients);
    let mut session = Session::new(number, load.nodes);
    if let Some((_, node)) = probe {
        session = Session { is_native: false, node: *node, is_probe: true, ..session };
    }
    let (mut calls, mut written) = (Vec::<Call>::new(), 0);
    while !stop.is_set() {
        let (key, question) = match probe {
            Some((key, _)) if calls.len().is_multiple_of(PROBES_PER_READ) => {
                (format!("register:{{{key}}}"), Question::Get)
            }
            Some((key, _)) => (key.clone(), Question::Increment),
            None => draw(&mut rng, load.round, &mut || {
                written += 1;
                format!("{number}-{written}")
            }),
        };
        let call = session.call(shared, key, question)?;
        let pause = match call.ending {
            Ending::Unknown(_) | Ending::Refused(_) => PAUSE_LOST,
            Ending::Written(_) | Ending::Read(_) | Ending::Sum(..) => {
                shared.done.fetch_add(1, Ordering::Relaxed);
                if probe.is_some() { PROBE_PAUSE } else { PAUSE }
            }
        };
        calls.push(call);
        thread::sleep(pause);
    }
    Ok(calls)
}

/// Chooses the next request.
fn draw(rng: &mut Rng, round: u32, value: &mut dyn FnMut() -> String) -> (String, Question) {
    match rng.u8(..10) {
        0..2 => (format!("{COUNTER}{round}:{}", rng.u8(..COUNTERS)), Question::Increment),
        choice => {
            let key = format!("register:{round}:{}", rng.u8(..REGISTERS));
            (key, if choice < 6 { Question::Put(value()) } else { Question::Get })
        }
    }
}

/// A client's connection, which moves to the next node after a failure.
#[derive(Debug)]
struct Session {
    client: usize,
    is_native: bool,
    node: u16,
    nodes: u16,
    /// A probe waits for longer than the request timeout, and stays at its node. Other clients soon try the next one.
    is_probe: bool,
    connection: Option<Connection>,
}

#[derive(Debug)]
enum Connection {
    Native(Box<Native>),
    Resp(Asker),
}

impl Session {
    fn new(client: usize, nodes: u16) -> Self {
        let node = u16::try_from(client % usize::from(nodes)).expect("below the number of nodes") + 1;
        Self { client, is_native: client.is_multiple_of(2), node, nodes, is_probe: false, connection: None }
    }

    /// Sends a request and records its outcome. One that cannot be sent counts as refused.
    fn call(&mut self, shared: &Shared, key: String, question: Question) -> Result<Call> {
        let called = shared.order.next();
        let ClientSettings { commands, timeout, prints_errors } = shared.settings;
        let ending = match self.connected(timeout) {
            Err(error) => Ending::Refused(format!("{error:#}")),
            Ok(Connection::Native(client)) => ask_native(client, key.as_bytes(), &question, commands)?,
            Ok(Connection::Resp(asker)) => ask_resp(asker, &key, &question, commands)?,
        };
        let returned = shared.order.next();
        let returned_ns = u64::try_from(shared.began.elapsed().as_nanos()).expect("a round is short");
        if prints_errors && let Ending::Unknown(text) | Ending::Refused(text) = &ending {
            eprintln!("without a fault, {question:?} at node {} ended with {text:?}", self.node);
        }
        if let Ending::Unknown(_) = ending {
            self.connection = None;
        }
        if self.connection.is_none() && !self.is_probe {
            self.node = self.node % self.nodes + 1;
        }
        Ok(Call { client: self.client, key, question, ending, called, returned, returned_ns })
    }

    fn connected(&mut self, timeout: Duration) -> Result<&mut Connection> {
        let timeout = if self.is_probe { PROBE_TIMEOUT } else { timeout };
        if self.connection.is_none() {
            self.connection = Some(if self.is_native {
                Connection::Native(Box::new(Native::connect_with(
                    ClientOptions {
                        addresses: vec![Nodes::native(self.node)],
                        cluster: CLUSTER.to_owned(),
                        request_timeout: timeout,
                        connect_timeout: timeout,
                        ..ClientOptions::default()
                    },
                    &Nodes::security(),
                )?))
            } else {
                Connection::Resp(Nodes::connect(self.node, timeout)?)
            });
        }
        self.connection.as_mut().context("it was just made")
    }
}

fn ask_native(client: &mut Native, key: &[u8], question: &Question, commands: Commands) -> Result<Ending> {
    let command = match question {
        Question::Put(value) => Command { value: value.as_bytes(), ..Command::new(Op::Set, key) },
        Question::Get => Command::new(Op::Get, key),
        Question::Increment => Command { number: 1, ..Command::new(Op::Increment, key) },
    };
    let answered = match (commands, question) {
        (Commands::Quorum, Question::Put(_)) => {
            client.quorum_set(key, command.value, WriteQuorum::Default).map(|_| (Some(Value::Ok), None))
        }
        (Commands::Quorum, Question::Get) => client
            .quorum_get(key, ReadOptions::default())
            .map(|read| (Some(read.value.map_or(Value::Nil, Value::Bulk)), None)),
        _ => client.execute(&command).map(|response| (response.value, Some(response.token))),
    };
    Ok(match answered {
        Ok((value, token)) => match (question, value) {
            (Question::Put(_), Some(Value::Ok)) => Ending::Written(token),
            (Question::Get, Some(Value::Nil)) => Ending::Read(None),
            (Question::Get, Some(Value::Bulk(bytes))) => Ending::Read(Some(String::from_utf8(bytes)?)),
            (Question::Increment, Some(Value::Int(sum))) => Ending::Sum(sum, token),
            (_, value) => bail!("{question:?} was answered {value:?}"),
        },
        Err(RequestError::Refused { text, .. }) => Ending::Refused(text),
        Err(RequestError::Unknown(cause)) => Ending::Unknown(cause.to_string()),
        Err(error) => return Err(error).with_context(|| format!("{question:?}")),
    })
}

fn ask_resp(asker: &mut Asker, key: &str, question: &Question, commands: Commands) -> Result<Ending> {
    let [set, get] = if commands == Commands::Quorum { ["QUORUM.SET", "QUORUM.GET"] } else { ["SET", "GET"] };
    let answered = match question {
        Question::Put(value) => asker.ask(&[set.as_bytes(), key.as_bytes(), value.as_bytes()]),
        Question::Get => asker.ask(&[get.as_bytes(), key.as_bytes()]),
        Question::Increment => asker.ask(&[b"INCR", key.as_bytes()]),
    };
    // The first field of a quorum reply is the state or the value.
    let first_field = |reply| match reply {
        Reply::Array(mut fields) if fields.len() > 1 => fields.swap_remove(1),
        reply => reply,
    };
    Ok(match answered.map(first_field) {
        Ok(reply) => match (question, reply) {
            (Question::Put(_), Reply::Bulk(state)) if state == b"COMMITTED" => Ending::Written(None),
            (Question::Put(_), Reply::Word(word)) if word == "OK" => Ending::Written(None),
            (Question::Get, Reply::Nil) => Ending::Read(None),
            (Question::Get, Reply::Bulk(bytes)) => Ending::Read(Some(String::from_utf8(bytes)?)),
            (Question::Increment, Reply::Int(sum)) => Ending::Sum(sum, None),
            (_, reply) => bail!("{question:?} was answered {reply:?}"),
        },
        // Any other error guarantees that the command has no effect.
        Err(AskError::Refused { text, .. }) if text.starts_with("UNKNOWN") => Ending::Unknown(text),
        Err(AskError::Refused { text, .. }) => Ending::Refused(text),
        Err(error) => Ending::Unknown(error.to_string()),
    })
}

/// Keys of a round.
const REGISTERS: u8 = 6;
const COUNTERS: u8 = 2;
/// The usual timeout of a client.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than the daemon's request timeout.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two requests, to keep histories short enough to check.
const PAUSE: Duration = Duration::from_millis(2);
/// Far less than a failover.
const PROBE_PAUSE: Duration = Duration::from_micros(100);
/// Enough reads that the leader always holds a read lease.
const PROBES_PER_READ: usize = 16;
/// After a failed request.
const PAUSE_LOST: Duration = Duration::from_millis(10);
const LAST_ATTEMPTS: u32 = 100;
