//! One shard among feed readers and other nodes that send any bytes: cursors, requests, queries, pages and relay messages.
//!
//! The node leads one group and watches another. Checked:
//! 1. What decodes, encodes to something that decodes to the same.
//! 2. A read ends with a cursor that parses, wherever it started and whatever pages it got.
//! 3. The shard sends only valid commands, reports only ordered slot ranges, and keeps its invariants.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_engine::config::{Config, Placement};
use quorate_engine::control::record::ConfigUpdate;
use quorate_engine::engine::Engine;
use quorate_engine::feed::{self, Batch, Cursor, Page, Query, Read, Request, Start, Step};
use quorate_engine::ids::{CpuId, GroupId, Incarnation, NodeId, ReplicaId};
use quorate_engine::machine::command::{Command, Op, push_item};
use quorate_engine::output::{Output, Token};
use quorate_engine::router::{Effect, GroupUpdate, Retry, Task};
use quorate_engine::serving::{Changed, Host, KeyRules, Response, Shard, Source};
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::time::Instant;
use quorate_engine::versions::{self, Versions};

use crate::script::Script;

/// Runs all checks.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    let (mut script, mut host) = (Script::new(data), Peers { now: Instant(1_000_000_000) });
    let mut shard = shard(&mut host);
    while !script.is_at_end() {
        let (choice, bytes) = (script.byte(), script.item());
        let mut value = Vec::new();
        match choice % 8 {
            0 | 1 => {
                Command { value: bytes, ..Command::new(Op::Set, bytes) }.encode_into(&mut value);
                let slot = slot_of(bytes);
                shard.submit(&mut host, (), &Task::new(shard.table().group_of(slot), slot, &value));
            }
            2 | 3 => {
                shard.receive_relay(&mut host, OTHER, bytes);
            }
            4 => check_query(&shard, GroupId((choice >> 6).into()), bytes),
            5 => Request::of(&routing(FEED, bytes, &mut value)).iter().for_each(|it| read(&shard, it, &mut script)),
            6 => cursor(bytes).into_iter().for_each(|at| read(&shard, &request(Start::At(at)), &mut script)),
            _ => {
                Batch::decode(bytes).iter().for_each(check_batch);
                host.now.0 += u64::from(choice) * 10_000_000;
            }
        }
        shard.end_turn(&mut host, false);
    }
    shard.engine().check();
}

fn shard(host: &mut Peers) -> Shard<()> {
    let me = ReplicaId { node: NodeId(1), incarnation: Incarnation(1) };
    let map = SlotMap::new(2).expect("a power of two");
    let placement = Placement::new(map, vec![me.node, OTHER], 1, 1).expect("each node holds one replica");
    let groups = [0, 1].map(|group| placement.group(GroupId(group)).with_incarnation(me.incarnation));
    let own = groups.iter().filter(|group| group.has_node(me.node)).cloned().collect();
    let config = Config { log_bytes: 16 << 12, segment_bytes: 1 << 12, value_bytes_max: 4096, ..Config::default() };
    let engine = Engine::new(Config { key_bytes_max: 256, ..config }.build().expect("small and valid"), me, own);
    let mut shard = Shard::new(engine, Versions::new(""), map, KeyRules::default());
    for active in groups {
        let group = active.group;
        let config = Arc::new(ConfigUpdate { version: 1, active, pending: None, learners: Vec::new() });
        shard.update_route(
            host.now,
            group,
            GroupUpdate { config, missing: Arc::new([]), is_closing: false, map: None },
        );
    }
    shard.follow_changes(true);
    shard.end_turn(host, false);
    assert!(shard.is_relaying(), "relay messages would be ignored");
    shard
}

fn request(start: Start) -> Request {
    Request { start, prefix: Vec::new(), count: 3, block: Duration::ZERO }
}

/// Returns a command for the router with any arguments.
fn routing<'a>(kind: u8, arguments: &[u8], value: &'a mut Vec<u8>) -> Command<'a> {
    let Command { op, flags, number, .. } = request(Start::Now).command(&mut Vec::new());
    push_item(value, arguments);
    Command { op, flags, number: number & !0xFF | i64::from(kind), time: 0, key: b"", value }
}

/// Parses `body` under a right checksum, which anyone can compute.
fn cursor(body: &[u8]) -> Option<Cursor> {
    let sealed = [body, &crc32c::crc32c(body).to_le_bytes()].concat();
    Cursor::parse(body).or_else(|| Cursor::parse(URL_SAFE_NO_PAD.encode(sealed).as_bytes()))
}

fn check_query(shard: &Shard<()>, group: GroupId, bytes: &[u8]) {
    let Some(query) = Query::decode(bytes) else { return };
    assert_eq!(Query::decode(&query.encode()).map(|again| again.encode()), Some(query.encode()));
    if let Ok(page) = feed::answer(shard.engine(), shard.table(), group, &query) {
        assert_eq!(Page::decode(&page.encode()).map(|again| again.encode()), Some(page.encode()));
    }
}

/// Runs a read, whose pages come from the shard if it has them, and otherwise from the script.
fn read(shard: &Shard<()>, request: &Request, script: &mut Script<'_>) {
    let mut read = Read::new(request.start.clone(), request.options(), shard.table());
    for round in 0..ROUNDS_MAX {
        let now = Instant(round * 30_000_000);
        match read.step(now, shard.table()) {
            Step::Ask(queries) => queries.into_iter().for_each(|(group, query)| {
                let page = feed::answer(shard.engine(), shard.table(), group, &query).ok();
                read.record(now, group, page.or_else(|| Page::decode(script.item())).ok_or_else(String::new));
            }),
            Step::Wait(_) => {}
            Step::CaughtUp | Step::Done => return check_batch(&read.finish()),
            Step::Failed(_) => return,
        }
    }
}

fn check_batch(batch: &Batch) {
    assert_eq!(Cursor::parse(batch.next.to_string().as_bytes()).as_ref(), Some(&batch.next));
    let again = Batch::decode(&batch.encode()).expect("an encoded batch");
    assert_eq!((&again.next, &again.events, again.has_more), (&batch.next, &batch.events, batch.has_more));
}

/// A host whose links are all up, and lead nowhere.
struct Peers {
    now: Instant,
}

impl Host<()> for Peers {
    type Link = NodeId;

    fn now(&self) -> Instant {
        self.now
    }
    fn wall_clock_ns(&self) -> u64 {
        self.now.0
    }
    fn cpu_id(&self) -> CpuId {
        CpuId(0)
    }
    fn answer_bytes_max(&self) -> usize {
        1 << 20
    }
    fn link_to(&self, node: NodeId, _: GroupId) -> Option<NodeId> {
        Some(node)
    }
    fn is_congested(&self, _: NodeId) -> bool {
        false
    }
    fn forward(&mut self, _: NodeId, _: Token, _: &Task<'_>) -> bool {
        true
    }
    fn send_query(&mut self, _: NodeId, query: &Command<'_>) {
        assert_eq!(query.validate(), Ok(()));
    }
    fn retry_reads(&mut self) {}
    fn perform(&mut self, _: Output<'_>) {}
    fn perform_versions(&mut self, _: versions::Output) {}
    fn respond(&mut self, (): (), _: Effect, _: &Response<'_>) {}
    fn retry_policy(&self, (): ()) -> Retry {
        Retry::Never
    }
    fn has_left(&self, (): (), _: bool) -> bool {
        false
    }
    fn changed(&mut self, changed: &Changed<'_>) {
        assert!(changed.slots.first <= changed.slots.last, "{:?}", changed.slots);
    }
    fn count(&mut self, _: Source) {}
}

const OTHER: NodeId = NodeId(2);
const ROUNDS_MAX: u64 = 8;
const FEED: u8 = 5;
