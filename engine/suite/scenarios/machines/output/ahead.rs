//! A reader at the end of an output stream gets events before their emit entry.

use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::collections::following;
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::scheduler::{Limits, Scheduler};
use quorate_engine::testing::collections::{command, texts, wait_for};

use super::*;
use crate::support::{Calls, fencing_token, lease, ns};

/// Returns a cluster whose stream has event 1, and whose leader has a read lease.
fn with_one_event() -> Cluster {
    let mut cluster = start();
    call(&mut cluster, "1");
    assert_eq!(run(&mut cluster, LEN), "1");
    cluster
}

fn bytes_of(cluster: &Cluster, token: Token) -> Vec<u8> {
    let Some(End::Done(_, answer)) = cluster.end(token) else { panic!("{:?}", cluster.end(token)) };
    answer.clone()
}

fn ids_of(cluster: &Cluster, token: Token) -> Vec<String> {
    texts(&bytes_of(cluster, token)).into_iter().filter(|text| text.ends_with("-0")).collect()
}

fn mark_of(cluster: &Cluster, token: Token) -> Vec<u8> {
    let Answer::Array { rest, .. } = cluster.answer(token) else { panic!("{}", cluster.told(token)) };
    let Some((Answer::Bulk(mark), _)) = Answer::read(rest) else { panic!("{}", cluster.told(token)) };
    mark.to_vec()
}

fn xread(cluster: &mut Cluster, after: &str) -> Token {
    cluster.submit(command(&format!("xread STREAMS {{k}}:out {after}")).command())
}

/// Submits the condition that a shard waits for.
fn block(cluster: &mut Cluster, line: &str) -> Token {
    cluster.submit(Command::decode(&wait_for(&command(line))).expect("it is encoded"))
}

fn follow(cluster: &mut Cluster, after: &str, mark: &[u8]) -> Token {
    cluster.submit(following::request(STREAM, after, mark, Duration::from_secs(1)).command())
}

/// Returns the mark of a reader that has had event 1.
fn first_mark(cluster: &mut Cluster) -> Vec<u8> {
    let first = follow(cluster, "0-0", b"");
    mark_of(cluster, first)
}

fn sibling_input(cluster: &mut Cluster, input: &str) -> Token {
    cluster.submit(Call::new(&[SIBLING, KEY].concat(), Source::NAME, input.as_bytes()).encode().command())
}

#[test]
fn a_blocked_xread_gets_an_event_in_the_round_of_its_call() {
    let mut cluster = with_one_event();
    let first = cluster.status(A, G).last.0;
    for id in 1..=3 {
        let blocked = block(&mut cluster, &format!("xread STREAMS {{k}}:out {id}-0"));
        let order = input(&mut cluster, "1");
        cluster.end_turn(A);
        assert_eq!(cluster.end(blocked), None, "the call is not committed");
        cluster.exchange(A, B);
        cluster.assert_done(order);
        cluster.assert_done(blocked);
        let read = xread(&mut cluster, &format!("{id}-0"));
        assert_eq!(ids_of(&cluster, read), [format!("{}-0", id + 1)]);
    }
    assert_eq!(cluster.status(A, G).last.0, first + 3, "only the calls are logged");
    cluster.run_for(5);
    assert_eq!(cluster.status(A, G).last.0, first + 4, "their events share an entry");
    assert_stream(&mut cluster, 4, "4-0");
}

#[test]
fn many_readers_get_an_event_in_short_turns() {
    const READER_COUNT: usize = 200;
    let mut cluster = with_one_event();
    let first = cluster.status(A, G).last.0;
    // Each id is a topic of its own.
    let reads: Vec<Token> =
        (0..READER_COUNT).map(|number| block(&mut cluster, &format!("xread STREAMS {{k}}:out 1-{number}"))).collect();
    input(&mut cluster, "1");
    let (now, mut woken_count) = (cluster.now(), 0);
    for _ in 0..READER_COUNT {
        cluster.engine_mut(A).scheduler().begin_turn(now, Limits::Steps { foreground: 1, background: 1 });
        cluster.step();
        let count = reads.iter().filter(|read| cluster.end(**read).is_some()).count();
        assert!(count - woken_count <= 32, "one turn went from {woken_count} to {count}");
        woken_count = count;
    }
    *cluster.engine_mut(A).scheduler() = Scheduler::default();
    assert_eq!(woken_count, READER_COUNT);
    assert_eq!(cluster.status(A, G).last.0, first + 1, "only the call is logged");
    assert_stream(&mut cluster, 2, "2-0");
}

#[test]
fn a_native_reader_gets_each_event_in_the_round_of_its_call() {
    let mut cluster = with_one_event();
    let mut mark = first_mark(&mut cluster);
    for id in 1..=6 {
        let blocked = follow(&mut cluster, &format!("{id}-0"), &mark);
        if id == 4 {
            cluster.run_for(2);
        }
        assert_eq!(cluster.end(blocked), None);
        input(&mut cluster, "1");
        cluster.exchange(A, B);
        assert_eq!(ids_of(&cluster, blocked), [format!("{}-0", id + 1)]);
        mark = mark_of(&cluster, blocked);
    }
    assert_stream(&mut cluster, 7, "7-0");
}

#[test]
fn an_answer_is_the_same_before_and_after_the_emit_entry() {
    let mut cluster = with_one_event();
    call(&mut cluster, "4");
    let last = cluster.status(A, G).last;
    let answers = |cluster: &mut Cluster| {
        let mut tokens = vec![send(cluster, "xread COUNT 2 STREAMS {k}:out 2-0", LogIndex(0))];
        for after in ["1-0", "2-0", "3-7", "5-0", "9-0"] {
            tokens.extend([xread(cluster, after), follow(cluster, after, b"")]);
        }
        tokens.into_iter().map(|token| bytes_of(cluster, token)).collect::<Vec<_>>()
    };
    let before = answers(&mut cluster);
    assert_eq!(cluster.status(A, G).last, last);
    assert_stream(&mut cluster, 5, "5-0");
    assert_eq!(answers(&mut cluster), before);
}

#[test]
fn an_event_keeps_its_id_through_a_failover_though_another_instance_shares_the_stream() {
    let mut cluster = with_one_event();
    let mark = first_mark(&mut cluster);
    let blocked = follow(&mut cluster, "1-0", &mark);
    call(&mut cluster, "1");
    let mark = mark_of(&cluster, blocked);
    sibling_input(&mut cluster, "2");
    cluster.settle();
    cluster.crash(A);
    cluster.take_over(G, B);
    cluster.run_for(1_000);
    let resumed = follow(&mut cluster, "2-0", &mark);
    cluster.settle();
    assert_eq!(ids_of(&cluster, resumed), ["3-0", "4-0"], "the mark has the digest of event 2");
    assert_stream(&mut cluster, 4, "4-0");
}

#[test]
fn a_blocked_reader_has_the_events_emitted_at_once_if_their_ids_are_uncertain() {
    type Setup = fn(&mut Cluster);
    let cases: [(Setup, &str, &str); 4] = [
        (|it| _ = sibling_input(it, "1"), "xread STREAMS {k}:out 2-0", "1"),
        (|it| _ = run(it, "xadd {k}:out 50-3 f v"), "xread STREAMS {k}:out 50-3", "1"),
        // The stream keeps 100.
        (|_| {}, "xread STREAMS {k}:out 1-0", "101"),
        (|it| _ = run(it, "xgroup|create {k}:out g $"), "xreadgroup GROUP g c STREAMS {k}:out >", "1"),
    ];
    for (setup, line, count) in cases {
        let mut cluster = with_one_event();
        setup(&mut cluster);
        cluster.run_for(3);
        let blocked = block(&mut cluster, line);
        cluster.settle();
        let order = input(&mut cluster, count);
        cluster.exchange(A, B);
        cluster.assert_done(order);
        assert_eq!(cluster.end(blocked), None, "{line}");
        cluster.settle();
        cluster.assert_done(blocked);
        cluster.check();
    }
}

/// A query fires the timer, which is applied while the write is in flight.
fn assert_no_read_ahead_of_write(level: Level) -> Cluster {
    let mut cluster = with_one_event();
    let mark = first_mark(&mut cluster);
    let blocked = follow(&mut cluster, "1-0", &mark);
    call(&mut cluster, "later");
    cluster.tick(12);
    let query = cluster.submit(Call::query(KEY, Source::NAME, b"").encode().command());
    cluster.end_turn(A);
    cluster.deliver_at_once(A, B);
    cluster.submit_at(command("xadd {k}:out 50-3 f v").command(), level, LogIndex(0));
    cluster.deliver_at_once(B, A);
    cluster.assert_done(query);
    assert_eq!(cluster.end(blocked), None);
    cluster
}

#[test]
fn an_event_is_not_read_ahead_of_a_write_in_flight() {
    assert_stream(&mut assert_no_read_ahead_of_write(Level::Commit), 3, "51-0");
}

#[test]
fn an_event_is_not_read_ahead_of_a_proposal_in_flight() {
    assert_no_read_ahead_of_write(Level::Decided);
}

/// A leader that has yet to apply the staged write would log its release before the emit entry.
#[test]
fn an_event_is_not_read_ahead_while_a_write_is_staged() {
    let mut cluster = with_one_event();
    let stage = Command { value: b"holder", number: ns(60_000), ..lease(LeaseVerb::Stage, b"k") };
    let token = fencing_token(&cluster.call(stage)).expect("the lease is free");
    assert_eq!(cluster.call_fenced(token, command("xadd {k}:out 50-3 f v").command()), "QUEUED");
    let blocked = block(&mut cluster, "xread STREAMS {k}:out 1-0");
    let order = cluster.submit(Call::new(KEY, Source::NAME, b"1").with_fence(token).command(&mut Vec::new()));
    cluster.exchange(A, B);
    cluster.assert_done(order);
    assert_eq!(cluster.end(blocked), None);
    cluster.settle();
    cluster.assert_done(blocked);
    assert_stream(&mut cluster, 2, "2-0");
}

#[test]
fn an_instance_that_is_new_to_the_stream_takes_no_id_that_was_read() {
    let mut cluster = with_one_event();
    let mark = first_mark(&mut cluster);
    let first = follow(&mut cluster, "1-0", &mark);
    call(&mut cluster, "1");
    let mark = mark_of(&cluster, first);
    let blocked = follow(&mut cluster, "2-0", &mark);
    sibling_input(&mut cluster, "1");
    cluster.settle();
    assert_eq!(ids_of(&cluster, blocked), ["3-0"], "the mark has the digest of event 2");
}

fn query_with_position(cluster: &mut Cluster) -> Token {
    cluster.submit(Call::query(KEY, Source::NAME, b"").with_positions().encode().command())
}

#[test]
fn a_query_has_the_position_of_its_last_event_even_if_another_write_goes_before_that() {
    for (rival, position) in [(None, "3-0"), (Some("xadd {k}:out 50-0 a b"), "52-0")] {
        let mut cluster = with_one_event();
        rival.map(|line| send(&mut cluster, line, LogIndex(0)));
        let order = input(&mut cluster, "2");
        cluster.end_turn(A);
        cluster.exchange(A, B);
        cluster.assert_done(order);
        let query = query_with_position(&mut cluster);
        cluster.settle();
        assert_eq!(ids_of(&cluster, query), [position]);
        assert!(run(&mut cluster, "xrevrange {k}:out + - COUNT 1").contains(position));
    }
}
