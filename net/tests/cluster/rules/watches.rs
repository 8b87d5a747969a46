//! `WATCH` of names that hold something other than a key.

use super::{DEFINITION, assert_refused, send};
use crate::daemons::{Cluster, Shape, until};
use crate::order_book::start_exchange;
use crate::resp::Resp;
use crate::transactions::{check, run};

fn define(client: &mut Resp, name: &str) {
    send(client, &format!("SM.DEFINE {name} {DEFINITION}"));
}

#[test]
fn a_bet_is_refused_once_its_market_has_moved() {
    let cluster = Cluster::start(&Shape::three().standalone());
    for address in [cluster.resp(2), cluster.standalone(3)] {
        let [bettor, trader] = &mut [0; 2].map(|_| Resp::connect(&address));
        ["{m}:1", "{m}:2", "{m}:3", "{m}:4"].iter().for_each(|name| define(trader, name));
        check(bettor, &[("WATCH {m}:1; SM.STATE {m}:1", "OK a")]);
        send(trader, "SM.APPLY {m}:1 go");
        check(bettor, &[("MULTI; INCR {m}:bets; EXEC", "OK nil")]);

        // Neither an event without a transition nor another machine aborts it.
        check(bettor, &[("WATCH {m}:1", "OK")]);
        send(trader, "SM.APPLY {m}:1 go; SM.APPLY {m}:2 go");
        check(bettor, &[("MULTI; INCR {m}:bets; EXEC", "OK [1]")]);

        // The transition is still in flight at `EXEC`, and the second name is also that of a key.
        for name in ["{m}:3", "{m}:4"] {
            let replies =
                run(bettor, &format!("SET {{m}}:4 v; WATCH {name}; SM.APPLY {name} go; MULTI; INCR {{m}}:bets; EXEC"));
            assert!(replies.ends_with("OK nil"), "{name}: {replies}");
        }
    }
}

#[test]
fn a_timer_or_a_deadline_ends_a_watch() {
    let cluster = start_exchange(&Shape::one());
    let [watcher, other] = &mut [1, 1].map(|node| cluster.connect(node));
    for (name, write, read, after) in [
        ("w", &["WAITLIST.SUBMIT", "w", "r", "p", "NEED", "1", "PX", "300"][..], "WAITLIST.GET w r", "EXPIRED"),
        ("l", &["LEASE.GRANT", "l", "ann", "PX", "300"], "LEASE.TTL l", "nil"),
        ("{b}", &["MACHINE.CALL", "{b}", "book", "BUY 1 100 1 300"], "MACHINE.INFO {b}", "timers 0"),
    ] {
        until("the watch begins before the deadline", || {
            send(watcher, "UNWATCH");
            other.ask(write);
            send(watcher, &format!("WATCH {name}"));
            (!run(other, read).contains(after)).then_some(())
        });
        until("the deadline passes", || run(other, read).contains(after).then_some(()));
        assert_eq!(run(watcher, "MULTI; EXEC"), "OK nil", "{name}");
    }
}

#[test]
fn a_versioned_key_is_refused_or_aborts_the_transaction() {
    let cluster = Cluster::start(&Shape::three());
    let [watcher, writer] = &mut [1, 2].map(|node| cluster.connect(node));
    check(watcher, &[("WATCH v", "OK")]);
    send(writer, "VV.PUT v 1 W COMMIT");
    check(watcher, &[("MULTI; INCR {v}n; EXEC", "OK nil")]);
    assert_refused(watcher, "WATCH {v}n v", "ERR", "versioned key");
    check(watcher, &[("MULTI; INCR {v}n; EXEC", "OK -EXECABORT")]);
}
