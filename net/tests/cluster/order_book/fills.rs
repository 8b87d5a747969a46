//! The book's stream, clock and callers, beside the other features.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::sys::signal::Signal;

use super::{ALL, fills_in, numbers, send, start_exchange, stored_fills};
use crate::browsers::source::Source;
use crate::daemons::{Cluster, Shape, until};
use crate::leases::{field, granted};
use crate::operator::{retry_cli, wait_for_reply};
use crate::redis_tools::items;
use crate::resp::{Reply, Resp};
use crate::sink::with_sink;
use crate::stopping::{ask, start};

fn call(client: &mut Resp, input: &str) -> Reply {
    client.ask(&["MACHINE.CALL", "{ACME}", "book", input])
}

#[track_caller]
fn assert_reply(client: &mut Resp, input: &str, end: &str) {
    let reply = call(client, input).text();
    assert!(reply.ends_with(end), "{input}: {reply}");
}

fn position(cluster: &Cluster, account: u32) -> String {
    send(cluster, 1, "MACHINE.QUERY", "{ACME}", &format!("POSITION {account}")).text()
}

#[test]
fn an_order_that_expires_while_all_nodes_are_down_does_not_trade() {
    let mut cluster = start_exchange(&Shape::three().core(&ALL).set_text("node", "durability", "sync"));
    let client = &mut cluster.connect(1);
    assert_reply(client, "SELL 1 101 5 3600000", "ACCEPTED");
    assert_reply(client, "BUY 2 101 2", "ACCEPTED 1:101:2");
    let placed = Duration::from_nanos(numbers(&call(client, "SELL 1 100 5 2000").text())[1].cast_unsigned());
    ALL.iter().for_each(|node| cluster.node(*node).signal(Signal::SIGKILL));
    cluster.kill_together(&ALL);
    let expired = UNIX_EPOCH + placed + Duration::from_millis(2100);
    until("the order has expired", || (SystemTime::now() > expired).then_some(()));
    start(&mut cluster, &ALL);

    let reply = until("the book is active", || {
        Some(send(&cluster, 2, "MACHINE.CALL", "{ACME}", "BUY 2 101 1")).filter(|it| !it.is_error("NOMACHINE"))
    });
    assert!(reply.text().ends_with("ACCEPTED 1:101:1"), "{reply:?}");
    assert_eq!(stored_fills(&cluster, 3), ["2:1:101:2", "4:1:101:1"]);
}

#[test]
fn a_consumer_group_the_feed_and_a_browser_get_fills() {
    let cluster = start_exchange(&Shape::three().set("http", "anonymous", true).set(
        "http",
        "origins",
        "['https://exchange.example']",
    ));
    assert_eq!(ask(&cluster, 2, "XGROUP CREATE {ACME}:fills clearing 0 MKSTREAM"), Reply::ok());
    let cursor = field(&ask(&cluster, 2, "FEED.READ $"), "next").text();
    let mut browser = Source::open(&cluster.http(2), "prefix=%7BACME%7D");
    browser.until_live();
    let (trader, mut worker) = (&mut cluster.connect(1), cluster.connect(2));
    worker.send(&["XREADGROUP", "GROUP", "clearing", "a", "BLOCK", "0", "STREAMS", "{ACME}:fills", ">"]);
    assert_reply(trader, "SELL 1 101 5", "ACCEPTED");
    assert_reply(trader, "BUY 2 102 3", "ACCEPTED 1:101:3");

    assert_eq!(fills_in(&items(&items(&worker.receive())[0])[1]), ["2:1:101:3"]);
    assert_eq!(worker.ask_line("XACK {ACME}:fills clearing 1-0"), Reply::Int(1));
    let names = ["key", "entry", "field", "value"];
    let expected = [("buy", "2"), ("sell", "1"), ("price", "101"), ("quantity", "3")]
        .map(|(name, value)| ["{ACME}:fills", "1-0", name, value].map(String::from));
    let events = field(&ask(&cluster, 2, &format!("FEED.READ {cursor}")), "events");
    let added = items(&events).iter().filter(|event| field(event, "event").text() == "xadd");
    assert_eq!(added.map(|event| names.map(|name| field(event, name).text())).collect::<Vec<_>>(), expected);
    let added = std::iter::repeat_with(|| browser.next()).filter(|event| event["event"] == "xadd").take(4);
    assert_eq!(
        added.map(|event| names.map(|name| event[name].as_str().unwrap().to_owned())).collect::<Vec<_>>(),
        expected
    );
}

#[test]
fn an_order_has_no_effect_while_the_key_of_the_stream_has_another_type() {
    let cluster = start_exchange(&Shape::one());
    let client = &mut cluster.connect(1);
    assert_reply(client, "SELL 1 101 5", "ACCEPTED");
    assert_eq!(client.ask_line("SET {ACME}:fills text"), Reply::ok());
    assert!(call(client, "BUY 2 101 3").is_error("WRONGTYPE"));
    assert_eq!(position(&cluster, 2), "0");
    assert_eq!(client.ask_line("GETDEL {ACME}:fills"), Reply::bulk("text"));
    assert_reply(client, "BUY 2 101 3", "ACCEPTED 1:101:3");
    assert_eq!(stored_fills(&cluster, 1), ["2:1:101:3"]);

    // Without a hash tag, a book has no stream.
    for key in ["ACME", "{}ACME", "}{"] {
        send(&cluster, 1, "MACHINE.CALL", key, "SELL 1 101 5");
        assert!(send(&cluster, 1, "MACHINE.CALL", key, "BUY 2 101 3").text().ends_with("1:101:3"));
    }
    assert_eq!(client.ask_line("DBSIZE"), Reply::Int(1));
}

#[test]
fn a_node_that_fills_up_refuses_orders_and_has_the_fills_of_all_others() {
    let cluster = start_exchange(&Shape::one().set_text("node", "memory_max", "2 MiB"));
    let (client, value) = (&mut cluster.connect(1), "x".repeat(5_000));
    (1..=10).for_each(|account| assert_reply(client, &format!("SELL {account} 100 1000"), "ACCEPTED"));
    assert!((0..1000).any(|number| client.ask(&["SET", &format!("k{number}"), &value]).is_error("OOM")));
    assert_eq!(client.ask_line("DEL k0 k1"), Reply::Int(2));

    let orders: Vec<String> = (100..1100).map(|account| format!("BUY {account} 100 1")).collect();
    let replies = client.pipeline(orders.iter().map(|order| vec!["MACHINE.CALL", "{ACME}", "book", order.as_str()]));
    let accepted = replies.iter().filter(|reply| !reply.is_error("OOM"));
    let fills: Vec<String> = accepted.map(|reply| format!("{}:1:100:1", numbers(&reply.text())[0])).collect();
    assert!((1..1000).contains(&fills.len()), "{} orders were accepted", fills.len());
    assert_eq!(stored_fills(&cluster, 1), fills);
    assert_eq!(position(&cluster, 1), format!("-{}", fills.len()));

    assert_reply(client, "CANCEL 1 1", "CANCELLED");
    (2..50).for_each(|number| _ = client.ask(&["DEL", &format!("k{number}")]));
    assert_reply(client, "BUY 0 100 1", "ACCEPTED 2:100:1");
    assert_eq!(stored_fills(&cluster, 1).len(), fills.len() + 1);
}

#[test]
fn fills_and_a_database_sink_do_not_hold_each_other_up() {
    for mode in ["behind", "sync"] {
        let cluster = start_exchange(&with_sink(Shape::one(), "redb").set_text("sink", "mode", mode));
        let client = &mut cluster.connect(1);
        wait_for_reply(client, "SET {ACME}:state open ACK SINK", &Reply::ok());
        assert_reply(client, "SELL 1 101 5", "ACCEPTED");
        assert_reply(client, "BUY 2 101 3", "ACCEPTED 1:101:3");
        assert_eq!(stored_fills(&cluster, 1), ["2:1:101:3"]);
        assert_eq!(client.ask_line("SET {ACME}:state closed ACK SINK"), Reply::ok());
    }
}

#[test]
fn only_its_owner_trades_for_an_account() {
    let cluster = start_exchange(&Shape::three());
    ask(&cluster, 2, "DBSIZE");
    let [mut alice, mut bob] = ["alice", "bob"].map(|user| {
        assert_eq!(ask(&cluster, 1, &format!("ACL SETUSER {user} on >secret ~* +@all")), Reply::ok());
        let mut client = cluster.connect(2);
        wait_for_reply(&mut client, &format!("AUTH {user} secret"), &Reply::ok());
        client
    });
    assert_reply(&mut alice, "OPEN 7", "OPENED");
    assert_reply(&mut alice, "SELL 7 101 5", "ACCEPTED");
    for input in ["OPEN 7", "BUY 7 101 1", "CANCEL 7 2", "WATCH 7"] {
        assert_reply(&mut bob, input, "REJECTED owner");
        assert_reply(&mut cluster.connect(1), input, "REJECTED owner");
    }
    assert_reply(&mut alice, "CANCEL 7 2", "CANCELLED");
}

#[test]
fn the_end_of_a_session_cancels_its_orders_even_after_a_failover() {
    const GRANT: &str = "LEASE.GRANT {ACME}:session:7 gateway PX 120000 SESSION";
    let mut cluster = start_exchange(&Shape::leader_and_followers().core(&ALL).patient());
    ask(&cluster, 2, "DBSIZE");
    let client = &mut cluster.connect(2);
    assert_reply(client, "WATCH 7", "REJECTED lease");
    let token = granted(&client.ask_line(GRANT));
    assert_reply(client, "WATCH 7", "WATCHING");
    for order in ["SELL 7 100 5", "SELL 7 101 5 3600000", "SELL 8 102 5"] {
        assert_reply(client, order, "ACCEPTED");
    }
    retry_cli(&cluster, 2, "safe-to-stop 1");
    cluster.node_mut(1).kill();
    ask(&cluster, 2, "DBSIZE");
    assert_reply(client, "BUY 9 102 1", "ACCEPTED 3:100:1");

    // The last renewal of a gateway that then falls silent. No input prompts the book.
    let renewed = client.ask(&["LEASE.KEEPALIVE", "{ACME}:session:7", "PX", "1000", "FENCE", &token]);
    assert!(!matches!(renewed, Reply::Error(_)), "{renewed:?}");
    until("its orders are gone", || {
        (field(&ask(&cluster, 2, "MACHINE.INFO {ACME}"), "timers") == Reply::Int(0)).then_some(())
    });
    assert_reply(client, "BUY 9 102 1", "ACCEPTED 5:102:1");
    assert_reply(client, "SELL 7 100 5", "REJECTED disconnected");
    granted(&client.ask_line(GRANT));
    assert_reply(client, "WATCH 7", "WATCHING");
    assert_reply(client, "SELL 7 100 5", "ACCEPTED");
}

#[test]
fn a_book_survives_the_timer_of_an_order_that_a_load_has_removed() {
    // No page of a map, and then the rest.
    const EMPTY_AFTER_ONE_INPUT: &[u8] = b"\x09\0\0\0\xff\x01\0\0\0\0\0\0\0";
    let cluster = start_exchange(&Shape::one());
    let client = &mut cluster.connect(1);
    assert_reply(client, "SELL 1 101 5 500", "ACCEPTED");
    assert_eq!(client.ask_line("MACHINE.FREEZE {ACME}"), Reply::Int(1));
    client.send_bytes(
        &[b"*3\r\n$12\r\nMACHINE.LOAD\r\n$6\r\n{ACME}\r\n$13\r\n", EMPTY_AFTER_ONE_INPUT, b"\r\n"].concat(),
    );
    assert_eq!(client.receive(), Reply::ok());
    assert_eq!(client.ask_line("MACHINE.RESUME {ACME}"), Reply::Int(1));
    until("the timer has fired", || {
        (field(&client.ask_line("MACHINE.INFO {ACME}"), "timers") == Reply::Int(0)).then_some(())
    });
    assert_reply(client, "BUY 2 101 1", "ACCEPTED");
}
