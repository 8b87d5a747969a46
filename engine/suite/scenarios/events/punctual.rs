//! Events that arrive in time are not late, whatever the buffer, the defaults or the leader's clock do.

use quorate_engine::ids::{EntryId, Epoch, LogIndex};
use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_engine::machine::state::State;
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::time::LogTime;

use super::*;
use crate::support::{B, C};

const SECOND: u64 = 1_000_000_000;

fn fast(ts: u64) -> NewEvent<'static> {
    NewEvent::new(b"tick").at(ts).source(b"f", None)
}

/// Sends events in order; returns the timestamp of the first that is refused.
fn fill(shop: &mut Shop) -> u64 {
    (100..10_000).find(|ts| shop.add(&fast(*ts)) == "OVERLOAD").expect("the buffer is bounded")
}

fn lag(seconds: u64) -> StreamOptions {
    let mut options = StreamOptions::default();
    options.lag = Some(Duration::from_secs(seconds));
    options
}

fn shown_options(shop: &mut Shop, stream: &[u8]) -> String {
    shop.0.call(events::options(stream).expect("a valid name").command())
}

#[test]
fn a_source_that_retries_a_refused_event_does_not_go_idle() {
    let mut shop = Shop::start("fs", |options| options.memory = Some(65_536));
    let refused = fill(&mut shop);
    for _ in 0..20 {
        shop.heartbeat(b"s", 1);
        assert_eq!(shop.add(&fast(refused)), "OVERLOAD");
        shop.0.run_for(20);
    }
    shop.heartbeat(b"s", SECOND);
    assert_eq!(shop.add(&fast(refused)), "ACCEPTED");
    assert_eq!(shop.counts(), [refused - 99, refused - 100, 0, 0, 1]);
}

#[test]
fn retries_do_not_keep_a_buffer_full_that_waits_only_for_their_source() {
    let mut shop = Shop::start("f", |options| {
        (options.memory, options.lag) = (Some(65_536), Some(Duration::from_millis(1)));
    });
    let refused = fill(&mut shop);
    let mut replies = (0..20).map(|_| {
        shop.0.run_for(20);
        shop.add(&fast(refused))
    });
    assert_eq!(replies.find(|reply| reply != "OVERLOAD").as_deref(), Some("ACCEPTED"));
}

#[test]
fn lag_holds_events_without_an_explicit_idle() {
    let mut shop = Shop::start("f", |options| options.lag = Some(Duration::from_secs(5)));
    assert_eq!(shop.add(&fast(10 * SECOND).id(b"second")), "ACCEPTED");
    shop.0.run_for(500);
    assert_eq!(shop.add(&fast(9 * SECOND).id(b"first")), "ACCEPTED");
    shop.0.run_for(5_100);
    assert_eq!(shop.list(List::Applied), "first second");
}

#[test]
fn only_the_default_idle_follows_lag() {
    for (idle, expected) in [(None, [5000, 100]), (Some(Duration::from_millis(7)), [7, 7])] {
        let mut shop = Shop::start("f", |options| options.idle = idle);
        for (seconds, expected) in [5, 0].into_iter().zip(expected) {
            assert_eq!(shop.code(lag(seconds).build(STREAM)), "OK");
            let shown = shown_options(&mut shop, STREAM);
            assert!(shown.contains(&format!("idle: {expected},")), "{shown}");
        }
    }
}

#[test]
fn lag_without_sources_is_refused_and_creates_nothing() {
    let mut shop = Shop::start("", |_| {});
    assert_eq!(shop.code(lag(5).build(b"other")), "ERR");
    assert!(shown_options(&mut shop, b"other").starts_with("ERR no such stream"));
}

#[test]
fn an_entry_of_version_2_keeps_its_old_rules() {
    let (mut state, mut answer) = (State::new(SlotMap::new(1).unwrap().slots_of(Default::default())), Vec::new());
    let (id, entry) = (EntryId { epoch: Epoch(1), index: LogIndex(1) }, lag(5).build(STREAM).unwrap());
    state.apply(id, slot_of(STREAM), LogTime(0), &entry.command(), &mut AnswerSink::into(&mut answer));
    assert_eq!(Answer::read(&answer).unwrap().0, Answer::Ok);
}

#[test]
fn an_event_stamped_by_the_leader_is_never_late() {
    for sources in ["", "f"] {
        let mut shop = Shop::start(sources, |_| {});
        let stamped = |id: &'static str| {
            let mut event = NewEvent::new(b"").id(id.as_bytes());
            event.origin.source = Some(sources.as_bytes()).filter(|source| !source.is_empty());
            event
        };
        let ahead = stamped("ahead").build(STREAM).unwrap();
        assert_eq!(shop.0.call(Command { time: WALL_NS + 3_600_000_000_000, ..ahead.command() }), "ACCEPTED");
        shop.0.run_for(300);
        assert_eq!([shop.add(&stamped("a")), shop.add(&stamped("b"))], ["ACCEPTED"; 2]);
        assert_eq!(shop.list(List::Applied), "ahead a b");
        assert!(shop.page(List::Applied, "0").events.is_sorted_by_key(|event| event.ts));
    }
}

/// Returns an event of source `f`, if `sources` declares it.
fn from<'a>(sources: &'a str, ts: u64, id: &'a str) -> NewEvent<'a> {
    if sources.is_empty() { event(ts, id) } else { event(ts, id).source(b"f", None) }
}

#[test]
fn events_that_share_a_timestamp_are_each_held_and_none_is_late() {
    for sources in ["", "f", "fs"] {
        let mut shop = Shop::start(sources, |_| {});
        for (count, id) in (0..).zip(["one", "two", "three"]) {
            assert_eq!(shop.add(&from(sources, SECOND, id)), "ACCEPTED");
            shop.0.run_for(90);
            assert_eq!(shop.counts(), [count + 1, count, 0, 0, 1]);
            shop.0.run_for(210);
        }
        assert_eq!(shop.list(List::Applied), "one two three");
        assert_eq!(shop.code(events::watermark(STREAM)), SECOND.to_string());
        assert_eq!(shop.add(&from(sources, SECOND - 1, "older")), "TOOLATE");
    }
}

#[test]
fn an_event_does_not_leave_with_an_earlier_one_of_its_timestamp() {
    let mut shop = Shop::start("", |_| {});
    shop.add(&event(SECOND, "one"));
    shop.0.run_for(60);
    shop.add(&event(SECOND, "two"));
    for applied in ["one", "one two"] {
        shop.0.run_for(60);
        assert_eq!(shop.list(List::Applied), applied);
        shop.0.check();
    }
}

#[test]
fn at_version_6_idleness_still_passes_the_newest_timestamp() {
    let mut shop = Shop::start_at(UpgradeStage::Pending, "", |_| {});
    shop.add(&event(SECOND, "one"));
    shop.0.run_for(300);
    assert_eq!(shop.add(&event(SECOND, "two")), "TOOLATE");
}

#[test]
fn a_change_of_leader_does_not_restart_a_delay() {
    for (sources, is_planned) in [("", true), ("", false), ("f", true), ("fs", false)] {
        let mut shop = Shop::start(sources, |options| options.idle = Some(Duration::from_secs(1)));
        shop.add(&from(sources, SECOND, "bet"));
        shop.0.run_for(800);
        if !is_planned {
            shop.0.crash(A);
        }
        shop.0.take_over(G, B);
        shop.0.run_for(190);
        assert_eq!(shop.why("bet").state, EventState::Held);
        shop.0.run_for(220);
        assert_eq!(shop.why("bet").state, EventState::Applied);
    }
}

#[test]
fn a_source_does_not_go_idle_while_the_leader_has_no_quorum() {
    let mut shop = Shop::start("fs", |options| options.idle = Some(Duration::from_millis(500)));
    shop.add(&fast(20));
    [B, C].into_iter().for_each(|node| shop.0.pause(node));
    shop.0.run_for(1_000);
    [B, C].into_iter().for_each(|node| shop.0.resume(node));
    shop.0.run_for(100);
    assert_eq!(shop.add(&event(10, "slow").source(b"s", None)), "ACCEPTED");
}
