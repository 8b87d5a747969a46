use core::time::Duration;

use super::*;
use crate::base::ids::{LogIndex, NodeId};
use crate::base::slots::SlotMap;
use crate::feed::cursor::{Cursor, Place, Position};
use crate::feed::page::{Event, Outcome, Query};
use crate::feed::read::Start;
use crate::shard::router::Router;

const GROUPS: usize = 4;
const LONG_MS: u64 = 60_000;

/// A host whose logs are lists of keys.
struct Host {
    reads: SharedReads<u32>,
    router: Router<()>,
    now: Instant,
    options: Options,
    logs: [Vec<&'static str>; GROUPS],
    failing: Option<GroupId>,
    query_count: usize,
    cursors: BTreeMap<u32, String>,
}

impl Host {
    fn new() -> Self {
        Self {
            reads: SharedReads::default(),
            router: Router::new(NodeId(1), SlotMap::new(4).unwrap(), Duration::from_secs(1), 1),
            now: Instant(1),
            options: Options { prefix: b"k".to_vec(), count: 2, is_blocking: true, ..Options::default() },
            logs: Default::default(),
            failing: None,
            query_count: 0,
            cursors: BTreeMap::new(),
        }
    }

    /// Returns a host whose readers have had one event, and have not yet returned.
    fn with_readers(count: u32) -> Self {
        let mut host = Self::new();
        (0..count).for_each(|reader| host.request(reader, LONG_MS));
        assert!(host.run(0).is_empty());
        host.write(0, "k0");
        assert_eq!(host.run(0), [format!("{count}: k0")]);
        host.query_count = 0;
        host
    }

    fn request(&mut self, reader: u32, block_ms: u64) {
        let start =
            self.cursors.get(&reader).map_or(Start::Now, |text| Start::At(Cursor::parse(text.as_bytes()).unwrap()));
        let read = Read::new(start, self.options.clone(), self.router.table());
        self.reads.add(self.now, read, (reader, self.now.saturating_add(Duration::from_millis(block_ms))));
    }

    fn write(&mut self, group: u32, key: &'static str) {
        self.logs[group as usize].push(key);
        self.reads.record_change(&Changed::missed(self.router.table(), GroupId(group), ""));
    }

    /// Lets time pass, and returns each reply as its number of readers and its keys, with `+` if there is more.
    fn run(&mut self, ms: u64) -> Vec<String> {
        self.now = self.now.saturating_add(Duration::from_millis(ms));
        let mut replies = Vec::new();
        for _ in 0..20 {
            for number in self.reads.take_due(self.now) {
                let work = self.reads.step(self.now, self.router.table(), number);
                self.answer(number, &work.queries);
                for (reply, readers) in work.replies {
                    let text = reply.map_or_else(|error| error, |delivery| self.receive(&delivery, &readers));
                    replies.push(format!("{}: {text}", readers.len()));
                }
            }
        }
        assert!(self.reads.take_due(self.now).is_empty(), "a read spins");
        replies
    }

    fn receive(&mut self, delivery: &Delivery, readers: &[u32]) -> String {
        self.cursors.extend(readers.iter().map(|reader| (*reader, delivery.next.to_string())));
        let keys = delivery.events.iter().map(|event| str::from_utf8(event.field("event").unwrap()).unwrap());
        keys.chain(delivery.has_more.then_some("+")).collect::<Vec<_>>().join(" ")
    }

    fn answer(&mut self, number: u64, queries: &[(GroupId, Query)]) {
        for (group, query) in queries {
            let log = &self.logs[group.0 as usize];
            let unread = log.iter().zip(1..).filter(|(_, index)| LogIndex(*index) > query.position.place.id().index);
            let mut wanted = unread.filter(|(key, _)| key.as_bytes().starts_with(&query.prefix));
            let events = wanted.by_ref().take(query.count).map(|(key, _)| Event::new(key)).collect();
            let at = |index| Position::at(Place::After(LogIndex(index), 1));
            let outcome =
                wanted.next().map_or(Outcome::CaughtUp(at(log.len() as u64)), |(_, next)| Outcome::More(at(next - 1)));
            let page = if self.failing == Some(*group) { Err("down".to_owned()) } else { Ok(Page { events, outcome }) };
            self.reads.record(self.now, number, *group, page);
            self.query_count += 1;
        }
    }
}

#[test]
fn a_write_costs_one_query_and_one_reply_for_all_readers() {
    let mut host = Host::with_readers(200);
    for group in 0..4 {
        (0..200).for_each(|reader| host.request(reader, LONG_MS));
        assert!(host.run(1).is_empty());
        host.write(group, "k1");
        assert_eq!(host.run(1), ["200: k1"]);
    }
    assert_eq!(host.query_count, 4);
}

#[test]
fn a_slow_reader_catches_up_without_queries_and_within_its_count() {
    let mut host = Host::with_readers(2);
    for key in ["k1", "k2", "k3"] {
        host.write(1, key);
        host.request(0, LONG_MS);
        assert_eq!(host.run(1), [format!("1: {key}")]);
    }
    for expected in ["1: k1 k2 +", "1: k3"] {
        host.request(1, LONG_MS);
        assert_eq!(host.run(1), [expected]);
    }
    assert_eq!((host.query_count, &host.cursors[&0]), (3, &host.cursors[&1]));
}

#[test]
fn a_slow_reader_does_not_move_the_read_on() {
    let mut host = Host::with_readers(2);
    host.write(1, "k1");
    host.request(0, LONG_MS);
    assert_eq!(host.run(1), ["1: k1"]);
    host.write(2, "k2");
    host.request(1, LONG_MS);
    assert_eq!(host.run(1), ["1: k1 +"]);
    assert_eq!(host.query_count, 1);
    (0..2).for_each(|reader| host.request(reader, LONG_MS));
    assert_eq!(host.run(1), ["2: k2"]);
}

#[test]
fn a_reader_beyond_the_history_reads_alone_and_then_rejoins() {
    let mut host = Host::with_readers(2);
    for _ in 0..100 {
        host.write(1, "k1");
        host.request(0, LONG_MS);
        host.run(1);
    }
    for left in (0..50).rev() {
        host.request(1, LONG_MS);
        assert_eq!(host.run(1), [if left > 0 { "1: k1 k1 +" } else { "1: k1 k1" }]);
        assert_eq!(host.reads.tails.len(), 2);
    }
    (0..2).for_each(|reader| host.request(reader, LONG_MS));
    host.write(1, "k2");
    assert_eq!(host.run(1), ["2: k2"]);
}

#[test]
fn cursors_that_differ_by_unwanted_changes_merge() {
    let mut host = Host::with_readers(1);
    host.request(0, LONG_MS);
    host.logs[2].push("other");
    host.request(1, LONG_MS);
    host.run(500);
    host.logs[2].push("other");
    host.run(500);
    host.write(2, "k1");
    assert_eq!(host.run(1), ["2: k1"]);
}

#[test]
fn cursors_that_differ_by_an_event_do_not_merge() {
    let mut host = Host::with_readers(1);
    host.write(2, "k1");
    host.request(1, LONG_MS);
    assert!(host.run(0).is_empty());
    host.request(0, LONG_MS);
    assert_eq!(host.run(0), ["1: k1"]);
}

#[test]
fn other_options_get_their_own_read() {
    let mut host = Host::with_readers(2);
    host.request(0, LONG_MS);
    let fresh = Options { is_blocking: false, ..host.options.clone() };
    assert!(!host.reads.join(host.now, host.cursors[&1].as_bytes(), &fresh, (1, host.now)));
    host.options.prefix = b"other".to_vec();
    host.request(1, LONG_MS);
    host.write(1, "k1");
    host.write(1, "other");
    assert_eq!(host.run(1), ["1: k1", "1: other"]);
}

#[test]
fn a_request_times_out_alone_and_only_after_a_later_scan() {
    let mut host = Host::with_readers(2);
    host.request(0, 10);
    host.request(1, LONG_MS);
    assert!(host.run(9).is_empty());
    assert_eq!((host.run(1), host.query_count), (vec!["1: ".to_owned()], GROUPS));
    // Its notification is still on the way.
    host.logs[3].push("k1");
    host.request(0, 10);
    assert_eq!(host.run(10), ["2: k1"]);
}

#[test]
fn a_request_that_joins_after_an_unread_change_is_told_of_more() {
    let mut host = Host::with_readers(2);
    host.request(0, LONG_MS);
    host.write(1, "k1");
    let queries = host.reads.step(host.now, host.router.table(), 1).queries;
    host.answer(1, &queries);
    host.write(2, "k2");
    host.request(1, LONG_MS);
    assert_eq!(host.run(0), ["2: k1 +"]);
}

#[test]
fn a_failing_group_fails_each_request_only_after_its_own_retries() {
    let mut host = Host::with_readers(2);
    host.request(0, LONG_MS);
    host.failing = Some(GroupId(3));
    assert!(host.run(1000).is_empty());
    host.request(1, LONG_MS);
    assert!(host.run(1000).is_empty());
    assert_eq!(host.run(1000), ["1: down"]);
    host.write(1, "k1");
    assert_eq!(host.run(1), ["1: k1 +"]);
    assert!(host.reads.is_empty());
}

#[test]
fn nothing_is_left_after_the_readers_have_gone() {
    let mut host = Host::with_readers(2);
    (0..2).for_each(|reader| host.request(reader, LONG_MS));
    host.reads.forget(&(0..=0));
    host.reads.unblock(1..=1);
    assert_eq!(host.run(1), ["1: "]);
    host.run(1000);
    assert!(host.reads.is_empty() && host.reads.by_options.is_empty());
    assert_eq!((host.reads.wake_at(), host.reads.count(0..=1)), (None, 0));
}

#[test]
fn readers_that_never_return_leave_few_reads_behind() {
    let mut host = Host::new();
    for reader in 0..100 {
        host.request(reader, LONG_MS);
        host.write(0, "k0");
        assert!(host.run(1).is_empty());
        host.write(0, "k1");
        assert_eq!(host.run(1), ["1: k1"]);
    }
    assert_eq!(host.reads.tails.len(), IDLE_MAX + 1);
}
