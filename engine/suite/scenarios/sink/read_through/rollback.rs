//! The database loses commits whose keys the leader has unpinned, as when a standby that lags is promoted.

use std::collections::BTreeMap;

use quorate_engine::ids::GroupId;
use quorate_engine::sink::{Right, Rollback, Sink};
use quorate_engine::testing::database::Database as Standby;

use super::*;
use crate::support::short_log;

const THIRD: &[u8] = b"{row}3";
const HALVES: [GroupId; 2] = [GroupId(1), GroupId(2)];

impl Stage {
    /// Replaces the database, and returns the reports of the leader once it has caught up.
    fn promote(&mut self, standby: Standby, leader: NodeId) -> Vec<Rollback> {
        self.database = standby;
        self.sinks.get_mut(&leader).expect("one of three").verify(self.now, &BTreeMap::new());
        (0..8).for_each(|_| self.store(leader));
        assert_eq!(self.state(leader), State::Following);
        self.cluster.check();
        self.sinks.get_mut(&leader).expect("one of three").take_rollbacks()
    }

    /// Runs a command, and stores and unpins its keys.
    fn call_storing(&mut self, command: Command<'_>) -> String {
        let answer = self.call_loading(command);
        self.store(A);
        answer
    }

    /// Stores and unpins the keys of successors, with a sink that has never seen their sources. Returns its reports.
    fn store_successors(&mut self, groups: &[GroupId]) -> Vec<Rollback> {
        let mut sink = Sink::new(self.settings.clone());
        for _ in 0..10 {
            for &group in groups {
                self.now = self.now.saturating_add(Duration::from_secs(1));
                let engine = self.cluster.engine(A);
                let epoch = engine.serves(group).expect("the leader stays");
                sink.take(self.now, engine, group, Right { epoch, loss_gen: 0, is_leader: true });
                sink.look(self.now, engine, group);
                while let Some(ask) = sink.next(self.now, engine) {
                    let answer = self.database.answer_guarded(&ask, Some(&sink.guard(&ask)));
                    sink.hear(self.now, engine, (ask.group, ask.number), (answer, &[]));
                }
            }
            let now = self.cluster.now();
            sink.unpin_stored(now, self.cluster.engine_mut(A));
            self.cluster.settle();
        }
        assert!(sink.progress().all(|progress| progress.state == State::Following));
        sink.take_rollbacks()
    }

    /// `LAST` is in the second of the `HALVES`.
    fn split(&mut self) {
        self.cluster.split(G, Slot(8192));
        self.cluster.run_for(300);
    }

    fn turn_log_over(&mut self) {
        (0..200).for_each(|_| self.set("plain", &"x".repeat(1000)));
    }
}

fn delete(key: &[u8]) -> Command<'_> {
    Command::new(Op::GetDelete, key)
}

fn pair(a: &str, b: &str) -> StoredValue {
    StoredValue::Hash(vec![("a".into(), a.into()), ("b".into(), b.into())])
}

/// Returns a database that no cluster has written, with a row for `KEY`.
fn unmarked(row: StoredValue) -> Standby {
    let mut standby = Standby::default();
    standby.set_read_through(Wanted::new(is_read_through));
    standby.put(KEY, row);
    standby
}

/// Runs a repair up to its report. Field `a` of `KEY` is stale, and a write to field `b` is not stored yet.
fn start_with_stale_pin() -> Stage {
    let mut stage = start(config());
    stage.database.put(KEY, pair("old", "old"));
    stage.store(A);
    stage.call_loading(Command { value: &items(["b", "new"]), ..Command::new(Op::HashSet, KEY) });
    stage.database = unmarked(pair("theirs", "old"));
    let is_repaired = (0..8).any(|_| {
        stage.store(A);
        !stage.sinks.get_mut(&A).expect("one of three").take_rollbacks().is_empty()
    });
    assert!(is_repaired);
    assert_eq!(stage.value(A, "{row}1").map(|copy| copy.value), Some(pair("old", "new")));
    stage
}

#[test]
fn any_leader_repeats_lost_deletes_and_writes() {
    for leader in [A, B] {
        let mut stage = start(config());
        stage.database.put(THIRD, StoredValue::Hash(vec![(b"name".to_vec(), b"ann".to_vec())]));
        let standby = stage.database.clone();
        assert_eq!(stage.call_storing(delete(KEY)), "10");
        assert_eq!(stage.call_storing(set(OTHER, b"new")), "OK");
        assert_eq!(stage.call_storing(Command { value: &items(["name"]), ..Command::new(Op::HashDelete, THIRD) }), "1");
        if leader == B {
            stage.fail_over(B, 500);
        }
        let report = stage.promote(standby, leader).remove(0);
        assert_eq!([KEY, OTHER, THIRD].map(|key| stage.row(key)), [None, Some(text("new")), None]);
        assert_eq!((report.rewritten_count, report.lost_keys.len(), report.has_gap), (3, 0, false));
    }
}

#[test]
fn a_load_needs_the_lost_commits_until_their_keys_are_pinned_again() {
    let mut stage = start(config());
    let standby = stage.database.clone();
    let mark = standby.records()[&G].mark.unwrap().through;
    stage.call_storing(delete(KEY));
    stage.cluster.get(OTHER);
    assert!(stage.loads()[0].mark_min > mark);
    stage.database = standby;
    stage.verify(&BTreeMap::new());
    (0..2).for_each(|_| stage.store(A));
    assert_eq!((stage.cluster.read(KEY), stage.row(KEY)), ("nil".to_owned(), Some(text("10"))));
    stage.cluster.get(THIRD);
    assert_eq!(stage.loads()[0].mark_min, mark);
}

#[test]
fn a_lost_write_to_a_dropped_key_is_reported_and_its_row_stays() {
    let (eviction, expiry) = (cache_evict(KEY), Command { time: ns(5), ..Command::new(Op::Expire, KEY) });
    for dropping in [eviction.command(), expiry, Command::new(Op::Flush, b"")] {
        let mut stage = start(config());
        let standby = stage.database.clone();
        assert_eq!(stage.call_storing(increment(KEY)), "11");
        stage.call_storing(dropping);
        stage.cluster.run_for(20);
        assert_eq!(stage.promote(standby, A)[0].lost_keys, [Box::from(KEY)]);
        assert_eq!(stage.row(KEY), Some(text("10")));
    }
}

#[test]
fn the_rows_of_keys_that_no_lost_command_changed_stay() {
    let mut stage = start(config());
    let mut standby = stage.database.clone();
    stage.database.put(THIRD, text("lost with the primary"));
    stage.call_storing(Command { flags: Flags::IF_ABSENT, ..set(THIRD, b"new") });
    assert_eq!(stage.call_storing(Command { value: &items([KEY, OTHER]), ..Command::new(Op::Delete, b"") }), "1");
    stage.call_loading(Command::new(Op::Persist, THIRD));
    [OTHER, THIRD].into_iter().for_each(|key| standby.put(key, text("theirs")));
    stage.promote(standby, A);
    assert_eq!([KEY, OTHER, THIRD].map(|key| stage.call_loading(get(key))), ["nil", "theirs", "theirs"]);
}

#[test]
fn a_settled_delete_that_the_standby_has_is_not_repeated() {
    let mut stage = start(config());
    stage.call_storing(get(KEY));
    stage.propose(delete(KEY));
    stage.write(A);
    assert_eq!(stage.settle(A), ["10"]);
    stage.store(A);
    stage.database.put(KEY, text("theirs"));
    let standby = stage.database.clone();
    stage.call_storing(set(OTHER, b"new"));
    stage.promote(standby, A);
    assert_eq!([KEY, OTHER].map(|key| stage.row(key)), [Some(text("theirs")), Some(text("new"))]);
}

#[test]
fn beyond_the_log_any_leader_drops_the_copies_and_repeats_what_is_left() {
    for leader in [A, B] {
        let mut stage = start(short_log(64));
        let standby = stage.database.clone();
        assert_eq!(stage.call_storing(increment(KEY)), "11");
        stage.turn_log_over();
        stage.call_storing(set(OTHER, b"new"));
        if leader == B {
            stage.fail_over(B, 500);
        }
        assert!(stage.promote(standby, leader)[0].has_gap);
        assert_eq!(stage.value(leader, "{row}1"), None);
        assert_eq!([KEY, OTHER].map(|key| stage.row(key)), [Some(text("10")), Some(text("new"))]);
    }
}

#[test]
fn only_the_lost_fields_in_the_log_are_stored_again() {
    let hash = |values: [&str; 3]| {
        StoredValue::Hash(
            ["a", "b", "c"].into_iter().zip(values).map(|(field, value)| (field.into(), value.into())).collect(),
        )
    };
    let [a, b] = ["a", "b"].map(|field| items([field, "new"]));
    for (has_gap, is_pinned) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut stage = start(short_log(64));
        stage.database.put(KEY, hash(["old"; 3]));
        let mut standby = stage.database.clone();
        standby.put(KEY, hash(["old", "old", "theirs"]));
        stage.call_storing(Command { value: &a, ..Command::new(Op::HashSet, KEY) });
        if has_gap {
            stage.turn_log_over();
        }
        stage.call_loading(Command { value: &b, ..Command::new(Op::HashSet, KEY) });
        if !is_pinned {
            stage.store(A);
        }
        stage.promote(standby, A);
        let expected = if has_gap { "old" } else { "new" };
        assert_eq!(stage.row(KEY), Some(hash([expected, "new", "theirs"])));
        let read = stage.cluster.submit(Command { value: b"a", ..Command::new(Op::HashGet, KEY) });
        assert_eq!(stage.serve_loads(), usize::from(has_gap));
        // A full log makes room for the row at the next alarm.
        stage.cluster.run_for(3);
        assert_eq!(stage.cluster.told(read), expected);
    }
}

#[test]
fn a_database_that_is_only_behind_the_log_costs_no_copy() {
    let mut stage = start(short_log(64));
    stage.call_storing(increment(KEY));
    stage.turn_log_over();
    stage.fail_over(B, 500);
    assert_eq!(stage.promote(stage.database.clone(), B), []);
    assert!(stage.value(B, "{row}1").is_some());
}

#[test]
fn a_database_without_its_mark_gets_no_old_write_from_any_leader() {
    for leader in [A, B] {
        let mut stage = start(config());
        stage.call_storing(increment(KEY));
        if leader == B {
            stage.fail_over(B, 500);
        }
        assert!(stage.promote(unmarked(text("theirs")), leader)[0].has_gap);
        assert_eq!((stage.value(leader, "{row}1"), stage.row(KEY)), (None, Some(text("theirs"))));
    }
}

#[test]
fn a_mark_that_other_settings_have_voided_is_no_rollback_even_if_the_old_ones_return() {
    for leader in [B, C] {
        let mut stage = start(config());
        stage.call_storing(increment(KEY));
        stage.cluster.engine_mut(B).set_sink_settings("another pattern");
        stage.fail_over(B, 500);
        if leader == C {
            let now = stage.cluster.now();
            stage.sinks.get_mut(&B).unwrap().unpin_stored(now, stage.cluster.engine_mut(B));
            stage.cluster.settle();
            stage.fail_over(C, 500);
        }
        assert_eq!(stage.promote(unmarked(text("10")), leader), []);
        assert_eq!(stage.row(KEY), Some(text("11")));
    }
}

#[test]
fn both_halves_of_a_split_notice_a_rollback_of_their_source() {
    let mut stage = start(config());
    stage.database.put(LAST, text("old"));
    let standby = stage.database.clone();
    stage.call_storing(set(LAST, b"lost"));
    stage.split();
    stage.cluster.get(KEY);
    let load = stage.loads().remove(0);
    assert_eq!((load.mark_group, load.mark_min), (G, stage.database.records()[&G].mark.unwrap().through));
    stage.finish(&load, Err(String::from("the database has lost commits")));
    stage.database = standby;
    assert_eq!(stage.store_successors(&HALVES).len(), 2);
    assert_eq!(stage.call_loading(get(LAST)), "old");
    stage.cluster.check();
}

#[test]
fn a_merged_group_notices_a_rollback_of_the_source_with_the_higher_mark() {
    for (is_rolled_back, expected) in [(false, "new"), (true, "old")] {
        let mut stage = start(config());
        stage.store(A);
        stage.split();
        stage.cluster.write(LAST, b"old");
        assert_eq!(stage.store_successors(&HALVES), []);
        let standby = stage.database.clone();
        stage.cluster.write(LAST, b"new");
        assert_eq!(stage.store_successors(&HALVES), []);
        stage.cluster.merge(HALVES[0], HALVES[1]);
        stage.cluster.run_for(300);
        if is_rolled_back {
            stage.database = standby;
        }
        assert_eq!(stage.store_successors(&[GroupId(3)]).len(), usize::from(is_rolled_back));
        assert_eq!(stage.call_loading(get(LAST)), expected);
        stage.cluster.check();
    }
}

#[test]
fn the_next_leader_drops_a_stale_copy_once_its_write_is_stored() {
    let mut stage = start_with_stale_pin();
    stage.fail_over(B, 500);
    (0..4).for_each(|_| stage.store(B));
    assert_eq!((stage.value(B, "{row}1"), stage.row(KEY)), (None, Some(pair("theirs", "new"))));
    stage.cluster.check();
}

#[test]
fn constant_writes_do_not_keep_a_stale_copy() {
    let mut stage = start_with_stale_pin();
    let fields = items(["b", "hot"]);
    for _ in 0..4 {
        stage.write(A);
        // Each write arrives between a batch and the unpinning that follows it.
        let write = stage.cluster.submit(Command { value: &fields, ..Command::new(Op::HashSet, KEY) });
        stage.cluster.settle();
        let now = stage.cluster.now();
        stage.sinks.get_mut(&A).unwrap().unpin_stored(now, stage.cluster.engine_mut(A));
        stage.cluster.run_for(3);
        stage.serve_loads();
        assert_eq!(stage.cluster.told(write), "0");
    }
    assert_eq!(stage.value(A, "{row}1").map(|copy| copy.value), Some(pair("theirs", "hot")));
}

#[test]
fn after_random_commands_each_row_is_as_acknowledged_or_reported_and_untouched() {
    let keys = [KEY, OTHER, THIRD];
    for seed in 0..40 {
        let (mut rng, mut stage) = (fastrand::Rng::with_seed(seed), start(config()));
        let mut states = Vec::new();
        stage.store(A);
        for _ in 0..16 {
            states.push(stage.database.clone());
            let key = keys[rng.usize(..keys.len())];
            let (eviction, both) = (cache_evict(key), items([key, KEY]));
            let commands = [
                get(key),
                set(key, b"1"),
                increment(key),
                delete(key),
                eviction.command(),
                Command { flags: Flags::IF_PRESENT, ..set(key, b"5") },
                Command { value: &both, ..Command::new(Op::Delete, b"") },
                Command::new(Op::Flush, b""),
            ];
            stage.call_storing(commands[rng.usize(..commands.len())]);
        }
        let (primary, standby) = (stage.database.clone(), states.swap_remove(rng.usize(..states.len())));
        let copies = keys.map(|key| stage.cluster.engine(A).stored(G, key).unwrap());
        // The leader is replaced at some step of the repair.
        stage.database = standby.clone();
        stage.verify(&BTreeMap::new());
        (0..seed % 4).for_each(|_| stage.store(A));
        let mut reports = stage.sinks.get_mut(&A).unwrap().take_rollbacks();
        stage.fail_over(B, 500);
        reports.extend(stage.promote(stage.database.clone(), B));
        for (key, copy) in keys.into_iter().zip(copies) {
            let is_lost = reports.iter().any(|report| report.lost_keys.contains(&key.into()));
            assert!(!is_lost || copy.is_none(), "seed {seed}");
            assert_eq!(stage.database.row(key), if is_lost { &standby } else { &primary }.row(key), "seed {seed}");
        }
    }
}
