//! Leases, idempotent requests, waiting lists and state machines on real nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorate::client::blocking::{Client, Value};
use quorate::client::{ClientOptions, polling};
use quorate_engine::machine::command::{Command, Op};

use super::daemons::{Cluster, Shape, until};
use super::redis_tools::{ask, items};
use super::resp::{Reply, Resp};

fn quick_failover() -> Shape {
    Shape::leader_and_followers().suspicion("1 s")
}

/// Returns the value of a name in a RESP2 map.
pub(crate) fn field(reply: &Reply, name: &str) -> Reply {
    let pair = items(reply).chunks(2).find(|pair| text(&pair[0]) == name);
    pair.unwrap_or_else(|| panic!("no {name} in {reply:?}"))[1].clone()
}

pub(crate) fn text(reply: &Reply) -> String {
    reply.text()
}

pub(crate) fn granted(reply: &Reply) -> String {
    text(&field(reply, "token"))
}

#[test]
fn leases_on_three_nodes() {
    let cluster = Cluster::start(&Shape::three());
    // The first case lists all leases, and the second counts log entries.
    only_the_holder_writes_and_watchers_see_each_change(&cluster);
    renewals_add_no_log_entries(&cluster);
    a_transfer_leaves_no_gap_and_fences_the_old_token(&cluster);
    ten_thousand_staged_writes_appear_together_or_not_at_all(&cluster);
    a_lease_granted_to_a_disconnected_client_is_released(&cluster);
    a_session_lease_has_its_own_token_beside_that_of_its_tag(&cluster);
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn a_session_outlasts_outages_and_ends_when_its_holder_is_silent() {
    const OUTAGE: Duration = Duration::from_millis(2_500);
    let shape = Shape::leader_and_followers().set_text("limits", "request_timeout", "10 s").set_text(
        "limits",
        "script_time",
        "2500 ms",
    );
    let cluster = Cluster::start(&shape);
    let (client, other) = (&mut cluster.connect(1), &mut cluster.connect(1));
    // A deadline starts the key clock, so each outage takes a log entry.
    assert_eq!(text(&client.ask_line("SET key v EX 600")), "OK");
    let token = granted(&client.ask_line("LEASE.GRANT {ACME}:alice desk PX 2000 SESSION"));
    let renewal = ["LEASE.KEEPALIVE", "{ACME}:alice", "FENCE", &token];
    let mut renew = || {
        until("a renewal succeeds", || {
            let reply = client.ask(&renewal);
            assert!(!format!("{reply:?}").contains("FENCED"), "{reply:?}");
            (!matches!(reply, Reply::Error(_))).then_some(())
        });
    };
    let pause = |ids: &[u16]| {
        ids.iter().for_each(|id| cluster.node(*id).pause());
        std::thread::sleep(OUTAGE);
        ids.iter().for_each(|id| cluster.node(*id).resume());
    };
    pause(&[1]);
    renew();
    let aborted = other.ask(&["EVAL", "while true do end", "1", "{ACME}"]);
    assert!(matches!(aborted, Reply::Error(_)), "{aborted:?}");
    renew();
    // This comes last, because a takeover may follow, and a pause of node 1 would then only cut the holder off.
    pause(&[2, 3]);
    renew();
    until("the session ends", || (other.ask_line("LEASE.TTL {ACME}:alice") == Reply::Nil).then_some(()));
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn waiting_lists_and_state_machines_on_three_nodes() {
    let cluster = Cluster::start(&Shape::three());
    two_of_three_approve_a_claim_and_the_third_is_recorded_as_late(&cluster);
    a_state_machine_takes_each_transition_once_and_publishes_it(&cluster);
    a_transition_without_a_time_gets_that_of_its_first_attempt(&cluster);
    cluster.assert_equal(&[1, 2, 3]);
}

fn a_session_lease_has_its_own_token_beside_that_of_its_tag(cluster: &Cluster) {
    let client = &mut cluster.connect(2);
    for line in [
        "LEASE.GRANT book S EX 600 SESSION",
        "LEASE.GRANT {book}:a S EX 600 SESSION PREFIX",
        "LEASE.KEEPALIVE {book}:a SESSION",
    ] {
        assert!(ask(client, line).is_error("ERR"), "{line}");
    }
    for (name, option) in [("book", ""), ("{book}:a", " SESSION")] {
        let token = granted(&ask(client, &format!("LEASE.GRANT {name} S EX 600{option}")));
        assert_eq!(client.ask(&["LEASE.USE", name, &token]), Reply::ok());
        assert_eq!(granted(&client.ask(&["LEASE.KEEPALIVE", name])), token);
    }
    assert_eq!(ask(client, "SET {book}:a 1"), Reply::ok());
    assert_eq!(ask(client, "LEASE KEEPALIVE S"), Reply::Int(2));
    assert_eq!(ask(client, "LEASE.RELEASE {book}:a"), Reply::Int(1));
    assert_eq!(ask(client, "LEASE.RELEASE book"), Reply::Int(1));
}

fn only_the_holder_writes_and_watchers_see_each_change(cluster: &Cluster) {
    let (mut a, mut b, mut listener) = (cluster.connect(2), cluster.connect(3), cluster.connect(3));
    listener.ask(&["LEASE.WATCH", "px:ACME"]);
    let lease = a.ask(&["LEASE.GRANT", "px:ACME", "A", "PX", "60000"]);
    let token = granted(&lease);
    assert_eq!(field(&lease, "ttl_us"), Reply::Int(60_000_000));
    let event = format!("granted {token} 60000000 A");
    assert_eq!(items(&listener.receive())[1..], ["lease:px:ACME", &event].map(Reply::bulk));

    assert!(b.ask(&["LEASE.GRANT", "px:ACME", "B", "PX", "60000"]).is_error("LEASEHELD"));
    assert!(b.ask(&["SET", "px:ACME", "95"]).is_error("LEASEREQUIRED"));
    assert!(b.ask(&["SET", "px:ACME", "95", "FENCE", "0-1"]).is_error("FENCED"));
    assert!(b.ask(&["SET", "px:ACME", "95", "FENCE", "soon"]).error().starts_with("ERR invalid fencing token"));
    assert!(a.ask(&["INCR", "{px:ACME}:trades"]).is_error("LEASEREQUIRED"));
    assert_eq!(a.ask(&["SET", "px:ACME", "100", "FENCE", &token]), Reply::ok());
    // After `LEASE.USE`, every write of the connection carries the token.
    assert_eq!(a.ask(&["LEASE.USE", "px:ACME", &token]), Reply::ok());
    assert_eq!(a.ask(&["INCR", "{px:ACME}:trades"]), Reply::Int(1));
    assert_eq!(a.ask(&["SET", "other", "1"]), Reply::ok());
    assert_eq!(b.ask(&["GET", "px:ACME"]), Reply::bulk("100"));
    assert_eq!(text(&field(&b.ask(&["LEASE.TTL", "px:ACME"]), "holder")), "A");
    assert_eq!(items(&b.ask(&["LEASE", "LIST"])).len(), 1);
    assert_eq!(a.ask(&["LEASE", "KEEPALIVE", "A"]), Reply::Int(1));
    assert_eq!(b.ask(&["LEASE", "KEEPALIVE", "B"]), Reply::Int(0));

    let new = granted(&a.ask(&["LEASE.TRANSFER", "px:ACME", "TO", "B"]));
    assert!(a.ask(&["SET", "px:ACME", "101"]).is_error("FENCED"), "its token is stale");
    assert_eq!(b.ask(&["SET", "px:ACME", "102", "FENCE", &new]), Reply::ok());
    assert_eq!(b.ask(&["LEASE.RELEASE", "px:ACME", "FENCE", &new]), Reply::Int(1));
    assert_eq!(b.ask(&["SET", "px:ACME", "103"]), Reply::ok());
    for event in [format!("transferred {new} 60000000 B"), format!("released {new}")] {
        assert_eq!(items(&listener.receive())[2], Reply::bulk(event));
    }
}

/// 100 holders have 10 leases each.
fn renewals_add_no_log_entries(cluster: &Cluster) {
    let mut resp = cluster.connect(2);
    let holders: Vec<String> = (0..100).map(|number| format!("holder {number}")).collect();
    let resources: Vec<String> = (0..1_000).map(|number| format!("task:{number}")).collect();
    let grants = resources.iter().zip(holders.iter().cycle());
    resp.pipeline(grants.map(|(resource, holder)| vec!["LEASE.GRANT", resource, holder, "PX", "600000"]));
    // Node 1 leads the first group, which has leases of most holders.
    let commit = || cluster.status(1).groups[0].commit;
    let (began, before) = (Instant::now(), commit());
    for _ in 0..10 {
        let renewed = resp.pipeline(holders.iter().map(|holder| vec!["LEASE", "KEEPALIVE", holder]));
        assert!(renewed.iter().all(|count| *count == Reply::Int(10)), "{renewed:?}");
    }
    // While there are leases, the leader logs a tick every 100 ms.
    let (entries, ticks) = (commit() - before, began.elapsed().as_millis() / 100 + 2);
    assert!(u128::from(entries) <= ticks, "{entries} entries for 1,000 renewals and {ticks} ticks");
}

fn a_transfer_leaves_no_gap_and_fences_the_old_token(cluster: &Cluster) {
    let (mut a, mut b) = (cluster.connect(2), cluster.connect(3));
    let mut token = granted(&a.ask(&["LEASE.GRANT", "px", "A", "PX", "60000"]));
    for number in 0..20 {
        let write = |resp: &mut Resp, token: &str| resp.ask(&["SET", "px", &number.to_string(), "FENCE", token]);
        assert_eq!(write(&mut a, &token), Reply::ok());
        let next = granted(&a.ask(&["LEASE.TRANSFER", "px", "TO", "B", "FENCE", &token]));
        assert!(write(&mut a, &token).is_error("FENCED"));
        assert_eq!(write(&mut b, &next), Reply::ok(), "it writes at once");
        let parts =
            |token: &str| -> Vec<u64> { token.split('-').map(|part| part.parse().expect("a number")).collect() };
        assert!(parts(&next) > parts(&token), "{next} comes after {token}");
        (a, b, token) = (b, a, next);
    }
}

#[test]
fn a_pattern_subscriber_gets_the_events_of_each_lease_in_order() {
    let cluster = Cluster::start(&Shape::three().partitions(8));
    let (mut a, mut listener) = (cluster.connect(2), cluster.connect(3));
    listener.ask(&["PSUBSCRIBE", "lease:*"]);
    let (mut expected, mut received) = (BTreeMap::new(), BTreeMap::<String, Vec<String>>::new());
    for resource in (0..20).map(|number| format!("job:{number}")) {
        let first = granted(&a.ask(&["LEASE.GRANT", &resource, "A", "PX", "60000"]));
        let second = granted(&a.ask(&["LEASE.TRANSFER", &resource, "TO", "B", "FENCE", &first]));
        a.ask(&["LEASE.KEEPALIVE", &resource, "PX", "10", "FENCE", &second]);
        let events = vec![format!("granted {first}"), format!("transferred {second}"), format!("expired {second}")];
        expected.insert(format!("lease:{resource}"), events);
    }
    for _ in 0..3 * expected.len() {
        let message: Vec<String> = items(&listener.receive()).iter().map(text).collect();
        let event = message[3].split(' ').take(2).collect::<Vec<_>>().join(" ");
        received.entry(message[2].clone()).or_default().push(event);
    }
    assert_eq!(received, expected);
}

fn ten_thousand_staged_writes_appear_together_or_not_at_all(cluster: &Cluster) {
    const POLICIES: usize = 10_000;
    let (mut office, mut reader) = (cluster.connect(2), cluster.connect(3));
    let keys: Vec<String> = (0..POLICIES).map(|number| format!("{{policy}}:{number}")).collect();
    office.pipeline(keys.iter().map(|key| vec!["SET", key, "100"]));
    let some: Vec<&str> = core::iter::once("MGET").chain(keys.iter().step_by(97).map(String::as_str)).collect();
    let read = |reader: &mut Resp| {
        let Reply::Array(premiums) = reader.ask(&some) else { panic!("no list") };
        assert!(premiums.iter().all(|premium| *premium == premiums[0]), "some are new and some are not: {premiums:?}");
        text(&premiums[0])
    };
    let stage = ["LEASE.GRANT", "policy", "office", "PX", "600000", "PREFIX"];
    let mut rewrite = |office: &mut Resp, token: &str| {
        for part in keys.chunks(1_000) {
            let replies = office.pipeline(part.iter().map(|key| vec!["SET", key, "107", "FENCE", token]));
            assert!(replies.iter().all(|reply| *reply == Reply::Word("QUEUED".to_owned())), "{:?}", replies[0]);
            assert_eq!(read(&mut reader), "100");
        }
    };
    let token = granted(&office.ask(&stage));
    rewrite(&mut office, &token);
    assert!(cluster.connect(1).ask(&["DEL", &keys[0]]).is_error("OPLEASEHELD"));
    assert_eq!(office.ask(&["LEASE.RELEASE", "policy", "DISCARD", "FENCE", &token]), Reply::Int(10_000));
    let token = granted(&office.ask(&stage));
    rewrite(&mut office, &token);
    office.send(&["LEASE.RELEASE", "policy", "FENCE", &token]);
    while read(&mut reader) != "107" {}
    assert_eq!(office.receive(), Reply::Int(10_000));
    assert!(office.ask(&["LEASE.RELEASE", "policy", "PREFIX"]).is_error("ERR"));
}

#[test]
fn an_expired_lease_passes_to_a_waiter_and_never_early() {
    // The waiter is at a follower, and waits longer than the request timeout.
    let cluster = Cluster::start(&Shape::leader_and_followers().set_text("limits", "request_timeout", "1 s"));
    let (mut a, mut b) = (cluster.connect(1), cluster.connect(2));
    let asked = Instant::now();
    let old = granted(&a.ask(&["LEASE.GRANT", "job", "A", "PX", "1500"]));
    let new = granted(&b.ask(&["LEASE.GRANT", "job", "B", "PX", "60000", "WAIT", "30000"]));
    assert!(asked.elapsed() >= Duration::from_millis(1_500), "{:?}", asked.elapsed());
    // The old holder resumes after a pause.
    assert!(a.ask(&["SET", "job", "late", "FENCE", &old]).error().contains(&format!("{new} was granted since")));
    assert_eq!(b.ask(&["GET", "job"]), Reply::Nil);
    assert!(ask(&mut a, "LEASE.GRANT job A PX 100 WAIT 50").error().starts_with("LEASEHELD job is leased to B"));
}

/// Whether a reply is one of the errors that a failover causes.
fn is_failover(reply: &Reply) -> bool {
    ["UNKNOWN", "UNAVAILABLE", "NOQUORUM", "NOTLEADER"].iter().any(|code| reply.is_error(code))
}

/// Retries a request under its id until the outcome is known.
fn retry(resp: &mut Resp, id: &str, command: &[&str]) -> Reply {
    until("the request is answered", || {
        assert_eq!(resp.ask(&["REQUEST.ID", id]), Reply::ok());
        Some(resp.ask(command)).filter(|reply| !is_failover(reply))
    })
}

#[test]
fn a_request_with_an_id_takes_effect_once_across_a_failover() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let mut resp = cluster.connect(3);
    let session = text(&resp.ask(&["REQUEST.SESSION", "balance"]));
    for number in 1..=30 {
        let id = format!("{session}-{number}");
        let first = retry(&mut resp, &id, &["INCRBY", "balance", "5"]);
        assert_eq!(first, Reply::Int(5 * number));
        if number == 10 {
            cluster.node_mut(1).kill();
        }
        assert_eq!(retry(&mut resp, &id, &["INCRBY", "balance", "5"]), first);
    }
    assert_eq!(resp.ask(&["GET", "balance"]), Reply::bulk("150"));
    assert_eq!(text(&items(&ask(&mut resp, &format!("REQUEST.STATUS balance {session}-7")))[0]), "COMMITTED");
    // A closed id is never executed.
    let late = format!("{session}-late");
    assert_eq!(text(&resp.ask(&["REQUEST.STATUS", "balance", &late])), "UNKNOWN");
    assert_eq!(text(&resp.ask(&["REQUEST.CLOSE", "balance", &late])), "NEVER");
    assert!(retry(&mut resp, &late, &["INCRBY", "balance", "5"]).is_error("CLOSED"));
    assert!(resp.ask(&["REQUEST.ID", "pay"]).error().starts_with("ERR request id must be SESSION-NAME"));
    assert!(resp.ask(&["INCRBY", "balance", "5"]).error().ends_with("was refused; nothing was done"));
    resp.ask(&["REQUEST.ID", &late]);
    assert!(resp.ask(&["FLUSHALL"]).error().starts_with("ERR REQUEST.ID is for commands on keys of one slot"));
    assert_eq!(resp.ask(&["GET", "balance"]), Reply::bulk("150"), "an id is for one command");
    resp.ask(&["REQUEST.ID", &late]);
    resp.ask(&["PING"]);
    assert_eq!(resp.ask(&["INCRBY", "balance", "5"]), Reply::Int(155), "it was for the command before");
}

#[test]
fn the_native_client_retries_unknown_outcomes_without_duplicates() {
    let mut cluster = Cluster::start(&quick_failover());
    let addresses = vec![cluster.native(3), cluster.native(2)];
    let mut client = Client::connect(ClientOptions { addresses, ..cluster.client(3) }).expect("the node listens");
    let pay = Command { number: 5, ..Command::new(Op::Increment, b"balance") };
    for number in 1..=300 {
        match number {
            // The client's node hangs without closing the connection.
            100 => cluster.node(3).pause(),
            150 => {
                cluster.node(3).resume();
                cluster.wait_for_member(1, 3);
            }
            200 => cluster.node_mut(1).kill(),
            _ => {}
        }
        let paid = client.execute_once(&pay).unwrap_or_else(|error| panic!("payment {number}: {error}"));
        assert_eq!(paid.value, Some(Value::Int(5 * number)));
    }
    let read = client.execute_once(&Command::new(Op::Get, b"balance")).expect_err("a read needs no id");
    assert!(read.to_string().starts_with("Get cannot be made idempotent"), "{read}");
}

/// Returns the state in a reply about a request in a waiting list.
fn state(reply: &Reply) -> String {
    text(&field(reply, "state"))
}

#[test]
fn a_pending_trade_and_a_lease_survive_a_failover() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let (desk, mut waiting) = (&mut cluster.connect(2), cluster.connect(3));
    let token = granted(&ask(desk, "LEASE.GRANT px A PX 600000"));
    let terms = "NEED 2 OF engine,clearing,settlement MUST clearing MATCH price,volume PX 600000";
    for id in [1, 2] {
        assert_eq!(state(&ask(desk, &format!("WAITLIST.SUBMIT {{T}} {id} ACME {terms}"))), "PENDING");
    }
    waiting.send(&["WAITLIST.AWAIT", "{T}", "1", "PX", "60000"]);
    let confirm = |desk: &mut Resp, id: u8, by: &str, price: u8| {
        ask(desk, &format!("WAITLIST.CONFIRM {{T}} {id} {by} OK FIELD price {price} FIELD volume 100"))
    };
    assert_eq!(state(&confirm(desk, 1, "engine", 100)), "PENDING");
    assert_eq!(state(&confirm(desk, 1, "settlement", 100)), "PENDING", "clearing is missing");
    let why = ask(desk, "WAITLIST.WHY {T} 1");
    assert!(items(&why).iter().any(|line| text(line) == "no  clearing must confirm: no response yet"), "{why:?}");
    assert_eq!(state(&confirm(desk, 1, "clearing", 100)), "APPROVED");
    assert_eq!(state(&waiting.receive()), "APPROVED");

    cluster.node_mut(1).kill();
    until("another node leads", || (!is_failover(&confirm(desk, 2, "engine", 100))).then_some(()));
    let ended = confirm(desk, 2, "clearing", 101);
    assert_eq!(["state", "field", "found"].map(|name| text(&field(&ended, name))), ["DISCREPANCY", "price", "101"]);
    assert!(ask(desk, "WAITLIST.SUBMIT k 1 p NEED 3 OF a,b").error().starts_with("ERR NEED is more than"));
    assert!(ask(desk, "SET px 95").is_error("LEASEREQUIRED"));
    assert_eq!(ask(desk, &format!("SET px 100 FENCE {token}")), Reply::ok());
    assert!(matches!(field(&ask(desk, "LEASE.TTL px"), "ttl_us"), Reply::Int(500_000_000..600_000_000)));
}

fn a_lease_granted_to_a_disconnected_client_is_released(cluster: &Cluster) {
    let (mut a, mut b) = (cluster.connect(1), cluster.connect(3));
    let token = granted(&a.ask(&["LEASE.GRANT", "job", "A", "PX", "600000"]));
    for node in [1, 2, 3] {
        let mut ghost = cluster.connect(node);
        ghost.send(&["LEASE.GRANT", "job", &format!("ghost {node}"), "PX", "600000", "WAIT", "600000"]);
        assert!(ghost.is_silent(Duration::from_millis(100)), "it waits");
    }
    assert_eq!(a.ask(&["LEASE.RELEASE", "job", "FENCE", &token]), Reply::Int(1));
    granted(&b.ask(&["LEASE.GRANT", "job", "B", "PX", "300", "WAIT", "60000"]));
    // A stale token on the connection does not affect a grant.
    a.ask(&["LEASE.USE", "job", &token]);
    granted(&a.ask(&["LEASE.GRANT", "job", "A", "PX", "600000", "WAIT", "60000"]));
    assert!(a.ask(&["LEASE.GRANT", "{job}:1", "A", "PX", "1000"]).error().ends_with("use job as the resource"));
}

#[test]
fn a_lease_granted_to_a_client_of_a_lost_node_is_released() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let (mut a, mut b) = (cluster.connect(1), cluster.connect(3));
    let token = granted(&a.ask(&["LEASE.GRANT", "job", "A", "PX", "600000"]));
    // One client waits at the leader, and the other at a follower.
    let mut native = polling::Client::connect(cluster.client(1)).expect("the node listens");
    let (number, time) = (600_000_000_000, 600_000_000_000);
    let grant = Command { value: b"native ghost", number, time, ..Command::new(Op::Lease, b"job") };
    native.submit(&grant).expect("it has room");
    native.poll(|_| ());
    let mut resp = cluster.connect(2);
    resp.send(&["LEASE.GRANT", "job", "ghost", "PX", "600000", "WAIT", "600000"]);
    assert!(resp.is_silent(Duration::from_millis(100)), "it waits");
    drop(native);
    cluster.node_mut(2).kill();
    assert_eq!(a.ask(&["LEASE.RELEASE", "job", "FENCE", &token]), Reply::Int(1));
    granted(&b.ask(&["LEASE.GRANT", "job", "B", "PX", "1000", "WAIT", "60000"]));
}

#[test]
fn the_waiters_of_a_hung_node_are_passed_over() {
    let cluster = Cluster::start(&quick_failover());
    cluster.wait_for_member(1, 3);
    let mut holder = cluster.connect(1);
    let token = granted(&holder.ask_line("LEASE.GRANT job A PX 600000"));
    let mut waiters = [3, 3, 2].map(|node| cluster.connect(node));
    for (count, waiter) in (1..).zip(&mut waiters) {
        waiter.send(&["LEASE.GRANT", "job", &format!("waiter {count}"), "PX", "600000", "WAIT", "600000"]);
        until("it waits at the leader", || (cluster.status(1).groups[0].waiting >= count).then_some(()));
    }
    cluster.node(3).pause();
    // The group does not probe a member that has left a write unanswered, so only the link shows that it hangs.
    assert_eq!(holder.ask_line("SET other 1"), Reply::ok());
    until("node 3 is down", || {
        let group = cluster.try_status(1)?.groups.into_iter().next()?;
        (group.lost.contains(&3) || !group.members.contains(&3)).then_some(())
    });
    assert_eq!(holder.ask(&["LEASE.RELEASE", "job", "FENCE", &token]), Reply::Int(1));
    let next = until("it is granted", || Some(holder.ask_line("LEASE.TTL job")).filter(|lease| *lease != Reply::Nil));
    assert_eq!(text(&field(&next, "holder")), "waiter 3");

    // Those that were passed over go on waiting once their node is back.
    let [first, second, live] = &mut waiters;
    let token = granted(&live.receive());
    cluster.node(3).resume();
    cluster.wait_for_rejoin(3);
    assert_eq!(live.ask(&["LEASE.RELEASE", "job", "FENCE", &token]), Reply::Int(1));
    let next = until("it is granted", || Some(holder.ask_line("LEASE.TTL job")).filter(|lease| *lease != Reply::Nil));
    granted(&if text(&field(&next, "holder")) == "waiter 1" { first } else { second }.receive());
}

fn two_of_three_approve_a_claim_and_the_third_is_recorded_as_late(cluster: &Cluster) {
    let mut desks = [1, 2, 3].map(|node| cluster.connect(node));
    let submitted = ask(&mut desks[0], "WAITLIST.SUBMIT {claim:7} 7 hail NEED 2 OF fin,pol,appr PX 600000");
    assert_eq!(state(&submitted), "PENDING");
    for (desk, (by, next)) in desks.iter_mut().zip([("fin", "PENDING"), ("pol", "APPROVED"), ("appr", "APPROVED")]) {
        assert_eq!(state(&desk.ask(&["WAITLIST.CONFIRM", "{claim:7}", "7", by])), next, "after {by}");
    }
    let [first, second, _] = &mut desks;
    let responses = field(&ask(first, "WAITLIST.GET {claim:7} 7"), "said");
    let late: Vec<Reply> = items(&responses).iter().map(|response| field(response, "late")).collect();
    assert_eq!(late, [0, 0, 1].map(Reply::Int));
    assert_eq!(state(&ask(second, "WAITLIST.CANCEL {claim:7} 7")), "APPROVED", "too late to cancel");
    // Another claim is cancelled while a client waits for it.
    ask(first, "WAITLIST.SUBMIT {claim:8} 8 hail NEED 2 PX 600000");
    second.send(&["WAITLIST.AWAIT", "{claim:8}", "8", "PX", "60000"]);
    assert!(second.is_silent(Duration::from_millis(100)), "it waits");
    assert_eq!(state(&ask(first, "WAITLIST.CANCEL {claim:8} 8")), "CANCELLED");
    assert_eq!(state(&second.receive()), "CANCELLED");
    assert!(ask(first, "WAITLIST.CANCEL {claim:8} 9").error().starts_with("ERR no request 9 under"));
}

fn a_state_machine_takes_each_transition_once_and_publishes_it(cluster: &Cluster) {
    let (mut resp, mut listener) = (cluster.connect(2), cluster.connect(3));
    let table = "initial = \"running\"\n[[rule]]\nfrom = \"running\"\nevent = \"temperature\"\nabove = 90.0\n\
                 to = \"shutdown\"\naction = \"page\"\n";
    assert_eq!(resp.ask(&["SM.DEFINE", "m1", table]), Reply::ok());
    listener.ask(&["SM.WATCH", "m1"]);
    let cool = resp.ask(&["SM.APPLY", "m1", "temperature", "VALUE", "70.5"]);
    assert_eq!([field(&cool, "state"), field(&cool, "moved")], [Reply::bulk("running"), Reply::Int(0)]);
    let id = format!("{}-1", text(&resp.ask(&["REQUEST.SESSION", "m1"])));
    let hot = ["SM.APPLY", "m1", "temperature", "VALUE", "95", "AT", "1700000000000000000", "ID", &id];
    let first = resp.ask(&hot);
    assert_eq!(field(&first, "action"), Reply::bulk("page"));
    assert_eq!(resp.ask(&hot), first, "a retry gets the first reply");
    assert_eq!(items(&listener.receive())[1..], ["sm:m1", "running shutdown temperature page"].map(Reply::bulk));
    let Reply::Array(steps) = resp.ask(&["SM.HISTORY", "m1"]) else { panic!("no steps") };
    assert_eq!((steps.len(), field(&steps[0], "at_ns")), (1, Reply::Int(1_700_000_000_000_000_000)));
    assert_eq!(resp.ask(&["SM.STATE", "m1"]), Reply::bulk("shutdown"));
    assert_eq!([resp.ask(&["SM.DELETE", "m1"]), resp.ask(&["SM.DELETE", "m1"])], [Reply::Int(1), Reply::Int(0)]);
    assert_eq!(resp.ask(&["SM.STATE", "m1"]), Reply::Nil);
    assert!(resp.ask(&["SM.DEFINE", "m2", "initial = 7"]).error().starts_with("ERR invalid state machine: TOML"));
    let refused = resp.ask(&["SM.DEFINE", "m2", &table.replace("from = \"running\"", "from = \"lost\"")]);
    assert!(refused.error().starts_with("ERR invalid state machine: nothing leads to state lost"));
}

fn a_transition_without_a_time_gets_that_of_its_first_attempt(cluster: &Cluster) {
    let mut resp = cluster.connect(2);
    resp.ask(&["SM.DEFINE", "m", "initial = 'on'\n[[rule]]\nfrom = 'on'\nevent = 'tick'\nto = 'on'"]);
    let id = format!("{}-1", text(&resp.ask(&["REQUEST.SESSION", "m"])));
    let now = || std::time::UNIX_EPOCH.elapsed().expect("it is after 1970").as_secs().cast_signed();
    let (before, first, after) = (now(), resp.ask(&["SM.APPLY", "m", "tick", "ID", &id]), now());
    assert_eq!(cluster.connect(3).ask(&["SM.APPLY", "m", "tick", "ID", &id]), first);
    // A request digest ignores the time.
    assert_eq!(resp.ask(&["SM.APPLY", "m", "tick", "AT", "0", "ID", &id]), first);
    let Reply::Array(steps) = resp.ask(&["SM.HISTORY", "m"]) else { panic!("no steps") };
    let (1, Reply::Int(at_ns)) = (steps.len(), field(&steps[0], "at_ns")) else { panic!("{steps:?}") };
    assert!((before - 60..after + 60).contains(&(at_ns / 1_000_000_000)), "{at_ns}");
}
