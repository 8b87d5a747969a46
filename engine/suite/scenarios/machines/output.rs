//! The output streams of an instance.

mod ahead;
mod order;

use std::time::Duration;

use quorate_engine::Level;
use quorate_engine::config::Config;
use quorate_engine::feature::UpgradeStage;
use quorate_engine::ids::{GroupId, LogIndex, NodeId, Slot};
use quorate_engine::machine::collections;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::custom::journal::Switch;
use quorate_engine::machine::custom::{Call, Context, Machine, Machines, Maintenance, OutputStream, RestoreError};
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::machine::watches;
use quorate_engine::output::Token;
use quorate_engine::testing::cluster::{Cluster, End};

use crate::support::{A, B, C, G, config, increment};

const KEY: &[u8] = b"{k}";
const STREAM: &[u8] = b"{k}:out";
/// An instance with this prefix shares the stream of the one without, and sorts before it.
const SIBLING: &[u8] = b"a";
const LEN: &str = "xlen {k}:out";

/// Appends as many events as its input says, or one with a timer.
struct Source;

impl Machine for Source {
    const NAME: &'static str = "source";

    fn create(_version: u32) -> Self {
        Self
    }

    fn output_streams(_version: u32, key: &[u8]) -> Vec<OutputStream> {
        vec![OutputStream::new([key.strip_prefix(SIBLING).unwrap_or(key), b":out"].concat(), 100)]
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        match String::from_utf8_lossy(input).parse::<u64>() {
            Ok(count) => (0..count).for_each(|id| self.on_timer(context, id)),
            Err(_) => context.set_timer(0, Duration::from_millis(10)),
        }
        reply.extend(b"done");
    }

    fn on_timer(&mut self, context: &mut Context<'_>, _id: u64) {
        let letter = if context.key().starts_with(SIBLING) { b's' } else { b'v' };
        context.append(0, &[(b"f", &[letter; 1_000])]);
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

fn start() -> Cluster {
    start_with(config(), UpgradeStage::Finalized)
}

fn start_with(config: Config, upgrade: UpgradeStage) -> Cluster {
    let mut cluster = Cluster::start_at(config, Machines::default().with::<Source>(), upgrade);
    for node in [A, B, C] {
        cluster.engine_mut(node).set_machine_versions([(Source::NAME.to_owned(), 1)].into());
    }
    cluster.run_for(5);
    cluster
}

fn input(cluster: &mut Cluster, input: &str) -> Token {
    cluster.submit(Call::new(KEY, Source::NAME, input.as_bytes()).command(&mut Vec::new()))
}

fn send(cluster: &mut Cluster, line: &str, after: LogIndex) -> Token {
    let (name, args) = line.split_once(' ').expect("it has arguments");
    let encoded = collections::find(name).expect("a stream command").encode(args.split(' ').map(str::as_bytes), 0);
    cluster.submit_at(encoded.command(), Level::Commit, after)
}

/// No time passes, so only a request can have pending events emitted.
fn reply(cluster: &mut Cluster, submit: impl FnOnce(&mut Cluster) -> Token) -> String {
    let token = submit(cluster);
    cluster.settle();
    cluster.told(token)
}

fn call(cluster: &mut Cluster, text: &str) -> String {
    reply(cluster, |cluster| input(cluster, text))
}

/// The input is also the request id.
fn call_once(cluster: &mut Cluster, text: &str) -> String {
    let call = Call::new(KEY, Source::NAME, text.as_bytes()).with_id(text.as_bytes(), Duration::from_secs(60));
    reply(cluster, |cluster| cluster.submit(call.expect("a valid id").command(&mut Vec::new())))
}

fn run(cluster: &mut Cluster, line: &str) -> String {
    reply(cluster, |cluster| send(cluster, line, LogIndex(0)))
}

#[track_caller]
fn assert_stream(cluster: &mut Cluster, len: usize, last_id: &str) {
    assert_eq!(run(cluster, LEN), len.to_string());
    let last = run(cluster, "xrevrange {k}:out + - COUNT 1");
    assert!(last.contains(last_id), "{last}");
    cluster.check();
}

#[test]
fn the_events_of_a_millisecond_share_an_entry() {
    let mut cluster = start();
    call(&mut cluster, "0");
    let first = cluster.status(A, G).last.0;
    assert_eq!(call(&mut cluster, "1"), "done");
    assert_eq!(cluster.status(A, G).last.0, first + 1);
    call(&mut cluster, "1");
    assert_eq!(cluster.status(A, G).last.0, first + 2);
    cluster.run_for(5);
    assert_eq!(cluster.status(A, G).last.0, first + 3);
    assert_stream(&mut cluster, 2, "2-0");
}

#[test]
fn commands_see_the_events_of_an_answered_or_pipelined_input() {
    let mut cluster = start();
    call(&mut cluster, "2");
    assert_stream(&mut cluster, 2, "2-0");
    call(&mut cluster, "1");
    assert_eq!(run(&mut cluster, "xdel {k}:out 3-0"), "1");
    input(&mut cluster, "5");
    assert_eq!(reply(&mut cluster, |cluster| send(cluster, LEN, LogIndex(u64::MAX))), "7");
}

#[test]
fn a_cache_node_sees_the_stream_that_an_answered_input_creates() {
    let mut cluster = start_with(Config { cache_bytes: 4096, ..config() }, UpgradeStage::Finalized);
    let cache = NodeId(4);
    cluster.restart(cache);
    call(&mut cluster, "0");
    assert_eq!(cluster.read_at(cache, STREAM), None, "it requests a lease");
    cluster.settle();
    for key in [STREAM, b"other"] {
        cluster.read_through(cache, key);
        assert_eq!(cluster.read_at(cache, key).as_deref(), Some("nil"));
    }
    let first = Call::new(KEY, Source::NAME, b"1").encode();
    assert_eq!(reply(&mut cluster, |cluster| cluster.submit_at(first.command(), Level::Coherent, LogIndex(0))), "done");
    assert_eq!(cluster.read_at(cache, STREAM), None);
    assert_eq!(cluster.read_at(cache, b"other").as_deref(), Some("nil"));
    assert!(cluster.read_through(cache, STREAM).starts_with("WRONGTYPE"));
}

#[test]
fn a_new_leader_emits_each_event_once_and_before_its_first_read() {
    for is_logged in [false, true] {
        let mut cluster = start();
        call(&mut cluster, "3");
        if is_logged {
            send(&mut cluster, LEN, LogIndex(0));
            cluster.end_turn(A);
            while cluster.deliver(A, B) {}
        }
        cluster.isolate(A);
        cluster.take_over(G, B);
        cluster.settle();
        let len = collections::find("xlen").unwrap().encode([STREAM].into_iter(), 0);
        let read = cluster.submit_to(B, len.command());
        cluster.run_for(1_000);
        assert_eq!(cluster.told(read), "3");
        call(&mut cluster, "1");
        assert_stream(&mut cluster, 4, "4-0");
    }
}

#[test]
fn pending_events_survive_a_split_and_a_merge() {
    let mut cluster = start();
    call(&mut cluster, "2");
    cluster.split(G, Slot(1));
    cluster.settle();
    cluster.run_for(300);
    call(&mut cluster, "2");
    cluster.merge(GroupId(1), GroupId(2));
    cluster.settle();
    cluster.run_for(300);
    assert_stream(&mut cluster, 4, "4-0");
}

#[test]
fn deleting_or_freezing_an_instance_loses_no_event() {
    let mut cluster = start();
    for what in [Maintenance::Delete, Maintenance::Freeze] {
        input(&mut cluster, "2");
        cluster.submit(what.encode(KEY).command());
    }
    cluster.settle();
    assert_stream(&mut cluster, 4, "4-0");
}

#[test]
fn an_unusable_stream_refuses_inputs_and_holds_the_events_of_timers() {
    let mut cluster = start();
    let untagged = Call::new(b"k", Source::NAME, b"1").encode();
    assert!(reply(&mut cluster, |cluster| cluster.submit(untagged.command())).contains("CROSSSLOT"));
    call(&mut cluster, "later");
    call(&mut cluster, "2");
    cluster.set(STREAM, b"text");
    cluster.run_for(300);
    assert!(call(&mut cluster, "1").contains("WRONGTYPE"));
    let delete = Maintenance::Delete.encode(KEY);
    assert!(reply(&mut cluster, |cluster| cluster.submit(delete.command())).contains("WRONGTYPE"));
    cluster.submit(Command::new(Op::GetDelete, STREAM));
    assert_eq!(call(&mut cluster, "1"), "done");
    assert_stream(&mut cluster, 2, "4-0");
}

#[test]
fn ids_continue_above_an_entry_of_a_client() {
    let mut cluster = start();
    send(&mut cluster, "xadd {k}:out 50-3 f v", LogIndex(0));
    call(&mut cluster, "1");
    assert_stream(&mut cluster, 2, "51-0");
}

#[test]
fn a_backlog_of_events_refuses_inputs_and_delays_reads() {
    let mut cluster = start();
    call(&mut cluster, "3000");
    assert!(call(&mut cluster, "1").contains("OVERLOAD"));
    assert_stream(&mut cluster, 100, "3000-0");
    assert_eq!(call(&mut cluster, "1"), "done");
}

#[test]
fn a_retry_gets_its_first_reply_whatever_has_become_of_the_stream() {
    let mut cluster = start();
    assert_eq!(call_once(&mut cluster, "3000"), "done");
    assert_eq!(call_once(&mut cluster, "3000"), "done", "despite the backlog");
    assert_stream(&mut cluster, 100, "3000-0");
    reply(&mut cluster, |cluster| cluster.set(STREAM, b"text"));
    assert_eq!(call_once(&mut cluster, "3000"), "done");
    let error = call_once(&mut cluster, "1");
    assert!(error.contains("WRONGTYPE output stream {k}:out"), "{error}");
    cluster.submit(Command::new(Op::Flush, b""));
    assert_eq!(call_once(&mut cluster, "1"), error);
    assert_eq!(call_once(&mut cluster, "2"), "done");
    assert_stream(&mut cluster, 2, "3002-0");
}

#[test]
fn a_full_node_keeps_all_events_and_refuses_only_new_inputs() {
    let mut cluster = start_with(Config { memory_bytes_max: 64 << 10, ..config() }, UpgradeStage::Finalized);
    assert_eq!(call_once(&mut cluster, "90"), "done");
    cluster.run_for(5);
    assert!(call_once(&mut cluster, "1").contains("OOM"));
    assert_eq!(call_once(&mut cluster, "90"), "done");
    assert_stream(&mut cluster, 90, "90-0");
}

#[test]
fn a_watch_on_the_stream_conflicts_only_with_the_events_of_later_inputs() {
    let mut cluster = start();
    for (later, expected) in [("0", "[1]"), ("1", "nil"), ("0", "[2]")] {
        call(&mut cluster, "1");
        let watch = cluster.submit(watches::request([STREAM]).command());
        cluster.settle();
        let Some(End::Done(_, answer)) = cluster.end(watch) else { panic!("the watch failed") };
        let mut transaction = Transaction::default();
        transaction.watch(STREAM, watches::registered_at(answer).unwrap());
        transaction.push(&increment(b"{k}:count"));
        call(&mut cluster, later);
        assert_eq!(reply(&mut cluster, |cluster| cluster.submit(transaction.build().command())), expected);
    }
    assert_stream(&mut cluster, 4, "4-0");
}

#[test]
fn a_follower_does_not_read_a_stream_that_lacks_events() {
    let mut cluster = start();
    cluster.read_at(B, STREAM);
    cluster.settle();
    call(&mut cluster, "1");
    assert_eq!(cluster.read_at(B, b"{k}:other").as_deref(), Some("nil"));
    assert_eq!(cluster.read_at(B, STREAM), None);
    cluster.run_for(2);
    assert!(cluster.read_at(B, STREAM).unwrap().contains("WRONGTYPE"), "GET finds the stream");
    cluster.check();
}

/// A query fires the timer, which is applied while the write is in flight. A read then asks for the events.
#[test]
fn events_wait_for_a_write_in_flight_unless_it_is_of_a_consumer_group() {
    for (write, emits, len, last_id) in [("xadd {k}:out 50-3 f v", 0, 3, "51-0"), ("xack {k}:out g 1-0", 1, 2, "2-0")] {
        let mut cluster = start();
        call(&mut cluster, "1");
        cluster.run_for(5);
        call(&mut cluster, "later");
        cluster.tick(12);
        let query = cluster.submit(Call::query(KEY, Source::NAME, b"").encode().command());
        cluster.end_turn(A);
        cluster.deliver_at_once(A, B);
        send(&mut cluster, write, LogIndex(0));
        let last = cluster.status(A, G).last.0;
        cluster.deliver_at_once(B, A);
        cluster.assert_done(query);
        send(&mut cluster, LEN, LogIndex(0));
        assert_eq!(cluster.status(A, G).last.0, last + emits, "{write}");
        assert_stream(&mut cluster, len, last_id);
    }
}

#[test]
fn a_journal_record_that_fits_no_entry_does_not_block_the_instance() {
    let small = Config { key_bytes_max: 256, value_bytes_max: 1 << 10, ..config() };
    let mut cluster = start_with(small, UpgradeStage::Finalized);
    call(&mut cluster, "0");
    cluster.submit(Switch { stream: b"{k}:journal", length_max: 9 }.encode(KEY).command());
    for (count, is_whole) in [("50", false), ("1", true)] {
        assert_eq!(call(&mut cluster, count), "done");
        cluster.run_for(5);
        let last = run(&mut cluster, "xrevrange {k}:journal + - COUNT 1");
        assert!(last.contains("time") && last.contains("record") == is_whole, "{last}");
    }
    assert_stream(&mut cluster, 51, "51-0");
}
