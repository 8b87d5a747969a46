//! Retried requests take effect once and get the same reply.

use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::order::{EARLY, LATE, Position, encode_envelope};
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::testing::collections::Counting;
use quorate_engine::time::LogTime;

use crate::support::{A, B, Calls, G, assert_starts, config, encoded, grant, increment, set, warm};

const BALANCE: &[u8] = b"balance";

/// Opens a session and returns the prefix of its request ids.
fn session(cluster: &mut Cluster) -> String {
    cluster.call(Command::new(Op::SessionTime, BALANCE))
}

fn add(cluster: &mut Cluster, id: &str, number: i64) -> String {
    cluster.call_with_id(id, Command { number, ..increment(BALANCE) })
}

fn status(cluster: &mut Cluster, op: Op, id: &str) -> String {
    cluster.call(Command { value: id.as_bytes(), ..Command::new(op, BALANCE) })
}

#[test]
fn a_retried_request_takes_effect_once_across_takeovers() {
    let mut cluster = warm(config());
    let session = session(&mut cluster);
    for round in 0..20 {
        let id = format!("{session}-pay.{round}");
        let first = add(&mut cluster, &id, 5);
        assert_eq!(first, (5 * (round + 1)).to_string());
        assert_eq!(add(&mut cluster, &id, 5), first);
        cluster.take_over(G, if round % 2 == 0 { B } else { A });
        cluster.run_for(250);
        assert_eq!(add(&mut cluster, &id, 5), first, "round {round}");
    }
    assert_eq!(cluster.read(BALANCE), "100");
    cluster.check();
}

#[test]
fn sessions_opened_at_the_same_time_differ() {
    let mut cluster = warm(config());
    let tokens = [0; 3].map(|_| cluster.submit(Command::new(Op::SessionTime, BALANCE)));
    cluster.settle();
    let sessions = tokens.map(|token| cluster.told(token));
    for (number, session) in sessions.iter().enumerate() {
        assert_eq!(add(&mut cluster, &format!("{session}-order"), 1), (number + 1).to_string(), "{sessions:?}");
    }
}

#[test]
fn a_refusal_is_stored_like_any_reply() {
    let mut cluster = warm(config());
    let session = session(&mut cluster);
    cluster.set(BALANCE, b"a text");
    cluster.settle();
    let id = format!("{session}-1");
    let refused = add(&mut cluster, &id, 5);
    assert!(refused.starts_with("ERR value is not an integer"));
    cluster.set(BALANCE, b"7");
    cluster.settle();
    assert_eq!(add(&mut cluster, &id, 5), refused, "a reported failure is final");
}

#[test]
fn a_requests_outcome_can_be_queried_and_a_closed_one_never_executes() {
    let mut cluster = warm(config());
    let session = session(&mut cluster);
    let (one, other) = (format!("{session}-1"), format!("{session}-2"));
    add(&mut cluster, &one, 1);
    assert!(status(&mut cluster, Op::RequestInfo, &one).starts_with("[COMMITTED, "));
    assert_eq!(status(&mut cluster, Op::RequestInfo, &other), "UNKNOWN", "it may still arrive");
    assert_eq!(status(&mut cluster, Op::RequestClose, &other), "NEVER");
    assert!(add(&mut cluster, &other, 1).starts_with("CLOSED"));
    assert_eq!(status(&mut cluster, Op::RequestInfo, &other), "NEVER");
    assert!(status(&mut cluster, Op::RequestClose, &one).starts_with("[COMMITTED, "), "too late to close it");
    assert!(status(&mut cluster, Op::RequestInfo, "no session").starts_with("NOSESSION "));
}

#[test]
fn a_session_expires_by_log_time_and_its_requests_never_execute_again() {
    let mut cluster = warm(config());
    let session = session(&mut cluster);
    let id = format!("{session}-1");
    add(&mut cluster, &id, 1);
    let used = cluster.status(A, G).used_bytes;
    cluster.tick(600_100);
    cluster.run_for(20);
    cluster.run_for(400);
    assert!(cluster.status(A, G).used_bytes < used, "the stored reply is freed");
    assert!(add(&mut cluster, &id, 1).starts_with("FORGOTTEN"));
    assert_eq!(status(&mut cluster, Op::RequestInfo, &id), "FORGOTTEN");
    assert_eq!(cluster.read(BALANCE), "1");
    let future = format!("{}-1", u64::MAX / 2_000_000);
    assert!(add(&mut cluster, &future, 1).starts_with("NOSESSION nothing was done"));
    cluster.check();
}

#[test]
fn a_reply_too_long_to_store_is_given_once_and_so_is_the_effect() {
    let mut cluster = warm(config());
    let id = format!("{}-1", session(&mut cluster));
    cluster.set(BALANCE, &[b'x'; 2_000]);
    cluster.settle();
    let take = |cluster: &mut Cluster| cluster.call_with_id(&id, Command::new(Op::GetDelete, BALANCE));
    assert_eq!(take(&mut cluster).len(), 2_000);
    cluster.set(BALANCE, b"another");
    cluster.settle();
    assert!(take(&mut cluster).starts_with("EXECUTED this request had its effect"));
    assert_eq!(cluster.read(BALANCE), "another");
}

#[test]
fn a_retry_with_another_absolute_expiry_is_the_same_request() {
    let mut cluster = warm(config());
    let id = format!("{}-1", session(&mut cluster));
    // Each node fills in the deadline from its own wall clock.
    for number in [5, 6] {
        let write = Command { flags: Flags::TTL, time: 1_000_000_000, number, ..set(BALANCE, b"v") };
        assert_eq!(cluster.call_with_id(&id, write), "OK");
    }
}

#[test]
fn an_id_is_for_one_command() {
    let mut cluster = warm(config());
    let session = session(&mut cluster);
    let id = format!("{session}-1");
    assert_eq!(add(&mut cluster, &id, 5), "5");
    assert!(add(&mut cluster, &id, 6).starts_with("DUPLICATE this id was used for another command"));
    assert_eq!(add(&mut cluster, &id, 5), "5");
    cluster.set(BALANCE, b"a text");
    cluster.settle();
    let refused = format!("{session}-2");
    add(&mut cluster, &refused, 5);
    let status = status(&mut cluster, Op::RequestInfo, &refused);
    assert!(status.starts_with("[REFUSED, ") && status.contains("not an integer"), "{status}");
}

#[test]
fn a_session_outlives_the_leader_that_has_opened_it() {
    let mut cluster = warm(config());
    // Nothing is logged for an hour, so the leader's clock is far ahead of its log.
    cluster.tick(3_600_000);
    cluster.run_for(300);
    let session = session(&mut cluster);
    cluster.take_over(G, B);
    cluster.run_for(250);
    assert_eq!(add(&mut cluster, &format!("{session}-1"), 5), "5");
    cluster.check();
}

#[test]
fn a_redelivered_stream_takes_effect_once_across_takeovers_and_restarts() {
    let mut cluster = warm(config());
    let mut expected = 5;
    assert_eq!(add(&mut cluster, "feed#0", 5), "5");
    for round in 1..=20 {
        // The numbers have gaps, and the last one is redelivered.
        for number in [3 * round - 3, 3 * round - 2, 3 * round] {
            let reply = add(&mut cluster, &format!("feed#{number}"), 5);
            let is_new = number != 3 * round - 3;
            expected += if is_new { 5 } else { 0 };
            assert_eq!(reply, if is_new { expected.to_string() } else { "DUPLICATE".to_owned() }, "{number}");
        }
        cluster.take_over(G, if round % 2 == 0 { B } else { A });
        cluster.run_for(250);
        if round == 10 {
            // The next leader gets the sequence number from a copy.
            cluster.crash(A);
            cluster.restart(A);
            cluster.run_for(2_000);
        }
    }
    // Each source has its own sequence.
    assert_eq!(add(&mut cluster, "other#1", 5), (expected + 5).to_string());
    // An error consumes the number, unless it is transient.
    assert_starts(
        &cluster.call_with_id("other#2", Command { value: b"f", ..Command::new(Op::HashIncrement, BALANCE) }),
        "WRONGTYPE",
    );
    assert_eq!(add(&mut cluster, "other#2", 5), "DUPLICATE");
    assert_starts(&cluster.call(grant(BALANCE, b"holder", 1_000)), "{token: ");
    assert!(add(&mut cluster, "other#3", 5).starts_with("LEASEREQUIRED"));
    cluster.run_for(2_000);
    assert_eq!(add(&mut cluster, "other#3", 5), (expected + 10).to_string());
    // After a flush, the stream can be delivered again.
    assert_eq!(cluster.call(Command::new(Op::Flush, b"")), "OK");
    assert_eq!(add(&mut cluster, "feed#1", 5), "5");
    cluster.check();
}

#[test]
fn scripts_with_positions_stay_in_order_within_a_batch() {
    let mut cluster = warm(config());
    let script = encoded(Counting::Add.of("n").command());
    let mut submit_all = |numbers: &[u64]| {
        let submit = |&number: &u64| {
            let position = Position { client: [1; 16], number, after: number - 1, deadline: LogTime(u64::MAX) };
            let write = encode_envelope(Carried::default(), Some(position), &script);
            cluster.submit(Command::check(&write).unwrap())
        };
        let tokens: Vec<_> = numbers.iter().map(submit).collect();
        cluster.settle();
        tokens.into_iter().map(|token| cluster.told(token)).collect::<Vec<_>>()
    };
    assert_eq!(submit_all(&[2, 1, 2, 3, 1, 5]), [EARLY, "1", "2", "3", LATE, EARLY]);
    assert_eq!(submit_all(&[2, 4, 5]), [LATE, "4", "5"]);
    cluster.check();
}
