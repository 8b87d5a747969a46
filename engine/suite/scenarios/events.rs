//! The delay buffer: order, dependencies, idle sources, gaps and policies.

mod faults;
mod leased;
mod numbering;
mod punctual;

use std::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::feature::UpgradeStage;
use quorate_engine::machine::command::{Command, resolve_absolute};
use quorate_engine::machine::custom::Machines;
use quorate_engine::machine::events::reply::{EventInfo, EventState, Page, Pending, WriteResult};
use quorate_engine::machine::events::{
    self, Heartbeat, InvalidEvent, LatePolicy, List, MissingPolicy, NewEvent, StreamOptions,
};
use quorate_engine::machine::extension::Encoded;
use quorate_engine::output::Token;
use quorate_engine::testing::cluster::{Cluster, End};

use crate::support::{A, Calls, G, config, encoded, get, increment, warm};

const STREAM: &[u8] = b"shop";
const BILL: &[u8] = b"{shop}:bill";
const WALL_NS: i64 = 1 << 50;
const HOUR: Option<Duration> = Some(Duration::from_secs(3600));

/// A cluster with one stream.
struct Shop(Cluster);

fn event(ts: u64, id: &str) -> NewEvent<'_> {
    NewEvent::new(id.as_bytes()).at(ts).id(id.as_bytes())
}

fn sequenced(ts: u64, id: &str, sequence: u64) -> NewEvent<'_> {
    event(ts, id).source(b"a", Some(sequence))
}

impl Shop {
    fn start(sources: &str, change: impl FnOnce(&mut StreamOptions)) -> Self {
        Self::start_with(config(), sources, change)
    }

    fn start_with(config: Config, sources: &str, change: impl FnOnce(&mut StreamOptions)) -> Self {
        Self::open(warm(config), sources, change)
    }

    fn start_at(upgrade: UpgradeStage, sources: &str, change: impl FnOnce(&mut StreamOptions)) -> Self {
        let mut cluster = Cluster::start_at(config(), Machines::default(), upgrade);
        cluster.run_for(5);
        Self::open(cluster, sources, change)
    }

    fn open(cluster: Cluster, sources: &str, change: impl FnOnce(&mut StreamOptions)) -> Self {
        let (mut shop, mut options) = (Self(cluster), StreamOptions::default());
        options.sources = Some(sources.bytes().map(|name| vec![name]).collect());
        change(&mut options);
        assert_eq!(shop.code(options.build(STREAM)), "OK");
        shop
    }

    fn submit(&mut self, command: Result<Encoded, InvalidEvent>) -> Token {
        let mut bytes = encoded(command.expect("valid arguments").command());
        resolve_absolute(&mut bytes, WALL_NS);
        self.0.submit(Command::check(&bytes).expect("a valid command"))
    }

    /// Returns the first word of the answer.
    fn code(&mut self, command: Result<Encoded, InvalidEvent>) -> String {
        let token = self.submit(command);
        self.0.settle();
        self.0.told(token).split(' ').next().unwrap_or_default().to_owned()
    }

    fn parsed<T>(&self, token: Token, parse: fn(&[u8]) -> Option<T>) -> T {
        let Some(End::Done(_, answer)) = self.0.end(token) else { panic!("{:?}", self.0.end(token)) };
        parse(answer).unwrap_or_else(|| panic!("{}", self.0.told(token)))
    }

    fn ask<T>(&mut self, command: Result<Encoded, InvalidEvent>, parse: fn(&[u8]) -> Option<T>) -> T {
        let token = self.submit(command);
        self.0.settle();
        self.parsed(token, parse)
    }

    fn add(&mut self, event: &NewEvent<'_>) -> String {
        self.code(event.build(STREAM))
    }

    fn heartbeat(&mut self, source: &[u8], ts: u64) -> String {
        self.code(Heartbeat::at(ts).source(source, None).build(STREAM))
    }

    fn why(&mut self, id: &str) -> EventInfo {
        self.ask(events::why(STREAM, id.as_bytes(), Duration::ZERO), EventInfo::parse)
    }

    fn pending(&mut self) -> Pending {
        self.ask(events::pending(STREAM, 100), Pending::parse)
    }

    fn page(&mut self, list: List, cursor: &str) -> Page {
        self.ask(events::read(STREAM, (list, cursor), 10_000, Duration::ZERO), Page::parse)
    }

    /// Shows a list as `id:reason`, without the ordinary reason.
    fn list(&mut self, list: List) -> String {
        shown(&self.page(list, "0").events)
    }

    /// Returns the counts of received, applied, side, rejected and held events.
    fn counts(&mut self) -> [u64; 5] {
        self.0.check();
        let counts = self.pending().counts;
        [counts.received, counts.applied, counts.side, counts.rejected, counts.held]
    }
}

fn shown(events: &[EventInfo]) -> String {
    let one = |event: &EventInfo| {
        let id = String::from_utf8_lossy(event.id.as_deref().unwrap_or_default());
        format!("{id}:{}", event.reason.as_deref().unwrap_or_default()).replace(":watermark", "")
    };
    events.iter().map(one).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_promotion_that_arrives_after_its_order_is_applied_first() {
    let mut shop = Shop::start("wa", |_| {});
    let charge = |number| Command { number, ..increment(BILL) };
    assert_eq!(shop.add(&event(1001, "order").source(b"w", None).after(b"promo").write(charge(100))), "ACCEPTED");
    let blocked = shop.submit(events::why(STREAM, b"order", Duration::from_secs(1)));
    shop.0.run_for(30);
    assert_eq!(shop.add(&event(1000, "promo").source(b"a", None).write(charge(-20))), "ACCEPTED");
    assert_eq!((shop.heartbeat(b"w", 1002).as_str(), shop.0.end(blocked)), ("1000", None));
    assert_eq!(shop.0.call(get(BILL)), "nil");
    assert_eq!(shop.heartbeat(b"a", 1002), "1002");
    shop.0.run_for(1);
    let order = shop.parsed(blocked, EventInfo::parse);
    assert_eq!((order.position, order.state, order.result), (Some(2), EventState::Applied, Some(WriteResult::Int(80))));
    assert!((30..=31).contains(&order.held.unwrap().as_millis()), "{:?}", order.held);
    assert_eq!(shop.list(List::Applied), "promo order:dep(promo)");
}

#[test]
fn a_dependency_overrides_timestamps_and_blocks_no_other_event() {
    let mut shop = Shop::start("a", |options| options.idle = HOUR);
    for new in [sequenced(10, "order", 1).after(b"promo"), sequenced(20, "other", 2), sequenced(30, "promo", 3)] {
        assert_eq!(shop.add(&new), "ACCEPTED");
    }
    assert_eq!(shown(&shop.pending().events), "order:dep(promo) promo");
    shop.add(&sequenced(31, "next", 4).after(b"other"));
    shop.heartbeat(b"a", 40);
    assert_eq!(shop.list(List::Applied), "other promo order:dep(promo) next");
}

/// Events of eight sources, each delayed by up to 50 ms, under a `LAG` of 60 ms.
#[test]
#[ignore = "takes a minute"]
fn a_million_shuffled_events_leave_in_order() {
    shuffled_events_leave_in_order(1_000_000);
}

#[test]
fn ten_thousand_shuffled_events_leave_in_order() {
    shuffled_events_leave_in_order(10_000);
}

fn shuffled_events_leave_in_order(count: u64) {
    const MS: u64 = 1_000_000;
    let mut shop = Shop::start_with(Config::default(), "abcdefgh", |options| {
        (options.lag, options.idle, options.gap) = (Some(Duration::from_millis(60)), HOUR, HOUR)
    });
    let mut rng = fastrand::Rng::with_seed(3);
    // Eight events share each timestamp, so the number is also the expected position.
    let ts = |number: u64| number / 8 * MS / 10;
    let mut arrivals: Vec<(u64, u64)> = (0..count).map(|number| (ts(number) + rng.u64(..=50 * MS), number)).collect();
    arrivals.sort_unstable();
    let (mut cursor, mut next) = ("0".to_owned(), 0);
    let mut read = |shop: &mut Shop| {
        shop.0.run_for(20);
        while let page = shop.page(List::Applied, &cursor)
            && !page.events.is_empty()
        {
            for event in page.events {
                assert_eq!(event.payload, Some(u64::to_le_bytes(next).into()));
                next += 1;
            }
            cursor = page.next;
        }
    };
    for batch in arrivals.chunks(1000) {
        for (_, number) in batch {
            let (payload, source) =
                (number.to_le_bytes(), [b"abcdefgh"[usize::try_from(number % 8).expect("below 8")]]);
            shop.submit(NewEvent::new(&payload).at(ts(*number)).source(&source, Some(number / 8 + 1)).build(STREAM));
        }
        read(&mut shop);
    }
    b"abcdefgh".chunks(1).for_each(|source| drop(shop.heartbeat(source, ts(count) + 1)));
    read(&mut shop);
    assert_eq!((next, shop.counts()), (count, [count, count, 0, 0, 0]));
}

/// No simulated time passes.
#[test]
fn an_event_leaves_as_soon_as_all_sources_have_passed_it() {
    let mut shop = Shop::start("ab", |_| {});
    shop.add(&sequenced(10, "one", 1).write(increment(BILL)));
    let blocked = shop.submit(events::read(STREAM, (List::Applied, "0"), 10, Duration::from_secs(1)));
    shop.heartbeat(b"a", 11);
    shop.heartbeat(b"b", 10);
    assert_eq!(shop.0.end(blocked), None);
    shop.heartbeat(b"b", 11);
    shop.0.settle();
    assert_eq!(shop.parsed(blocked, Page::parse).events[0].held, Some(Duration::ZERO));
}

#[test]
fn a_silent_source_delays_others_for_idle_and_returns_late() {
    for (late, answer, applied, side, counts) in [
        (LatePolicy::Reject, "TOOLATE", "one", "", [2, 1, 0, 1, 0]),
        (LatePolicy::Apply, "LATE", "one old:late", "", [2, 2, 0, 0, 0]),
        (LatePolicy::Side, "SIDE", "one", "old:late", [2, 1, 1, 0, 0]),
    ] {
        let mut shop = Shop::start("ab", |options| options.late = Some(late));
        shop.add(&sequenced(10, "one", 1));
        for (pause, watermark) in [(50, "0"), (49, "0"), (2, "20")] {
            shop.0.run_for(pause);
            assert_eq!(shop.heartbeat(b"a", 20), watermark);
        }
        assert_eq!(shop.add(&event(5, "old").source(b"b", None)), answer);
        assert_eq!(shop.heartbeat(b"a", 30), "30", "a source that is behind does not count");
        assert_eq!(
            (shop.list(List::Applied), shop.list(List::Side), shop.counts()),
            (applied.into(), side.into(), counts)
        );
    }
}

#[test]
fn without_sources_an_event_is_held_for_idle() {
    let mut shop = Shop(warm(config()));
    assert_eq!(shop.add(&event(20, "second")), "ACCEPTED");
    shop.0.run_for(60);
    shop.add(&event(10, "first"));
    shop.add(&NewEvent::new(b"").id(b"now"));
    shop.0.run_for(39);
    assert_eq!(shop.list(List::Applied), "");
    shop.0.run_for(2);
    assert_eq!(shop.list(List::Applied), "first second");
    shop.0.run_for(60);
    assert_eq!((shop.why("now").ts, shop.counts()), (Some(WALL_NS.unsigned_abs()), [3, 3, 0, 0, 0]));
}

#[test]
fn an_awaited_event_is_accepted_however_late() {
    let mut shop = Shop::start("a", |_| {});
    shop.add(&sequenced(50, "order", 1).after(b"promo"));
    shop.heartbeat(b"a", 60);
    assert_eq!(shop.add(&sequenced(1, "promo", 2)), "LATE");
    assert_eq!(shop.list(List::Applied), "promo:late order:dep(promo)");
}

#[test]
fn absent_and_cyclic_dependencies_end_after_hold() {
    for (missing, applied, side) in [
        (MissingPolicy::Side, "", "x:missing(y) y:missing(x) z:missing(never)"),
        (MissingPolicy::Apply, "x:missing(y) y:dep(x) z:missing(never)", ""),
    ] {
        let mut shop = Shop::start("", |options| options.missing = Some(missing));
        for new in [event(1, "x").after(b"y"), event(2, "y").after(b"x"), event(3, "z").after(b"never")] {
            shop.add(&new);
        }
        let blocked = shop.submit(events::why(STREAM, b"z", Duration::from_secs(10)));
        shop.0.run_for(1999);
        assert_eq!(shop.pending().counts.held, 3);
        shop.0.run_for(2);
        assert_eq!((shop.list(List::Applied), shop.list(List::Side)), (applied.into(), side.into()));
        assert_eq!(shop.parsed(blocked, EventInfo::parse).reason.as_deref(), Some("missing(never)"));
    }
}

#[test]
fn a_gap_holds_events_until_it_is_filled_or_skipped() {
    let mut shop = Shop::start("a", |options| (options.idle, options.late) = (HOUR, Some(LatePolicy::Apply)));
    let answers = [("1", 1), ("3", 3), ("3", 3), ("2", 2), ("1", 1), ("7", 7), ("7", 8)]
        .map(|(id, sequence)| shop.add(&sequenced(10 * sequence, id, sequence)));
    assert_eq!(answers.join(" "), "ACCEPTED ACCEPTED DUPLICATE ACCEPTED DUPLICATE ACCEPTED DUPLICATE");
    assert_eq!(shop.code(Heartbeat::at(100).source(b"a", Some(8)).build(STREAM)), "30");
    assert_eq!((shop.heartbeat(b"a", 100), shop.why("7").reason), ("30".into(), Some("gap(a,4,6)".into())));
    shop.0.run_for(101);
    assert_eq!(shop.list(List::Applied), "1 2 3:gap(a,2,2) 7:gap(a,4,6)");
    assert_eq!(shop.list(List::Side), ":gap(a,4,6)");
    assert_eq!(
        [5, 5, 4].map(|sequence| shop.add(&NewEvent::new(b"").at(50).source(b"a", Some(sequence)))),
        ["LATE", "DUPLICATE", "LATE"]
    );
    assert_eq!(shop.counts(), [10, 6, 0, 4, 0]);
}

#[test]
fn refused_commands_change_nothing() {
    let mut shop = Shop::start("a", |options| (options.until, options.memory) = (Some(500), Some(4096)));
    let mut without_a = StreamOptions::default();
    without_a.sources = Some(vec![b"b".into()]);
    let before = shop.0.status(A, G).digest;
    for (command, code) in [
        (sequenced(501, "x", 1).build(STREAM), "TOOEARLY"),
        (Heartbeat::at(501).source(b"a", None).build(STREAM), "TOOEARLY"),
        (event(7_258_118_400_000_000_000, "in 2200").build(b"new"), "TOOEARLY"),
        (event(1, "x").source(b"b", None).build(STREAM), "ERR"),
        (sequenced(1, "x", 1).build(b"new"), "ERR"),
        (Heartbeat::at(1).build(b"new"), "ERR"),
        (event(1, "x").build(STREAM), "ERR"),
        (NewEvent::new(&[0; 600]).at(1).source(b"a", None).build(STREAM), "ERR"),
        (without_a.build(STREAM), "ERR"),
    ] {
        assert_eq!(shop.code(command.clone()), code, "{command:?}");
    }
    assert_eq!(shop.0.status(A, G).digest, before);
    assert_eq!(shop.add(&sequenced(500, "x", 1)), "ACCEPTED");
    for invalid in [
        event(1, "x").after(b"x"),
        sequenced(1, "x", 0),
        event(1, "x").write(get(BILL)),
        event(1, "x").write(increment(b"far")),
    ] {
        assert!(invalid.build(STREAM).is_err(), "{invalid:?}");
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a test of threads needs a deadline")]
fn an_embedded_cluster_releases_events_by_its_own_clock() {
    let cluster = quorate_engine::embed::Cluster::builder().build().unwrap();
    let mut handle = cluster.handle();
    let mut ask = |command: Result<Encoded, InvalidEvent>| {
        let mut ticket = handle.submit(command.unwrap().command()).unwrap();
        ticket.wait(std::time::Instant::now() + Duration::from_secs(60)).unwrap().unwrap().bytes().to_vec()
    };
    ask(NewEvent::new(b"buy").id(b"order").write(increment(BILL)).build(STREAM));
    let order = EventInfo::parse(&ask(events::why(STREAM, b"order", Duration::from_secs(30)))).unwrap();
    assert_eq!(order.result, Some(WriteResult::Int(1)));
    assert!(order.ts > Some(1_700_000_000_000_000_000));
}
