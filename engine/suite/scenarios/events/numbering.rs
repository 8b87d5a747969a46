//! A source that starts its sequence numbers again gets an error, until it is retired.

use super::*;
use crate::support::assert_starts;

/// Returns the whole answer, which tells the status `DUPLICATE` from the error.
fn offer(shop: &mut Shop, event: &NewEvent<'_>) -> String {
    let token = shop.submit(event.build(STREAM));
    shop.0.settle();
    shop.0.told(token)
}

/// Retires and declares sources, each of which is named by one letter.
fn replace(shop: &mut Shop, retired: &str, sources: &str) -> String {
    let (mut options, names) = (StreamOptions::default(), |list: &str| list.bytes().map(|name| vec![name]).collect());
    (options.retire, options.sources) = (names(retired), Some(names(sources)));
    let token = shop.submit(options.build(STREAM));
    shop.0.settle();
    shop.0.check();
    shop.0.told(token)
}

#[test]
fn a_number_that_had_another_id_is_an_error_without_effect() {
    for pause_ms in [0, 300] {
        let mut shop = Shop::start("a", |_| {});
        assert_eq!(shop.add(&sequenced(10, "old", 1)), "ACCEPTED");
        shop.0.run_for(pause_ms);
        let stamped = NewEvent::new(b"").id(b"new").source(b"a", Some(1));
        for new in [sequenced(5, "new", 1), sequenced(10, "new", 1), sequenced(20, "new", 1), stamped] {
            assert_starts(&offer(&mut shop, &new), "DUPLICATE sequence number 1 was used by another event");
        }
        assert_eq!(shop.counts()[0], 1);
        assert_eq!(offer(&mut shop, &sequenced(10, "old", 1)), "DUPLICATE");
        assert_eq!(offer(&mut shop, &sequenced(20, "new", 2)), "ACCEPTED");
    }
}

#[test]
fn a_retry_whose_id_is_forgotten_is_still_told_from_a_new_event() {
    let mut shop = Shop::start("a", |options| options.memory = Some(16_384));
    for number in 1..=50 {
        assert_eq!(shop.add(&sequenced(number, &format!("e{number}"), number)), "ACCEPTED");
    }
    assert_eq!(shop.code(events::why(STREAM, b"e1", Duration::ZERO)), "nil");
    assert_eq!(offer(&mut shop, &sequenced(1, "e1", 1)), "DUPLICATE");
    assert_starts(&offer(&mut shop, &sequenced(51, "new", 1)), "DUPLICATE sequence number 1");
    assert_starts(&offer(&mut shop, &NewEvent::new(b"").id(b"new").source(b"a", Some(1))), "FORGOTTEN");
    shop.0.check();
}

#[test]
fn at_version_6_a_number_with_another_id_is_still_a_duplicate() {
    let mut shop = Shop::start_at(UpgradeStage::Pending, "a", |_| {});
    shop.add(&sequenced(10, "old", 1));
    assert_eq!(offer(&mut shop, &sequenced(20, "new", 1)), "DUPLICATE");
    let mut options = StreamOptions::default();
    options.retire = vec![b"a".into()];
    assert!(options.build(STREAM).unwrap().command().needs_upgrade(UpgradeStage::Pending));
}

#[test]
fn retired_sources_make_room_for_any_number_of_runs() {
    let mut shop = Shop::start("a", |options| options.idle = HOUR);
    for run in 0..100 {
        let (name, next) = if run % 3 == 0 {
            ("a", "a")
        } else if run % 3 == 1 {
            ("a", "b")
        } else {
            ("b", "a")
        };
        let id = format!("e{run}");
        assert_eq!(shop.add(&event(run, &id).source(name.as_bytes(), Some(1))), "ACCEPTED");
        assert_starts(&replace(&mut shop, name, next), &format!("ERR source '{name}' has held events"));
        shop.heartbeat(name.as_bytes(), run + 1);
        assert_eq!(replace(&mut shop, name, next), "OK");
    }
    assert_eq!(shop.counts(), [100, 100, 0, 0, 0]);
}

#[test]
fn a_retired_source_holds_nothing_back_and_is_unknown() {
    let mut shop = Shop::start("ab", |options| options.idle = HOUR);
    shop.add(&sequenced(10, "one", 1));
    assert_eq!(shop.heartbeat(b"a", 20), "0");
    assert_starts(&replace(&mut shop, "", "a"), "ERR SOURCES lacks source 'b'");
    assert_starts(&replace(&mut shop, "bc", ""), "ERR the stream has no source 'c'");
    assert_eq!(replace(&mut shop, "b", ""), "OK");
    assert_eq!((shop.list(List::Applied).as_str(), shop.heartbeat(b"b", 30).as_str()), ("one", "ERR"));
    assert_eq!(replace(&mut shop, "a", ""), "OK");
    assert_eq!(shop.add(&event(20, "without a source")), "ACCEPTED");
    shop.0.check();
}

#[test]
fn a_new_source_inherits_no_gap() {
    let mut shop = Shop::start("a", |_| {});
    shop.add(&sequenced(10, "three", 3));
    shop.0.run_for(300);
    assert_eq!(shop.list(List::Side), ":gap(a,1,2)");
    assert_eq!(replace(&mut shop, "a", "b"), "OK");
    let numbered = NewEvent::new(b"").at(20).source(b"b", Some(1));
    assert_eq!([0; 2].map(|_| shop.add(&numbered)), ["ACCEPTED", "DUPLICATE"]);
    assert_eq!(shop.list(List::Side), ":gap(,1,2)");
}
