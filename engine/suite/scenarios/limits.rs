//! Limits also count the requests that are in flight and not applied yet.

mod growth;

use quorate_engine::config::Config;
use quorate_engine::ids::NodeId;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Flags, Op, push_item};
use quorate_engine::output::{Refusal, Token};
use quorate_engine::testing::cluster::{Cluster, End};

use crate::support::{A, B, Calls, G, config, items, short_log, warm};

const MEMORY_MAX: usize = 20_000;
const VALUE_MAX: usize = 1 << 10;
/// A log that is full after a hundred writes.
const LOG_BYTES: usize = 48 << 10;

/// Three nodes, one group: node 1 leads.
fn with_memory(memory_bytes_max: usize) -> Cluster {
    let config = Config { memory_bytes_max, value_bytes_max: VALUE_MAX, ..config() };
    let mut cluster = Cluster::start(3, 1, 3, 2, config);
    cluster.settle();
    cluster
}

fn command<'a>(op: Op, key: &'a [u8], value: &'a [u8], number: i64) -> Command<'a> {
    Command { value, number, ..Command::new(op, key) }
}

#[test]
fn memory_reserved_for_writes_is_released() {
    let mut cluster = with_memory(MEMORY_MAX);
    for _ in 0..1_000 {
        let write = cluster.submit(Command { value: b"x", number: 1_000, ..Command::new(Op::SetRange, b"k") });
        cluster.settle();
        assert_eq!(cluster.answer(write), Answer::Int(1_001));
    }
}

#[test]
fn pipelined_appends_do_not_exceed_the_value_limit() {
    let mut cluster = with_memory(1 << 20);
    let append =
        |cluster: &mut Cluster, value: &[u8]| cluster.submit(Command { value, ..Command::new(Op::Append, b"k") });
    // This makes the value nearly as long as allowed, and is not applied yet.
    cluster.submit(Command { value: b"x", number: 1_000, ..Command::new(Op::SetRange, b"k") });
    let first = append(&mut cluster, &[b'a'; 23]);
    let second = append(&mut cluster, b"b");
    cluster.settle();
    assert_eq!(cluster.answer(first), Answer::Int(1_024));
    let text = "ERR value of 1025 bytes is larger than the limit of 1024 (limits.value_max)";
    assert_eq!(cluster.answer(second), Answer::Error(text.as_bytes()));

    // A pending delete makes space.
    cluster.submit(Command { value: &items(["k"]), ..Command::new(Op::Delete, b"") });
    let third = append(&mut cluster, b"c");
    cluster.settle();
    assert_eq!(cluster.answer(third), Answer::Int(1));

    cluster.run_for(2);
    let digests: Vec<u64> = (1..=3).map(|node| cluster.status(NodeId(node), G).digest).collect();
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:?}");
    cluster.check();
}

/// Each node frees space in its shared log by applying committed entries, also in groups where clients wait for
/// replies.
#[test]
fn freeing_log_space_loses_no_reply() {
    let config = Config { key_bytes_max: 64, ..short_log(LOG_BYTES >> 10) };
    let mut cluster = Cluster::start(3, 6, 3, 2, config);
    cluster.settle();
    let mut counted: Vec<(usize, Token)> = Vec::new();
    let mut others = Vec::new();
    for round in 0..300 {
        for key in 0..12 {
            let (counter, other) = (format!("n{key}"), format!("r{round}k{key}"));
            let increment = Command { number: 1, ..Command::new(Op::Increment, counter.as_bytes()) };
            counted.push((key, cluster.submit(increment)));
            others.push(cluster.set(other.as_bytes(), &[b'v'; 400]));
        }
        // Turns end late, so that groups keep unprocessed input.
        for (from, to) in [(1, 2), (2, 1), (2, 3), (3, 2), (3, 1), (1, 3)] {
            let (from, to) = (NodeId(from), NodeId(to));
            cluster.end_turn(from);
            while round % 3 > 0 && cluster.deliver(from, to) {}
        }
        cluster.check();
    }
    cluster.run_for(100);
    let written = others.iter().filter(|write| matches!(cluster.end(**write), Some(End::Done(..)))).count();
    assert!(written * 400 > 10 * LOG_BYTES, "{written} writes do not fill the log");
    for key in 0..12 {
        let tokens = counted.iter().filter(|(counter, _)| *counter == key).map(|(_, token)| *token);
        let executed =
            tokens.filter(|token| !matches!(cluster.end(*token), Some(End::Refused(Refusal::Overload { .. }))));
        let answers: Vec<Answer<'_>> = executed.map(|token| cluster.answer(token)).collect();
        let expected: Vec<Answer<'_>> = (1..).take(answers.len()).map(Answer::Int).collect();
        assert_eq!(answers, expected, "counter {key}");
        assert!(answers.len() > 20, "{} increments", answers.len());
    }
    cluster.check();
}

/// The leader sets the limit of a string's length, not the client or a follower.
#[test]
fn a_client_cannot_set_its_own_value_limit() {
    let mut cluster = with_memory(1 << 20);
    let value = [b'x'; 600];
    for number in [1, 5_000, i64::MAX, -1] {
        cluster.submit(Command { value: &items(["k"]), ..Command::new(Op::Delete, b"") });
        let [first, second] =
            [(); 2].map(|()| cluster.submit(Command { value: &value, number, ..Command::new(Op::Append, b"k") }));
        cluster.settle();
        assert_eq!(cluster.answer(first), Answer::Int(600));
        assert!(matches!(cluster.answer(second), Answer::Error(_)), "{:?}", cluster.answer(second));
    }
}

#[test]
fn a_range_is_limited_by_its_end() {
    let mut cluster = with_memory(1 << 20);
    let range = |value, number| Command { value, number, ..Command::new(Op::SetRange, b"k") };
    let too_far = cluster.submit(range(b"x", 1_024));
    let refusal = Refusal::ValueTooLarge { len: 1_025, max: VALUE_MAX };
    assert_eq!(cluster.end(too_far), Some(&End::Refused(refusal)));
    // An empty write succeeds at any offset.
    let nothing = cluster.submit(range(b"", 1 << 40));
    cluster.settle();
    assert_eq!(cluster.answer(nothing), Answer::Int(0));
}

#[test]
fn a_reply_above_the_limit_is_an_error_with_a_remedy() {
    let config = Config { value_bytes_max: VALUE_MAX, answer_bytes_max: 4_000, ..config() };
    let mut cluster = Cluster::start(3, 1, 3, 2, config);
    cluster.settle();
    let value = [b'v'; 1_000];
    cluster.set(b"k", &value);
    for field in ["a", "b", "c", "d"] {
        cluster.submit(command(Op::HashSet, b"h", &items([field.as_bytes(), &value]), 0));
    }
    for n in 0..100 {
        cluster.set(format!("a key that is long enough for this test {n}").as_bytes(), b"");
    }
    cluster.settle();
    let text = "ERR the answer is longer than 4000 bytes (limits.output_max): ask for fewer keys or fields at a time, or walk them \
                with SCAN, HSCAN or COUNT";
    let too_many = vec![&b"k"[..]; 5];
    let fields = vec![&b"a"[..]; 5];
    for command in [
        command(Op::GetMany, b"", &items(&too_many), 0),
        command(Op::HashGetMany, b"h", &items(&fields), 0),
        command(Op::HashGetAll, b"h", b"", 0),
        command(Op::HashValues, b"h", b"", 0),
        command(Op::Keys, b"", b"", 0),
    ] {
        let read = cluster.submit(command);
        cluster.settle();
        assert_eq!(cluster.answer(read), Answer::Error(text.as_bytes()), "{command:?}");
    }
    for (command, count) in [
        (command(Op::GetMany, b"", &items(&too_many[..3]), 0), 3),
        (command(Op::HashGetMany, b"h", &items(&fields[..3]), 0), 3),
        (command(Op::HashFields, b"h", b"", 0), 4),
    ] {
        let read = cluster.submit(command);
        cluster.settle();
        assert!(matches!(cluster.answer(read), Answer::Array { count: found, .. } if found == count), "{command:?}");
    }
}

/// Three nodes with a hash of 5,000 fields that each fill a page.
fn with_large_hash() -> Cluster {
    let mut cluster = warm(Config::default());
    for first in (0..5000_u32).step_by(500) {
        let mut fields = Vec::new();
        for field in first..first + 500 {
            push_item(&mut fields, &field.to_be_bytes());
            push_item(&mut fields, &[0; 1100]);
        }
        cluster.submit(Command { value: &fields, ..Command::new(Op::HashSet, b"hash") });
        cluster.run_for(5);
    }
    cluster
}

fn execute_without_settling(cluster: &mut Cluster, command: Command<'_>) {
    let token = cluster.submit(command);
    cluster.exchange(A, B);
    cluster.assert_done(token);
}

/// Returns for how many turns the leader still has work.
fn busy_turns(cluster: &mut Cluster) -> usize {
    let turns = (0..100).take_while(|_| {
        cluster.end_turn(A);
        cluster.engine(A).has_work()
    });
    turns.count()
}

#[test]
fn a_large_hash_is_freed_over_several_turns_however_it_ends() {
    let name = items(["hash"]);
    let delete = Command { value: &name, ..Command::new(Op::Delete, b"") };
    for end in [delete, Command::new(Op::Set, b"hash"), Command::new(Op::Flush, b"")] {
        let mut cluster = with_large_hash();
        execute_without_settling(&mut cluster, end);
        assert_eq!(busy_turns(&mut cluster), 3, "{:?}: 5,000 pages, 1,024 per turn", end.op);
        cluster.check();
    }
}

#[test]
fn a_flush_frees_its_keys_over_several_turns() {
    let mut cluster = warm(Config::default());
    for number in 0..6000 {
        let key = if number % 2 == 0 { format!("{{tag}}{number}") } else { number.to_string() };
        cluster.submit(Command { flags: Flags::TTL, time: 1 << 40, ..Command::new(Op::Set, key.as_bytes()) });
    }
    cluster.run_for(5);
    execute_without_settling(&mut cluster, Command::new(Op::Flush, b""));
    assert_eq!(cluster.engine(A).used_bytes(), 0);
    assert_eq!(busy_turns(&mut cluster), 10, "6,000 keys and as many deadlines, 1,024 per turn");
    cluster.check();
}
