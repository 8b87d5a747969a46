//! Leases, requests that have their effect once, and requests that wait, as users of real nodes meet them.

use std::thread;
use std::time::{Duration, Instant};

use quorate::client::blocking::{Client, Value};
use quorate::client::{ClientOptions, polling};
use quorate_engine::machine::command::{Command, Op};

use super::daemons::{Cluster, Shape, until};
use super::resp::{Reply, Resp};

/// Suspects a node soon; long enough for a machine on which everything else runs too.
fn suspicious() -> Shape {
    Shape::three().suspicion("500 ms")
}

/// Returns the value of a name in a map as RESP2 has it.
pub(crate) fn field(reply: &Reply, name: &str) -> Reply {
    let Reply::Array(items) = reply else { panic!("no map: {reply:?}") };
    let at = items.chunks(2).find(|pair| text(&pair[0]) == name).unwrap_or_else(|| panic!("no {name} in {reply:?}"));
    at[1].clone()
}

pub(crate) fn text(reply: &Reply) -> String {
    match reply {
        Reply::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
        Reply::Word(text) => text.clone(),
        other => panic!("no text: {other:?}"),
    }
}

pub(crate) fn granted(reply: &Reply) -> String {
    text(&field(reply, "token"))
}

#[test]
fn lse_1_the_holder_writes_others_read_and_everybody_hears_of_it() {
    let cluster = Cluster::start(&Shape::three());
    let (mut a, mut b, mut listener) = (cluster.connect(2), cluster.connect(3), cluster.connect(3));
    listener.ask(&["LEASE.WATCH", "px:ACME"]);
    let lease = a.ask(&["LEASE.GRANT", "px:ACME", "A", "PX", "60000"]);
    let token = granted(&lease);
    assert_eq!(field(&lease, "ttl_us"), Reply::Int(60_000_000));
    let Reply::Array(message) = listener.receive() else { panic!("no message") };
    assert_eq!(message[1..], [Reply::bulk("lease:px:ACME"), Reply::bulk(format!("granted {token} 60000000 A"))]);

    assert!(b.ask(&["LEASE.GRANT", "px:ACME", "B", "PX", "60000"]).is_error("LEASEHELD"));
    assert!(b.ask(&["SET", "px:ACME", "95"]).is_error("LEASEREQUIRED"));
    assert!(b.ask(&["SET", "px:ACME", "95", "FENCE", "0-1"]).is_error("FENCED"));
    assert!(b.ask(&["SET", "px:ACME", "95", "FENCE", "soon"]).error().starts_with("ERR invalid fencing token"));
    assert!(a.ask(&["INCR", "{px:ACME}:trades"]).is_error("LEASEREQUIRED"));
    assert_eq!(a.ask(&["SET", "px:ACME", "100", "FENCE", &token]), Reply::ok());
    // What a connection uses, all of its writes bring.
    assert_eq!(a.ask(&["LEASE.USE", "px:ACME", &token]), Reply::ok());
    assert_eq!(a.ask(&["INCR", "{px:ACME}:trades"]), Reply::Int(1));
    assert_eq!(a.ask(&["SET", "other", "1"]), Reply::ok());
    assert_eq!(b.ask(&["GET", "px:ACME"]), Reply::bulk("100"));
    assert_eq!(text(&field(&b.ask(&["LEASE.TTL", "px:ACME"]), "holder")), "A");
    let Reply::Array(all) = b.ask(&["LEASE", "LIST"]) else { panic!("no list") };
    assert_eq!(all.len(), 1);
    assert_eq!(a.ask(&["LEASE", "KEEPALIVE", "A"]), Reply::Int(1));
    assert_eq!(b.ask(&["LEASE", "KEEPALIVE", "B"]), Reply::Int(0));

    let passed = a.ask(&["LEASE.TRANSFER", "px:ACME", "TO", "B"]);
    let new = granted(&passed);
    assert!(a.ask(&["SET", "px:ACME", "101"]).is_error("FENCED"), "its token is over");
    assert_eq!(b.ask(&["SET", "px:ACME", "102", "FENCE", &new]), Reply::ok());
    assert_eq!(b.ask(&["LEASE.RELEASE", "px:ACME", "FENCE", &new]), Reply::Int(1));
    assert_eq!(b.ask(&["SET", "px:ACME", "103"]), Reply::ok());
    for said in [format!("transferred {new} 60000000 B"), format!("released {new}")] {
        let Reply::Array(message) = listener.receive() else { panic!("no message") };
        assert_eq!(message[2], Reply::bulk(said));
    }
    cluster.assert_equal(&[1, 2, 3]);
}

/// 100 holders with 100 leases each.
#[test]
fn lse_4_many_leases_are_renewed_at_no_cost_to_the_log() {
    const HOLDERS: usize = 100;
    let cluster = Cluster::start(&Shape::three());
    let mut resp = cluster.connect(2);
    let names: Vec<String> = (0..HOLDERS).map(|number| format!("holder {number}")).collect();
    let resources: Vec<String> = (0..HOLDERS * HOLDERS).map(|number| format!("job:{number}")).collect();
    let grants = resources.iter().zip(names.iter().cycle());
    resp.pipeline(grants.map(|(resource, holder)| vec!["LEASE.GRANT", resource, holder, "PX", "60000"]));
    let commit = || cluster.try_status(1).expect("it leads").groups[0].commit;
    let (began_at, before) = (Instant::now(), commit());
    for _ in 0..10 {
        let renewed = resp.pipeline(names.iter().map(|holder| vec!["LEASE", "KEEPALIVE", holder]));
        assert!(renewed.iter().all(|count| *count == Reply::Int(100)), "{renewed:?}");
    }
    // While there are leases, the log says what time it is, ten times a second.
    let told = began_at.elapsed().as_millis() / 100 + 2;
    assert!(u128::from(commit() - before) <= told, "{} entries for 1000 renewals, and {told} times", commit() - before);
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn lse_7_a_lease_is_handed_on_without_a_gap_and_the_old_token_is_over() {
    let cluster = Cluster::start(&Shape::three());
    let (mut a, mut b) = (cluster.connect(2), cluster.connect(3));
    let mut token = granted(&a.ask(&["LEASE.GRANT", "px", "A", "PX", "60000"]));
    for number in 0..200 {
        let write = |resp: &mut Resp, token: &str| resp.ask(&["SET", "px", &number.to_string(), "FENCE", token]);
        assert_eq!(write(&mut a, &token), Reply::ok());
        let next = granted(&a.ask(&["LEASE.TRANSFER", "px", "TO", "B", "FENCE", &token]));
        assert!(write(&mut a, &token).is_error("FENCED"));
        assert_eq!(write(&mut b, &next), Reply::ok(), "it writes at once");
        let place =
            |token: &str| -> Vec<u64> { token.split('-').map(|part| part.parse().expect("a number")).collect() };
        assert!(place(&next) > place(&token), "{next} comes after {token}");
        (a, b, token) = (b, a, next);
    }
}

#[test]
fn lse_8_whoever_watches_all_leases_hears_of_each_in_order() {
    let cluster = Cluster::start(&Shape::three().partitions(8));
    let (mut a, mut listener) = (cluster.connect(2), cluster.connect(3));
    listener.ask(&["PSUBSCRIBE", "lease:*"]);
    let mut expected = Vec::new();
    for number in 0..20 {
        let resource = format!("job:{number}");
        let first = granted(&a.ask(&["LEASE.GRANT", &resource, "A", "PX", "60000"]));
        let second = granted(&a.ask(&["LEASE.TRANSFER", &resource, "TO", "B", "FENCE", &first]));
        a.ask(&["LEASE.KEEPALIVE", &resource, "PX", "10", "FENCE", &second]);
        expected.push((
            resource,
            [format!("granted {first}"), format!("transferred {second}"), format!("expired {second}")],
        ));
    }
    let mut heard = std::collections::BTreeMap::<String, Vec<String>>::new();
    for _ in 0..3 * expected.len() {
        let Reply::Array(message) = listener.receive() else { panic!("no message") };
        let verb_and_token = text(&message[3]).splitn(3, ' ').take(2).collect::<Vec<_>>().join(" ");
        heard.entry(text(&message[2])).or_default().push(verb_and_token);
    }
    for (resource, messages) in expected {
        assert_eq!(heard[&format!("lease:{resource}")], messages);
    }
}

#[test]
fn cor_4_ten_thousand_policies_change_together_or_not_at_all() {
    const POLICIES: usize = 10_000;
    let cluster = Cluster::start(&Shape::three());
    let (mut office, mut reader) = (cluster.connect(2), cluster.connect(3));
    let keys: Vec<String> = (0..POLICIES).map(|number| format!("{{policy}}:{number}")).collect();
    office.pipeline(keys.iter().map(|key| vec!["SET", key, "100"]));
    let some: Vec<&str> = core::iter::once("MGET").chain(keys.iter().step_by(97).map(String::as_str)).collect();
    let read = |reader: &mut Resp| {
        let Reply::Array(premiums) = reader.ask(&some) else { panic!("no list") };
        assert!(premiums.iter().all(|premium| *premium == premiums[0]), "some are new and some are not: {premiums:?}");
        text(&premiums[0])
    };
    let stage = ["LEASE.GRANT", "policy", "office", "PX", "30000", "PREFIX"];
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
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn lse_2_an_unrenewed_lease_passes_to_whoever_waits_and_never_before_its_time() {
    // It waits longer than any request may otherwise, and through another node.
    let cluster = Cluster::start(&Shape::three().set_text("limits", "request_timeout", "500 ms"));
    let (mut a, mut b) = (cluster.connect(1), cluster.connect(2));
    let asked = Instant::now();
    let old = granted(&a.ask(&["LEASE.GRANT", "job", "A", "PX", "1500"]));
    let new = granted(&b.ask(&["LEASE.GRANT", "job", "B", "PX", "60000", "WAIT", "30000"]));
    assert!(asked.elapsed() >= Duration::from_millis(1_500), "{:?}", asked.elapsed());
    // The holder has stood still, and goes on.
    assert!(a.ask(&["SET", "job", "late", "FENCE", &old]).error().contains(&format!("{new} was granted since")));
    assert_eq!(b.ask(&["GET", "job"]), Reply::Nil);
    assert!(
        a.ask(&["LEASE.GRANT", "job", "A", "PX", "100", "WAIT", "50"])
            .error()
            .starts_with("LEASEHELD job is leased to B")
    );
}

#[test]
fn lse_5_leases_and_those_who_have_them_outlive_the_leader() {
    let mut cluster = Cluster::start(&suspicious());
    let (mut a, mut b) = (cluster.connect(2), cluster.connect(3));
    let token = granted(&a.ask(&["LEASE.GRANT", "px", "A", "PX", "600000"]));
    cluster.node_mut(1).kill();
    let refused =
        until("somebody else leads", || Some(b.ask(&["SET", "px", "95"])).filter(|reply| !is_failover(reply)));
    assert!(refused.is_error("LEASEREQUIRED"), "{refused:?}");
    assert_eq!(a.ask(&["SET", "px", "100", "FENCE", &token]), Reply::ok());
    let Reply::Int(left) = field(&b.ask(&["LEASE.TTL", "px"]), "ttl_us") else { panic!("no time") };
    assert!((500_000_000..600_000_000).contains(&left), "{left}");
}

/// Whether a reply is one of the errors that a failover causes.
fn is_failover(reply: &Reply) -> bool {
    ["UNKNOWN", "UNAVAILABLE", "NOQUORUM", "NOTLEADER"].iter().any(|code| reply.is_error(code))
}

/// Sends a request again until it is known how it ended.
fn insist(resp: &mut Resp, id: &str, command: &[&str]) -> Reply {
    until("the request is answered", || {
        assert_eq!(resp.ask(&["REQUEST.ID", id]), Reply::ok());
        Some(resp.ask(command)).filter(|reply| !is_failover(reply))
    })
}

#[test]
fn smr_7_what_is_asked_again_while_leaders_are_killed_is_done_once() {
    let mut cluster = Cluster::start(&suspicious());
    let mut resp = cluster.connect(3);
    let session = text(&resp.ask(&["REQUEST.SESSION", "balance"]));
    for number in 1..=300 {
        let id = format!("{session}-{number}");
        let first = insist(&mut resp, &id, &["INCRBY", "balance", "5"]);
        assert_eq!(first, Reply::Int(5 * number));
        if number == 100 {
            cluster.node_mut(1).kill();
        }
        assert_eq!(insist(&mut resp, &id, &["INCRBY", "balance", "5"]), first);
    }
    assert_eq!(resp.ask(&["GET", "balance"]), Reply::bulk("1500"));
    let Reply::Array(status) = resp.ask(&["REQUEST.STATUS", "balance", &format!("{session}-7")]) else {
        panic!("no status")
    };
    assert_eq!(text(&status[0]), "COMMITTED");
    // What is given up never happens.
    let late = format!("{session}-late");
    assert_eq!(text(&resp.ask(&["REQUEST.STATUS", "balance", &late])), "UNKNOWN");
    assert_eq!(text(&resp.ask(&["REQUEST.CLOSE", "balance", &late])), "NEVER");
    assert!(insist(&mut resp, &late, &["INCRBY", "balance", "5"]).is_error("CLOSED"));
    assert!(resp.ask(&["REQUEST.ID", "pay"]).error().starts_with("ERR request id must be SESSION-NAME"));
    assert!(resp.ask(&["INCRBY", "balance", "5"]).error().ends_with("was refused; nothing was done"));
    resp.ask(&["REQUEST.ID", &late]);
    assert!(resp.ask(&["FLUSHALL"]).error().starts_with("ERR REQUEST.ID is for commands on keys of one slot"));
    assert_eq!(resp.ask(&["GET", "balance"]), Reply::bulk("1500"), "an id is for one command");
    resp.ask(&["REQUEST.ID", &late]);
    resp.ask(&["PING"]);
    assert_eq!(resp.ask(&["INCRBY", "balance", "5"]), Reply::Int(1505), "it was for the command before");
}

#[test]
fn smr_7_the_native_client_repeats_what_nobody_knows_of_and_it_is_done_once() {
    let mut cluster = Cluster::start(&suspicious());
    let addresses = vec![cluster.native(3), cluster.native(2)];
    let mut client = Client::connect(ClientOptions { addresses, ..cluster.client(3) }).expect("the node listens");
    let pay = Command { number: 5, ..Command::new(Op::Increment, b"balance") };
    for number in 1..=300 {
        match number {
            // What it talks to says nothing any more, and does not end the connection either.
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

#[test]
fn rwl_1_a_trade_waits_for_its_confirmations_and_outlives_the_leader() {
    let mut cluster = Cluster::start(&suspicious());
    let mut desk = cluster.connect(2);
    let submit = |id: &str| {
        let words = "NEED 2 OF engine,clearing,settlement MUST clearing MATCH price,volume PX 600000";
        let mut command = vec!["WAITLIST.SUBMIT", "{T}", id, "100 ACME"];
        command.extend(words.split(' '));
        command.into_iter().map(str::to_owned).collect::<Vec<_>>()
    };
    let ask = |resp: &mut Resp, command: &[String]| resp.ask(&command.iter().map(String::as_str).collect::<Vec<_>>());
    for id in ["1", "2"] {
        assert_eq!(text(&field(&ask(&mut desk, &submit(id)), "state")), "PENDING");
    }
    let mut waiting = cluster.connect(3);
    let end = thread::spawn(move || waiting.ask(&["WAITLIST.AWAIT", "{T}", "1", "PX", "60000"]));
    let confirm = |resp: &mut Resp, id: &str, by: &str, price: &str| {
        resp.ask(&["WAITLIST.CONFIRM", "{T}", id, by, "OK", "FIELD", "price", price, "FIELD", "volume", "100"])
    };
    assert_eq!(text(&field(&confirm(&mut desk, "1", "engine", "100"), "state")), "PENDING");
    assert_eq!(text(&field(&confirm(&mut desk, "1", "settlement", "100"), "state")), "PENDING", "clearing is missing");
    let Reply::Array(why) = desk.ask(&["WAITLIST.WHY", "{T}", "1"]) else { panic!("no reasons") };
    assert!(why.iter().any(|line| text(line) == "no  clearing must confirm: no response yet"), "{why:?}");
    assert_eq!(text(&field(&confirm(&mut desk, "1", "clearing", "100"), "state")), "APPROVED");
    assert_eq!(text(&field(&end.join().expect("it does not fail"), "state")), "APPROVED");

    cluster.node_mut(1).kill();
    until("somebody else leads", || {
        let reply = confirm(&mut desk, "2", "engine", "100");
        (!is_failover(&reply)).then_some(())
    });
    let ended = confirm(&mut desk, "2", "clearing", "101");
    assert_eq!(text(&field(&ended, "state")), "DISCREPANCY");
    assert_eq!([field(&ended, "field"), field(&ended, "found")], [Reply::bulk("price"), Reply::bulk("101")]);
    assert!(
        desk.ask(&["WAITLIST.SUBMIT", "k", "1", "p", "NEED", "3", "OF", "a,b"])
            .error()
            .starts_with("ERR NEED is more than")
    );
}

#[test]
fn a_lease_that_is_granted_to_somebody_who_is_gone_is_given_back() {
    let cluster = Cluster::start(&Shape::three());
    let (mut a, mut b) = (cluster.connect(1), cluster.connect(3));
    let token = granted(&a.ask(&["LEASE.GRANT", "job", "A", "PX", "600000"]));
    // Wherever they wait.
    for node in [1, 2, 3] {
        let mut ghost = cluster.connect(node);
        ghost.send(&["LEASE.GRANT", "job", &format!("ghost {node}"), "PX", "600000", "WAIT", "600000"]);
        assert!(ghost.is_silent(Duration::from_millis(100)), "it stands in line");
    }
    assert_eq!(a.ask(&["LEASE.RELEASE", "job", "FENCE", &token]), Reply::Int(1));
    granted(&b.ask(&["LEASE.GRANT", "job", "B", "PX", "1000", "WAIT", "60000"]));
    // Whoever uses an old token waits all the same, and does not bring it.
    a.ask(&["LEASE.USE", "job", &token]);
    granted(&a.ask(&["LEASE.GRANT", "job", "A", "PX", "1000", "WAIT", "60000"]));
    assert!(a.ask(&["LEASE.GRANT", "{job}:1", "A", "PX", "1000"]).error().ends_with("use job as the resource"));
}

#[test]
fn a_lease_that_is_granted_to_clients_of_a_lost_node_is_given_back() {
    let mut cluster = Cluster::start(&suspicious());
    let (mut a, mut b) = (cluster.connect(1), cluster.connect(3));
    let token = granted(&a.ask(&["LEASE.GRANT", "job", "A", "PX", "600000"]));
    // One asks the leader itself, and the other a node that asks it in turn.
    let mut native = polling::Client::connect(cluster.client(1)).expect("the node listens");
    let (number, time) = (600_000_000_000, 600_000_000_000);
    let grant = Command { value: b"native ghost", number, time, ..Command::new(Op::Lease, b"job") };
    native.submit(&grant).expect("it has room");
    native.poll(|_| ());
    let mut resp = cluster.connect(2);
    resp.send(&["LEASE.GRANT", "job", "ghost", "PX", "600000", "WAIT", "600000"]);
    assert!(resp.is_silent(Duration::from_millis(100)), "it stands in line");
    drop(native);
    cluster.node_mut(2).kill();
    assert_eq!(a.ask(&["LEASE.RELEASE", "job", "FENCE", &token]), Reply::Int(1));
    granted(&b.ask(&["LEASE.GRANT", "job", "B", "PX", "1000", "WAIT", "60000"]));
}

#[test]
fn cor_3_a_claim_is_approved_by_two_of_three_and_the_third_is_heard_later() {
    let cluster = Cluster::start(&Shape::three());
    let mut desks = [1, 2, 3].map(|node| cluster.connect(node));
    let claim = ["WAITLIST.SUBMIT", "{claim:7}", "7", "hail", "NEED", "2", "OF", "fin,pol,appr", "PX", "600000"];
    assert_eq!(text(&field(&desks[0].ask(&claim), "state")), "PENDING");
    for (desk, (by, state)) in desks.iter_mut().zip([("fin", "PENDING"), ("pol", "APPROVED"), ("appr", "APPROVED")]) {
        let said = desk.ask(&["WAITLIST.CONFIRM", "{claim:7}", "7", by]);
        assert_eq!(text(&field(&said, "state")), state, "after {by}");
    }
    let all = desks[0].ask(&["WAITLIST.GET", "{claim:7}", "7"]);
    let Reply::Array(said) = field(&all, "said") else { panic!("nobody has said anything") };
    let late: Vec<Reply> = said.iter().map(|said| field(said, "late")).collect();
    assert_eq!(late, [Reply::Int(0), Reply::Int(0), Reply::Int(1)], "what came late is recorded");
    assert_eq!(text(&field(&desks[1].ask(&["WAITLIST.CANCEL", "{claim:7}", "7"]), "state")), "APPROVED", "too late");
    // Another one is withdrawn while somebody waits for it.
    let [first, second, _] = &mut desks;
    first.ask(&["WAITLIST.SUBMIT", "{claim:8}", "8", "hail", "NEED", "2", "PX", "600000"]);
    second.send(&["WAITLIST.AWAIT", "{claim:8}", "8", "PX", "60000"]);
    assert!(second.is_silent(Duration::from_millis(100)), "it waits");
    assert_eq!(text(&field(&first.ask(&["WAITLIST.CANCEL", "{claim:8}", "8"]), "state")), "CANCELLED");
    assert_eq!(text(&field(&second.receive(), "state")), "CANCELLED");
    assert!(first.ask(&["WAITLIST.CANCEL", "{claim:8}", "9"]).error().starts_with("ERR no request 9 under"));
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn smr_2_a_machine_of_a_user_takes_its_steps_once_and_everybody_hears_of_them() {
    let cluster = Cluster::start(&Shape::three());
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
    assert_eq!(resp.ask(&hot), first, "asked again");
    let Reply::Array(message) = listener.receive() else { panic!("no message") };
    assert_eq!(message[1..], [Reply::bulk("sm:m1"), Reply::bulk("running shutdown temperature page")]);
    let Reply::Array(steps) = resp.ask(&["SM.HISTORY", "m1"]) else { panic!("no steps") };
    assert_eq!((steps.len(), field(&steps[0], "at_ns")), (1, Reply::Int(1_700_000_000_000_000_000)));
    assert_eq!(resp.ask(&["SM.STATE", "m1"]), Reply::bulk("shutdown"));
    assert_eq!([resp.ask(&["SM.DELETE", "m1"]), resp.ask(&["SM.DELETE", "m1"])], [Reply::Int(1), Reply::Int(0)]);
    assert_eq!(resp.ask(&["SM.STATE", "m1"]), Reply::Nil);
    assert!(resp.ask(&["SM.DEFINE", "m2", "initial = 7"]).error().starts_with("ERR invalid state machine: TOML"));
    let lost = table.replace("from = \"running\"", "from = \"lost\"");
    assert!(
        resp.ask(&["SM.DEFINE", "m2", &lost])
            .error()
            .starts_with("ERR invalid state machine: nothing leads to state lost")
    );
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn a_transition_without_a_time_gets_that_of_its_first_attempt() {
    let cluster = Cluster::start(&Shape::three());
    let mut resp = cluster.connect(2);
    resp.ask(&["SM.DEFINE", "m", "initial = 'on'\n[[rule]]\nfrom = 'on'\nevent = 'tick'\nto = 'on'"]);
    let id = format!("{}-1", text(&resp.ask(&["REQUEST.SESSION", "m"])));
    let now = || i64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    let (before, first, after) = (now(), resp.ask(&["SM.APPLY", "m", "tick", "ID", &id]), now());
    assert_eq!(cluster.connect(3).ask(&["SM.APPLY", "m", "tick", "ID", &id]), first);
    // This is the command that a node sends before the upgrade.
    assert_eq!(resp.ask(&["SM.APPLY", "m", "tick", "AT", "0", "ID", &id]), first);
    let Reply::Array(steps) = resp.ask(&["SM.HISTORY", "m"]) else { panic!("no steps") };
    let (1, Reply::Int(at_ns)) = (steps.len(), field(&steps[0], "at_ns")) else { panic!("{steps:?}") };
    assert!((before - 60..after + 60).contains(&(at_ns / 1_000_000_000)), "{at_ns}");
    cluster.assert_equal(&[1, 2, 3]);
}
