//! A backlog of the leader's costs no client a lease or a deadline.

use core::time::Duration;

use super::{GROUP, NODES, begin_transaction, increment, is_settled, run_until, start, turn};
use crate::base::ids::EntryId;
use crate::group::output::Token;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::extension::transaction::Transaction;
use crate::machine::leases::lease::{GRANT_SESSION, LeaseVerb};
use crate::machine::pending::{PendingVerb, Said, Terms};
use crate::testing::cluster::{Cluster, End};

const MS: i64 = 1_000_000;
const LIVE: &[u8] = b"{b}live";
const DEAD: &[u8] = b"{b}dead";

/// Submits a few long entries or many short ones. Returns the last one's token.
fn submit_backlog(cluster: &mut Cluster, are_long: bool) -> Token {
    let mut transaction = Transaction::default();
    (0..300).for_each(|_| transaction.push(&increment()));
    let long = transaction.build();
    let (command, count) = if are_long { (long.command(), 12) } else { (increment(), 20_000) };
    (0..count).map(|_| cluster.submit(command)).reduce(|_, last| last).unwrap()
}

/// Lets a millisecond pass, in which each node has one turn.
fn step(cluster: &mut Cluster) {
    cluster.tick(1);
    NODES.into_iter().for_each(|node| _ = turn(cluster, node));
}

fn call(cluster: &mut Cluster, command: Command<'_>) -> Token {
    let token = cluster.submit(command);
    while cluster.end(token).is_none() {
        step(cluster);
    }
    token
}

fn grant(cluster: &mut Cluster, name: &[u8], ttl_ms: i64) -> EntryId {
    let grant = Command { flags: GRANT_SESSION, value: name, number: ttl_ms * MS, ..Command::new(Op::Lease, name) };
    let token = call(cluster, grant);
    let Some(End::Done(id, _)) = cluster.end(token) else { panic!("{:?}", cluster.end(token)) };
    *id
}

fn encoded(command: Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_into(&mut bytes);
    bytes
}

fn renewal(token: EntryId, is_logged: bool) -> Vec<u8> {
    if !is_logged {
        return encoded(Command { value: LIVE, ..Command::new(Op::LeaseRenew, LIVE) });
    }
    let inner = encoded(Command { flags: Flags(LeaseVerb::KeepAlive as u8), ..Command::new(Op::Lease, LIVE) });
    encoded(Carried { fence: Some(token), request: None }.around(&inner))
}

fn assert_renewed(cluster: &Cluster, renewal: Token) {
    let reply = cluster.told(renewal);
    assert!(reply == "1" || reply.starts_with("{token"), "{reply}");
}

/// Submits a pending request, and returns its confirmation.
fn submit_pending(cluster: &mut Cluster, deadline_ms: i64) -> Vec<u8> {
    let (mut terms, mut said) = (Vec::new(), Vec::new());
    Terms { id: b"1", payload: b"", need: 1, keep: 1 << 40, parties: b"", must: b"", matching: b"", fields: b"" }
        .encode(&mut terms);
    Said { id: b"1", by: b"x", refusal: None, fields: b"" }.encode(&mut said);
    let pending = |verb: PendingVerb| Command { flags: Flags(verb as u8), ..Command::new(Op::Pending, b"b") };
    call(cluster, Command { time: deadline_ms * MS, value: &terms, ..pending(PendingVerb::Submit) });
    encoded(Command { value: &said, ..pending(PendingVerb::Confirm) })
}

#[test]
fn a_read_runs_between_two_long_entries() {
    let mut cluster = start(2);
    let last = submit_backlog(&mut cluster, true);
    run_until(&mut cluster, |cluster| cluster.engine(NODES[0]).is_mid_entry(GROUP));
    let read = cluster.get(b"b");
    run_until(&mut cluster, |cluster| cluster.end(read).is_some());
    assert_eq!((cluster.told(read).as_str(), cluster.end(last)), ("300", None));
}

#[test]
fn a_live_holder_keeps_its_lease_behind_a_backlog_and_a_dead_one_loses_it() {
    for (are_long, is_logged) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut cluster = start(2);
        let renewal = renewal(grant(&mut cluster, LIVE, 200), is_logged);
        grant(&mut cluster, DEAD, 200);
        let last = submit_backlog(&mut cluster, are_long);
        let (mut renewals_left, lease_end) = (10, cluster.now().saturating_add(Duration::from_millis(200)));
        while renewals_left > 0 {
            (0..30).for_each(|_| step(&mut cluster));
            let token = call(&mut cluster, Command::decode(&renewal).unwrap());
            assert_renewed(&cluster, token);
            assert!(cluster.end(last).is_none() || cluster.now() > lease_end, "the backlog is too short");
            renewals_left -= usize::from(cluster.end(last).is_some());
        }
        let dead = call(&mut cluster, Command::new(Op::LeaseInfo, DEAD));
        assert_eq!(cluster.told(dead), "nil");
        run_until(&mut cluster, is_settled);
        cluster.check();
    }
}

#[test]
fn a_request_that_is_held_up_counts_by_its_arrival() {
    for (waited_ms, is_in_time) in [(15, true), (25, false)] {
        let mut cluster = start(2);
        let renewal = renewal(grant(&mut cluster, LIVE, 22), true);
        let confirmation = submit_pending(&mut cluster, 20);
        begin_transaction(&mut cluster);
        (0..waited_ms).for_each(|_| step(&mut cluster));
        assert!(cluster.engine(NODES[0]).is_mid_entry(GROUP));
        let [confirmed, renewed] = [confirmation, renewal].map(|it| cluster.submit(Command::decode(&it).unwrap()));
        while cluster.end(renewed).is_none() {
            step(&mut cluster);
        }
        let state = if is_in_time { "{state: APPROVED" } else { "{state: EXPIRED" };
        assert!(cluster.told(confirmed).starts_with(state), "{}", cluster.told(confirmed));
        if is_in_time {
            assert_renewed(&cluster, renewed);
        }
    }
}
