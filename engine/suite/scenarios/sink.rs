//! The database sink: it writes what the cluster has committed, and only the current leader writes.

mod audit;
mod deadlines;
mod read_through;

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_engine::Level;
use quorate_engine::config::Config;
use quorate_engine::ids::{GroupId, LogIndex, NodeId};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op, push_item};
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::machine::stored::{Stored, StoredValue};
use quorate_engine::output::Token;
use quorate_engine::sink::{Answer, Ask, Kept, Question, Right, Settings, Settled, Sink, State, Wanted};
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::testing::database::Database;
use quorate_engine::time::Instant;

use crate::support::{A, B, C, Calls, G, config, encoded, fencing_token, grant, increment, items, lease, set, start};

/// Three nodes, each of which writes the groups that it leads to one database.
struct Stage {
    cluster: Cluster,
    settings: Settings,
    sinks: BTreeMap<NodeId, Sink>,
    database: Database,
    now: Instant,
}

impl Stage {
    fn with(settings: Settings, config: Config) -> Self {
        let cluster = start(3, 3, 2, config);
        let sinks = [A, B, C].map(|node| (node, Sink::new(settings.clone()))).into();
        Self { cluster, settings, sinks, database: Database::default(), now: Instant(0) }
    }

    fn new() -> Self {
        Self::with(Settings::default(), config())
    }

    fn set(&mut self, key: &str, value: &str) {
        self.cluster.write(key.as_bytes(), value.as_bytes());
    }

    fn delete(&mut self, key: &str) {
        self.cluster.execute(Command { value: &items([key]), ..Command::new(Op::Delete, b"") });
    }

    /// Advances the time and returns a node's next request to the database.
    fn ask(&mut self, node: NodeId) -> Option<Ask> {
        self.now = self.now.saturating_add(Duration::from_secs(1));
        let (engine, sink) = (self.cluster.engine(node), self.sinks.get_mut(&node).expect("one of three"));
        let loss_gen = self.cluster.record(G).active().loss_gen;
        if let Some(epoch) = engine.serves(G) {
            sink.take(self.now, engine, G, Right { epoch, loss_gen, is_leader: true });
        }
        sink.look(self.now, engine, G);
        let later = self.now.saturating_add(self.settings.interval);
        sink.next(later, engine)
    }

    fn reply(&mut self, node: NodeId, ask: &Ask, answer: Answer) {
        let (engine, refused) = (self.cluster.engine(node), self.database.take_refused());
        let sink = self.sinks.get_mut(&node).expect("one of three");
        sink.hear(self.now, engine, (ask.group, ask.number), (answer, &refused));
    }

    /// Proposes a write.
    fn propose(&mut self, command: Command<'_>) -> Token {
        let token = self.cluster.submit_at(command, Level::Decided, LogIndex(0));
        self.cluster.settle();
        assert_eq!(self.cluster.told(token), "QUEUED");
        token
    }

    /// Logs the database's decisions, and returns the replies to the writes.
    fn settle(&mut self, node: NodeId) -> Vec<String> {
        let settled = self.sinks.get_mut(&node).expect("one of three").take_settled();
        let submit = |one: &Settled| self.cluster.submit(Command::decode(&one.command).expect("a command"));
        let tokens: Vec<Token> = settled.iter().map(submit).collect();
        self.cluster.settle();
        tokens.into_iter().map(|token| self.cluster.told(token)).collect()
    }

    fn value(&self, node: NodeId, key: &str) -> Option<Stored> {
        self.cluster.engine(node).stored(G, key.as_bytes()).expect("a sound state")
    }

    /// Has the database serve a node's requests until there are none.
    fn write(&mut self, node: NodeId) {
        while let Some(ask) = self.ask(node) {
            self.answer(node, &ask);
        }
    }

    fn answer(&mut self, node: NodeId, ask: &Ask) -> Answer {
        let answer = self.database.answer_guarded(ask, Some(&self.sinks[&node].guard(ask)));
        self.reply(node, ask, answer);
        answer
    }

    fn answer_unguarded(&mut self, node: NodeId, ask: &Ask) {
        let answer = self.database.answer(ask);
        self.reply(node, ask, answer);
    }

    fn fail_over(&mut self, leader: NodeId, wait_ms: u64) {
        self.cluster.take_over(G, leader);
        self.cluster.run_for(wait_ms);
    }

    fn verify(&mut self, records: &BTreeMap<GroupId, Kept>) {
        self.sinks.get_mut(&A).expect("one of three").verify(self.now, records);
    }

    fn state(&self, node: NodeId) -> State {
        self.sinks[&node].progress().next().expect("it writes the group").state
    }

    /// Asserts that the database holds exactly the leader's keys.
    #[track_caller]
    fn assert_equal(&self, leader: NodeId) {
        let (engine, rows) = (self.cluster.engine(leader), self.database.rows());
        let count = rows
            .map(|(key, stored)| {
                let held = engine.stored(G, key).expect("a sound state");
                assert_eq!(Some(stored), held.as_ref(), "{}", key.escape_ascii());
            })
            .count();
        assert_eq!(count, engine.key_count());
    }
}

fn text(value: &str) -> Stored {
    Stored { value: StoredValue::Text(value.into()), ends_at_ns: None }
}

#[test]
fn a_key_that_changes_often_is_written_once() {
    let mut stage = Stage::new();
    stage.write(A);
    let before = stage.database.write_count();
    for score in 0..1000 {
        stage.set("match:1", &score.to_string());
    }
    stage.write(A);
    assert_eq!(stage.database.rows().collect::<Vec<_>>(), [(&b"match:1"[..], &text("999"))]);
    assert_eq!(stage.database.write_count(), before + 1);
}

#[test]
fn a_large_hash_is_copied_outside_the_engine_as_it_was_when_its_batch_was_made() {
    let mut stage = Stage::new();
    let [old, new] = [b"old", b"new"].map(|value| {
        let mut fields = Vec::new();
        for field in 0..500_u32 {
            push_item(&mut fields, &field.to_be_bytes());
            push_item(&mut fields, value);
        }
        fields
    });
    let set = |value| Command { value, ..Command::new(Op::HashSet, b"book") };
    stage.write(A);
    stage.cluster.submit(set(&old));
    stage.cluster.settle();
    let before = stage.value(A, "book");
    let (engine, sink) = (stage.cluster.engine(A), stage.sinks.get_mut(&A).unwrap());
    sink.look(stage.now, engine, G);
    let (mut ask, large) = sink.next_unfilled(sink.wakes_at().unwrap(), engine).unwrap();
    assert!(large.len_bytes() > 3_500);

    stage.cluster.submit(set(&new));
    stage.cluster.settle();
    large.fill(&mut ask).unwrap();
    stage.answer(A, &ask);
    assert_eq!(stage.database.rows().next().map(|(_, stored)| stored), before.as_ref());
    stage.write(A);
    stage.assert_equal(A);

    // A write that waits for the database is invisible until it is settled, and is stored once.
    stage.propose(set(&old));
    stage.write(A);
    assert_ne!(stage.value(A, "book"), before);
    assert_eq!(stage.settle(A), ["0"]);
    assert_eq!((stage.ask(A), stage.value(A, "book")), (None, before));
    stage.assert_equal(A);
}

/// C serves reads, and misses the next write.
#[test]
fn the_database_gets_no_write_before_all_readers_agree() {
    let settings = Settings { rows_under_way_max: 1, ..Settings::default() };
    let mut stage = Stage::with(settings, Config { tells_agreed: true, ..config() });
    stage.set("match:1", "1-0");
    assert_eq!(stage.cluster.read_at(C, b"match:1"), None, "it asks for a lease");
    stage.cluster.settle();
    stage.write(A);
    assert_eq!(stage.cluster.read_at(C, b"match:1").as_deref(), Some("1-0"));
    stage.cluster.set(b"match:1", b"2-0");
    for _ in 0..5 {
        stage.cluster.end_turn(A);
        stage.cluster.deliver(A, B);
        stage.cluster.deliver(B, A);
    }
    assert_eq!(stage.value(A, "match:1"), Some(text("2-0")), "it is committed");
    assert_eq!(stage.cluster.read_at(C, b"match:1").as_deref(), Some("1-0"));
    assert!(stage.ask(A).is_none());
    stage.cluster.settle();
    stage.write(A);
    assert_eq!(stage.database.rows().collect::<Vec<_>>(), [(&b"match:1"[..], &text("2-0"))]);
}

#[test]
fn a_new_leader_resumes_at_the_databases_position_and_fences_the_old_one() {
    let mut stage = Stage::new();
    stage.set("match:1", "1-0");
    stage.write(A);
    stage.set("match:1", "2-0");
    let late = stage.ask(A).expect("a batch that has not reached the database");
    stage.set("match:2", "0-1");
    stage.fail_over(B, 500);
    stage.write(B);
    stage.assert_equal(B);
    let before = stage.database.write_count();
    assert_eq!(stage.database.answer(&late), Answer::Fenced);
    assert_eq!(stage.database.write_count(), before);
    stage.assert_equal(B);
}

#[test]
fn a_failed_batch_is_rewritten_whether_or_not_it_committed() {
    for was_done in [false, true] {
        let mut stage = Stage::new();
        stage.write(A);
        stage.set("match:1", "1-0");
        let batch = stage.ask(A).expect("a batch");
        assert!(matches!(batch.what, Question::Write(_)));
        if was_done {
            assert_eq!(stage.database.answer(&batch), Answer::Written);
        }
        stage.set("match:2", "0-0");
        stage.reply(A, &batch, Answer::Failed);
        assert_eq!(stage.state(A), State::Claiming);
        stage.write(A);
        stage.assert_equal(A);
        // It may still arrive over the abandoned connection.
        stage.set("match:1", "1-1");
        stage.write(A);
        assert_eq!(stage.database.answer(&batch), Answer::Fenced);
        stage.assert_equal(A);
    }
}

#[test]
fn groups_wait_and_batch_their_changes_while_the_database_is_busy() {
    let settings = Settings { rows_under_way_max: 1, ..Settings::default() };
    let mut cluster = Cluster::start(1, 2, 1, 1, config());
    let (mut sink, mut database, groups) = (Sink::new(settings), Database::default(), [GroupId(0), GroupId(1)]);
    cluster.settle();
    let mut ask_all = |cluster: &Cluster, sink: &mut Sink, seconds: u64| {
        let (now, mut asks) = (Instant(seconds * 1_000_000_000), Vec::new());
        for group in groups {
            let epoch = cluster.engine(A).serves(group).expect("it leads all");
            sink.take(now, cluster.engine(A), group, Right { epoch, loss_gen: 0, is_leader: true });
            sink.look(now, cluster.engine(A), group);
        }
        while let Some(ask) = sink.next(now.saturating_add(Duration::from_millis(100)), cluster.engine(A)) {
            asks.push((ask.group, ask.number, database.answer(&ask), ask.row_count()));
        }
        asks
    };
    let reply = |cluster: &Cluster, sink: &mut Sink, seconds: u64, asks: &[(GroupId, u64, Answer, usize)]| {
        for (group, number, answer, _) in asks {
            let now = Instant(seconds * 1_000_000_000);
            sink.hear(now, cluster.engine(A), (*group, *number), (*answer, &[]));
        }
    };
    // Both are claimed, and copied for the first time.
    let mut second = 1;
    while let asks = ask_all(&cluster, &mut sink, second)
        && !asks.is_empty()
    {
        reply(&cluster, &mut sink, second, &asks);
        second += 1;
    }
    // They lie in different groups.
    for key in [b"a", b"b"] {
        cluster.set(key, b"1");
    }
    cluster.settle();
    let first = ask_all(&cluster, &mut sink, second + 1);
    assert_eq!((first.len(), first.last().map(|ask| ask.3), sink.wakes_at()), (1, Some(1), None), "{first:?}");
    cluster.set(b"c", b"1");
    cluster.set(b"d", b"1");
    cluster.settle();
    reply(&cluster, &mut sink, second + 2, &first);
    let next = ask_all(&cluster, &mut sink, second + 3);
    assert_eq!((next.len(), next[0].3), (1, 2), "the other group, with what has changed since");
    assert_ne!(next[0].0, first[0].0);
}

#[test]
fn with_too_many_changed_keys_whole_slots_are_rewritten() {
    let settings = Settings { changed_bytes_max: 4096, batch_rows_max: 16, ..Settings::default() };
    let mut stage = Stage::with(settings, config());
    for number in 0..300 {
        stage.set(&format!("stock:{number}"), "5");
    }
    stage.write(A);
    stage.assert_equal(A);
    for number in 0..300 {
        stage.delete(&format!("stock:{number}"));
    }
    stage.set("stock:7", "6");
    stage.write(A);
    stage.assert_equal(A);
    assert_eq!(stage.database.rows().count(), 1);
}

#[test]
fn an_outage_longer_than_the_log_causes_a_full_copy() {
    let config = Config { log_bytes: 1 << 20, value_bytes_max: 16 << 10, ..Config::default() };
    let mut stage = Stage::with(Settings::default(), config);
    stage.set("gone", "1");
    stage.write(A);
    stage.delete("gone");
    let large = "x".repeat(8 << 10);
    for number in 0..400 {
        stage.set(&format!("large:{}", number % 40), &large);
    }
    stage.fail_over(B, 500);
    stage.write(B);
    stage.assert_equal(B);
}

#[test]
fn rows_that_the_cluster_has_lost_stay_until_an_operator_overwrites_them() {
    let mut stage = Stage::new();
    stage.set("match:1", "1-0");
    stage.write(A);
    [A, B, C].into_iter().for_each(|node| stage.cluster.crash(node));
    [A, B, C].into_iter().for_each(|node| stage.cluster.restart(node));
    stage.cluster.accept_loss(G, &[A, B, C]);
    stage.cluster.run_for(1000);
    stage.sinks = [A, B, C].map(|node| (node, Sink::new(Settings::default()))).into();
    stage.set("match:2", "0-0");
    let leader = stage.cluster.record(G).active().leader;
    stage.write(leader);
    assert_eq!(stage.state(leader), State::Foreign);
    assert_eq!(stage.database.rows().collect::<Vec<_>>(), [(&b"match:1"[..], &text("1-0"))]);
    stage.sinks.get_mut(&leader).expect("one of three").overwrite(stage.now, stage.cluster.engine(leader), None);
    stage.write(leader);
    stage.assert_equal(leader);
}

#[test]
fn the_database_gets_only_the_selected_keys() {
    let settings = Settings { wanted: Wanted::new(|key| key.starts_with(b"match:")), ..Settings::default() };
    let mut stage = Stage::with(settings, config());
    stage.set("secret", "before");
    stage.set("match:1", "1-0");
    stage.write(A);
    stage.set("secret", "after");
    stage.write(A);
    assert_eq!(stage.database.rows().collect::<Vec<_>>(), [(&b"match:1"[..], &text("1-0"))]);
    let sink = &stage.sinks[&A];
    assert_eq!(sink.through(G), stage.cluster.engine(A).applied(G).map(|applied| applied.index));
}

#[test]
fn a_proposed_write_is_visible_only_after_the_database_accepts_it() {
    let mut stage = Stage::new();
    stage.write(A);
    stage.database.bar(b"match:2");
    stage.propose(set(b"match:1", b"1-0"));
    stage.propose(set(b"match:2", b"9-9"));
    let batch = stage.ask(A).expect("a batch");
    assert_eq!((stage.value(A, "match:1"), stage.value(A, "match:2")), (None, None));
    let answer = stage.database.answer(&batch);
    assert_eq!(stage.database.rows().collect::<Vec<_>>(), [(&b"match:1"[..], &text("1-0"))]);
    assert_eq!((stage.value(A, "match:1"), stage.value(A, "match:2")), (None, None));
    stage.reply(A, &batch, answer);
    assert_eq!(stage.settle(A), ["OK", "SINKREFUSED it is barred"]);
    assert_eq!((stage.value(A, "match:1"), stage.value(A, "match:2")), (Some(text("1-0")), None));
    stage.write(A);
    stage.assert_equal(A);
}

#[test]
fn writes_to_one_key_wait_for_each_other_and_others_do_not() {
    let mut stage = Stage::new();
    stage.write(A);
    for _ in 0..3 {
        stage.propose(Command { number: 1, ..Command::new(Op::Increment, b"goals") });
    }
    stage.propose(set(b"other", b"x"));
    let mut replies = Vec::new();
    for _ in 0..3 {
        let batch = stage.ask(A).expect("the next one");
        stage.answer_unguarded(A, &batch);
        replies.push(stage.settle(A));
    }
    assert_eq!(replies, [vec!["1", "OK"], vec!["2"], vec!["3"]]);
    assert_eq!(stage.value(A, "goals"), Some(text("3")));
    stage.write(A);
    stage.assert_equal(A);
}

/// An overtaken write would look like a duplicate, because its number is lower.
#[test]
fn sequenced_writes_take_effect_in_order() {
    let mut stage = Stage::new();
    stage.write(A);
    for (request, key) in [(&b"feed#1"[..], &b"{match}:1"[..]), (b"feed#2", b"{match}:1"), (b"feed#3", b"{match}:2")] {
        let write = encoded(set(key, request));
        stage.propose(Carried { fence: None, request: Some(request) }.around(&write));
    }
    let mut replies = Vec::new();
    while replies.len() < 3 {
        let batch = stage.ask(A).expect("the next one");
        stage.answer_unguarded(A, &batch);
        replies.extend(stage.settle(A));
    }
    assert_eq!(replies, ["OK"; 3]);
    assert_eq!(stage.value(A, "{match}:1"), Some(text("feed#2")));
}

/// One feed writes keys that wait for the database and keys that do not, in one slot.
#[test]
fn a_waiting_message_is_no_duplicate_of_a_later_one_that_overtakes_it() {
    let mut stage = Stage::new();
    stage.write(A);
    let deliver = |stage: &mut Stage, request: &[u8], key: &[u8], level| {
        let write = encoded(increment(key));
        let message = Carried { fence: None, request: Some(request) }.around(&write);
        let token = stage.cluster.submit_at(message, level, LogIndex(0));
        stage.cluster.settle();
        stage.cluster.told(token)
    };
    let decide = |stage: &mut Stage| {
        stage.write(A);
        // The decision is repeated as time passes.
        stage.settle(A).remove(0)
    };
    for expected in ["1", "DUPLICATE"] {
        assert_eq!(deliver(&mut stage, b"feed#1", b"{match}:goals", Level::Decided), "QUEUED");
        assert_eq!(deliver(&mut stage, b"feed#2", b"{match}:passes", Level::Commit), expected);
        assert_eq!(decide(&mut stage), expected);
    }
    // The keys switch their durability.
    assert_eq!(deliver(&mut stage, b"feed#2", b"{match}:passes", Level::Decided), "QUEUED");
    assert_eq!(decide(&mut stage), "DUPLICATE");
    assert_eq!(deliver(&mut stage, b"feed#1", b"{match}:goals", Level::Commit), "DUPLICATE");
    stage.write(A);
    stage.assert_equal(A);
}

/// The database accepts a write whose lease ends before the decision is logged.
#[test]
fn a_new_leader_reverts_a_row_whose_write_the_group_refused() {
    let mut stage = Stage::new();
    stage.write(A);
    let token = fencing_token(&stage.cluster.call(grant(b"match:1", b"feed", 3_600_000))).expect("it is granted");
    stage.propose(Carried { fence: Some(token), request: None }.around(&encoded(set(b"match:1", b"1-0"))));
    let batch = stage.ask(A).expect("a batch");
    stage.answer_unguarded(A, &batch);
    stage.cluster.call_fenced(token, lease(LeaseVerb::Release, b"match:1"));
    let replies = stage.settle(A);
    assert!(replies[0].starts_with("FENCED"), "{replies:?}");
    stage.fail_over(B, 500);
    stage.write(B);
    stage.assert_equal(B);
}

#[test]
fn a_new_leader_resolves_the_pending_proposals() {
    for is_written in [false, true] {
        let mut stage = Stage::new();
        stage.write(A);
        stage.propose(set(b"match:1", b"1-0"));
        let batch = stage.ask(A).expect("a batch");
        if is_written {
            assert_eq!(stage.database.answer(&batch), Answer::Written);
        }
        stage.fail_over(B, 500);
        assert_eq!(stage.value(B, "match:1"), None);
        while stage.value(B, "match:1").is_none() {
            let ask = stage.ask(B).expect("it resumes from the log");
            stage.answer_unguarded(B, &ask);
            stage.settle(B);
        }
        assert_eq!(stage.database.answer(&batch), Answer::Fenced);
        stage.write(B);
        stage.assert_equal(B);
    }
}

/// The slot is rewritten after the database has accepted the write, and before that is logged.
#[test]
fn an_accepted_row_is_not_deleted_with_the_old_rows_of_its_slot() {
    let mut stage = Stage::new();
    stage.write(A);
    stage.propose(set(b"match:1", b"1-0"));
    let agreed = stage.ask(A).expect("a batch");
    stage.cluster.execute(Command::new(Op::Flush, b""));
    stage.answer_unguarded(A, &agreed);
    let settled = stage.sinks.get_mut(&A).expect("one of three").take_settled();
    stage.write(A);
    for one in settled {
        stage.cluster.submit(Command::decode(&one.command).expect("a command"));
    }
    stage.cluster.settle();
    stage.write(A);
    stage.assert_equal(A);
    assert_eq!(stage.database.rows().count(), 1);
}

#[test]
fn lost_commits_are_noticed_by_the_next_batch_or_by_verification() {
    for is_idle in [false, true] {
        let mut stage = Stage::new();
        stage.set("deleted", "1");
        stage.write(A);
        let backup = stage.database.clone();
        stage.delete("deleted");
        stage.set("added", "1");
        stage.write(A);
        stage.verify(&stage.database.records().clone());
        assert_eq!(stage.ask(A), None, "a current record changes nothing");
        stage.database = backup.clone();
        if is_idle {
            stage.verify(backup.records());
        } else {
            stage.set("other", "1");
            let ask = stage.ask(A).expect("a batch");
            assert_eq!(stage.answer(A, &ask), Answer::Fenced);
        }
        stage.write(A);
        stage.assert_equal(A);
    }
}

#[test]
fn the_database_converges_whenever_it_is_restored() {
    for seed in 0..40 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut stage = Stage::with(Settings { batch_rows_max: 2, ..Settings::default() }, config());
        stage.write(A);
        let mut backups = vec![stage.database.clone()];
        for step in 0..40 {
            let key = format!("key:{}", rng.u8(..16));
            match rng.u8(..12) {
                0..4 => stage.set(&key, &step.to_string()),
                4 => stage.delete(&key),
                5 => _ = stage.propose(Command { value: b"1", ..Command::new(Op::Set, &[step]) }),
                6 => _ = stage.settle(A),
                7 => {
                    backups.truncate(rng.usize(1..=backups.len()));
                    stage.database = backups.last().expect("the first one stays").clone();
                    stage.verify(&BTreeMap::new());
                }
                _ => {
                    let Some(ask) = stage.ask(A) else { continue };
                    stage.answer(A, &ask);
                    backups.push(stage.database.clone());
                }
            }
        }
        stage.write(A);
        stage.settle(A);
        stage.write(A);
        stage.assert_equal(A);
    }
}

#[test]
fn rewriting_a_slot_spares_refused_and_unsettled_rows() {
    let mut stage = Stage::with(Settings { batch_rows_max: 1, ..Settings::default() }, config());
    ["{s}refused", "{s}unsettled", "{s}z"].into_iter().for_each(|key| stage.set(key, "old"));
    stage.write(A);
    stage.database.bar(b"{s}refused");
    for key in ["{s}new", "{s}unsettled"] {
        stage.propose(set(key.as_bytes(), b"new"));
    }
    stage.write(A);
    stage.set("{s}refused", "new");
    stage.sinks.get_mut(&A).expect("one of three").overwrite(stage.now, stage.cluster.engine(A), None);
    stage.write(A);
    let values: Vec<Stored> = stage.database.rows().map(|(_, stored)| stored.clone()).collect();
    assert_eq!(values, ["new", "old", "new", "old"].map(text));
}

#[test]
fn a_write_without_effect_waits_for_a_row_that_an_earlier_leader_has_set_aside() {
    let mut stage = Stage::new();
    stage.write(A);
    stage.database.set_blocked(vec![b"k".to_vec()]);
    stage.set("k", "new");
    stage.write(A);
    stage.fail_over(B, 1000);
    stage.write(B);
    stage.propose(Command { value: b"new", ..Command::new(Op::Set, b"k") });
    stage.write(B);
    assert!(stage.settle(B).is_empty());

    stage.database.set_blocked(Vec::new());
    stage.fail_over(C, 1000);
    for _claim_then_batch in 0..2 {
        let ask = stage.ask(C).unwrap();
        stage.answer(C, &ask);
    }
    assert_eq!(stage.settle(C).len(), 1);
    assert_eq!(stage.database.row(b"k"), Some(&text("new")));
}

#[test]
fn the_copy_of_a_slot_retries_a_deletion_that_was_set_aside() {
    let mut stage = Stage::with(Settings { changed_bytes_max: 0, batch_rows_max: 2, ..Settings::default() }, config());
    stage.write(A);
    stage.database.set_blocked(vec![b"{k}b".to_vec(), b"{k}c".to_vec()]);
    for key in ["{k}a", "{k}b", "{k}c", "{k}d"] {
        stage.set(key, "new");
    }
    stage.write(A);
    stage.database.set_blocked(Vec::new());
    stage.delete("{k}b");
    stage.write(A);
    stage.assert_equal(A);

    stage.fail_over(B, 1000);
    let claim = stage.ask(B).unwrap();
    assert!(matches!(stage.database.answer(&claim), Answer::Claimed { .. }));
    assert!(stage.database.take_refused().is_empty(), "a row is still set aside");
}
