//! The delay buffer under failovers, snapshots, full memory and everything else that guards a key.

use std::time::Duration;

use quorate_engine::GroupState;
use quorate_engine::changes::{ChangeId, Wanted};
use quorate_engine::config::Config;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::events::reply::{EventState, Page, WriteResult};
use quorate_engine::machine::events::{self, Heartbeat, List, NewEvent};

use super::{BILL, HOUR, STREAM, Shop, event, sequenced};
use crate::support::{A, B, C, Calls, G, config, get, increment, set};

/// Adds events in descending time order, each with an `INCR`.
fn hold(shop: &mut Shop, count: u64) {
    for ts in (1..=count).rev() {
        shop.submit(NewEvent::new(b"").at(ts).source(b"a", None).write(increment(BILL)).build(STREAM));
        if ts % 500 == 1 {
            shop.0.settle();
        }
    }
}

fn assert_released_once(shop: &mut Shop, count: u64) {
    let (mut cursor, mut next) = ("0".to_owned(), 1_u64);
    while let page = shop.page(List::Applied, &cursor)
        && !page.events.is_empty()
    {
        for event in page.events {
            assert_eq!((event.ts, event.result), (Some(next), Some(WriteResult::Int(next.cast_signed()))));
            next += 1;
        }
        cursor = page.next;
    }
    assert_eq!((next - 1, shop.0.call(get(BILL))), (count, count.to_string()));
    assert_eq!(shop.counts(), [count, count, 0, 0, 0]);
}

/// The leader dies with everything held, with positions assigned, and with releases uncommitted or half done.
#[test]
fn a_new_leader_releases_each_event_once_and_in_order() {
    for (count, rounds) in [(10_000, 0), (600, 1), (600, 2), (600, 3)] {
        let mut shop = Shop::start_with(Config::default(), "a", |options| (options.lag, options.idle) = (HOUR, HOUR));
        hold(&mut shop, count);
        let flush = Heartbeat::at(count + 1).source(b"a", None);
        shop.submit(flush.build(STREAM));
        for _ in 0..rounds {
            shop.0.exchange(A, B);
        }
        shop.0.crash(A);
        shop.0.take_over(G, B);
        shop.0.run_for(250);
        shop.code(flush.build(STREAM));
        shop.0.run_for(200);
        assert_released_once(&mut shop, count);
        assert_eq!(shop.0.status(B, G).digest, shop.0.status(C, G).digest);
    }
}

#[test]
fn a_source_has_time_to_find_a_new_leader() {
    let mut shop = Shop::start("ab", |options| options.idle = Some(Duration::from_secs(1)));
    shop.add(&sequenced(20, "second", 1));
    shop.0.run_for(950);
    shop.0.crash(A);
    shop.0.take_over(G, B);
    shop.0.run_for(140);
    assert_eq!(shop.add(&event(10, "first").source(b"b", None)), "ACCEPTED");
}

#[test]
fn releases_during_a_snapshot_leave_equal_replicas() {
    let config = Config {
        chunk_bytes: 1 << 10,
        chunks_in_flight: 1,
        log_bytes: 64 << 12,
        segment_bytes: 1 << 12,
        value_bytes_max: 1000,
        key_bytes_max: 100,
        ..Config::default()
    };
    let mut shop = Shop::start_with(config, "a", |options| (options.lag, options.idle) = (HOUR, HOUR));
    shop.0.crash(C);
    shop.0.call(set(BILL, b"0"));
    hold(&mut shop, 100);
    // The slot's other keys are sent before the one that the events write.
    for number in 0..400 {
        shop.0.call(set(format!("{{shop}}:a{}", number % 200).as_bytes(), &[b'v'; 900]));
    }
    shop.0.restart(C);
    let mut ts = 0;
    for _ in 0..2000 {
        shop.0.tick(1);
        [A, B, C].into_iter().for_each(|node| shop.0.end_turn(node));
        [(A, B), (B, A), (A, C), (C, A)].into_iter().for_each(|(from, to)| shop.0.deliver_at_once(from, to));
        if shop.0.status(C, G).state == GroupState::Installing && ts <= 100 {
            ts += 1;
            shop.submit(Heartbeat::at(ts).source(b"a", None).build(STREAM));
        }
    }
    assert_eq!(ts, 101, "the snapshot ended early");
    assert_released_once(&mut shop, 100);
    assert_eq!(shop.0.status(C, G).digest, shop.0.status(A, G).digest);
}

#[test]
fn a_full_buffer_applies_backpressure_but_accepts_what_drains_it() {
    for pause_ms in [99, 101] {
        let mut shop = Shop::start("a", |options| (options.memory, options.idle) = (Some(1 << 16), HOUR));
        let numbered = |sequence| NewEvent::new(b"").at(sequence).source(b"a", Some(sequence));
        let refused = (2..1000).find(|sequence| shop.add(&numbered(*sequence)) == "OVERLOAD").unwrap();
        assert!(shop.0.engine(A).used_bytes() < 1 << 15);
        assert_eq!(shop.counts(), [refused - 2, 0, 0, 0, refused - 2]);
        shop.0.run_for(pause_ms);
        let is_in_time = pause_ms < 100;
        assert_eq!(shop.add(&numbered(1)), if is_in_time { "ACCEPTED" } else { "TOOLATE" });
        assert_eq!(shop.add(&numbered(refused)), "ACCEPTED", "OVERLOAD has not consumed the sequence number");
        assert_eq!(shop.counts(), [refused, refused - 2 + u64::from(is_in_time), 0, u64::from(!is_in_time), 1]);
    }
}

#[test]
fn heartbeats_after_a_refused_event_do_not_stall_a_full_buffer() {
    // The sizes leave room for the heartbeat's record in some rounds and none in others.
    for len in (0..200).step_by(20) {
        let mut shop = Shop::start("a", |options| options.memory = Some(8192));
        let payload = vec![0; len];
        let numbered = |sequence| NewEvent::new(&payload).at(7).source(b"a", Some(sequence));
        let refused = (1..1000).find(|sequence| shop.add(&numbered(*sequence)) == "OVERLOAD").unwrap();
        for _ in 0..100 {
            shop.code(Heartbeat::at(8).source(b"a", Some(refused)).build(STREAM));
            shop.0.run_for(30);
        }
        assert_eq!(shop.counts(), [refused - 1, refused - 1, 0, 0, 0], "with payloads of {len} bytes");
    }
}

#[test]
fn evicted_history_is_reported_and_never_mistaken() {
    let mut shop = Shop::start("a", |options| (options.memory, options.idle) = (Some(8192), HOUR));
    shop.add(&sequenced(1, "first", 1));
    shop.heartbeat(b"a", 2);
    let cursor = shop.page(List::Applied, "0").next;
    assert!(!shop.page(List::Applied, &cursor).is_reset);
    assert!(shop.page(List::Side, &cursor).is_reset, "a cursor of the other list");
    for number in 1..30 {
        shop.add(&sequenced(10 + number, &number.to_string(), 2 * number + 1));
        shop.0.run_for(101);
    }
    let page = shop.page(List::Applied, &cursor);
    assert!(page.is_reset && page.events[0].position > Some(2), "{page:?}");
    assert_eq!(shop.add(&sequenced(100, "skipped long ago", 2)), "FORGOTTEN");
    shop.add(&sequenced(100, "dependent", 60).after(b"first"));
    assert_eq!(shop.why("dependent").reason.as_deref(), Some("dep(first)"), "a forgotten id is like one never seen");

    let blocked = shop.submit(events::why(STREAM, b"dependent", Duration::from_secs(5)));
    assert_eq!([0; 2].map(|_| shop.code(events::drop_stream(STREAM))), ["1", "0"]);
    assert_eq!((shop.0.told(blocked).as_str(), shop.0.engine(A).used_bytes()), ("nil", 0));
    shop.add(&event(1, "again"));
    assert!(
        shop.ask(events::read(STREAM, (List::Applied, &page.next), 1, Duration::from_secs(5)), Page::parse).is_reset
    );
}

#[test]
fn many_dependents_are_released_over_several_entries() {
    let mut shop = Shop::start_with(Config::default(), "a", |options| options.idle = HOUR);
    for number in 1..=1000 {
        shop.submit(
            NewEvent::new(b"").at(number).source(b"a", None).after(b"promo").write(increment(BILL)).build(STREAM),
        );
    }
    shop.add(&sequenced(2000, "promo", 1));
    shop.heartbeat(b"a", 3000);
    shop.0.run_for(50);
    assert_eq!((shop.0.call(get(BILL)).as_str(), shop.counts()), ("1000", [1001, 1001, 0, 0, 0]));
}

#[test]
fn a_write_meets_limits_and_expiry_when_it_is_released() {
    let expiring = Command { flags: Flags::TTL, time: 10_000_000, ..set(BILL, b"5") };
    let append = Command { value: &[b'x'; 600], ..Command::new(Op::Append, BILL) };
    for (before, write, result) in [
        (set(BILL, b"text"), increment(BILL), "ERR"),
        (append, append, "ERR"),
        (set(BILL, b"x"), append, "601"),
        (expiring, increment(BILL), "1"),
    ] {
        let mut shop = Shop::start_with(Config { value_bytes_max: 1000, ..config() }, "", |options| {
            options.idle = Some(Duration::from_millis(10))
        });
        shop.0.call(before);
        assert_eq!(shop.add(&event(1, "e").write(write)), "ACCEPTED");
        // The release and the key's expiry fall due in one turn.
        shop.submit(Heartbeat::at(2).build(STREAM));
        shop.0.end_turn(A);
        shop.0.deliver_at_once(A, B);
        shop.0.tick(15);
        shop.0.run_for(5);
        let event = shop.why("e");
        let found = match event.result {
            Some(WriteResult::Int(number)) => number.to_string(),
            Some(WriteResult::Text(text)) => String::from_utf8_lossy(&text).split(' ').next().unwrap().to_owned(),
            other => panic!("{other:?}"),
        };
        assert_eq!((event.state, found.as_str()), (EventState::Applied, result));
    }
}

#[test]
fn readers_of_changes_see_a_write_when_it_is_released() {
    let mut shop = Shop::start("", |_| {});
    let changes = |shop: &Shop| {
        let mut events = Vec::new();
        shop.0.engine(B).changes(G, &Wanted::behind(ChangeId::START), |_, change| events.push(change.event)).unwrap();
        events
    };
    shop.add(&event(1, "e").write(increment(BILL)));
    shop.0.run_for(50);
    assert!(changes(&shop).is_empty());
    shop.0.run_for(60);
    assert_eq!(changes(&shop), ["incrby"]);
}

#[test]
fn many_blocked_readers_are_answered_over_several_turns() {
    let mut shop = Shop::start("a", |options| options.idle = HOUR);
    shop.add(&NewEvent::new(&[0; 60_000]).at(1).source(b"a", None));
    let readers = [0; 200].map(|_| shop.submit(events::read(STREAM, (List::Applied, "0"), 1, Duration::from_secs(9))));
    shop.submit(Heartbeat::at(2).source(b"a", None).build(STREAM));
    shop.0.exchange(A, B);
    assert!((1..100).contains(&readers.iter().filter(|reader| shop.0.end(**reader).is_some()).count()));
    shop.0.run_for(20);
    assert!(readers.into_iter().all(|reader| shop.parsed(reader, Page::parse).events.len() == 1));
    shop.0.check();
}
