//! Sequences of commands on sets, sorted sets, lists and streams.
//!
//! They are applied to a state, or, if the first byte is 0xC0 or more, sent to a whole node, which also evaluates those on
//! several keys. Checked:
//! 1. Each answer is whole, and the invariants of the state hold.
//! 2. A command that is refused changes nothing, and none adds much more than its arguments.
//! 3. A copy made from a snapshot has the same digest, and gives the same answers from then on.
//! 4. A damaged snapshot is refused, or gives a state whose invariants hold.
//!
//! After a first byte from 0xB0 to 0xBF, the input is a stored HyperLogLog instead.

mod hyperloglogs;
mod words;

use quorate_engine::ids::{EntryId, Epoch, LogIndex};
use quorate_engine::machine::answer::typed::Tokens;
use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_engine::machine::command::{Command, resolve_absolute};
use quorate_engine::machine::snapshot::SnapshotSender;
use quorate_engine::machine::state::State;
use quorate_engine::slots::{SlotRange, slot_of};
use quorate_engine::time::LogTime;

pub(crate) use words::Request;

use crate::resp_reply::Node;
use crate::script::Script;

/// Runs all checks.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    let mut script = Script::new(data);
    let mode = script.byte();
    if (0xB0..0xC0).contains(&mode) {
        return hyperloglogs::check(&mut script);
    }
    if mode >= 0xC0 {
        let mut node = Node::new(script.byte() % 2);
        for_each_request(&mut script, |request, _| drop(node.run(&request.words())));
        return node.check();
    }
    let slot = slot_of(KEYS[0]);
    let mut replicas = Replicas { state: State::new(SlotRange { first: slot, last: slot }), copy: None, index: 0 };
    for_each_request(&mut script, |request, choice| {
        replicas.run(request);
        if choice >= 240 {
            replicas.copy_state(1 << (choice % 16));
        }
    });
    replicas.copy_state(usize::MAX);
    replicas.check_damaged_snapshot(data);
}

/// Visits each request of the script with a spare byte. Some are repeated with other members, so that trees grow deep.
fn for_each_request(script: &mut Script<'_>, mut visit: impl FnMut(&Request, u8)) {
    let mut count = 0;
    while !script.is_at_end() && count < REQUESTS_MAX {
        let (choice, start) = (script.byte(), *script);
        let times = if (224..240).contains(&choice) { 1 << (choice % 8) } else { 1 };
        for _ in 0..times {
            (*script, count) = (start, count + 1);
            visit(&Request::read(script, KEYS, count), choice);
        }
    }
}

struct Replicas {
    state: State,
    /// Made from the latest snapshot.
    copy: Option<State>,
    index: u64,
}

impl Replicas {
    fn run(&mut self, request: &Request) {
        self.index += 1;
        let mut bytes = Vec::new();
        request.encode(self.index).command().encode_into(&mut bytes);
        resolve_absolute(&mut bytes, WALL_START_NS + self.index.cast_signed() * 400_000);
        let Ok(command) = Command::check(&bytes) else { return };
        if command.is_evaluated() || !command.lies_in(self.state.slots().first) {
            return;
        }
        let (digest, used_bytes) = (self.state.digest(), self.state.used_bytes());
        let answer = execute(&mut self.state, self.index, &command);
        assert!(is_whole(&answer), "{request:?}: {}", answer.escape_ascii());
        if let Some((Answer::Error(_), _)) = Answer::read(&answer) {
            assert_eq!(self.state.digest(), digest, "{request:?} was refused");
        }
        let is_in_proportion = self.state.used_bytes() <= used_bytes + GROWTH_FACTOR * bytes.len();
        assert!(is_in_proportion || request.pads_string(), "{request:?}");
        if let Some(copy) = &mut self.copy {
            assert_eq!(execute(copy, self.index, &command), answer, "{request:?}");
            assert_eq!(copy.digest(), self.state.digest(), "{request:?}");
        }
    }

    fn copy_state(&mut self, chunk_bytes: usize) {
        self.copy.iter().chain([&self.state]).for_each(State::check);
        let (mut copy, mut cursor, mut is_last) =
            (State::uncovered(self.state.slots()), SnapshotSender::start(), false);
        while !is_last {
            let mut chunk = Vec::new();
            is_last = cursor.take(&mut self.state, chunk_bytes, &mut chunk).expect("nothing is damaged").is_last;
            copy.install(&chunk, is_last).expect("an intact chunk");
        }
        copy.check();
        assert_eq!((copy.digest(), copy.used_bytes()), (self.state.digest(), self.state.used_bytes()));
        self.copy = Some(copy);
    }

    /// The last bytes of `data` choose the damage.
    fn check_damaged_snapshot(&mut self, data: &[u8]) {
        let [.., high, low, mask] = *data else { return };
        let (mut copy, mut chunk) = (State::uncovered(self.state.slots()), Vec::new());
        SnapshotSender::start().take(&mut self.state, usize::MAX, &mut chunk).expect("nothing is damaged");
        let Some(at) = usize::from(u16::from_be_bytes([high, low])).checked_rem(chunk.len()) else { return };
        chunk[at] ^= mask;
        if copy.install(&chunk, true).is_ok() {
            copy.check();
        }
    }
}

/// Applies a write as entry `index`, or answers a read.
fn execute(state: &mut State, index: u64, command: &Command<'_>) -> Vec<u8> {
    let (mut answer, time) = (Vec::new(), LogTime(index));
    if command.op.is_write() {
        let id = EntryId { epoch: Epoch(1), index: LogIndex(index) };
        state.apply(id, slot_of(command.routing_key()), time, command, &mut AnswerSink::into(&mut answer));
        state.clear_notifications();
    } else {
        state.read(time, command, &mut AnswerSink::into(&mut answer));
    }
    answer
}

/// Whether it is exactly one answer, typed or not.
pub(crate) fn is_whole(answer: &[u8]) -> bool {
    Answer::check(answer) && Tokens::of(answer).is_none_or(|tokens| tokens.is_whole())
}

/// In one slot.
const KEYS: &[&[u8]] = &[b"a", b"{a}1", b"{a}2", b"{a}3", b"{a}4", b"{a}5", b"{a}6", b"{a}7"];
const REQUESTS_MAX: u64 = 600;
/// Each argument may become two records, each with its overhead.
const GROWTH_FACTOR: usize = 64;
const WALL_START_NS: i64 = 1_700_000_000_000_000_000;
