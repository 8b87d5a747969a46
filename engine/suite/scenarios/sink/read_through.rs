//! Read-through: the database holds the truth, and no answer or row suffers when a copy is dropped.

mod flushes;
mod read_only;
mod rollback;
mod watches;
mod write_sets;

use std::time::Duration;

use quorate_engine::Level;
use quorate_engine::changes::ChangeId;
use quorate_engine::config::Config;
use quorate_engine::ids::{LogIndex, NodeId, Slot};
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::database::Database;
use quorate_engine::machine::extension::eviction::cache_evict;
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::machine::stored::StoredValue;
use quorate_engine::sink::{Load, Settings, State, Wanted};
use quorate_engine::testing::collections::{Counting, command};

use super::Stage;
use crate::support::{A, B, C, Calls, G, assert_starts, config, get, increment, items, ns, set};

const KEY: &[u8] = b"{row}1";
const OTHER: &[u8] = b"{row}2";
/// Its slot is in the last batch of a full copy.
const LAST: &[u8] = b"{a}row";

fn is_read_through(key: &[u8]) -> bool {
    key.starts_with(b"{row}") || key.starts_with(b"{db0}row") || key == LAST
}

fn text(text: &str) -> StoredValue {
    StoredValue::Text(text.into())
}

/// Starts a cluster whose database has the row `KEY`, with the value 10.
fn start(config: Config) -> Stage {
    let mut stage = Stage::with(Settings::default(), config);
    stage.enable_read_through();
    stage.database.put(KEY, text("10"));
    stage.write(A);
    stage
}

impl Stage {
    fn enable_read_through(&mut self) {
        (1..=3).for_each(|node| self.cluster.engine_mut(NodeId(node)).set_read_through(is_read_through));
        self.database.set_read_through(Wanted::new(is_read_through));
    }

    fn row(&self, key: &[u8]) -> Option<StoredValue> {
        self.database.row(key).map(|row| row.value.clone())
    }

    /// Delivers all messages, and takes the loads of node A.
    fn loads(&mut self) -> Vec<Load> {
        self.cluster.settle();
        std::iter::from_fn(|| self.cluster.engine_mut(A).next_load()).collect()
    }

    fn finish(&mut self, load: &Load, row: Result<Option<StoredValue>, String>) {
        let now = self.cluster.now();
        self.cluster.engine_mut(A).finish_load(now, load, row, None);
        self.cluster.settle();
    }

    /// Answers the loads of node A; returns how many there were.
    fn serve_loads(&mut self) -> usize {
        let loads = self.loads();
        loads.iter().for_each(|load| self.finish(load, Ok(self.row(&load.key))));
        loads.len()
    }

    fn call_loading(&mut self, command: Command<'_>) -> String {
        let token = self.cluster.submit(command);
        self.serve_loads();
        self.cluster.told(token)
    }

    /// Loses the data of all nodes but B, accepts that, and returns the new leader.
    fn accept_loss(&mut self) -> NodeId {
        [A, C].into_iter().for_each(|node| self.cluster.crash(node));
        [A, C].into_iter().for_each(|node| self.cluster.restart(node));
        self.cluster.accept_loss(G, &[B, A, C]);
        self.cluster.run_for(1000);
        self.cluster.record(G).active().leader
    }

    /// Takes the database over, as an operator does.
    fn overwrite(&mut self, node: NodeId) {
        self.sinks.get_mut(&node).expect("one of three").overwrite(self.now, self.cluster.engine(node), None);
        (0..3).for_each(|_| self.store(node));
    }

    /// Writes all changes to the database, and unpins their keys.
    fn store(&mut self, node: NodeId) {
        self.write(node);
        let now = self.cluster.now();
        self.sinks.get_mut(&node).expect("one of three").unpin_stored(now, self.cluster.engine_mut(node));
        self.cluster.settle();
    }
}

#[test]
fn concurrent_misses_share_one_load_which_is_no_change() {
    let mut stage = start(config());
    let reads: Vec<_> = (0..1000).map(|_| stage.cluster.get(KEY)).collect();
    assert_eq!(stage.serve_loads(), 1);
    assert!(reads.iter().all(|read| stage.cluster.told(*read) == "10"));
    assert_eq!(stage.ask(A).map_or(0, |ask| ask.row_count()), 0);
    stage.cluster.check();
}

#[test]
fn a_follower_does_not_answer_for_an_absent_key() {
    let mut stage = start(config());
    assert_eq!(stage.cluster.read_at(B, b"plain"), None, "it requests a lease");
    stage.cluster.settle();
    assert_eq!(stage.cluster.read_at(B, b"plain").as_deref(), Some("nil"));
    assert_eq!(stage.cluster.read_at(B, KEY), None);
}

#[test]
fn a_missing_row_is_not_remembered_and_can_be_created() {
    let mut stage = start(config());
    assert_eq!(stage.call_loading(get(OTHER)), "nil");
    stage.cluster.run_for(3);
    stage.database.put(OTHER, StoredValue::Hash(vec![(b"name".to_vec(), b"ann".to_vec())]));
    assert_eq!(stage.call_loading(Command::new(Op::Type, OTHER)), "hash");
    let create = |key: &'static [u8]| Command { flags: Flags::IF_ABSENT, ..set(key, b"new") };
    assert_eq!(stage.call_loading(create(KEY)), "nil");
    assert_eq!(stage.call_loading(create(b"{row}3")), "OK");
}

#[test]
fn a_write_waits_for_its_load_ahead_of_later_writes_but_not_of_hits() {
    let mut stage = start(config());
    stage.cluster.write(OTHER, b"hit");
    let writes = [stage.cluster.submit(increment(KEY)), stage.cluster.set(KEY, b"later")];
    assert_eq!(stage.cluster.read(OTHER), "hit");
    assert_eq!(stage.serve_loads(), 1);
    assert_eq!(writes.map(|write| stage.cluster.told(write)), ["11", "OK"]);
    stage.store(A);
    assert_eq!(stage.row(KEY), Some(text("later")));
}

#[test]
fn a_late_load_does_not_bring_back_a_deleted_key() {
    let mut stage = start(config());
    let read = stage.cluster.get(KEY);
    let late = stage.loads().remove(0);
    stage.cluster.write(KEY, b"11");
    assert_eq!(stage.cluster.told(read), "11");
    stage.delete("{row}1");
    stage.store(A);
    stage.finish(&late, Ok(Some(text("10"))));
    assert_eq!(stage.call_loading(get(KEY)), "nil");
}

#[test]
fn cache_evict_discards_a_load_in_flight() {
    let mut stage = start(config());
    let read = stage.cluster.get(KEY);
    let late = stage.loads().remove(0);
    stage.database.put(KEY, text("changed"));
    assert_eq!(stage.cluster.call(cache_evict(KEY).command()), "0");
    stage.finish(&late, Ok(Some(text("10"))));
    assert_eq!(stage.serve_loads(), 1);
    assert_eq!(stage.cluster.told(read), "changed");
}

#[test]
fn a_deletion_holds_across_a_failover_until_the_database_has_it() {
    let mut stage = start(config());
    assert_eq!(stage.call_loading(Command { value: &items([KEY]), ..Command::new(Op::Delete, b"") }), "1");
    stage.fail_over(B, 500);
    assert_eq!(stage.cluster.read(KEY), "nil");
    stage.store(B);
    assert_eq!(stage.row(KEY), None);
}

#[test]
fn a_deletion_holds_across_a_split() {
    let mut stage = start(config());
    assert_eq!(stage.call_loading(Command::new(Op::GetDelete, KEY)), "10");
    stage.cluster.split(G, Slot(8192));
    stage.cluster.run_for(300);
    assert!(!stage.cluster.engine(A).has_group(G));
    assert_eq!(stage.cluster.read(KEY), "nil");
}

#[test]
fn expiry_and_flushes_drop_only_copies_that_the_database_has() {
    let mut stage = start(config());
    stage.cluster.execute(Command { flags: Flags::TTL, time: ns(5), ..set(OTHER, b"brief") });
    stage.cluster.run_for(20);
    assert_eq!(stage.cluster.read(OTHER), "brief");
    let flush = stage.cluster.submit(Command::new(Op::Flush, b""));
    stage.cluster.settle();
    assert_eq!(stage.cluster.end(flush), None);
    stage.store(A);
    assert_eq!((stage.cluster.told(flush), stage.value(A, "{row}2")), ("OK".to_owned(), None));
    stage.store(A);
    assert_eq!((stage.row(KEY), stage.row(OTHER)), (Some(text("10")), Some(text("brief"))));

    assert_eq!(stage.call_loading(Command { time: ns(5), ..Command::new(Op::Expire, KEY) }), "1");
    stage.store(A);
    stage.cluster.run_for(20);
    stage.store(A);
    assert_eq!((stage.value(A, "{row}1"), stage.row(KEY)), (None, Some(text("10"))));
}

#[test]
fn a_row_that_the_database_refuses_keeps_its_copy() {
    let mut stage = start(config());
    stage.database.bar(KEY);
    stage.cluster.write(KEY, b"refused");
    stage.store(A);
    stage.fail_over(B, 500);
    stage.store(B);
    let eviction = stage.cluster.submit(cache_evict(KEY).command());
    assert_eq!(stage.cluster.read(KEY), "refused");
    assert_eq!(stage.cluster.end(eviction), None);
}

#[test]
fn a_miss_fails_while_the_database_is_down_and_other_writes_go_on() {
    let mut stage = start(Config { request_timeout: Duration::from_millis(200), ..config() });
    let read = stage.cluster.get(KEY);
    let load = stage.loads().remove(0);
    stage.finish(&load, Err("it is down".into()));
    assert_eq!(stage.cluster.told(read), "LOADFAILED it is down");
    stage.cluster.run_for(3);

    let (miss, plain) = (stage.cluster.submit(increment(KEY)), stage.cluster.set(OTHER, b"1"));
    stage.cluster.run_for(110);
    assert_starts(&stage.cluster.told(miss), "LOADFAILED");
    assert_eq!(stage.cluster.told(plain), "OK");

    // However long the outage lasts, no write is held up again.
    stage.cluster.run_for(1000);
    let miss = stage.cluster.submit(increment(KEY));
    assert_eq!(stage.cluster.call(set(b"plain", b"1")), "OK");
    assert_starts(&stage.cluster.told(miss), "LOADFAILED");
    // One that holds up no other may wait, and its load ends the stall.
    assert_eq!(stage.call_loading(increment(KEY)), "11");
    let writes = [stage.cluster.submit(increment(b"{row}3")), stage.cluster.set(b"plain", b"2")];
    stage.serve_loads();
    assert_eq!(writes.map(|write| stage.cluster.told(write)), ["1", "OK"]);
    stage.cluster.check();
}

#[test]
fn an_evaluated_request_loads_its_declared_keys_and_no_others() {
    let mut stage = start(config());
    assert_starts(&stage.cluster.call(Counting::Add.of("{row}1").command()), "ERR the script used a key");
    assert_eq!(stage.call_loading(command("rename {row}1 {row}2").command()), "OK");
    stage.store(A);
    assert_eq!((stage.row(KEY), stage.row(OTHER)), (None, Some(text("10"))));
}

#[test]
fn writes_that_would_lose_a_row_are_refused() {
    let mut stage = start(config());
    assert_starts(&stage.call_loading(command("rpush {row}2 a").command()), "ERR the database stores only");
    assert_starts(&stage.call_loading(Command::new(Op::Expire, KEY)), "ERR a key that matches");
    stage.store(A);
    assert_eq!(stage.row(KEY), Some(text("10")));
}

#[test]
fn a_settlement_passes_the_write_that_waits_for_it() {
    let mut stage = start(config());
    stage.propose(set(KEY, b"5"));
    let waiting = stage.cluster.submit_at(increment(KEY), Level::Decided, LogIndex(0));
    assert_eq!(stage.serve_loads(), 0);
    stage.write(A);
    assert_eq!(stage.settle(A), ["OK"]);
    assert_eq!(stage.cluster.told(waiting), "QUEUED");
    stage.write(A);
    assert_eq!(stage.settle(A), ["6"]);
    assert_eq!(stage.row(KEY), Some(text("6")));
}

#[test]
fn the_first_deadline_of_a_group_reaches_its_row() {
    let mut stage = start(config());
    let now = stage.cluster.now();
    stage.cluster.engine_mut(A).set_wall_clock(now, 1 << 60);
    stage.cluster.engine_mut(A).set_expiring_rows(is_read_through);
    assert_eq!(stage.call_loading(get(KEY)), "10");
    stage.propose(Command { flags: Flags::TTL, time: ns(5000), ..set(KEY, b"brief") });
    stage.write(A);
    assert!(stage.database.row(KEY).unwrap().ends_at_ns > Some(1 << 60));
}

#[test]
fn a_postponed_expiry_is_reported_once_when_it_happens() {
    let mut stage = start(config());
    let expiry_counts = |stage: &Stage| {
        [A, B].map(|node| {
            let (events, _) = stage.cluster.changes_and_effects(node, G, &mut ChangeId::START.clone());
            events.iter().filter(|event| event.starts_with("expired")).count()
        })
    };
    stage.cluster.execute(Command { flags: Flags::TTL, time: ns(5), ..set(OTHER, b"brief") });
    stage.cluster.run_for(20);
    assert_eq!(expiry_counts(&stage), [0; 2]);
    stage.store(A);
    stage.cluster.run_for(1100);
    assert_eq!((expiry_counts(&stage), stage.value(A, "{row}2")), ([1; 2], None));
}

#[test]
fn the_flush_of_a_numbered_database_waits_for_its_own_writes_and_drops_only_copies() {
    let mut stage = start(config());
    let [own, other] = [0, 1].map(|number| Database::new(number).expect("one of 16").flush());
    stage.cluster.write(b"{db0}plain", b"mirrored");
    stage.store(A);
    stage.cluster.write(b"{db0}row", b"unstored");
    assert_eq!(stage.cluster.call(other.command()), "OK");
    let flush = stage.cluster.submit(own.command());
    stage.cluster.settle();
    assert_eq!(stage.cluster.end(flush), None);
    stage.store(A);
    assert_eq!((stage.cluster.told(flush), stage.value(A, "{db0}row")), ("OK".to_owned(), None));
    stage.store(A);
    assert_eq!((stage.row(b"{db0}row"), stage.row(b"{db0}plain")), (Some(text("unstored")), None));
    assert_eq!(stage.call_loading(get(b"{db0}row")), "unstored");
}

#[test]
fn a_transaction_does_not_store_a_key_that_it_only_reads() {
    let mut stage = start(config());
    let mut transaction = Transaction::default();
    transaction.push(&get(KEY));
    transaction.push(&set(OTHER, b"new"));
    assert_eq!(stage.call_loading(transaction.build().command()), "[10, OK]");
    stage.database.put(KEY, text("edited"));
    stage.fail_over(B, 500);
    stage.store(B);
    assert_eq!((stage.row(KEY), stage.row(OTHER)), (Some(text("edited")), Some(text("new"))));
}

#[test]
fn a_pipelined_read_is_not_answered_before_an_earlier_miss_of_its_slot() {
    let mut stage = start(config());
    stage.cluster.write(OTHER, b"old");
    let miss = stage.cluster.get(KEY);
    let [behind, elsewhere] =
        [OTHER, &b"plain"[..]].map(|key| stage.cluster.submit_at(get(key), Level::Commit, LogIndex(u64::MAX)));
    assert_eq!(stage.cluster.read(OTHER), "old", "a read of another connection");
    assert_eq!(stage.cluster.told(elsewhere), "nil");
    stage.cluster.write(OTHER, b"first");
    assert_eq!(stage.cluster.end(behind), None);
    stage.cluster.write(KEY, b"second");
    assert_eq!([miss, behind].map(|read| stage.cluster.told(read)), ["second", "first"]);
    assert_eq!(stage.cluster.engine_mut(A).take_read_misses(), 1);
    stage.cluster.check();
}

#[test]
fn a_write_without_effect_spares_a_row_that_is_inserted_meanwhile() {
    let mut stage = start(config());
    let replace = Command { flags: Flags::IF_PRESENT, ..set(OTHER, b"new") };
    assert_eq!(stage.call_loading(replace), "nil");
    assert_eq!(stage.call_loading(Command { value: &items([KEY, OTHER]), ..Command::new(Op::Delete, b"") }), "1");
    stage.database.put(OTHER, text("inserted"));
    stage.fail_over(B, 500);
    stage.store(B);
    assert_eq!((stage.row(KEY), stage.row(OTHER)), (None, Some(text("inserted"))));
}

#[test]
fn a_key_that_is_created_and_deleted_under_one_pin_loses_its_row() {
    let mut stage = start(config());
    assert_eq!(stage.call_loading(increment(OTHER)), "1");
    stage.write(A);
    assert_eq!(stage.row(OTHER), Some(text("1")));
    stage.delete("{row}2");
    stage.store(A);
    assert_eq!(stage.row(OTHER), None);
}

#[test]
fn keys_from_before_their_pattern_are_stored_before_they_are_dropped() {
    let mut stage = Stage::new();
    stage.cluster.write(KEY, b"early");
    stage.cluster.write(OTHER, b"refused");
    stage.database.bar(OTHER);
    stage.enable_read_through();
    let evictions = [KEY, OTHER].map(|key| stage.cluster.submit(cache_evict(key).command()));
    stage.cluster.settle();
    assert_eq!(stage.cluster.end(evictions[0]), None);
    (0..2).for_each(|_| stage.store(A));
    stage.cluster.run_for(3);
    assert_eq!((stage.cluster.told(evictions[0]), stage.row(KEY)), ("1".to_owned(), Some(text("early"))));
    stage.store(A);
    assert_eq!(stage.cluster.end(evictions[1]), None);
    assert_eq!(stage.cluster.read(OTHER), "refused");
}

#[test]
fn a_refused_key_from_before_its_pattern_survives_a_failover_before_it_is_pinned() {
    for key in [KEY, LAST] {
        let mut stage = Stage::new();
        stage.cluster.write(key, b"refused");
        stage.cluster.write(OTHER, b"early");
        stage.database.bar(key);
        stage.enable_read_through();
        stage.write(A);
        assert_eq!(stage.row(OTHER), Some(text("early")));
        stage.fail_over(B, 500);
        (0..2).for_each(|_| stage.store(B));
        assert_eq!(stage.state(B), State::Following);
        let evictions = [OTHER, key].map(|key| stage.cluster.submit(cache_evict(key).command()));
        stage.cluster.run_for(3);
        assert_eq!(stage.cluster.told(evictions[0]), "1");
        assert_eq!(stage.cluster.end(evictions[1]), None);
        assert_eq!(stage.cluster.read(key), "refused");
    }
}

#[test]
fn transitions_and_replies_do_not_wait_for_the_pin_of_a_refused_key() {
    let mut stage = Stage::new();
    stage.cluster.write(KEY, b"refused");
    stage.database.bar(KEY);
    stage.enable_read_through();
    stage.define(b"m");
    for time in 0..2 {
        stage.tick(b"m", time..time + 1);
        stage.write(A);
        assert_eq!(stage.database.transition_times(b"m"), Vec::from_iter(0..=time));
        assert_eq!(stage.sinks[&A].through(G), Some(stage.cluster.status(A, G).applied));
        assert_eq!(stage.database.records()[&G].mark, None);
    }
    (0..2).for_each(|_| stage.store(A));
    assert!(stage.database.records()[&G].mark.is_some());
}

#[test]
fn copies_that_survive_a_loss_are_dropped_and_not_written() {
    let mut stage = start(config());
    assert_eq!(stage.call_loading(get(KEY)), "10");
    stage.cluster.write(b"plain", b"kept");
    stage.database.put(KEY, text("newer"));
    let leader = stage.accept_loss();
    stage.write(leader);
    assert_eq!(stage.state(leader), State::Foreign);
    assert!(stage.value(leader, "{row}1").is_some());
    stage.overwrite(leader);
    assert_eq!((stage.value(leader, "{row}1"), stage.state(leader)), (None, State::Following));
    assert_eq!((stage.row(KEY), stage.row(b"plain")), (Some(text("newer")), Some(text("kept"))));
}

#[test]
fn a_database_of_another_cluster_without_the_patterns_drops_no_key() {
    let mut stage = Stage::new();
    stage.cluster.write(KEY, b"early");
    stage.cluster.write(b"plain", b"kept");
    let leader = stage.accept_loss();
    stage.enable_read_through();
    stage.database.put(KEY, text("theirs"));
    let claim = stage.ask(leader).expect("a new writer claims its group");
    let sink = stage.sinks.get_mut(&leader).expect("one of three");
    sink.hear_unrelated(stage.now, stage.cluster.engine(leader), (G, claim.number));
    (0..3).for_each(|_| stage.store(leader));
    let copy = |stage: &Stage| stage.value(leader, "{row}1").map(|copy| copy.value);
    assert_eq!((copy(&stage), stage.state(leader)), (Some(text("early")), State::Foreign));

    stage.overwrite(leader);
    assert_eq!((stage.row(KEY), stage.state(leader)), (Some(text("early")), State::Following));
    assert_eq!(copy(&stage), Some(text("early")));
}
