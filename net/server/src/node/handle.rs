//! Commands from the process that embeds a node. They reach the group's CPU through a queue, and then take the same path as a
//! native client's.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::wire::RefusalCode;
use quorate_engine::ids::CpuId;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::custom::Call;
use quorate_engine::slots::slot_of;

use super::NodeFailure;
use super::leadership::Leadership;
use super::pending::{self, Pending, Reply};
use crate::client::blocking::{RequestError, Response};
use crate::client::follow::{FollowError, StreamCursor, StreamEntry};
use crate::client::retry::{Repeat, Retry};
use crate::client::{Submission, Token};
use crate::context::Shared;
use crate::context::facts::Facts;
use crate::io::clock;

/// Executes commands on the [`Node`](super::Node) of this process, which replicates them to the other nodes.
///
/// A handle needs no socket and no password. It can be cloned and shared between threads. [`Handle::submit`] and
/// [`Handle::submit_call`] neither block nor allocate; the other commands block their thread.
#[derive(Clone, Debug)]
pub struct Handle {
    facts: Arc<Facts>,
    shared: Arc<Shared>,
}

impl Handle {
    pub(super) fn new(facts: Arc<Facts>, shared: Arc<Shared>) -> Self {
        Self { facts, shared }
    }

    /// Starts a command. Writes to one key take effect in the order of their submission.
    ///
    /// # Errors
    /// The node has stopped, or its handles have 4,096 [`Pending`] requests and [`Reply`] values together.
    pub fn submit(&self, submission: &Submission<'_>) -> Result<Pending, RequestError> {
        let is_write = submission.command.op.is_write();
        Pending::start(&self.shared, (is_write, submission.timeout), |frame, _| self.encode(submission, frame))
    }

    /// Starts an input or a query for a state machine.
    ///
    /// # Errors
    /// As [`Handle::submit`].
    pub fn submit_call(&self, call: &Call<'_>) -> Result<Pending, RequestError> {
        Pending::start(&self.shared, (call.is_write(), None), |frame, scratch| {
            self.encode(&Submission::new(call.command(scratch)), frame)
        })
    }

    /// Gives an input or a query to a state machine, and waits for its reply.
    ///
    /// # Errors
    /// As [`Handle::execute_with`].
    pub fn call(&self, call: &Call<'_>) -> Result<Reply, RequestError> {
        self.request(&Submission::new(call.command(&mut Vec::new())))
    }

    /// Returns the string under `key`.
    ///
    /// # Errors
    /// As [`Handle::execute_with`].
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, RequestError> {
        self.execute(&Command::new(Op::Get, key))?.into_optional()
    }

    /// Sets `key` to `value`, and returns once a write quorum holds it.
    ///
    /// # Errors
    /// As [`Handle::execute_with`].
    pub fn set(&self, key: &[u8], value: &[u8]) -> Result<Token, RequestError> {
        Ok(self.execute(&Command { value, ..Command::new(Op::Set, key) })?.token)
    }

    /// Executes one command. `limits.request_timeout` bounds each attempt, and the time in which retries begin.
    ///
    /// # Errors
    /// As [`Handle::execute_with`].
    pub fn execute(&self, command: &Command<'_>) -> Result<Response, RequestError> {
        self.execute_with(&Submission::new(*command))
    }

    /// Executes one command with options. It is retried until its timeout while the cluster cannot serve it; after an
    /// unknown outcome, only if it is a read or has a request id that is kept for two timeouts.
    ///
    /// # Errors
    /// See [`RequestError`]. A write has happened after `Executed`, and may have after `Unknown`. A node that has stopped
    /// refuses every command.
    pub fn execute_with(&self, submission: &Submission<'_>) -> Result<Response, RequestError> {
        self.request(submission)?.to_response()
    }

    /// Returns the next entry of a [stream](crate::client::follow), or `None` if none is added within `wait`.
    ///
    /// # Errors
    /// See [`FollowError`]. A read is retried as by [`Handle::execute`], even if `wait` is over.
    pub fn follow(&self, cursor: &mut StreamCursor, wait: Duration) -> Result<Option<StreamEntry>, FollowError> {
        cursor.wait_for_entry((wait, self.facts.settings.limits().request_timeout), |read| self.execute(&read))
    }

    /// Watches whether this node leads `key`, which need not exist.
    #[must_use]
    pub fn leadership(&self, key: &[u8]) -> Leadership {
        Leadership::new(Arc::clone(&self.shared), slot_of(key))
    }

    /// Returns why the node has stopped serving by itself, if it has.
    #[must_use]
    pub fn failure(&self) -> Option<&NodeFailure> {
        self.shared.termination.failure()
    }

    /// Completes when the node no longer serves: with the reason, or with `None` after [`Node::stop`](super::Node::stop).
    pub async fn stopped(&self) -> Option<&NodeFailure> {
        self.shared.termination.ended().await
    }

    /// Blocks until [`Handle::stopped`] would complete.
    pub fn wait_until_stopped(&self) -> Option<&NodeFailure> {
        self.shared.termination.wait()
    }

    /// Makes [`Node::stop`](super::Node::stop) skip what is left of `node.stop_grace`.
    #[doc(hidden)]
    pub fn end_stop_grace(&self) {
        self.shared.stop.skip_grace();
    }

    fn encode(&self, submission: &Submission<'_>, frame: &mut Vec<u8>) -> CpuId {
        let slots = self.facts.placement.slots();
        let group = submission.group.unwrap_or_else(|| slots.group_of(slot_of(submission.command.routing_key())));
        submission.encode(group, frame);
        self.facts.home_of(group)
    }

    fn request(&self, submission: &Submission<'_>) -> Result<Reply, RequestError> {
        let node_timeout = self.facts.settings.limits().request_timeout;
        let timeout = submission.timeout.unwrap_or(node_timeout);
        let deadline = clock::now().saturating_add(timeout);
        // An attempt that the caller no longer waits for goes on until the node's deadline, and its id must last as long.
        let mut retry = Retry::new(Repeat::of(&submission.command, timeout.max(node_timeout)), deadline);
        loop {
            // Without a timeout of its own, the node's deadline ends each attempt.
            let timeout = submission.timeout.map(|_| deadline.since(clock::now()));
            match self.submit(&Submission { timeout, ..*submission }).and_then(Pending::wait) {
                Ok(reply) => return Ok(reply),
                Err(RequestError::Refused { code: RefusalCode::Stopping, .. }) if self.shared.exchange.is_closed() => {
                    return Err(retry.conclude(pending::stopped(&self.shared)));
                }
                Err(error) => std::thread::sleep(retry.pause_after(clock::now(), error)?),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Every client that retries gets the same faults, and must report the same outcome after the same attempts.

    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;
    use std::thread;

    use quorate_client::wire::{
        self, AddressList, Body, BodyLimits, Certainty, Frame, FrameReader, Refusal, ReplyHead, Stage, Welcome,
    };
    use quorate_engine::ids::{Incarnation, LogIndex, NodeId};
    use quorate_engine::machine::carried::Carried;

    use super::*;
    use crate::client::{ClientOptions, UnknownCause, blocking};
    use crate::config::Config;
    use crate::context::bell::Wakeup;

    /// Never reached.
    const TIMEOUT: Duration = Duration::from_secs(600);
    const WRITE: Command<'static> = Command { value: b"v", ..Command::new(Op::Set, b"k") };

    #[derive(Clone, Copy, Debug)]
    enum Fault {
        Refused(RefusalCode),
        Unknown(RefusalCode),
        Answer(&'static str),
    }

    /// A node that answers each write with the next fault, and with `OK` after the last.
    struct Script<'a> {
        faults: &'a [Fault],
        ids: Vec<Vec<u8>>,
    }

    impl Script<'_> {
        fn respond(&mut self, frame: &Frame<'_>, out: &mut Vec<u8>) {
            let Body::Request(request) = &frame.body else { panic!("{frame:?}") };
            let (number, about) = (request.head.number, frame.about);
            let head = ReplyHead { number, level: request.head.level, index: LogIndex(1), loss_gen: 0 };
            if request.command.op == Op::SessionTime {
                return head.encode_with(out, about, |answer| answer.bulk(b"1000-7"));
            }
            self.ids.push(Carried::read(&request.command).unwrap().0.request.unwrap().to_vec());
            let (certainty, code) = match self.faults.get(self.ids.len() - 1) {
                None => return head.encode_with(out, about, |answer| answer.ok()),
                Some(Fault::Answer(text)) => return head.encode_with(out, about, |answer| answer.error(text)),
                Some(Fault::Refused(code)) => (Certainty::Never, *code),
                Some(Fault::Unknown(code)) => (Certainty::Unknown, *code),
            };
            Refusal { number, certainty, code, details: [0; 2], text: "FAULT" }.encode(out, about);
        }

        /// Serves one connection until the client closes it.
        fn serve_connection(&mut self, client: impl FnOnce(ClientOptions) -> Ended + Send + 'static) -> Ended {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let addresses = vec![listener.local_addr().unwrap().to_string()];
            let options =
                ClientOptions { addresses, request_timeout: TIMEOUT, connect_timeout: TIMEOUT, ..<_>::default() };
            let client = thread::spawn(move || client(options));
            let (mut stream, mut input) = (listener.accept().unwrap().0, [0; 4096]);
            let mut reader = FrameReader::new(Stage::Greeting, BodyLimits::DEFAULT);
            while let Ok(len @ 1..) = stream.read(&mut input) {
                let (mut frames, mut out) = (reader.frames(&input[..len]), Vec::new());
                while let Some(frame) = frames.next() {
                    let frame = frame.unwrap();
                    if matches!(frame.body, Body::Hello(_)) {
                        welcome(&mut out);
                        frames.enter(Stage::Client);
                    } else {
                        self.respond(&frame, &mut out);
                    }
                }
                stream.write_all(&out).unwrap();
            }
            client.join().unwrap()
        }

        /// Stands in for the CPU of a node that has no threads.
        fn serve_handle(&mut self) -> Ended {
            let peers = "[[peers]]\nid = 2\npeer = '127.0.0.1:7620'\n[[peers]]\nid = 3\npeer = '127.0.0.1:7640'\n";
            let config = Config::from_text("node.toml", &format!("[node]\nid = 1\ndata_dir = '/nonexistent'\n{peers}"));
            let facts = Arc::new(Facts::new(config.build().unwrap(), clock::now()).unwrap());
            let bells: Vec<_> = (0..facts.cpu_count).map(|_| Wakeup::new()).collect();
            let shared = Arc::new(Shared::new(&facts, &bells, None));
            let (handle, mut bytes) = (Handle::new(facts, Arc::clone(&shared)), Vec::new());
            let cpu = handle.encode(&Submission::new(WRITE), &mut bytes);
            let client = thread::spawn(move || {
                let mut write = Vec::new();
                WRITE.encode_into(&mut write);
                let command = Carried { fence: None, request: Some(b"1000-7-1") }.around(&write);
                handle.execute_with(&Submission { timeout: Some(TIMEOUT), ..Submission::new(command) })
            });
            while !client.is_finished() {
                if let Some(id) = shared.exchange.calls.take(cpu, &mut bytes) {
                    let (frame, _) = wire::decode(&bytes, Stage::Client, &BodyLimits::DEFAULT).unwrap();
                    shared.exchange.calls.finish(id, |out| self.respond(&frame, out));
                }
                thread::yield_now();
            }
            client.join().unwrap()
        }
    }

    type Ended = Result<Response, RequestError>;

    fn welcome(out: &mut Vec<u8>) {
        let mut addresses = Vec::new();
        wire::push_address(&mut addresses, NodeId(1), "unused:1");
        let welcome = Welcome {
            cluster: "prices",
            node: NodeId(1),
            incarnation: Incarnation(1),
            cpu: CpuId(0),
            cpu_count: 1,
            partitions: 64,
            replicas: 3,
            write_quorum: 2,
            fingerprint: 0,
            addresses: AddressList::new(&addresses),
        };
        welcome.encode(out);
    }

    fn with_blocking(options: ClientOptions) -> Ended {
        blocking::Client::connect(options).unwrap().execute_once(&WRITE)
    }

    fn with_tokio(options: ClientOptions) -> Ended {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { crate::client::tokio::Client::connect(options).await.unwrap().execute(&WRITE).await })
    }

    #[test]
    fn all_clients_end_a_write_with_an_id_alike() {
        use Fault::{Answer, Refused, Unknown};
        use RefusalCode::*;
        let refused = |code| Some(RequestError::Refused { code, details: [0; 2], text: "FAULT".into() });
        let unknown = Some(RequestError::Unknown(UnknownCause::Node(LeaderLost)));
        let table: [(&[Fault], _); 13] = [
            (&[], None),
            (&[Refused(Overload), Refused(NotLeader), Refused(TooManyHops)], None),
            (&[Refused(NoQuorum), Refused(Unavailable)], None),
            (&[Unknown(LeaderLost), Refused(NoQuorum), Unknown(Timeout)], None),
            (&[Refused(OutOfMemory)], refused(OutOfMemory)),
            (&[Refused(TooLarge)], refused(TooLarge)),
            (&[Refused(CrossSlot)], refused(CrossSlot)),
            (&[Refused(NoQuorum), Refused(NotBuilt), Refused(NotBuilt)], refused(NotBuilt)),
            (&[Unknown(Unavailable)], Some(RequestError::Unknown(UnknownCause::Node(Unavailable)))),
            (&[Unknown(LeaderLost), Refused(OutOfMemory)], unknown.clone()),
            (&[Unknown(LeaderLost), Answer("FORGOTTEN")], unknown),
            (&[Unknown(LeaderLost), Answer("EXECUTED")], Some(RequestError::Executed { text: "EXECUTED".into() })),
            (&[Unknown(LeaderLost), Answer("WRONGTYPE")], Some(RequestError::Answer { text: "WRONGTYPE".into() })),
        ];
        for (faults, expected) in table {
            for client in ["blocking", "tokio", "handle"] {
                let mut script = Script { faults, ids: Vec::new() };
                let ended = match client {
                    "blocking" => script.serve_connection(with_blocking),
                    "tokio" => script.serve_connection(with_tokio),
                    _ => script.serve_handle(),
                };
                assert_eq!(ended.err(), expected, "{client}: {faults:?}");
                let attempts = faults.len() + usize::from(expected.is_none());
                // After this refusal a client tries an id without a lane, unless the id is the caller's.
                let renewed = faults.iter().position(|fault| matches!(fault, Refused(NotBuilt)));
                let same = &script.ids[..renewed.map_or(attempts, |at| at + 1)];
                let attempts = if client == "handle" { same.len() } else { attempts };
                assert_eq!(script.ids.len(), attempts, "{client}: {faults:?}");
                assert!(same.iter().all(|id| *id == same[0]), "{client}: {faults:?}");
            }
        }
    }
}
