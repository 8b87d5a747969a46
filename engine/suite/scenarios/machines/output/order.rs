//! Writes and local reads that follow a call also follow its events.

use quorate_engine::machine::extension::Encoded;
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::sync::lines::Read;
use quorate_engine::testing::collections::command;

use super::*;
use crate::support::{Calls, fencing_token, grant, items, lease, ns, set};

fn transaction_of(write: &Command<'_>) -> Encoded {
    let mut transaction = Transaction::default();
    transaction.push(write);
    transaction.build()
}

#[test]
fn a_write_that_is_pipelined_behind_a_call_follows_its_events() {
    let (keys, add) = (items([STREAM]), command("xadd {k}:out 50-3 f v"));
    let delete = Command { value: &keys, ..Command::new(Op::Delete, b"") };
    let (trim, rename) = (command("xtrim {k}:out MAXLEN 1"), command("rename {k}:out {k}:old"));
    let (transaction, remove) = (transaction_of(&delete), command("xdel {k}:out 2-0"));
    for (write, answer, then) in [
        (delete, "1", "0"),
        (transaction.command(), "[1]", "0"),
        (Command::new(Op::Flush, b""), "OK", "0"),
        (rename.command(), "OK", "0"),
        (trim.command(), "1", "1"),
        (remove.command(), "1", "1"),
        (Command { time: ns(60_000), ..Command::new(Op::Expire, STREAM) }, "1", "2"),
        (add.command(), "50-3", "3"),
    ] {
        let mut cluster = start();
        input(&mut cluster, "2");
        assert_eq!(cluster.call(write), answer, "{write:?}");
        assert_eq!(run(&mut cluster, LEN), then, "{write:?}");
        cluster.check();
    }
}

#[test]
fn calls_and_entries_of_a_pipeline_keep_their_order_in_the_stream() {
    let mut cluster = start();
    input(&mut cluster, "1");
    send(&mut cluster, "xadd {k}:out 50-3 f v", LogIndex(0));
    call(&mut cluster, "1");
    assert_eq!(run(&mut cluster, "xdel {k}:out 1-0 50-3 51-0"), "3");
}

#[test]
fn a_group_that_is_created_behind_a_call_finds_the_stream() {
    let mut cluster = start();
    input(&mut cluster, "1");
    assert_eq!(run(&mut cluster, "xgroup|create {k}:out g $"), "OK");
}

#[test]
fn staged_writes_that_are_released_behind_a_call_follow_its_events() {
    let mut cluster = start();
    let stage = Command { value: b"holder", number: ns(60_000), ..lease(LeaseVerb::Stage, b"k") };
    let token = fencing_token(&cluster.call(stage)).expect("the lease is free");
    assert_eq!(cluster.call_fenced(token, set(STREAM, b"text")), "QUEUED");
    cluster.submit(Call::new(KEY, Source::NAME, b"1").with_fence(token).command(&mut Vec::new()));
    assert_eq!(cluster.call_fenced(token, lease(LeaseVerb::Release, b"k")), "1");
    assert_eq!(cluster.call(Command::new(Op::GetDelete, STREAM)), "text");
    assert_eq!(run(&mut cluster, LEN), "0", "the event was written first, and so is not pending");
}

#[test]
fn a_request_behind_the_first_call_of_a_new_journal_follows_its_record() {
    let mut cluster = start();
    call(&mut cluster, "0");
    cluster.submit(Switch { stream: b"{k}:journal", length_max: 9 }.encode(KEY).command());
    input(&mut cluster, "0");
    assert_eq!(run(&mut cluster, "xtrim {k}:journal MAXLEN 0"), "1");
}

#[test]
fn an_acknowledgement_or_a_write_to_another_key_does_not_wait_for_a_call() {
    let mut cluster = start();
    input(&mut cluster, "1");
    let last = cluster.status(A, G).last.0;
    send(&mut cluster, "xack {k}:out g 1-0", LogIndex(0));
    send(&mut cluster, "xadd {k}:other 1-0 f v", LogIndex(0));
    cluster.set(b"{k}:price", b"1");
    assert_eq!(cluster.status(A, G).last.0, last + 3);
}

/// Replaces leader A with B, and runs the first steps of the takeover.
fn fail_over_partly(cluster: &mut Cluster, step_count: usize) {
    cluster.crash(A);
    cluster.take_over(G, B);
    // The takeover waits for the old leader's read lease.
    cluster.tick(500);
    (0..step_count).for_each(|_| _ = cluster.step());
}

/// The old leader has answered the call, and the new one has yet to apply it.
#[test]
fn the_first_write_of_a_new_leader_follows_the_events_of_an_inherited_call() {
    let (keys, mut early_count) = (items([STREAM]), 0);
    for step_count in 0..30 {
        let mut cluster = start();
        let token = input(&mut cluster, "2");
        cluster.exchange(A, B);
        cluster.assert_done(token);
        fail_over_partly(&mut cluster, step_count);
        let status = cluster.status(B, G);
        let delete = cluster.submit_to(B, Command { value: &keys, ..Command::new(Op::Delete, b"") });
        cluster.run_for(200);
        if !matches!(cluster.end(delete), Some(End::Refused(_))) {
            early_count += usize::from(status.commit < status.last);
            assert_eq!([cluster.told(delete), run(&mut cluster, LEN)], ["1", "0"], "after {step_count} steps");
        }
    }
    assert!(early_count > 0, "no write arrived before the new leader had committed its log");
}

/// The new leader inherits no call, and appends one before it has committed its log.
#[test]
fn a_write_follows_the_events_of_the_first_call_of_a_new_leader() {
    let (keys, mut early_count) = (items([STREAM]), 0);
    for step_count in 0..30 {
        let mut cluster = start();
        call(&mut cluster, "0");
        cluster.run_for(5);
        fail_over_partly(&mut cluster, step_count);
        let before = cluster.status(B, G);
        cluster.submit_to(B, Call::new(KEY, Source::NAME, b"2").encode().command());
        let is_early = before.commit < before.last && cluster.status(B, G).last > before.last;
        let delete = cluster.submit_to(B, Command { value: &keys, ..Command::new(Op::Delete, b"") });
        cluster.run_for(200);
        if is_early {
            early_count += 1;
            assert_eq!([cluster.told(delete), run(&mut cluster, LEN)], ["1", "0"], "after {step_count} steps");
        }
    }
    assert!(early_count > 0, "no call was appended before the new leader had committed its log");
}

/// The old leader has started the journal, and the new one has yet to apply that.
#[test]
fn a_write_follows_the_first_record_of_an_inherited_journal() {
    let mut early_count = 0;
    for step_count in 0..30 {
        let mut cluster = start();
        call(&mut cluster, "0");
        let token = cluster.submit(Switch { stream: b"{k}:journal", length_max: 9 }.encode(KEY).command());
        cluster.exchange(A, B);
        cluster.assert_done(token);
        fail_over_partly(&mut cluster, step_count);
        let before = cluster.status(B, G);
        let call = cluster.submit_to(B, Call::new(KEY, Source::NAME, b"0").encode().command());
        let trim = cluster.submit_to(B, command("xtrim {k}:journal MAXLEN 0").command());
        // The inherited entries may commit meanwhile, but the call cannot.
        cluster.pause(C);
        cluster.run_for(10);
        cluster.resume(C);
        cluster.run_for(200);
        if !matches!(cluster.end(call), Some(End::Refused(_))) {
            early_count += usize::from(before.commit < before.last);
            assert_eq!(cluster.told(trim), "1", "after {step_count} steps");
        }
    }
    assert!(early_count > 0, "no call arrived before the new leader had committed its log");
}

#[test]
fn the_writes_that_wait_for_a_call_are_refused_if_it_never_commits() {
    let mut cluster = start();
    input(&mut cluster, "1");
    let last = cluster.status(A, G).last;
    let waiting = [send(&mut cluster, "xtrim {k}:out MAXLEN 0", LogIndex(0)), cluster.submit(set(b"{k}:price", b"1"))];
    assert_eq!(cluster.status(A, G).last, last);
    assert!(waiting.iter().all(|token| cluster.end(*token).is_none()));
    cluster.crash(B);
    cluster.crash(C);
    cluster.run_for(6_000);
    for token in waiting {
        assert!(matches!(cluster.end(token), Some(End::Refused(_))), "{:?}", cluster.end(token));
    }
}

#[test]
fn a_deposed_leader_refuses_the_writes_that_wait_for_a_call() {
    let mut cluster = start();
    call(&mut cluster, "1");
    cluster.run_for(5);
    input(&mut cluster, "1");
    let trim = send(&mut cluster, "xtrim {k}:out MAXLEN 0", LogIndex(0));
    assert!(cluster.end(trim).is_none());
    cluster.pause(A);
    cluster.take_over(G, B);
    cluster.run_for(200);
    cluster.resume(A);
    cluster.run_for(200);
    assert!(matches!(cluster.end(trim), Some(End::Refused(_))), "{:?}", cluster.end(trim));
    assert_ne!(run(&mut cluster, LEN), "0");
    cluster.check();
}

#[test]
fn other_threads_do_not_find_the_stream_of_an_answered_call_missing() {
    const NODES: [NodeId; 3] = [A, B, C];
    let mut cluster = start();
    let readers = NODES.map(|node| cluster.engine_mut(node).begin_offers(64).remove(0).1);
    let offer = |cluster: &mut Cluster| {
        let now = cluster.now();
        NODES.into_iter().for_each(|node| cluster.engine_mut(node).offer(now, G, STREAM));
    };
    let are_served = |cluster: &Cluster| {
        readers.each_ref().map(|reader| reader.read(STREAM, &mut Vec::new(), || cluster.now()).is_some())
    };
    cluster.read(STREAM);
    [B, C].into_iter().for_each(|node| _ = cluster.read_at(node, STREAM));
    cluster.settle();
    offer(&mut cluster);
    let elsewhere = cluster.submit_coherent(Call::new(b"{other}", Source::NAME, b"0").encode().command());
    cluster.settle();
    cluster.assert_done(elsewhere);
    assert_eq!(are_served(&cluster), [true; 3]);

    let token = cluster.submit_coherent(Call::new(KEY, Source::NAME, b"1").encode().command());
    cluster.settle();
    cluster.assert_done(token);
    assert_eq!(are_served(&cluster), [false; 3], "the call withdraws the nil");
    offer(&mut cluster);
    assert_eq!(are_served(&cluster), [false; 3], "and it is not published again");
}

#[test]
fn the_reader_of_an_embedded_cluster_does_not_find_that_stream_missing() {
    let mut cluster = start();
    let mut reader = cluster.engine_mut(A).share(G, 64).expect("it holds the group");
    for _ in 0..2 {
        assert_eq!(reader.read(STREAM, &mut Vec::new()), Read::Absent);
        call(&mut cluster, "1");
        assert_eq!(reader.read(STREAM, &mut Vec::new()), Read::Elsewhere);
        cluster.execute(Command::new(Op::Flush, b""));
    }
}

#[test]
fn a_consumer_group_behind_a_grant_needs_no_token_from_feature_version_7() {
    for (upgrade, expected) in [(UpgradeStage::Pending, "LEASEREQUIRED"), (UpgradeStage::Finalized, "OK")] {
        let mut cluster = start_with(config(), upgrade);
        call(&mut cluster, "1");
        cluster.submit(grant(b"k", b"handler", 60_000));
        let answer = run(&mut cluster, "xgroup|create {k}:out g 0");
        assert!(answer.starts_with(expected), "{upgrade:?}: {answer}");
        cluster.run_for(5);
        cluster.check();
    }
}
