//! The decisions of read-through, on a replica without a leader or an engine.

use std::collections::BTreeSet;

use super::*;
use crate::base::ids::{Epoch, Slot};
use crate::base::scheduler::Budget;
use crate::base::slots::SlotRange;
use crate::base::time::LogTime;
use crate::config::{Config, GroupConfig, Settings};
use crate::group::output::Refusal;
use crate::group::waiting::{OVERLOADED, WaiterKey};
use crate::machine::database::Database;
use crate::machine::extension::Encoded;
use crate::machine::extension::eviction::{cache_evict, evict};
use crate::machine::keys::stored::StoredValue;
use crate::machine::read_through::{Pin, pinning, pinning_stale, tracking};
use crate::machine::watches;
use crate::protocol::entry::EntryKind;
use crate::storage::log::EntryStamp;
use crate::storage::replica::Replica;
use crate::util::sync::pool::{Pool, PoolSize};

const A: &[u8] = b"{k}a";
const B: &[u8] = b"{k}b";
const ANSWER: Option<ReadDecision> = Some(ReadDecision::Answer(LogTime(0)));

/// The source of the facts: a group of one slot.
struct World {
    now: Instant,
    slot: Slot,
    settings: Settings,
    config: GroupConfig,
    replica: Replica,
    pool: Pool,
    adjust: fn(&mut Facts<'_>),
}

impl World {
    fn facts(&self) -> Facts<'_> {
        let mut facts = Facts {
            now: self.now,
            settings: &self.settings,
            config: &self.config,
            replica: &self.replica,
            pool: &self.pool,
            uncommitted_bytes: 0,
            may_read: true,
            is_closing: false,
            has_queued: false,
            has_suspended_script: false,
            may_make_room: false,
            has_answer_room: true,
        };
        (self.adjust)(&mut facts);
        facts
    }

    fn append(&mut self, command: &Command<'_>) -> LogIndex {
        let stamp = EntryStamp { epoch: Epoch(1), time: LogTime(0), kind: EntryKind::Command, slot: self.slot };
        self.replica.log.append(&mut self.pool, stamp, &[&command.head(), command.key, command.value]).unwrap().index
    }

    fn apply(&mut self) -> LogIndex {
        let last = self.replica.log.last();
        self.replica.advance_commit(last);
        self.replica.apply_silently(&self.pool, last);
        last
    }

    fn pass_half_the_timeout(&mut self) {
        self.now = self.now.saturating_add(self.settings.request_timeout / 2);
    }
}

struct Fixture {
    own: ReadThrough,
    cpu: SharedReadThrough,
    world: World,
}

impl Fixture {
    /// A new leader that finds these keys in memory, without pins.
    fn with_keys(keys: &[&[u8]]) -> Self {
        let (slot, settings) = (slot_of(A), Config::default().build().unwrap());
        let config = GroupConfig::undecided(GroupId(0), SlotRange { first: slot, last: slot });
        let replica = Replica::new(0, config.slots, settings.machines());
        let pool = Pool::new(PoolSize { segments: 4, segment_bytes: 4096 });
        let mut world = World { now: Instant(0), slot, settings, config, replica, pool, adjust: |_| {} };
        for key in keys {
            world.append(&set(key));
        }
        world.apply();
        let mut cpu = SharedReadThrough::default();
        cpu.enable(Box::new(|_: &[u8]| true));
        Self { own: ReadThrough::default(), cpu, world }
    }

    fn perform(&mut self, append: Append) -> Encoded {
        let entry = append.entry().clone();
        assert_eq!(append.slot(), self.world.slot);
        self.world.append(&entry.command());
        self.own.on_appended(&mut self.cpu, &self.world.facts(), append);
        entry
    }

    /// Logs and applies a write. Returns its pins.
    fn write(&mut self, write: &Command<'_>) -> Vec<Encoded> {
        let (mut pass, mut entries) = (Pinning::of(&self.cpu, write).unwrap(), Vec::new());
        while let Some(append) = self.own.next_pin(&mut self.cpu, &self.world.facts(), &mut pass) {
            entries.push(self.perform(append));
        }
        self.world.append(write);
        self.world.apply();
        entries
    }

    fn unpin(&mut self, mut pass: Unpinning<'_>) -> Vec<Encoded> {
        let mut entries = Vec::new();
        while let Some(append) = self.own.next_unpinning(&mut self.cpu, &self.world.facts(), &mut pass) {
            entries.push(self.perform(append));
        }
        entries
    }

    fn correct(&mut self, correction: Correction<'_>) -> Encoded {
        let corrected = self.own.correct(&mut self.cpu, &self.world.facts(), correction);
        let Corrected::By(append) = corrected else { panic!("{corrected:?}") };
        self.perform(append)
    }

    /// Decides on a queued request while the log is full.
    fn decide(&mut self, command: &Command<'_>, since: Instant) -> WriteDecision {
        let request = QueuedRequest { slot: self.world.slot, command, since, is_evaluated: false };
        let facts = self.world.facts();
        let mut pass = self.own.begin_preparation(&mut self.cpu, &facts, request);
        while self.own.prepare_keys(&mut self.cpu, &facts, &mut pass).is_some() {
            pass.on_log_full();
        }
        pass.decide(&mut self.cpu, &facts)
    }

    fn park(&mut self, number: u64, read: &Command<'_>, rank: Rank) {
        self.own.begin_miss(&mut self.cpu, &self.world.facts(), read, Ok(())).unwrap();
        self.own.park(WaiterKey::for_test(number), Miss::new(read, rank, self.world.now, LogTime(0)));
    }

    /// Reviews the parked reads, which must be these.
    fn review(&mut self, reads: &[Command<'_>]) -> Vec<Option<ReadDecision>> {
        let (facts, mut decisions) = (self.world.facts(), Vec::new());
        assert_eq!(self.own.begin_miss_review(&facts), reads.len());
        for read in reads {
            let (key, miss) = self.own.take_miss().unwrap();
            let decision = self.own.review_miss(&mut self.cpu, &facts, &miss, read);
            if decision.is_none() {
                self.own.park(key, miss);
            }
            decisions.push(decision);
        }
        decisions
    }

    fn finish_load(&mut self, row: Option<&[u8]>) {
        let (load, row) = (self.cpu.next_load().unwrap(), row.map(|text| StoredValue::Text(text.to_vec())));
        self.own.finish_load(&self.world.settings, self.world.now, &load, (Ok(row), None));
    }

    fn log_row(&mut self) -> Option<LogIndex> {
        self.own.prune(&self.world.facts(), None);
        let row = self.own.take_row(&self.world.facts())?;
        let index = self.world.append(&row.entry().command());
        self.own.on_row_appended(row, index);
        Some(index)
    }

    fn load(&mut self, row: Option<&[u8]>) {
        self.finish_load(row);
        self.log_row().unwrap();
        self.world.apply();
    }

    fn may_evict(&self, key: &[u8]) -> bool {
        self.own.may_evict(&self.world.replica.state, key)
    }
}

fn get(key: &[u8]) -> Command<'_> {
    Command::new(Op::Get, key)
}

fn set(key: &[u8]) -> Command<'_> {
    Command { value: b"1", ..Command::new(Op::Set, key) }
}

fn increment(key: &[u8]) -> Command<'_> {
    Command { number: 1, ..Command::new(Op::Increment, key) }
}

fn stored_through(index: u64) -> Unpinning<'static> {
    Unpinning::new(LogIndex(index), &|_| false, Copies::Stored, Budget::UNLIMITED)
}

fn checking(copies: Copies<'_>) -> Unpinning<'_> {
    Unpinning::new(LogIndex(0), &|_| true, copies, Budget::UNLIMITED)
}

#[test]
fn an_evaluated_request_may_flush_only_without_read_through() {
    let (mut shared, flush) = (SharedReadThrough::default(), Database::default().flush());
    assert_eq!(shared.refusal(&flush.command()), None);
    shared.enable(Box::new(|key: &[u8]| key.starts_with(b"{db0}user:")));
    assert_eq!(shared.refusal(&flush.command()), Some(NESTED_FLUSH));
}

#[test]
fn reads_share_one_load_and_hold_its_key_until_they_end() {
    let mut it = Fixture::with_keys(&[]);
    it.park(1, &get(A), Rank::Free);
    it.park(2, &get(A), Rank::Free);
    it.load(Some(b"row"));
    assert_eq!((it.cpu.next_load(), it.cpu.take_miss_count()), (None, 2));
    it.own.prune(&it.world.facts(), None);
    assert!(!it.may_evict(A));
    assert_eq!(it.review(&[get(A), get(A)]), [ANSWER, ANSWER]);
    it.own.prune(&it.world.facts(), None);
    assert!(it.may_evict(A));
}

#[test]
fn only_an_ordered_read_waits_for_an_earlier_miss_of_its_slot() {
    let mut it = Fixture::with_keys(&[B]);
    it.park(1, &get(A), Rank::Free);
    it.park(2, &get(B), Rank::InOrder);
    it.park(3, &get(B), Rank::Free);
    assert_eq!(it.review(&[get(A), get(B), get(B)]), [None, None, ANSWER]);
    assert!(it.own.has_miss_beside(&get(B)));
    it.own.forget_miss(WaiterKey::for_test(1));
    assert_eq!(it.review(&[get(B)]), [ANSWER]);
    assert!(!it.own.has_miss_beside(&get(B)));
}

#[test]
fn a_refused_read_starts_no_load() {
    let mut it = Fixture::with_keys(&[]);
    let parked = it.own.begin_miss(&mut it.cpu, &it.world.facts(), &get(A), Err(OVERLOADED));
    assert_eq!(parked, Err(OVERLOADED));
    assert_eq!((it.cpu.next_load(), it.cpu.take_miss_count()), (None, 0));
}

#[test]
fn the_poll_fails_a_read_after_half_the_timeout() {
    let mut it = Fixture::with_keys(&[]);
    it.park(1, &get(A), Rank::Free);
    assert_eq!(it.review(&[get(A)]), [None]);
    it.own.schedule_poll(&it.world.facts());
    it.world.pass_half_the_timeout();
    it.own.prune(&it.world.facts(), None);
    assert_eq!(it.review(&[get(A)]), [Some(ReadDecision::Fail(not_loaded()))]);
}

#[test]
fn a_write_discards_a_row_that_is_not_logged_yet() {
    let mut it = Fixture::with_keys(&[]);
    it.park(1, &get(A), Rank::Free);
    it.finish_load(Some(b"old"));
    assert_eq!(it.write(&set(A)), [tracking(A, Pin::Blind)]);
    assert_eq!(it.log_row(), None);
}

#[test]
fn a_row_waits_only_for_room_that_may_come() {
    let mut it = Fixture::with_keys(&[]);
    it.park(1, &get(A), Rank::Free);
    it.finish_load(Some(b"row"));
    let refusal = Refusal::out_of_memory(1, 1, 1);
    for may_make_room in [true, false] {
        let facts = Facts { may_make_room, ..it.world.facts() };
        let row = it.own.take_row(&facts).unwrap();
        assert_eq!(it.own.on_row_refused(&facts, row, refusal).is_break(), may_make_room);
    }
    assert_eq!(it.review(&[get(A)]), [Some(ReadDecision::Fail(load_failed(&refusal.to_string())))]);
}

#[test]
fn a_write_that_needs_the_value_runs_once_the_row_is_applied() {
    let mut it = Fixture::with_keys(&[]);
    assert_eq!(it.decide(&set(A), Instant(0)), WriteDecision::Run);
    assert_eq!(it.decide(&increment(A), Instant(0)), WriteDecision::AwaitLoad);
    it.finish_load(Some(b"7"));
    let index = it.log_row().unwrap();
    assert_eq!(it.decide(&increment(A), Instant(0)), WriteDecision::AwaitEntry(Some(index)));
    it.world.apply();
    assert_eq!(it.decide(&increment(A), Instant(0)), WriteDecision::Run);
    assert_eq!(it.write(&increment(A)), [tracking(A, Pin::Known)]);
    assert!(it.write(&increment(A)).is_empty());
}

#[test]
fn a_watch_waits_among_the_reads_and_then_returns_to_the_queue() {
    let (mut it, watch) = (Fixture::with_keys(&[]), watches::request([A]));
    assert_eq!(it.decide(&watch.command(), Instant(0)), WriteDecision::Park);
    it.park(1, &watch.command(), Rank::Free);
    it.park(2, &get(A), Rank::Free);
    it.load(Some(b"row"));
    it.world.adjust = |facts| facts.has_answer_room = false;
    assert_eq!(it.review(&[watch.command(), get(A)]), [Some(ReadDecision::Register { or_answer: None }), None]);
}

#[test]
fn after_a_timeout_no_write_holds_up_another_until_the_database_answers() {
    let mut it = Fixture::with_keys(&[]);
    it.world.pass_half_the_timeout();
    let now = it.world.now;
    assert_eq!(it.decide(&increment(A), Instant(0)), WriteDecision::Fail(not_loaded()));
    assert_eq!(it.decide(&increment(B), now), WriteDecision::AwaitLoad);
    it.world.adjust = |facts| facts.has_queued = true;
    assert_eq!(it.decide(&increment(B), now), WriteDecision::Fail(not_loaded()));
    it.cpu.record_loaded(A);
    assert_eq!(it.decide(&increment(B), now), WriteDecision::AwaitLoad);
}

#[test]
fn a_stalled_table_fails_no_write_to_another() {
    let mut it = Fixture::with_keys(&[]);
    it.cpu.set_tables(Box::new(|key: &[u8]| usize::from(key == B)));
    it.world.adjust = |facts| facts.has_queued = true;
    it.world.pass_half_the_timeout();
    let now = it.world.now;
    assert_eq!(it.decide(&increment(A), Instant(0)), WriteDecision::Fail(not_loaded()));
    assert_eq!(it.decide(&increment(B), now), WriteDecision::AwaitLoad);
    it.cpu.record_loaded(B);
    assert_eq!(it.decide(&increment(A), now), WriteDecision::Fail(not_loaded()));
}

#[test]
fn a_missing_key_is_pinned_while_a_request_waits_for_it() {
    let mut it = Fixture::with_keys(&[]);
    it.park(1, &get(A), Rank::Free);
    it.load(None);
    assert_eq!(it.decide(&cache_evict(A).command(), Instant(0)), WriteDecision::AwaitLogRoom);
    let facts = it.world.facts();
    assert!(it.own.unheld_keys(&facts).next_entry(&facts).is_none());
    it.own.forget_miss(WaiterKey::for_test(1));
    it.own.prune(&facts, None);
    let append = it.own.unheld_keys(&facts).next_entry(&facts).unwrap();
    assert_eq!(it.perform(append), pinning(A, None));
    assert_eq!(it.decide(&cache_evict(A).command(), Instant(0)), WriteDecision::Run);
}

#[test]
fn a_key_stays_pinned_until_the_database_has_its_write_even_across_leaders() {
    let mut it = Fixture::with_keys(&[]);
    it.write(&set(A));
    it.own = ReadThrough::default();
    assert!(it.unpin(stored_through(1)).is_empty());
    assert!(it.unpin(Unpinning::new(LogIndex(2), &|_| true, Copies::Stored, Budget::UNLIMITED)).is_empty());
    assert!(!it.may_evict(A));
    assert_eq!(it.decide(&cache_evict(A).command(), Instant(0)), WriteDecision::AwaitDatabase);
    assert_eq!(it.unpin(stored_through(2)), [pinning(A, None)]);
    assert!(it.may_evict(A));
    assert!(it.unpin(stored_through(2)).is_empty() && !it.cpu.has_groups());
}

#[test]
fn refused_rows_stop_spending_the_budget_and_are_still_unpinned_once_stored() {
    let mut it = Fixture::with_keys(&[]);
    for number in 0..20 {
        it.write(&set(format!("{{k}}{number}").as_bytes()));
    }
    let last = it.world.apply();
    let spent = [(); 12].map(|()| {
        let mut pass = Unpinning::new(last, &|_| true, Copies::Stored, Budget::of_steps(10));
        assert!(it.own.next_unpinning(&mut it.cpu, &it.world.facts(), &mut pass).is_none());
        pass.budget().is_spent()
    });
    assert!(spent[0] && !spent[11], "{spent:?}");
    let unpinned_count: usize = (0..2).map(|_| it.unpin(stored_through(last.0)).len()).sum();
    assert_eq!(unpinned_count, 20);
}

#[test]
fn unpinning_waits_while_the_leader_must_not_append() {
    let mut it = Fixture::with_keys(&[]);
    it.write(&set(A));
    let obstacles: [fn(&mut Facts<'_>); 4] = [
        |facts| facts.may_read = false,
        |facts| facts.is_closing = true,
        |facts| facts.has_suspended_script = true,
        |facts| facts.uncommitted_bytes = facts.settings.uncommitted_bytes_max() / 2 + 1,
    ];
    for obstacle in obstacles {
        it.world.adjust = obstacle;
        assert!(it.unpin(stored_through(2)).is_empty());
    }
    it.world.adjust = |_| {};
    assert_eq!(it.unpin(stored_through(2)), [pinning(A, None)]);
}

#[test]
fn a_stale_copy_is_dropped_under_a_blind_pin_before_it_is_unpinned() {
    let mut it = Fixture::with_keys(&[A]);
    it.write(&increment(A));
    assert_eq!(it.correct(Correction::Evict(A)), pinning_stale(A, Pin::Known));
    let last = it.world.apply();
    assert_eq!(it.unpin(stored_through(last.0)), [pinning_stale(A, Pin::Blind), evict(A), pinning(A, None)]);
}

#[test]
fn a_full_log_makes_the_check_skip_no_stale_copy() {
    let mut it = Fixture::with_keys(&[A, B]);
    let not_appended = it.own.next_unpinning(&mut it.cpu, &it.world.facts(), &mut checking(Copies::Stale));
    assert!(not_appended.is_some());
    let entries = it.unpin(checking(Copies::Stale));
    assert!(entries.len() == 2 && entries.contains(&evict(A)) && entries.contains(&evict(B)), "{entries:?}");
    assert!(!it.own.has_checked_copies(&it.world.replica.state));
    it.world.apply();
    assert!(it.unpin(checking(Copies::Stale)).is_empty());
    assert!(it.own.has_checked_copies(&it.world.replica.state));
}

#[test]
fn refused_copies_are_pinned_once_and_without_a_write_set() {
    let (mut it, refused) = (Fixture::with_keys(&[A, B]), BTreeSet::from([A, B].map(Box::<[u8]>::from)));
    it.write(&increment(A));
    let pins = [pinning(A, Some(Pin::Known)), pinning(B, Some(Pin::Blind))];
    assert_eq!(it.unpin(checking(Copies::Refused(&refused))), pins);
    assert!(it.unpin(checking(Copies::Refused(&refused))).is_empty());
}

#[test]
fn loads_need_the_confirmed_mark_until_the_settings_change() {
    let mut it = Fixture::with_keys(&[]);
    it.correct(Correction::Mark(LogIndex(7)));
    it.world.apply();
    it.park(1, &get(A), Rank::Free);
    assert_eq!(it.cpu.next_load().unwrap().mark_min, LogIndex(7));
    it.own = ReadThrough::default();
    it.cpu.set_sink_settings("other");
    assert_eq!(it.unpin(stored_through(0)).len(), 1);
    it.world.apply();
    assert_eq!(it.world.replica.state.confirmed_marks().count(), 0);
}
