//! A row gets each write once, and only in the fields that it wrote.

use quorate_engine::sink::Answer;

use super::*;
use crate::support::short_log;

fn user(city: &str, name: &str) -> StoredValue {
    StoredValue::Hash(vec![("city".into(), city.into()), ("name".into(), name.into())])
}

fn hash_set(pairs: &[u8]) -> Command<'_> {
    Command { value: pairs, ..Command::new(Op::HashSet, KEY) }
}

/// Starts a cluster whose copy of `KEY` has another city than the row.
fn start_stale(config: Config) -> Stage {
    let mut stage = start(config);
    stage.database.put(KEY, user("Ulm", "Ann"));
    assert_eq!(stage.call_loading(Command::new(Op::HashLength, KEY)), "2");
    stage.database.put(KEY, user("Rome", "Ann"));
    stage
}

#[test]
fn a_write_whose_commit_was_not_heard_is_not_stored_again() {
    for (level, leader) in [(Level::Coherent, A), (Level::Coherent, B), (Level::Decided, A), (Level::Decided, B)] {
        let mut stage = start_stale(config());
        stage.cluster.submit_at(hash_set(&items(["name", "Bob"])), level, LogIndex(0));
        stage.cluster.settle();
        let ask = stage.ask(A).unwrap();
        stage.database.answer_guarded(&ask, Some(&stage.sinks[&A].guard(&ask)));
        assert_eq!(stage.row(KEY), Some(user("Rome", "Bob")));
        stage.database.put(KEY, user("Rome", "Eve"));
        stage.reply(A, &ask, Answer::Failed);
        if leader != A {
            stage.fail_over(leader, 500);
        }
        stage.write(leader);
        stage.settle(leader);
        stage.store(leader);
        stage.fail_over(C, 500);
        stage.store(C);
        assert_eq!(stage.row(KEY), Some(user("Rome", "Eve")), "{level:?} {leader:?}");
    }
}

#[test]
fn a_key_that_stays_pinned_stores_only_its_new_writes() {
    let mut stage = start_stale(config());
    stage.cluster.execute(hash_set(&items(["name", "Bob"])));
    stage.write(A);
    stage.database.put(KEY, user("Rome", "Eve"));
    stage.cluster.execute(hash_set(&items(["city", "Ulm"])));
    stage.write(A);
    assert_eq!(stage.row(KEY), Some(user("Ulm", "Eve")));
}

#[test]
fn a_write_set_outlives_the_log_and_comes_with_a_snapshot() {
    let mut stage = start_stale(short_log(64));
    stage.cluster.isolate(B);
    stage.cluster.execute(hash_set(&items(["name", "Bob"])));
    (0..300).for_each(|_| stage.cluster.write(b"plain", &[0; 1000]));
    stage.cluster.heal();
    stage.cluster.run_for(1000);
    stage.fail_over(B, 500);
    stage.store(B);
    assert_eq!(stage.row(KEY), Some(user("Rome", "Bob")));
    stage.cluster.check();
}

#[test]
fn a_write_that_the_database_lost_is_stored_under_a_later_pin() {
    let mut stage = start_stale(config());
    let backup = stage.database.clone();
    stage.cluster.execute(hash_set(&items(["name", "Bob"])));
    (0..3).for_each(|_| stage.store(A));
    stage.database = backup;
    stage.cluster.execute(hash_set(&items(["city", "Bonn"])));
    (0..5).for_each(|_| stage.store(A));
    assert_eq!(stage.row(KEY), Some(user("Bonn", "Bob")));
}

#[test]
fn a_refused_key_from_before_its_pattern_stays_although_its_write_set_is_empty() {
    let mut stage = Stage::new();
    stage.cluster.write(KEY, b"early");
    stage.enable_read_through();
    assert_eq!(stage.cluster.call(Command { flags: Flags::IF_ABSENT, ..set(KEY, b"new") }), "nil");
    stage.database.bar(KEY);
    (0..3).for_each(|_| stage.store(A));
    assert_eq!(stage.state(A), State::Following);
    stage.fail_over(B, 500);
    let claim = stage.ask(B).unwrap();
    stage.answer(B, &claim);
    let batch = stage.ask(B).unwrap();
    assert!(batch.row_count() == 1 && !stage.sinks[&B].guard(&batch).unstored(KEY, None).is_empty());
}
