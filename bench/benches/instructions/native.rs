//! The workloads of the native protocol. A write with an id has a lane and a position, as the Tokio client gives it.

use std::collections::BTreeMap;
use std::iter;

use quorate::machine::{Call, Context, Machine, Machines, OutputStream, RestoreError};
use quorate::node::simulation::{Simulation, Socket};
use quorate::wire::{About, Body, BodyLimits, Hello, RequestHead, Stage, decode, encode_request_bytes};
use quorate_engine::ids::GroupId;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::application::lane;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::order::{Position, encode_envelope};
use quorate_engine::machine::request::session_of;
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::time::LogTime;

use super::{CONNECTIONS, Meter, PIPELINE, REQUESTS, STEPS_MAX, UNCOUNTED, VALUE};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Set,
    SetWithId,
    /// A call with an id, which appends one event. All go to one instance.
    Call,
    /// A `SET` with an id, which enters at a follower.
    Forwarded,
}

/// The name, the kind, the connections, and the requests in flight on each.
pub(super) const WORKLOADS: [(&str, Kind, usize, usize); 8] = [
    ("native", Kind::Set, CONNECTIONS, PIPELINE),
    ("native-1", Kind::Set, 1, 1),
    ("id", Kind::SetWithId, CONNECTIONS, PIPELINE),
    ("id-1", Kind::SetWithId, 1, 1),
    ("call", Kind::Call, CONNECTIONS, PIPELINE),
    ("call-1", Kind::Call, 1, 1),
    ("fwd", Kind::Forwarded, CONNECTIONS, PIPELINE),
    ("fwd-1", Kind::Forwarded, 1, 1),
];

const INSTANCE: &[u8] = b"{ACME}";
const STREAM: &str = "{ACME}:events";
/// The virtual time of one step.
const STEP_NS: u64 = 50_000;
/// How long an id lasts. It is longer than a pass, so the counted pass replaces the replies of the one before.
const LIFETIME_NS: u64 = 20_000_000_000;
/// More steps than the activation of a machine takes.
const ACTIVATION_STEPS_MAX: u64 = 200_000;

/// Appends each input to its stream, and does nothing else.
struct Echo;

struct Clients {
    simulation: Simulation,
    sockets: Vec<Socket>,
    slots: SlotMap,
    /// The first reading of each partition's clock.
    clocks: BTreeMap<GroupId, LogTime>,
    step_count: u64,
    /// That of the last request. Lanes and positions use it too, since their numbers may have gaps.
    number: u64,
}

/// Runs a pass that creates the keys and grows the buffers, and then one with `meter`.
pub(super) fn run(kind: Kind, (connections, pipeline): (usize, usize), meter: Meter) {
    let mut clients = Clients::connect(if kind == Kind::Forwarded { 2 } else { 1 }, connections);
    if kind == Kind::Call {
        let call = Call::new(INSTANCE, Echo::NAME, b"first");
        while !is_done(&clients.ask(INSTANCE, &call.command(&mut Vec::new()))) {
            assert!(clients.step_count < ACTIVATION_STEPS_MAX, "the machine is not active");
            clients.run_for(STEPS_MAX, UNCOUNTED);
        }
    }
    clients.pass(kind, pipeline, UNCOUNTED);
    clients.pass(kind, pipeline, meter);
    if kind == Kind::Call {
        let mut socket = clients.simulation.connect(1);
        socket.send(format!("*2\r\n$4\r\nXLEN\r\n${}\r\n{STREAM}\r\n", STREAM.len()).as_bytes());
        clients.run_for(STEPS_MAX, UNCOUNTED);
        assert_eq!(socket.receive(), Some(format!(":{}\r\n", 1 + 2 * REQUESTS).into_bytes()), "one event per call");
    }
}

fn is_done(answer: &[u8]) -> bool {
    matches!(Answer::read(answer), Some((Answer::Ok | Answer::Bulk(_), _)))
}

/// Returns the key and the encoded command of the nth request.
fn command(kind: Kind, n: usize) -> (Vec<u8>, Vec<u8>) {
    let mut encoded = Vec::new();
    if kind == Kind::Call {
        Call::new(INSTANCE, Echo::NAME, VALUE.as_bytes()).command(&mut Vec::new()).encode_into(&mut encoded);
        return (INSTANCE.to_vec(), encoded);
    }
    let key = format!("key:{n:012}").into_bytes();
    Command { value: VALUE.as_bytes(), ..Command::new(Op::Set, &key) }.encode_into(&mut encoded);
    (key, encoded)
}

impl Clients {
    fn connect(node: u8, count: usize) -> Self {
        let mut simulation = Simulation::for_benchmark_with(Machines::default().with::<Echo>());
        let mut sockets: Vec<Socket> = (0..count).map(|_| simulation.connect_native(node)).collect();
        let (mut hello, mut slots) = (Vec::new(), None);
        Hello::client("", b"").encode(&mut hello);
        sockets.iter_mut().for_each(|socket| socket.send(&hello));
        (0..STEPS_MAX).for_each(|_| simulation.step_each(UNCOUNTED));
        for socket in &mut sockets {
            let bytes = socket.receive().expect("the node answers a greeting");
            let (frame, _) = decode(&bytes, Stage::Answering, &BodyLimits::DEFAULT).expect("a whole frame");
            let Body::Welcome(welcome) = frame.body else { panic!("not welcome: {frame:?}") };
            slots = SlotMap::new(welcome.partitions);
        }
        let slots = slots.expect("the cluster has partitions");
        Self { simulation, sockets, slots, clocks: BTreeMap::new(), step_count: 0, number: 0 }
    }

    /// Sends all requests of a workload, and runs the nodes until the followers have applied them.
    fn pass(&mut self, kind: Kind, pipeline: usize, meter: Meter) {
        let connections = self.sockets.len();
        for first in (0..REQUESTS).step_by(connections * pipeline) {
            let batches: Vec<_> = (0..connections)
                .map(|client| self.encode(kind, client, (first + client * pipeline, pipeline)))
                .collect();
            for answer in self.exchange(&batches, connections * pipeline, meter) {
                assert!(is_done(&answer), "a request failed: {}", answer.escape_ascii());
            }
        }
        self.run_for(STEPS_MAX, meter);
    }

    /// Returns the frames of one client's pipeline.
    fn encode(&mut self, kind: Kind, client: usize, (first, count): (usize, usize)) -> Vec<u8> {
        let (mut frames, mut last_of_slot) = (Vec::new(), BTreeMap::new());
        let client = [u8::try_from(client).expect("there are few clients"); 16];
        for index in 0..count {
            let (key, mut write) = command(kind, first + index);
            if kind != Kind::Set {
                let deadline = self.deadline(&key);
                let number = self.number + 1;
                let after = last_of_slot.insert(slot_of(&key).0, number).unwrap_or(0);
                let id = lane::encode(&[&client[..], &index.to_le_bytes()[..]].concat(), number, deadline);
                let carried = Carried { fence: None, request: Some(id.as_slice()) };
                write = encode_envelope(carried, Some(Position { client, number, after, deadline }), &write);
            }
            self.push_frame(&mut frames, &key, &write);
        }
        frames
    }

    fn push_frame(&mut self, frames: &mut Vec<u8>, key: &[u8], command: &[u8]) {
        self.number += 1;
        let about = About { group: self.slots.group_of(slot_of(key)), ..About::NOTHING };
        encode_request_bytes(frames, about, &RequestHead { number: self.number, ..RequestHead::default() }, command);
    }

    /// Returns the deadline of a write that is sent now.
    fn deadline(&mut self, key: &[u8]) -> LogTime {
        let group = self.slots.group_of(slot_of(key));
        let clock = self.clocks.get(&group).copied().unwrap_or_else(|| self.read_clock(key));
        self.clocks.insert(group, clock);
        clock.after(self.step_count * STEP_NS + LIFETIME_NS)
    }

    fn read_clock(&mut self, key: &[u8]) -> LogTime {
        let answer = self.ask(key, &lane::open_session(key));
        let Some((Answer::Bulk(name), _)) = Answer::read(&answer) else { panic!("{}", answer.escape_ascii()) };
        LogTime(session_of(name).expect("a session's name begins with its time") * 1_000_000)
    }

    /// Sends one request that is not counted, and returns its answer.
    fn ask(&mut self, key: &[u8], command: &Command<'_>) -> Vec<u8> {
        let (mut encoded, mut frame) = (Vec::new(), Vec::new());
        command.encode_into(&mut encoded);
        self.push_frame(&mut frame, key, &encoded);
        self.exchange(&[frame], 1, UNCOUNTED).remove(0)
    }

    /// Sends each batch on its connection, and returns the `count` answers. A refusal has an answer that is not valid: its text.
    fn exchange(&mut self, batches: &[Vec<u8>], count: usize, meter: Meter) -> Vec<Vec<u8>> {
        self.sockets.iter_mut().zip(batches).for_each(|(socket, bytes)| socket.send(bytes));
        let mut answers = Vec::new();
        for _ in 0..10 * STEPS_MAX {
            self.run_for(1, meter);
            for socket in &mut self.sockets {
                let bytes: Vec<u8> = iter::from_fn(|| socket.receive()).flatten().collect();
                let mut rest = bytes.as_slice();
                while !rest.is_empty() {
                    let (frame, len) = decode(rest, Stage::Server, &BodyLimits::DEFAULT).expect("a whole frame");
                    answers.push(match frame.body {
                        Body::Reply(reply) => reply.answer.to_vec(),
                        other => format!("{other:?}").into_bytes(),
                    });
                    rest = &rest[len..];
                }
            }
            if answers.len() == count {
                return answers;
            }
        }
        panic!("a request is stuck");
    }

    fn run_for(&mut self, steps: usize, meter: Meter) {
        (0..steps).for_each(|_| self.simulation.step_each(meter));
        self.step_count += steps as u64;
    }
}

impl Machine for Echo {
    const NAME: &'static str = "echo";

    fn create(_version: u32) -> Self {
        Self
    }

    fn output_streams(_version: u32, _key: &[u8]) -> Vec<OutputStream> {
        vec![OutputStream::new(STREAM, 100_000)]
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        context.append(0, &[(&b"field"[..], input)]);
        reply.extend_from_slice(b"ACCEPTED");
    }

    fn query(&self, _input: &[u8], _reply: &mut Vec<u8>) {}

    fn snapshot(&self, _version: u32, _out: &mut Vec<u8>) {}

    fn restore(_version: u32, _snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self)
    }

    fn used_bytes(&self) -> usize {
        0
    }
}
