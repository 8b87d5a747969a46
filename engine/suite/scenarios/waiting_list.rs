//! The waiting list: business requests that wait for confirmations.

use quorate_engine::changes::ChangeId;
use quorate_engine::config::Config;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::pending::{PendingQuestion, PendingVerb, Said, Terms, WAITING_PER_SLOT_MAX};
use quorate_engine::output::Token;
use quorate_engine::testing::cluster::Cluster;

use crate::support::{A, B, C, Calls, G, assert_starts, items, ns, start, three};

const KEY: &[u8] = b"{T1}";

fn list(words: &str) -> Vec<u8> {
    items(words.split_whitespace())
}

fn terms(id: &str) -> Terms<'_> {
    Terms {
        id: id.as_bytes(),
        payload: b"100 ACME at 100",
        need: 1,
        keep: 1_000_000_000,
        parties: b"",
        must: b"",
        matching: b"",
        fields: b"",
    }
}

/// Submits a request that any party may confirm, and delivers nothing.
fn submit_to(cluster: &mut Cluster, key: &[u8], id: &str) -> Token {
    let mut value = Vec::new();
    terms(id).encode(&mut value);
    let flags = Flags(PendingVerb::Submit as u8);
    cluster.submit(Command { flags, time: ns(600_000), value: &value, ..Command::new(Op::Pending, key) })
}

/// Submits a trade that needs two of three parties, including clearing, with equal price and volume.
fn submit(cluster: &mut Cluster, id: &str, ttl_ms: u64) -> String {
    submit_with(cluster, id, ttl_ms, 2, "engine clearing settlement", "clearing", "price volume")
}

fn submit_with(
    cluster: &mut Cluster,
    id: &str,
    ttl_ms: u64,
    need: u32,
    parties: &str,
    must: &str,
    matching: &str,
) -> String {
    let (parties, must, matching) = (list(parties), list(must), list(matching));
    let terms = Terms { need, parties: &parties, must: &must, matching: &matching, ..terms(id) };
    let mut value = Vec::new();
    terms.encode(&mut value);
    let flags = Flags(PendingVerb::Submit as u8);
    cluster.call(Command { flags, time: ns(ttl_ms), value: &value, ..Command::new(Op::Pending, KEY) })
}

fn confirm(cluster: &mut Cluster, id: &str, by: &str, refusal: Option<&str>, fields: &str) -> String {
    let fields = list(fields);
    let confirmation =
        Said { id: id.as_bytes(), by: by.as_bytes(), refusal: refusal.map(str::as_bytes), fields: &fields };
    let mut value = Vec::new();
    confirmation.encode(&mut value);
    let flags = Flags(PendingVerb::Confirm as u8);
    cluster.call(Command { flags, value: &value, ..Command::new(Op::Pending, KEY) })
}

fn query(cluster: &mut Cluster, id: &str, query: PendingQuestion, wait_ms: u64) -> Token {
    let flags = Flags(query as u8);
    let command = Command { flags, time: ns(wait_ms), value: id.as_bytes(), ..Command::new(Op::PendingInfo, KEY) };
    let token = cluster.submit(command);
    cluster.settle();
    token
}

#[test]
fn a_trade_waits_for_its_required_party_and_ends_once() {
    let mut cluster = three();
    assert_eq!(submit(&mut cluster, "1", 5_000), "{state: PENDING, have: 0, need: 2}");
    let client = query(&mut cluster, "1", PendingQuestion::Await, 10_000);
    let fields = "price 100 volume 100";
    assert_eq!(confirm(&mut cluster, "1", "engine", None, fields), "{state: PENDING, have: 1, need: 2}");
    assert_eq!(
        confirm(&mut cluster, "1", "settlement", None, fields),
        "{state: PENDING, have: 2, need: 2}",
        "clearing is missing"
    );
    assert_eq!(cluster.end(client), None);
    assert!(
        confirm(&mut cluster, "1", "clearing", None, fields).starts_with("{state: APPROVED, have: 3, need: 2, entry: ")
    );
    assert_starts(&cluster.told(client), "{state: APPROVED");
    let late = query(&mut cluster, "1", PendingQuestion::Await, 10_000);
    assert!(cluster.told(late).starts_with("{state: APPROVED"), "a late client is answered at once");
    assert!(!cluster.engine(A).has_waiters());
    cluster.check();
}

#[test]
fn a_differing_field_ends_a_request_with_both_values() {
    let mut cluster = three();
    submit(&mut cluster, "1", 5_000);
    confirm(&mut cluster, "1", "engine", None, "price 100 volume 100");
    let ended = confirm(&mut cluster, "1", "clearing", None, "price 101 volume 100");
    assert!(ended.starts_with("{state: DISCREPANCY, "), "{ended}");
    assert!(ended.ends_with("field: price, expected: 100, found: 101}"), "{ended}");
    let missing = submit(&mut cluster, "2", 5_000);
    assert_eq!(missing, "{state: PENDING, have: 0, need: 2}");
    assert!(
        confirm(&mut cluster, "2", "engine", None, "price 100").contains("FIELD volume value"),
        "a missing field is an error"
    );
}

#[test]
fn duplicate_late_and_unknown_confirmations_change_nothing() {
    let mut cluster = three();
    submit(&mut cluster, "1", 5_000);
    let fields = "price 100 volume 100";
    let first = confirm(&mut cluster, "1", "clearing", None, fields);
    assert_eq!(confirm(&mut cluster, "1", "clearing", None, fields), first);
    assert!(
        confirm(&mut cluster, "1", "clearing", Some("no"), "")
            .starts_with("DUPLICATE clearing has said something else")
    );
    assert!(confirm(&mut cluster, "1", "mallory", None, fields).contains("none of those who confirm"));
    assert!(confirm(&mut cluster, "9", "clearing", None, fields).starts_with("ERR no request 9 waits"));
    let ended = confirm(&mut cluster, "1", "engine", None, fields);
    assert!(ended.starts_with("{state: APPROVED, have: 2"), "{ended}");
    assert!(
        confirm(&mut cluster, "1", "settlement", None, "price 7 volume 7").starts_with("{state: APPROVED, have: 3")
    );
    let all = query(&mut cluster, "1", PendingQuestion::Get, 0);
    let all = cluster.told(all);
    assert!(all.contains("{by: settlement, says: OK, late: 1, fields: [price, 7, volume, 7]}"), "{all}");
    assert!(all.contains("{by: engine, says: OK, late: 0"), "{all}");
    // An ended request is kept for a while, and then removed.
    cluster.run_for(1_001);
    let gone = query(&mut cluster, "1", PendingQuestion::Get, 0);
    assert_eq!(cluster.told(gone), "nil");
    cluster.check();
}

#[test]
fn an_unconfirmed_request_expires_and_its_waiters_are_answered() {
    let mut cluster = three();
    submit(&mut cluster, "1", 500);
    confirm(&mut cluster, "1", "engine", None, "price 1 volume 1");
    let client = query(&mut cluster, "1", PendingQuestion::Await, 10_000);
    let brief = query(&mut cluster, "1", PendingQuestion::Await, 100);
    cluster.run_for(102);
    assert_eq!(cluster.told(brief), "{state: PENDING, have: 1, need: 2}", "its own wait has timed out");
    cluster.run_for(397);
    assert_eq!(cluster.end(client), None);
    cluster.run_for(2);
    assert_starts(&cluster.told(client), "{state: EXPIRED, have: 1, need: 2, entry: ");
    assert!(confirm(&mut cluster, "1", "clearing", None, "price 1 volume 1").starts_with("{state: EXPIRED"));
    cluster.check();
}

#[test]
fn a_confirmation_after_the_deadline_is_late_even_before_the_expiry_is_logged() {
    let mut cluster = three();
    submit(&mut cluster, "1", 500);
    confirm(&mut cluster, "1", "engine", None, "price 1 volume 1");
    // The deadline passes without a turn of the leader.
    cluster.run_for(499);
    cluster.tick(2);
    let reply = confirm(&mut cluster, "1", "clearing", None, "price 1 volume 1");
    assert!(reply.starts_with("{state: EXPIRED, have: 2, "), "{reply}");
    cluster.check();
}

#[test]
fn requests_survive_failover_with_their_remaining_time() {
    const COUNT: usize = 10_000;
    const TAKEOVER_MS: u64 = 300;
    let mut cluster = start(3, 3, 2, Config::default());
    for id in 0..COUNT {
        submit(&mut cluster, &id.to_string(), 1_000);
    }
    let pending = |cluster: &mut Cluster| cluster.call(Command::new(Op::PendingList, b"")).matches("PENDING").count();
    cluster.run_for(400);
    cluster.take_over(G, B);
    cluster.run_for(TAKEOVER_MS);
    assert!(confirm(&mut cluster, "7", "clearing", None, "price 1 volume 1").starts_with("{state: PENDING"));
    assert!(confirm(&mut cluster, "7", "engine", None, "price 1 volume 1").starts_with("{state: APPROVED"));
    cluster.run_for(1_000 - 400 - TAKEOVER_MS - 1);
    assert_eq!(pending(&mut cluster), COUNT - 1, "none expires early");
    cluster.run_for(1 + 100 + TAKEOVER_MS);
    assert_eq!(pending(&mut cluster), 0);
    let ended = query(&mut cluster, "8", PendingQuestion::Await, 0);
    assert_starts(&cluster.told(ended), "{state: EXPIRED");
    cluster.check();
}

#[test]
fn a_write_needs_two_of_three_and_the_status_shows_the_third_lagging() {
    let mut cluster = three();
    cluster.isolate(C);
    cluster.write(b"px", b"1");
    let status = cluster.status(A, G);
    let matched = |node| status.members.iter().find(|member| member.node == node).map(|member| member.matched);
    assert_eq!(matched(B), Some(status.last));
    assert!(matched(C) < Some(status.last), "{status:?}");
    cluster.heal();
    cluster.run_for(400);
    let later = cluster.status(A, G);
    assert!(later.commit >= status.commit);
    assert!(later.members.iter().all(|member| member.matched == later.last), "{later:?}");
}

#[test]
fn the_limit_of_requests_in_one_slot_does_not_affect_others() {
    let mut cluster = start(3, 3, 2, Config::default());
    for id in 0..WAITING_PER_SLOT_MAX {
        submit_to(&mut cluster, KEY, &id.to_string());
        if id % 1_000 == 999 {
            cluster.settle();
        }
    }
    let (one_more, another) = (submit_to(&mut cluster, KEY, "one more"), submit_to(&mut cluster, b"{T2}", "one more"));
    cluster.settle();
    assert_starts(&cluster.told(one_more), "OVERLOAD 1000000 retry after");
    assert!(cluster.told(another).starts_with("{state: PENDING"));
}

#[test]
fn a_request_explains_why_it_waits() {
    let mut cluster = three();
    submit(&mut cluster, "1", 5_000);
    confirm(&mut cluster, "1", "engine", None, "price 100 volume 5");
    let why = query(&mut cluster, "1", PendingQuestion::Why, 0);
    assert_eq!(
        cluster.told(why),
        "[PENDING, no  confirmations needed (2): confirmed by engine, no  clearing must confirm: no response yet, \
         yes price must match: 100, yes volume must match: 5, yes within the deadline: 5000 ms left]"
    );
}

#[test]
fn a_request_is_rejected_when_too_few_parties_remain_or_a_required_one_refuses() {
    let mut cluster = three();
    submit_with(&mut cluster, "claim", 0, 2, "fin pol appr", "", "");
    assert!(confirm(&mut cluster, "claim", "fin", Some("too much"), "").starts_with("{state: PENDING"));
    assert!(confirm(&mut cluster, "claim", "pol", Some("no cover"), "").starts_with("{state: REJECTED"));
    submit(&mut cluster, "1", 0);
    assert!(confirm(&mut cluster, "1", "clearing", Some("unknown"), "").starts_with("{state: REJECTED"));
}

#[test]
fn terms_that_cannot_be_met_are_refused_by_name() {
    let (three, two, none) = (list("a b c"), list("a a"), list(""));
    let terms = Terms { need: 2, keep: 0, payload: b"", parties: &three, ..terms("1") };
    assert_eq!(terms.fault(), None);
    let unlisted = list("d");
    for (terms, fault) in [
        (Terms { id: b"", ..terms }, "the id is empty"),
        (Terms { need: 0, ..terms }, "NEED 0 waits for nobody"),
        (Terms { need: 4, ..terms }, "NEED is more than there are parties in OF"),
        (Terms { must: &unlisted, ..terms }, "a party in MUST is not in OF"),
        (Terms { parties: &two, ..terms }, "a name stands there twice"),
        (Terms { need: 65, parties: &none, ..terms }, "more than 64 parties or fields"),
    ] {
        assert_eq!(terms.fault(), Some(fault));
        let mut value = Vec::new();
        terms.encode(&mut value);
        assert!(Command { value: &value, ..Command::new(Op::Pending, KEY) }.validate().is_err());
    }
}

#[test]
fn the_memory_of_ended_requests_is_freed() {
    const COUNT: usize = 20_000;
    let mut cluster = start(3, 3, 2, Config::default());
    let used = |cluster: &Cluster| [A, B, C].map(|node| cluster.engine(node).used_bytes());
    let before = used(&cluster);
    for id in 0..COUNT {
        submit_to(&mut cluster, KEY, &id.to_string());
        if id % 1_000 == 999 {
            cluster.settle();
        }
    }
    let each = used(&cluster).map(|bytes| bytes / COUNT);
    assert!(each.iter().all(|bytes| *bytes > terms("").payload.len()), "each is counted: {each:?}");
    for id in 0..COUNT {
        let (id, by) = (id.to_string(), b"engine");
        let mut value = Vec::new();
        Said { id: id.as_bytes(), by, refusal: None, fields: b"" }.encode(&mut value);
        cluster.submit(Command {
            flags: Flags(PendingVerb::Confirm as u8),
            value: &value,
            ..Command::new(Op::Pending, KEY)
        });
        if id.ends_with("999") {
            cluster.settle();
        }
    }
    // Their terms keep the outcome for a second.
    cluster.run_for(2_000);
    assert_eq!(used(&cluster), before);
    cluster.check();
}

#[test]
fn every_replica_reports_each_submission_and_outcome_once() {
    let mut cluster = three();
    for id in ["ok", "no", "odd", "off", "late", "ok"] {
        submit_with(&mut cluster, id, 200, 2, "a b", "", "price");
    }
    for (id, by, refusal, fields) in [
        ("ok", "a", None, "price 1"),
        ("ok", "b", None, "price 1"),
        ("ok", "b", None, "price 1"),
        ("no", "a", Some("why"), ""),
        ("no", "b", None, "price 1"),
        ("odd", "a", None, "price 1"),
        ("odd", "b", None, "price 2"),
    ] {
        confirm(&mut cluster, id, by, refusal, fields);
    }
    for _ in 0..2 {
        let flags = Flags(PendingVerb::Cancel as u8);
        cluster.submit(Command { flags, value: b"off", ..Command::new(Op::Pending, KEY) });
    }
    // Long enough for all of them to be forgotten, which is no event.
    cluster.run_for(1500);
    let submitted = ["ok", "no", "odd", "off", "late"]
        .map(|id| format!("waitlist.submitted {{T1}} have=0 need=2 request={id} payload=100 ACME at 100"));
    let outcomes = [
        "waitlist.approved {T1} have=2 need=2 request=ok",
        "waitlist.rejected {T1} have=0 need=2 request=no",
        "waitlist.discrepancy {T1} have=2 need=2 request=odd",
        "waitlist.cancelled {T1} have=0 need=2 request=off",
        "waitlist.expired {T1} have=0 need=2 request=late",
    ];
    for node in [A, B, C] {
        let (events, _) = cluster.changes_and_effects(node, G, &mut ChangeId::START.clone());
        assert_eq!(events, [submitted.clone(), outcomes.map(str::to_owned)].concat());
    }
}
