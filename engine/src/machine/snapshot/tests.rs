use core::time::Duration;

use fastrand::Rng;

use super::*;
use crate::base::feature::UpgradeStage;
use crate::base::ids::{EntryId, Epoch, LogIndex};
use crate::machine::answer::AnswerSink;
use crate::machine::application::{ApplicationId, Contents};
use crate::machine::carried::Carried;
use crate::machine::collections;
use crate::machine::command::{Command, Op, push_item};
use crate::machine::events::{self, Heartbeat, LatePolicy, MissingPolicy, NewEvent, StreamOptions};
use crate::machine::scope::Scope;
use crate::machine::watches::WatchList;

/// A state and its copy in progress, which apply the same entries.
struct Pair {
    source: State,
    copy: State,
    sender: SnapshotSender,
    index: u64,
}

/// Two hash tags with close slots.
fn tags() -> [String; 2] {
    let mut tags = (0..).map(|number: u32| number.to_string()).filter(|tag| SLOTS.contains(slot_of(tag.as_bytes())));
    [(); 2].map(|()| tags.next().unwrap())
}

/// The time between two entries.
const MS: u64 = 1_000_000;
const SLOTS: SlotRange = SlotRange { first: Slot(0), last: Slot(127) };

fn key(name: &str) -> Vec<u8> {
    format!("{{{}}}{name}", tags()[0]).into_bytes()
}

fn list(items: impl IntoIterator<Item: AsRef<[u8]>>) -> Vec<u8> {
    let mut list = Vec::new();
    items.into_iter().for_each(|item| push_item(&mut list, item.as_ref()));
    list
}

impl Pair {
    fn new() -> Self {
        Self { source: State::new(SLOTS), copy: State::uncovered(SLOTS), sender: SnapshotSender::start(), index: 0 }
    }

    fn apply(&mut self, command: Command<'_>) {
        self.index += 1;
        let slot = if command.op.is_keyless() { Slot(0) } else { slot_of(command.routing_key()) };
        let id = EntryId { epoch: Epoch(1), index: LogIndex(self.index) };
        for state in [&mut self.source, &mut self.copy] {
            state.apply(id, slot, LogTime(self.index * MS), &command, &mut AnswerSink::discard());
        }
    }

    fn set_fields(&mut self, key: &[u8], fields: impl IntoIterator<Item = u32>, value: &[u8]) {
        let value = list(fields.into_iter().flat_map(|field| [field.to_be_bytes().to_vec(), value.to_vec()]));
        self.apply(Command { value: &value, ..Command::new(Op::HashSet, key) });
    }

    fn delete_fields(&mut self, key: &[u8], fields: impl Iterator<Item = u32>) {
        self.apply(Command { value: &list(fields.map(u32::to_be_bytes)), ..Command::new(Op::HashDelete, key) });
    }

    fn delete(&mut self, key: &[u8]) {
        self.apply(Command { value: &list([key]), ..Command::new(Op::Delete, b"") });
    }

    /// Applies expiries, timeouts and releases.
    fn apply_due(&mut self) {
        let mut due = Vec::new();
        self.source.ends_due(LogTime(self.index * MS), 4, |_, command| due.push(encoded(command)));
        due.iter().for_each(|bytes| self.apply(Command::decode(bytes).unwrap()));
    }

    /// Returns the chunk, and whether it is the last one.
    fn send(&mut self, bytes: usize) -> (Vec<u8>, bool) {
        let mut chunk = Vec::new();
        let is_last = self.sender.take(&mut self.source, bytes, &mut chunk).unwrap().is_last;
        assert_eq!(self.copy.install(&chunk, is_last), Ok(()));
        (chunk, is_last)
    }

    /// Completes the copy with writes between its chunks; returns the length of the longest chunk.
    fn finish(&mut self, bytes: usize, mut write: impl FnMut(&mut Self, u32)) -> usize {
        let mut longest = 0;
        for turn in 0..5_000 {
            let (chunk, is_last) = self.send(bytes);
            longest = longest.max(chunk.len());
            if is_last {
                self.assert_equal();
                return longest;
            }
            write(self, turn);
        }
        panic!("the copy does not finish");
    }

    fn assert_equal(&self) {
        let summary = |state: &State| (state.digest(), state.used_bytes(), state.next_deadline());
        assert_eq!(summary(&self.copy), summary(&self.source));
        self.copy.check();
    }

    fn write_randomly(&mut self, tags: &[String; 2], rng: &mut Rng) {
        let tag = &tags[rng.usize(..2)];
        let [key, stream] = [6, 2].map(|count| format!("{{{tag}}}{}", rng.u8(..count)).into_bytes());
        let (first, field) = (rng.u32(..100), rng.u32(..100).to_be_bytes());
        let increment = Command { number: 1, value: &field, ..Command::new(Op::HashIncrement, &key) };
        match rng.u8(..100) {
            0 if rng.u8(..8) == 0 => self.apply(Command::new(Op::Flush, b"")),
            1 if rng.bool() => self.apply(events::drop_stream(&stream).unwrap().command()),
            2 => self.apply(Command { value: b"text", ..Command::new(Op::Set, &key) }),
            3..6 => self.delete(&key),
            6..8 => self.apply(Command {
                time: rng.u64(MS..300 * MS).cast_signed(),
                number: 7,
                ..Command::new(Op::Expire, &key)
            }),
            8..20 => self.set_fields(&key, first..first + rng.u32(1..60), &vec![b'1'; rng.usize(..25)]),
            20..24 => self.delete_fields(&key, first / 2..first + rng.u32(1..80)),
            24..32 => {
                let id = format!("{}{}", if rng.bool() { "0-" } else { "source#" }, self.index / 8);
                self.apply(Carried { fence: None, request: Some(id.as_bytes()) }.around(&encoded(&increment)));
            }
            32..48 => self.apply_due(),
            _ => self.write_stream(&stream, increment, rng),
        }
    }

    fn write_stream(&mut self, stream: &[u8], write: Command<'_>, rng: &mut Rng) {
        let [id, dependency] = [(); 2].map(|()| (self.index / 4 + rng.u64(..16)).to_string());
        let (ts, sequence) = (self.index + rng.u64(..150), rng.bool().then(|| self.index / 30 + rng.u64(1..5)));
        let command = match rng.u8(..10) {
            0 => {
                let [lag, idle, gap, hold] = [(); 4].map(|()| Some(Duration::from_millis(rng.u64(1..150))));
                let (late, memory) = (rng.choice([LatePolicy::Side, LatePolicy::Apply]), Some(8192 << rng.u8(..4)));
                let (missing, sources) = (rng.bool().then_some(MissingPolicy::Apply), Some(vec![b"a".to_vec()]));
                StreamOptions { sources, lag, idle, gap, hold, memory, late, missing, ..StreamOptions::default() }
                    .build(stream)
            }
            1 => Heartbeat::at(self.index * MS).source(b"a", sequence).build(stream),
            _ => {
                let event = NewEvent::new(b"payload").at(ts * MS).source(b"a", sequence).id(id.as_bytes());
                let event = if rng.bool() && id != dependency { event.after(dependency.as_bytes()) } else { event };
                if rng.bool() { event.write(write) } else { event }.build(stream)
            }
        };
        self.apply(Command { time: (self.index * MS).cast_signed(), ..command.unwrap().command() });
    }
}

fn encoded(command: &Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_into(&mut bytes);
    bytes
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn hashes_streams_and_records_converge_under_random_writes() {
    let (tags, mut applied) = (tags(), 0);
    for seed in 0..100 {
        println!("seed {seed}");
        let (mut pair, mut rng) = (Pair::new(), Rng::with_seed(seed));
        let (bytes, writes_max) = (1 << rng.u8(..13), 1 << rng.u8(..7));
        (0..rng.u32(..500)).for_each(|_| pair.write_randomly(&tags, &mut rng));
        pair.finish(bytes, |pair, _| (0..rng.u32(..=writes_max)).for_each(|_| pair.write_randomly(&tags, &mut rng)));
        // A wrong index of a stream shows only in what it does next.
        (0..200).for_each(|_| pair.write_randomly(&tags, &mut rng));
        pair.assert_equal();
        applied += pair.source.module::<events::Streams>().counts().applied;
    }
    assert!(applied > 500, "only {applied} events were released");
}

#[test]
fn no_chunk_holds_a_whole_hash_stream_or_table() {
    let (mut pair, key) = (Pair::new(), key("large"));
    pair.set_fields(&key, 0..1_000, &[7; 100]);
    for number in 0..1_000 {
        pair.apply(NewEvent::new(&[7; 100]).at(number).build(&key).unwrap().command());
        let (id, write) = (format!("0-{number}"), encoded(&Command::new(Op::Persist, &key)));
        pair.apply(Carried { fence: None, request: Some(id.as_bytes()) }.around(&write));
    }
    assert!(pair.finish(1_000, |_, _| ()) < 1_500);

    // An undivided snapshot, as earlier releases have stored it, installs too.
    (pair.copy, pair.sender) = (State::uncovered(SLOTS), SnapshotSender::start());
    let (chunk, is_last) = pair.send(usize::MAX);
    assert!(is_last && chunk[0] == HASH && chunk.len() > 300_000);
    pair.assert_equal();
}

#[test]
fn a_refusal_that_uses_up_no_id_leaves_none_in_a_copy_that_lacks_the_key() {
    let (mut pair, large, stream) = (Pair::new(), key("large"), key("stream"));
    let write = |name: &str, words: &[&[u8]]| {
        encoded(&collections::find(name).unwrap().encode(words.iter().copied(), 0).command())
    };
    pair.set_fields(&large, 0..200, &[7; 100]);
    pair.apply(Command::decode(&write("xgroup|create", &[&stream[..], b"group", b"0", b"MKSTREAM"])).unwrap());
    // So many records are sent only once, before the keys.
    let persist = encoded(&Command::new(Op::Persist, &large));
    for number in 0..200 {
        pair.apply(Carried { fence: None, request: Some(format!("0-{number}").as_bytes()) }.around(&persist));
    }
    let refused = write("xgroup|createconsumer", &[&stream[..], b"missing", b"consumer"]);
    let own_id = ApplicationId::encode(&stream, b"7", Contents::default(), Duration::from_secs(600)).unwrap();
    pair.finish(1_000, |pair, _| {
        for id in [&own_id[..], b"feed#1"] {
            let id = Scope::encode(id, None, UpgradeStage::Finalized).unwrap();
            pair.apply(Carried { fence: None, request: Some(&id) }.around(&refused));
        }
    });
}

#[test]
fn a_copy_outpaces_a_hash_that_is_appended_to_rewritten_or_replaced() {
    let key = key("large");
    type Write<'a> = &'a dyn Fn(&mut Pair, u32);
    let writes: [Write<'_>; 3] = [
        &|pair, turn| pair.set_fields(&key, 100 * turn + 100..100 * turn + 200, b"new"),
        &|pair, turn| pair.set_fields(&key, 0..100, &turn.to_le_bytes()),
        &|pair, _| {
            pair.delete(&key);
            pair.set_fields(&key, 0..100, b"new");
        },
    ];
    for write in writes {
        let mut pair = Pair::new();
        pair.set_fields(&key, 0..100, b"old");
        pair.finish(64, write);
    }
}

#[test]
fn writes_during_a_stall_are_spread_over_many_chunks() {
    let (mut pair, key) = (Pair::new(), key("large"));
    pair.set_fields(&key, 0..1_000, &[1; 1_000]);
    assert!(!pair.send(900_000).1);
    pair.set_fields(&key, 0..1_000, &[2; 1_000]);
    assert!(pair.finish(1_000, |_, _| ()) < 25_000);
}

#[test]
fn a_write_that_the_size_limit_refuses_is_refused_in_the_copy() {
    let (mut pair, key, value) = (Pair::new(), key("full"), vec![7; 1 << 20]);
    (1..64).for_each(|field| pair.set_fields(&key, [field], &value));
    let digest = pair.source.digest();
    pair.finish(16 << 20, |pair, _| pair.set_fields(&key, [0], &value));
    assert_eq!(pair.copy.digest(), digest);
}

#[test]
fn altered_steps_are_refused_or_leave_a_consistent_state() {
    let (tags, mut pair, mut rng) = (tags(), Pair::new(), Rng::with_seed(1));
    (0..100).for_each(|_| pair.write_randomly(&tags, &mut rng));
    let mut whole = Vec::new();
    while let (chunk, false) = pair.send(200) {
        whole.extend(chunk);
    }
    let refused = (0..500).filter(|_| {
        let (mut altered, mut state) = (whole.clone(), State::uncovered(SLOTS));
        altered[rng.usize(..whole.len())] ^= 1 << rng.u8(..8);
        state.install(&altered, true).map(|()| state.check()).is_err()
    });
    assert!(refused.count() > 100);
}

#[test]
fn a_copy_ends_with_the_watches_of_its_source() {
    for seed in 0..100 {
        let (mut pair, mut rng) = (Pair::new(), Rng::with_seed(seed));
        let keys: Vec<_> = (0..12).map(|number| key(&number.to_string())).collect();
        let mut write = |pair: &mut Pair, _| {
            let (key, seen) = (&keys[rng.usize(..12)][..], EntryId { epoch: Epoch(1), index: LogIndex(pair.index) });
            match rng.u64(..4 + seed % 4) {
                0 => pair.delete(key),
                1..3 => pair.set_fields(key, 0..rng.u32(1..20), b"value"),
                _ => pair.apply(WatchList::default().with([key], seen).registration().command()),
            }
        };
        (0..30).for_each(|turn| write(&mut pair, turn));
        pair.finish(if seed % 3 == 0 { 40 } else { 300 }, |pair, _| (0..4).for_each(|turn| write(pair, turn)));
        assert!(pair.copy.watches().keys().eq(pair.source.watches().keys()), "seed {seed}");
    }
}
