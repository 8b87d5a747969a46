//! A state machine in Rust, and plausible commands on its instances, including those that only nodes send.

use std::time::Duration;

use quorate_engine::feature::UpgradeStage;
use quorate_engine::machine::caller::attribute;
use quorate_engine::machine::command::{Command, push_item};
use quorate_engine::machine::custom::journal::{self, Switch};
use quorate_engine::machine::custom::{Call, Context, Machine, Maintenance, OutputStream, RestoreError, SnapshotPart};
use quorate_engine::testing::collections;

use crate::script::Script;

/// Keeps its last input and appends it to a stream. It also takes the input for the name of a lease to watch.
pub(super) struct Echo(Vec<u8>);

impl Machine for Echo {
    const NAME: &'static str = "echo";

    fn create(_version: u32) -> Self {
        Self(Vec::new())
    }

    /// Other commands use that key too, so it may have any type.
    fn output_streams(_version: u32, key: &[u8]) -> Vec<OutputStream> {
        if key.starts_with(b"{") { vec![OutputStream::new(key, 2)] } else { Vec::new() }
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        self.0 = input.to_vec();
        reply.push(context.watch_lease(input).is_ok().into());
        context.set_timer_at(0, context.wall_time() + Duration::from_millis(input.len() as u64));
        self.on_timer(context, 0);
    }

    /// Without a declared stream, an empty input is a fault.
    fn on_timer(&mut self, context: &mut Context<'_>, _id: u64) {
        if context.key().starts_with(b"{") || self.0.is_empty() {
            context.append(0, &[(b"input".as_slice(), self.0.as_slice())]);
        }
    }

    fn on_lease_end(&mut self, context: &mut Context<'_>, _name: &[u8]) {
        self.on_timer(context, 0);
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend_from_slice(&self.0);
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        self.query(b"", out);
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(str::from_utf8(snapshot)?.as_bytes().to_vec()))
    }

    fn used_bytes(&self) -> usize {
        self.0.len()
    }

    /// A load reserves this much of the engine's small memory.
    fn bytes_max(_version: u32) -> usize {
        1024
    }
}

/// Returns a command on `keys`. It need not be valid.
pub(super) fn command(script: &mut Script<'_>, keys: &[&[u8]]) -> Vec<u8> {
    use Maintenance::{Delete, Dump, Freeze, Info, Resume};
    let (key, other) = (script.choose(keys), script.choose(keys));
    let input = script.choose::<&[u8]>(&[other, b"", b"\xff"]);
    let encoded = match script.byte() % 12 {
        0..4 => return call(script, key, input),
        4 => Call::query(key, Echo::NAME, input).encode(),
        5 | 6 => script.choose(&[Freeze, Resume, Delete, Dump, Info]).encode(key),
        7 => SnapshotPart { offset: script.near(0), total: script.near(input.len() as u64), bytes: input }.encode(key),
        8 => Switch { stream: other, length_max: script.near(1) }.encode(key),
        9 => journal::dump(key),
        _ => return internal(script, key, other),
    };
    encode(&encoded.command())
}

fn call(script: &mut Script<'_>, key: &[u8], input: &[u8]) -> Vec<u8> {
    let encoded = Call::new(key, Echo::NAME, input).encode();
    // A leader puts the version there, with a mark that old entries lack.
    let call = Command { time: script.choose(&[1, (1 << 32) + 1, 0, 2]), ..encoded.command() };
    attribute(&call, script.choose(&[None, Some("ann")]), UpgradeStage::Finalized).unwrap_or_else(|| encode(&call))
}

/// Returns an entry of a timer, an audit or a poll, or one that emits events to `stream`.
fn internal(script: &mut Script<'_>, key: &[u8], stream: &[u8]) -> Vec<u8> {
    let (subcommand, mut value) = (script.choose(&[EMIT, POLL, WAKE, SEAL, VERIFY]), Vec::new());
    let arguments: Vec<u8> = match subcommand {
        SEAL => Vec::new(),
        POLL => (0..script.choose(&[2, 5])).map(|_| script.byte() % 4).collect(),
        _ => [script.near(1), script.near(0)].map(u64::to_le_bytes).concat(),
    };
    push_item(&mut value, &arguments);
    for _ in (0..script.below(3)).filter(|_| subcommand == EMIT) {
        let line = format!("xadd {} MAXLEN {} {}-0 f v", stream.escape_ascii(), script.near(2), script.near(1));
        push_item(&mut value, &encode(&collections::command(&line).command()));
    }
    let write = Maintenance::Resume.encode(key);
    encode(&Command { number: (write.command().number & !0xff) | subcommand, value: &value, ..write.command() })
}

fn encode(command: &Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_into(&mut bytes);
    bytes
}

// Subcommands in the log format.
const WAKE: i64 = 8;
const SEAL: i64 = 9;
const VERIFY: i64 = 10;
const EMIT: i64 = 11;
const POLL: i64 = 16;
