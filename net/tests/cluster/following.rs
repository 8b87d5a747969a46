//! Native clients and handles follow a stream.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::time::Duration;

use quorate::client::blocking::Client;
use quorate::client::follow::{FollowError, StreamCursor, StreamId};
use quorate::client::{ClientOptions, Security};
use quorate::machine::Machines;
use quorate::node::Node;
use quorate_engine::slots::slot_of;

use crate::coherence::leader_of;
use crate::daemons::{Cluster, DEADLINE, Shape, until};
use crate::embedded_machines::start_three;
use crate::order_book::start_exchange;
use crate::resp::{Reply, Resp};
use crate::stopping::ask;
use crate::transactions::run;

/// Adds the entry `number-0` to the stream `s`, exactly once.
fn add(cluster: &Cluster, node: u16, number: u64) {
    until("the entry is added", || {
        let reply = ask(cluster, node, &format!("XADD s {number}-0 n {number}"));
        (reply == Reply::bulk(format!("{number}-0")) || reply.is_error("ERR")).then_some(())
    });
}

fn after(number: u64) -> StreamCursor {
    StreamCursor::new(b"s", StreamId(number, 0))
}

/// Returns the numbers of the entries and the sizes of the gaps, up to the end of the stream.
fn drain(client: &mut Client, cursor: &mut StreamCursor) -> Vec<Result<u64, Option<u64>>> {
    let next = || match client.follow(cursor, Duration::from_millis(10)) {
        Err(FollowError::Gap { count }) => Some(Err(count)),
        result => result.unwrap().map(|entry| Ok(entry.id.0)),
    };
    std::iter::from_fn(next).collect()
}

fn assert_fails(client: &mut Client, mut cursor: StreamCursor, start: &str) {
    let text = client.follow(&mut cursor, DEADLINE).unwrap_err().to_string();
    assert!(text.starts_with(start), "{text}");
}

#[test]
fn removed_entries_are_reported_unless_they_were_read() {
    let cluster = Cluster::start(&Shape::one());
    let (client, mut cursor) = (&mut Client::connect(cluster.client(1)).unwrap(), after(0));
    assert!(drain(client, &mut cursor).is_empty());
    (1..=5).for_each(|number| add(&cluster, 1, number));
    ask(&cluster, 1, "XTRIM s MAXLEN 2");
    assert_eq!(drain(client, &mut cursor), [Err(Some(3)), Ok(4), Ok(5)]);
    assert_eq!(drain(client, &mut after(2)), [Err(Some(1)), Ok(4), Ok(5)]);
    assert_eq!(drain(client, &mut after(3)), [Ok(4), Ok(5)]);

    // From here on, ids do not show what is missing.
    ask(&cluster, 1, "XADD s MAXLEN 1 10-0 n 10");
    assert_eq!(drain(client, &mut cursor), [Ok(10)]);
    assert_eq!(drain(client, &mut after(5)), [Err(None), Ok(10)]);
    (20..=21).for_each(|number| add(&cluster, 1, number));
    assert_eq!(drain(client, &mut after(10)), [Ok(20), Ok(21)]);
    ask(&cluster, 1, "XDEL s 20-0");
    assert_eq!(drain(client, &mut cursor), [Err(Some(1)), Ok(21)]);
    ask(&cluster, 1, "XADD s MAXLEN 0 30-0 n 30");
    assert_eq!(drain(client, &mut cursor), [Err(Some(1))]);

    assert_fails(client, after(31), "ERR the stream");
    ask(&cluster, 1, "DEL s");
    add(&cluster, 1, 40);
    assert_fails(client, cursor, "ERR the stream");
    ask(&cluster, 1, "SET s text");
    assert_fails(client, after(0), "WRONGTYPE");
}

#[test]
fn a_new_stream_that_has_passed_the_cursor_is_not_taken_for_the_old_one() {
    let cluster = Cluster::start(&Shape::one());
    let (client, mut cursor) = (&mut Client::connect(cluster.client(1)).unwrap(), after(0));
    ask(&cluster, 1, "XADD s 1-0 n old");
    assert_eq!(drain(client, &mut cursor), [Ok(1)]);
    ask(&cluster, 1, "DEL s");
    (1..=2).for_each(|number| add(&cluster, 1, number));
    assert_fails(client, cursor, "ERR the stream");
}

#[test]
fn a_new_stream_is_told_from_the_old_one_whatever_its_ids_and_entries() {
    let cluster = Cluster::start(&Shape::one());
    let client = &mut Client::connect(cluster.client(1)).unwrap();
    for lines in [
        // The ids start anew, and the reader's last entry is there again.
        "DEL s; XADD s 1-0 n other; XADD s 2-0 n 2; XADD s 3-0 n 3",
        // They continue, and as many entries are trimmed as the reader has counted.
        "DEL s; XADD s 4-0 n 4; XADD s 5-0 n 5; XADD s MAXLEN 1 6-0 n 6",
        "DEL s; XGROUP CREATE s g $ MKSTREAM; XSETID s 3-0; XADD s 4-0 n 4; XADD s 5-0 n 5; XTRIM s MAXLEN 0",
        "XADD {s}new 1-0 n 1; XADD {s}new 2-0 n 2; RENAME {s}new s",
        "MULTI; DEL s; XADD s 1-0 n 1; XADD s 2-0 n 2; EXEC",
        "DEL s; EVAL return{redis.call('xadd','s','1','n','1'),redis.call('xadd','s','2','n','2')} 1 s",
    ] {
        let (resp, mut cursor) = (&mut cluster.connect(1), after(0));
        run(resp, "DEL s; XADD s 1-0 n 1; XADD s 2-0 n 2");
        assert_eq!(drain(client, &mut cursor), [Ok(1), Ok(2)]);
        // It is the same stream after it has been away.
        run(resp, "RENAME s {s}away; RENAME {s}away s");
        assert_eq!(drain(client, &mut cursor), []);
        assert!(!run(resp, &format!("XADD s 3-0 n unread; {lines}")).contains("-ERR"), "{lines}");
        let result = client.follow(&mut cursor, Duration::ZERO);
        assert!(format!("{result:?}").contains("deleted or replaced"), "{lines}: {result:?}");
    }
}

#[test]
fn an_id_that_the_stream_has_never_held_is_no_gap_until_later_entries_are_removed() {
    let cluster = Cluster::start(&Shape::one());
    let client = &mut Client::connect(cluster.client(1)).unwrap();
    [5, 7].into_iter().for_each(|number| add(&cluster, 1, number));
    assert_eq!(drain(client, &mut after(2)), [Ok(5), Ok(7)]);
    assert_eq!(drain(client, &mut after(6)), [Ok(7)]);
    add(&cluster, 1, 9);
    ask(&cluster, 1, "XTRIM s MAXLEN 2");
    assert_eq!(drain(client, &mut after(8)), [Ok(9)]);
    assert_eq!(drain(client, &mut after(2)), [Err(None), Ok(7), Ok(9)]);
    ask(&cluster, 1, "XDEL s 9-0");
    assert_eq!(drain(client, &mut after(8)), [Err(None)]);
}

#[test]
fn the_stream_of_a_new_instance_is_not_taken_for_that_of_the_deleted_one() {
    let cluster = start_exchange(&Shape::one());
    let (client, resp) = (&mut Client::connect(cluster.client(1)).unwrap(), &mut cluster.connect(1));
    let mut cursor = StreamCursor::new(b"{ACME}:fills", StreamId::ZERO);
    let trade = |resp: &mut Resp| {
        for order in ["SELL 1 100 1", "BUY 2 100 1"] {
            assert!(resp.ask(&["MACHINE.CALL", "{ACME}", "book", order]).text().contains("ACCEPTED"));
        }
    };
    trade(resp);
    assert_eq!(drain(client, &mut cursor), [Ok(1)]);
    assert_eq!(run(resp, "MACHINE.DEL {ACME}; DEL {ACME}:fills"), "1 1");
    (0..2).for_each(|_| trade(resp));
    assert_eq!(run(resp, "XTRIM {ACME}:fills MAXLEN 1"), "1");
    assert_fails(client, cursor, "ERR the stream");
}

#[test]
fn a_client_follows_through_a_split() {
    let cluster = Cluster::start(&Shape::three().core(&[1, 2, 3]).partitions(4));
    let group = || {
        let find =
            || cluster.status(1).groups.into_iter().find(|it| (it.slots[0]..=it.slots[1]).contains(&slot_of(b"s").0));
        until("the key has a group", find).group
    };
    let mut client = Client::connect(ClientOptions { request_timeout: DEADLINE, ..cluster.client(2) }).unwrap();
    let (source, mut cursor) = (group(), after(0));
    add(&cluster, 1, 1);
    assert_eq!(drain(&mut client, &mut cursor), [Ok(1)]);
    let reader = std::thread::spawn(move || {
        for number in 2..=20 {
            assert_eq!(client.follow(&mut cursor, DEADLINE).unwrap().unwrap().id, StreamId(number, 0));
        }
    });
    (2..=10).for_each(|number| add(&cluster, 1, number));
    until("the partition is split", || {
        ask(&cluster, 1, &format!("PARTITION SPLIT {source}"));
        (group() != source).then_some(())
    });
    (11..=20).for_each(|number| add(&cluster, 1, number));
    reader.join().unwrap();
}

#[test]
fn the_events_in_a_deleted_stream_of_a_machine_count_as_trimmed() {
    let cluster = start_exchange(&Shape::one());
    let trade = || {
        for order in ["SELL 1 100 1", "BUY 2 100 1"] {
            assert!(cluster.connect(1).ask(&["MACHINE.CALL", "{ACME}", "book", order]).text().contains("ACCEPTED"));
        }
    };
    let fills_after = |number| StreamCursor::new(b"{ACME}:fills", StreamId(number, 0));
    let (client, mut cursor) = (&mut Client::connect(cluster.client(1)).unwrap(), fills_after(0));
    trade();
    assert_eq!(drain(client, &mut cursor), [Ok(1)]);
    trade();
    assert_eq!(ask(&cluster, 1, "DEL {ACME}:fills"), Reply::Int(1));
    trade();
    assert_eq!(drain(client, &mut cursor), [Err(Some(1)), Ok(3)]);
    assert_eq!(drain(client, &mut fills_after(1)), [Err(Some(1)), Ok(3)]);
    trade();
    ask(&cluster, 1, "XTRIM {ACME}:fills MAXLEN 1");
    assert_eq!(drain(client, &mut fills_after(3)), [Ok(4)]);
}

#[test]
fn a_backlog_arrives_whole_and_needs_the_permissions_of_xread() {
    let cluster = Cluster::start(&Shape::one());
    let (ids, large) = ((1..=1200).map(|number| format!("{number}-0")).collect::<Vec<_>>(), "x".repeat(100_000));
    let value = |id: &str| if id == "700-0" { large.as_str() } else { "x" };
    cluster.connect(1).pipeline(ids.iter().map(|id| vec!["XADD", "s", id.as_str(), "n", value(id)]));
    let [mut reader, mut other] = [("reader", "+xread"), ("other", "+get")].map(|(user, rule)| {
        assert_eq!(ask(&cluster, 1, &format!("ACL SETUSER {user} on >secret ~s {rule}")), Reply::ok());
        until("the user exists", || (ask(&cluster, 1, &format!("AUTH {user} secret")) == Reply::ok()).then_some(()));
        let options = ClientOptions { password: "secret".into(), ..cluster.client(1) };
        Client::connect_with(options, &Security::default().with_user(user)).unwrap()
    });
    assert_eq!(drain(&mut reader, &mut after(0)), (1..=1200).map(Ok).collect::<Vec<_>>());
    assert_fails(&mut reader, StreamCursor::new(b"private", StreamId::ZERO), "NOPERM");
    assert_fails(&mut other, after(0), "NOPERM");
}

#[tokio::test]
async fn a_follower_survives_cancellation_and_a_frozen_or_killed_leader() {
    for is_killed in [false, true] {
        let mut cluster = Cluster::start(&Shape::three().core(&[1, 2, 3]).suspicion("1 s"));
        let leader = leader_of(&cluster, "s");
        let other = leader % 3 + 1;
        // No timeout comes to its help, and one leaked read would fill its window.
        let (addresses, request_timeout) = (vec![cluster.native(leader), cluster.native(other)], DEADLINE * 10);
        let options = ClientOptions { addresses, request_timeout, window: 2, ..cluster.client(leader) };
        let client = quorate::client::tokio::Client::connect(options).await.unwrap();
        let mut follower = client.follow(after(0));
        for number in 1..=4 {
            for _ in 0..30 {
                assert!(futures_util::poll!(Box::pin(follower.recv())).is_pending());
                assert_eq!(client.get(b"{s}other").await, Ok(None));
            }
            match number {
                3 if is_killed => cluster.node_mut(leader).kill(),
                3 => cluster.node(leader).pause(),
                _ => {}
            }
            add(&cluster, other, number);
            let entry = tokio::time::timeout(DEADLINE, follower.recv()).await.unwrap().unwrap();
            assert_eq!(entry.field("n"), Some(number.to_string().as_bytes()));
            assert_eq!(follower.position(), StreamId(number, 0));
        }
    }
}

#[test]
fn a_handle_follows_while_the_leader_stops() {
    let (cluster, mut nodes) = start_three(&Machines::default());
    let leader = leader_of(&cluster, "s");
    let handle = nodes[usize::from(leader % 3)].handle();
    let reader = std::thread::spawn(move || {
        let mut cursor = after(0);
        for number in 1..=20 {
            assert_eq!(handle.follow(&mut cursor, DEADLINE).unwrap().unwrap().id, StreamId(number, 0));
        }
        (handle, cursor)
    });
    (1..=10).for_each(|number| add(&cluster, leader, number));
    nodes.remove(usize::from(leader - 1)).stop();
    (11..=20).for_each(|number| add(&cluster, leader % 3 + 1, number));
    let (handle, mut cursor) = reader.join().unwrap();
    assert_eq!(handle.follow(&mut cursor, Duration::ZERO), Ok(None));
    nodes.into_iter().for_each(Node::stop);
    assert!(handle.follow(&mut cursor, DEADLINE).is_err());
}
