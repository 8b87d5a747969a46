use super::*;
use crate::base::ids::{Epoch, LogIndex};
use crate::base::slots::{SlotRange, slot_of};
use crate::machine::carried::HAS_POSITION;
use crate::machine::collections;
use crate::machine::command::{Flags, push_item};
use crate::machine::extension::transaction::{self, Limits, Transaction, Verdict};
use crate::machine::extension::{Encoded, revise_collections};

/// They go through the indexes, which no digest covers.
const READS: [&str; 3] = ["zscan {s}z 0 9999", "xpending {s}x g - + 9999 ann", "xpending {s}x g - + 9999 bob"];

/// A state that applies at once, and one that applies in slices.
struct Pair {
    states: [State; 2],
    index: u64,
    slice_steps: usize,
    steps_max: usize,
}

impl Pair {
    fn new(slice_steps: usize) -> Self {
        let slots = SlotRange { first: slot_of(b"s"), last: slot_of(b"s") };
        Self { states: [slots; 2].map(State::new), index: 0, slice_steps, steps_max: 0 }
    }

    fn run(&mut self, line: &str) -> usize {
        self.apply(encode(line).as_bytes().to_vec())
    }

    fn apply(&mut self, mut bytes: Vec<u8>) -> usize {
        revise_collections(&mut bytes);
        self.apply_as_is(&Command::check(&bytes).unwrap())
    }

    /// Applies an entry to both, and compares them. Returns how many slices it has taken.
    fn apply_as_is(&mut self, &command: &Command<'_>) -> usize {
        self.index += 1;
        let slot = slot_of(b"s");
        let (id, time) = (EntryId { epoch: Epoch(1), index: LogIndex(self.index) }, LogTime(self.index));
        let (sliced, steps_max, mut slice_count) = (&mut self.states[1], self.steps_max, 0);
        if sliced.is_long((id, slot, time), &command, steps_max) {
            let before = (sliced.digest(), sliced.key_count());
            while !sliced.advance((id, slot, time), &command, steps_max, &mut Budget::of_steps(self.slice_steps)) {
                assert_eq!((sliced.digest(), sliced.key_count()), before);
                slice_count += 1;
            }
        }
        let [whole, sliced] = self.states.each_mut().map(|state| {
            let (change_count, mut answer) = (state.change_count(), Vec::new());
            state.apply(id, slot, time, &command, &mut AnswerSink::into(&mut answer));
            state.check();
            READS.iter().for_each(|read| state.read(time, &encode(read).command(), &mut AnswerSink::into(&mut answer)));
            let changed_at =
                ["{s}z", "{s}x", "{s}s", "{s}l", "{s}t", "{s}h"].map(|key| state.changed_at(key.as_bytes()));
            let history = (state.change_count() == change_count, changed_at, format!("{:?}", state.entry_details()));
            (state.digest(), state.used_bytes(), history, answer)
        });
        assert!(whole == sliced, "entry {id}: {:?}", collections::client_args(&command).map(|(name, _)| name));
        slice_count
    }
}

fn encode(line: &str) -> Encoded {
    let mut words = line.split(' ');
    collections::find(words.next().unwrap()).unwrap().encode(words.map(str::as_bytes), 0)
}

fn listed(start: &str, count: usize, item: impl Fn(usize) -> String) -> String {
    (0..count).fold(start.to_owned(), |line, number| line + " " + &item(number))
}

/// Encodes a command whose items are the words of `line`.
fn with_items(op: Op, key: &str, line: &str) -> Vec<u8> {
    let (mut list, mut bytes) = (Vec::new(), Vec::new());
    line.split_whitespace().for_each(|item| push_item(&mut list, item.as_bytes()));
    Command { value: &list, ..Command::new(op, key.as_bytes()) }.encode_into(&mut bytes);
    bytes
}

fn logged(transaction: &Transaction, answer_bytes_max: usize) -> Vec<u8> {
    let limits = Limits { answer_bytes_max, value_bytes_max: 1 << 20 };
    transaction::decided(&transaction.build().command(), Verdict::Commit, limits)
}

#[test]
fn a_range_of_a_sorted_set_is_removed_in_slices() {
    for slice_steps in [1, 7] {
        // Few members, half of them, and all but a few.
        for removal in ["rank {s}z 100 130", "score {s}z (200 1300", "rank {s}z 9 -20"] {
            let mut pair = Pair::new(slice_steps);
            pair.run(&listed("zadd {s}z", 2_000, |number| format!("{number} m{number:04}")));
            assert!(pair.run(&format!("zremrangeby{removal}")) > 1, "{removal}");
            pair.run("zremrangebyrank {s}z 20 -1");
            pair.run("zremrangebyrank {s}z 0 -1");
        }
    }
}

#[test]
fn a_long_list_of_arguments_is_applied_in_slices() {
    for slice_steps in [1, 7] {
        let mut pair = Pair::new(slice_steps);
        let members = |start: &str| listed(start, 300, |number| format!("m{}", number % 200));
        let scored = listed("zadd {s}z", 300, |number| format!("{number} m{}", number % 200));
        for line in [&scored, &members("sadd {s}s"), &members("lpush {s}l"), &members("rpush {s}l")] {
            assert!(pair.run(line) > 1, "{line}");
        }
        // The first puts every score back, and the next two fail at their end.
        for rest in ["", " nan last", " 1"] {
            pair.run(&format!("{scored}{rest}"));
        }
        pair.run(&scored.replace("{s}z", "{s}z GT CH"));
        for start in ["sadd {s}z", "srem {s}s", "srem {s}s", "zrem {s}z"] {
            pair.run(&members(start));
        }
    }
}

#[test]
fn many_keys_or_fields_are_written_in_slices() {
    for slice_steps in [1, 7] {
        let mut pair = Pair::new(slice_steps);
        let pairs = listed("{s}t first", 300, |number| format!("{{s}}{} v{number}", number % 200));
        // Some are missing before, between and after the others.
        let keys = listed("{s}none {s}t", 300, |number| format!("{{s}}{}", number * 7 % 400)) + " {s}none";
        let (set, set_fields) = (with_items(Op::SetMany, "", &pairs), with_items(Op::HashSet, "{s}h", &pairs));
        let writes = [&set, &set_fields, &with_items(Op::Delete, "", &keys), &with_items(Op::Delete, "", &keys)];
        let mut transaction = Transaction::default();
        for write in writes {
            assert!(pair.apply(write.clone()) > 30);
            transaction.push(&Command::check(write).unwrap());
        }
        assert!(pair.apply(logged(&transaction, 1 << 20)) > 120);
        pair.apply(set);
        assert_eq!(pair.apply(with_items(Op::HashSet, "{s}t", &pairs)), 0, "it has another type");
    }
}

#[test]
fn a_few_large_values_are_written_in_slices() {
    let (mut pair, value) = (Pair { steps_max: 20, ..Pair::new(7) }, "v".repeat(8 << 10));
    let pairs = listed("", 5, |number| format!("{{s}}{number} {value}"));
    let mut transaction = Transaction::default();
    (0..5).for_each(|_| transaction.push(&Command { value: value.as_bytes(), ..Command::new(Op::Set, b"{s}t") }));
    for entry in
        [with_items(Op::SetMany, "", &pairs), with_items(Op::HashSet, "{s}h", &pairs), logged(&transaction, 99)]
    {
        assert!(pair.apply(entry) >= 4);
    }
    assert!(pair.run(&listed("rpush {s}l", 5, |_| value.clone())) >= 4);
    assert_eq!(pair.apply(with_items(Op::SetMany, "", "{s}a 1 {s}b 2")), 0);
}

#[test]
fn a_write_with_an_id_is_applied_in_slices_only_if_it_is_executed() {
    let mut pair = Pair::new(7);
    let write = with_items(Op::HashSet, "{s}h", &listed("", 100, |number| format!("f{number} v")));
    for id in ["0-1", "source#1"] {
        let carried = Carried { fence: None, request: Some(id.as_bytes()) }.around(&write);
        assert!(pair.apply_as_is(&carried) > 10, "{id}");
        assert_eq!(pair.apply_as_is(&carried), 0, "a retry of {id}");
    }
    assert_eq!(pair.apply_as_is(&Carried { fence: Some(EntryId::START), request: None }.around(&write)), 0);
    // In turn, early, in turn, and late.
    for (number, after, is_executed) in [(2, 0, true), (4, 3, false), (3, 2, true), (1, 0, false)] {
        let position = [number, after, 1_000_u64].map(u64::to_le_bytes).concat();
        let key = [position, vec![7; 16], format!("0-1{number}").into_bytes()].concat();
        let carried = Carried { fence: None, request: Some(&key) }.around(&write);
        let slice_count = pair.apply_as_is(&Command { flags: carried.flags.with(HAS_POSITION), ..carried });
        assert_eq!(slice_count > 0, is_executed, "write {number}");
    }
}

#[test]
fn a_write_under_a_lease_is_applied_in_slices_unless_it_is_refused_or_staged() {
    let write = with_items(Op::HashSet, "{s}h", &listed("", 100, |number| format!("f{number} v")));
    let fence = Some(EntryId { epoch: Epoch(1), index: LogIndex(1) });
    for verb in [lease::LeaseVerb::Grant, lease::LeaseVerb::Stage] {
        let (mut pair, flags) = (Pair::new(7), Flags(verb as u8));
        pair.apply_as_is(&Command { flags, number: 1_000_000_000, value: b"ann", ..Command::new(Op::Lease, b"s") });
        assert_eq!(pair.apply(write.clone()), 0, "it has no token");
        let slice_count = pair.apply_as_is(&Carried { fence, request: None }.around(&write));
        assert_eq!(slice_count > 0, verb == lease::LeaseVerb::Grant, "{verb:?}");
    }
}

#[test]
fn pending_entries_are_claimed_and_removed_in_slices() {
    for slice_steps in [1, 7] {
        let mut pair = Pair::new(slice_steps);
        pair.run("xgroup|create {s}x g 0 MKSTREAM");
        let mut adds = Transaction::default();
        (1..=1_000).for_each(|id| adds.push(&encode(&format!("xadd {{s}}x {id} f v")).command()));
        pair.apply(logged(&adds, 1 << 20));
        let claim = |consumer: &str, count: usize, stride: usize| {
            listed(&format!("xclaim {{s}}x g {consumer} 0"), count, |number| (1 + number * stride).to_string())
                + " FORCE"
        };
        pair.run(&claim("ann", 1_000, 1));
        pair.run("xdel {s}x 5 6 300");
        for line in ["xautoclaim {s}x g bob 0 0 COUNT 400", "xautoclaim {s}x g bob 0 900 COUNT 400 JUSTID"] {
            assert!(pair.run(line) > 1, "{line}");
        }
        assert!(pair.run("xautoclaim {s}x g eve 999999 0 COUNT 20") > 1);
        pair.run("xautoclaim {s}x missing bob 0 0");
        pair.run(&claim("sparse", 40, 25));
        for line in ["xgroup|delconsumer {s}x g sparse", "xgroup|delconsumer {s}x g ann", "xgroup|destroy {s}x g"] {
            assert!(pair.run(line) > 0, "{line}");
        }
    }
}

#[test]
fn a_transaction_has_the_same_result_wherever_its_slices_end() {
    let mut random = fastrand::Rng::with_seed(1);
    let lines = ["zadd {s}z 1 a 2 b", "zadd {s}z 3 a 1 a", "zremrangebyrank {s}z 0 -1", "zcard {s}z", "srem {s}z a"];
    for slice_steps in [1, 2, 9] {
        let (mut pair, mut slice_count) = (Pair::new(slice_steps), 0);
        for _ in 0..100 {
            let mut transaction = Transaction::default();
            transaction.push(&encode("srem {s}s missing").command());
            for _ in 0..random.usize(..20) {
                match random.choice([None, None, Some(Op::Append), Some(Op::GetDelete), Some(Op::Get)]).unwrap() {
                    Some(Op::Append) => transaction.push(&Command { value: b"x", ..Command::new(Op::Append, b"{s}t") }),
                    Some(op) => transaction.push(&Command::new(op, b"{s}t")),
                    None => transaction.push(&encode(random.choice(lines).unwrap()).command()),
                }
            }
            slice_count += pair.apply(logged(&transaction, random.usize(1..300)));
        }
        assert!(slice_count > 50);
    }
}

#[test]
#[should_panic(expected = "Whole entries")]
fn keys_cannot_be_read_in_the_middle_of_an_entry() {
    let (Pair { states: [mut state, _], .. }, remove) = (Pair::new(1), encode("srem {s}s a b c"));
    state.advance((EntryId::START, slot_of(b"s"), LogTime(0)), &remove.command(), 0, &mut Budget::of_steps(1));
    state.read(LogTime(0), &Command::new(Op::Get, b"s"), &mut AnswerSink::discard());
}

#[test]
fn of_short_entries_only_those_that_can_remove_many_elements_are_examined() {
    let hides_work = |bytes: &[u8]| super::super::continuation::may_hide_work(bytes, || bytes);
    for (line, expected) in [("zremrangebyrank {s}z 0 -1", true), ("sadd {s}s m", false), ("zcard {s}z", false)] {
        let (write, mut transaction) = (encode(line), Transaction::default());
        transaction.push(&Command::new(Op::Set, b"{s}k"));
        transaction.push(&write.command());
        let mut carried = Vec::new();
        Carried { fence: None, request: Some(b"0-1") }.around(write.as_bytes()).encode_into(&mut carried);
        let forms = [write.as_bytes(), &logged(&transaction, 100), &carried];
        assert_eq!(forms.map(hides_work), [expected; 3], "{line}");
    }
}
