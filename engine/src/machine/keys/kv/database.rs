//! Counts, lists and flushes the keys of one [`Database`], and leaves the other keys of its slot alone.

use std::collections::BTreeSet;

use super::garbage::Garbage;
use super::listing::{is_listed, is_live};
use super::scan::Step;
use super::{Item, Kv, Moment, SlotKeys, digest_of_key};
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Op};
use crate::machine::database::{Database, EXPIRING, MEAN_TTL_MS};
use crate::machine::keys::key::Key;
use crate::machine::keys::scrub::ScrubCursor;
use crate::machine::keys::stats::KeyStats;

impl Kv {
    /// Answers a count, a scan step or a random key. Each group of a split partition is asked, and only one has the slot.
    pub(super) fn read_database(
        &self,
        (database, moment): (Database, Moment),
        command: &Command<'_>,
        answer: &mut AnswerSink<'_>,
    ) {
        if command.op == Op::Count && command.number == EXPIRING {
            let due = self.deadlines.count_due_in(database, moment.time);
            return answer.count(self.deadlines.len_in(database).saturating_sub(due));
        } else if command.op == Op::Count && command.number == MEAN_TTL_MS {
            let mean = self.deadlines.sum_ns_in(database).checked_div(self.deadlines.len_in(database) as u128);
            let ttl_ns = mean.unwrap_or(0).saturating_sub(moment.time.0.into());
            return answer.int(i64::try_from(ttl_ns / 1_000_000).unwrap_or(i64::MAX));
        } else if command.op != Op::Scan {
            return self.count_or_pick(None, (database, moment), command, answer);
        } else if !self.slots.contains(database.slot()) {
            return answer.error("ERR invalid cursor");
        }
        let wanted = usize::try_from(command.time >> 16).unwrap_or(1).max(1);
        let Step { next, mut found } = self.table(database.slot()).scan(command.number, wanted);
        found.retain(|item| item.key().starts_with(database.prefix()) && is_listed(item, moment, command.value));
        answer.array(3);
        answer.int(if next == 0 { 0 } else { i64::from(database.slot().0) });
        answer.int(next);
        answer.array(found.len());
        found.iter().for_each(|item| answer.bulk(item.key()));
    }

    /// Answers a count or a random key. `draft` is a store, and the keys for which that decides.
    ///
    /// Cost: O(those keys and the overdue ones).
    pub(in crate::machine) fn count_or_pick(
        &self,
        draft: Option<(&Self, &BTreeSet<Key>)>,
        (database, moment): (Database, Moment),
        command: &Command<'_>,
        answer: &mut AnswerSink<'_>,
    ) {
        let is_own = |item: &Item| item.key().starts_with(database.prefix()) && is_live(item, moment);
        let drafted = draft.into_iter().flat_map(|(_, keys)| keys);
        let replaced = drafted.filter(|key| self.item(key.as_bytes()).is_some_and(is_own)).count();
        let kept = self.live_count_in(database, moment).saturating_sub(replaced);
        let count = kept + draft.map_or(0, |(store, _)| store.live_count_in(database, moment));
        if command.op == Op::Count {
            return answer.count(count);
        }
        let number = usize::try_from(command.number.unsigned_abs()).unwrap_or(0);
        let found = number.checked_rem(count).and_then(|position| {
            let (store, skipped) = match draft {
                Some((store, _)) if position >= kept => (store, None),
                Some(_) | None => (self, draft.map(|(_, keys)| keys)),
            };
            let table = store.table(database.slot());
            let mut items = table.iter_from(number.checked_rem(table.len())?).chain(table.iter());
            items.find(|item| is_own(item) && skipped.is_none_or(|keys| !keys.contains(&Key::new(item.key()))))
        });
        match found {
            Some(item) => answer.bulk(item.key()),
            None => answer.nil(),
        }
    }

    /// As [`Kv::stats`], for the stored keys of one database.
    pub(in crate::machine) fn stats_in(&self, database: Database, time: LogTime) -> KeyStats {
        let (keys, expiring) = (self.shares.of(database).key_count as u64, self.deadlines.len_in(database) as u64);
        let ttl_sum_ns = self.deadlines.sum_ns_in(database).saturating_sub(u128::from(time.0) * u128::from(expiring));
        KeyStats { keys, expiring, expired: 0, evicted: 0, ttl_sum_ns }
    }

    fn live_count_in(&self, database: Database, moment: Moment) -> usize {
        self.shares.of(database).key_count.saturating_sub(self.deadlines.count_due_in(database, moment.time))
    }

    /// Deletes the keys of a database whose slot is here. Those of a large one are freed later.
    ///
    /// Cost: O(its keys or the other keys of its slot, whichever are fewer), or O(its keys) if the slot is not crowded.
    pub(in crate::machine) fn flush_database(&mut self, database: Database) {
        self.changes = self.changes.wrapping_add(1);
        let (table, len) = (self.table(database.slot()), self.shares.of(database).key_count);
        if len == 0 {
            return;
        } else if matches!(table, SlotKeys::Hashed(_)) || 2 * len <= table.len() {
            // This disturbs neither the scrub nor watches of other missing keys.
            for key in table.with_prefix(database.prefix()).map(|item| Key::new(item.key())).collect::<Vec<_>>() {
                self.remove(key.as_bytes());
            }
            return;
        }
        let (flushed, share) = (self.detach(database), self.shares.take(database));
        self.digest = self.digest.wrapping_sub(share.digest);
        self.key_count -= flushed.len();
        self.used_bytes = self.used_bytes.saturating_sub(share.used_bytes);
        let position = self.position(database.slot());
        self.slot_sums.add_to_digest(position, share.digest.wrapping_neg());
        self.slot_sums.resize(position, share.used_bytes, 0);
        self.garbage.append(&mut Garbage::of(&mut [flushed], self.deadlines.take(database)));
        self.history.record_flush();
        self.scrub = ScrubCursor::default();
    }

    /// Takes the keys of a database out of their slot. The caller restores I1 and I2.
    fn detach(&mut self, database: Database) -> SlotKeys {
        let position = self.position(database.slot());
        let neighbours: Vec<Key> = self.neighbours(database).map(|item| Key::new(item.key())).collect();
        let mut detached = core::mem::take(&mut self.tables[position]);
        for key in neighbours {
            let hash = digest_of_key(key.as_bytes());
            if let Some(item) = detached.remove(hash, key.as_bytes()) {
                self.tables[position].insert(hash, item);
            }
        }
        detached
    }

    /// Iterates over the other keys of a database's slot, which sort before or after all of its own.
    fn neighbours(&self, database: Database) -> impl Iterator<Item = &Item> {
        let (table, prefix) = (self.table(database.slot()), database.prefix());
        let before = table.sorted_after(None).take_while(move |item| item.key() < prefix);
        before.chain(table.sorted_after(Some(end_of(database).as_slice())))
    }
}

/// Returns the first name after all keys of a database. It lies in another slot.
fn end_of(database: Database) -> Vec<u8> {
    database.prefix().iter().map(|byte| byte + u8::from(*byte == b'}')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::GroupId;
    use crate::base::slots::{SlotMap, slot_of};
    use crate::base::time::LogTime;
    use crate::machine::answer::Answer;
    use crate::machine::command::Flags;

    /// Keys of the slot of database 0 that are not in it.
    const NEIGHBOURS: [&str; 3] = ["db0", "x{db0}", "~{db0}"];

    /// Every other key expires at time 100.
    fn filled(keys: impl Iterator<Item = String>) -> Kv {
        let mut kv = Kv::new(SlotMap::new(1).unwrap().slots_of(GroupId(0)));
        for (key, flags) in keys.zip([Flags::TTL, Flags::default()].into_iter().cycle()) {
            let set = Command { flags, time: 100, number: 7, value: b"v", ..Command::new(Op::Set, key.as_bytes()) };
            kv.apply(Moment { time: LogTime(0) }, &set, &mut AnswerSink::discard());
        }
        kv
    }

    fn others() -> impl Iterator<Item = String> {
        NEIGHBOURS.into_iter().map(str::to_owned).chain((0..21).map(|key| format!("{{db1}}{key}")))
    }

    fn own(len: usize) -> impl Iterator<Item = String> {
        (0..len).map(|key| format!("{{db0}}{key}"))
    }

    fn read(kv: &Kv, time: u64, command: &Command<'_>) -> Vec<u8> {
        let mut answer = Vec::new();
        kv.read(Moment { time: LogTime(time) }, command, &mut AnswerSink::into(&mut answer));
        answer
    }

    #[test]
    fn no_key_of_a_slot_is_the_end_of_its_database() {
        assert!(Database::all().all(|database| slot_of(&end_of(database)) != database.slot()));
    }

    #[test]
    fn a_flush_leaves_the_state_that_the_other_keys_alone_make() {
        for (len, more) in [(0, 0), (100, 0), (20_000, 0), (3000, 4000)] {
            let others = || others().chain((0..more).map(|key: usize| format!("{{db2}}{key}")));
            let (mut kv, expected) = (filled(others().chain(own(len))), filled(others()));
            kv.apply(Moment { time: LogTime(1) }, &Database::default().flush().command(), &mut AnswerSink::discard());
            kv.check();
            let sums = |kv: &Kv| (kv.digest, kv.key_count, kv.used_bytes, kv.deadlines.sum_ns());
            assert_eq!(sums(&kv), sums(&expected), "{len} keys");
        }
    }

    #[test]
    fn a_flush_beside_a_larger_database_leaves_keys_and_deadlines_to_be_freed_later() {
        let mut kv = filled(own(20_000).chain((0..30_000).map(|key| format!("{{db4}}{key}"))));
        let (changes, mut slices) = (kv.change_count(), 0);
        kv.flush_database(Database::default());
        assert_eq!(kv.change_count(), changes + 1, "no key was removed on its own");
        while !kv.garbage.is_empty() {
            kv.garbage.free(&mut crate::base::scheduler::Budget::of_steps(128));
            slices += 1;
        }
        assert!(slices >= 20, "{slices} slices");
        assert_eq!((kv.key_count, kv.deadlines.len()), (30_000, 15_000));
        kv.check();
    }

    #[test]
    fn deadlines_of_all_databases_come_in_one_order() {
        let (kv, mut due) = (filled(others().chain(own(10))), Vec::new());
        kv.due(LogTime(100), usize::MAX, |key, _| due.push((slot_of(key), key.to_vec())));
        assert!(due.len() == 17 && due.is_sorted(), "{due:?}");
    }

    #[test]
    fn a_successor_with_a_later_clock_flushes_what_it_has_inherited() {
        let heir = |mut source: Kv| {
            let mut kv = Kv::new(source.slots);
            kv.inherit(&mut source, 5);
            kv.check();
            kv
        };
        let mut kv = heir(filled(others().chain(own(2000))));
        kv.flush_database(Database::default());
        kv.check();
        assert_eq!(kv.digest, heir(filled(others())).digest);
    }

    #[test]
    fn reads_skip_neighbours_and_overdue_keys() {
        let database = Database::default();
        for len in [0, 10, 2000] {
            let kv = filled(others().chain(own(len)));
            for (time, count) in [(0, len), (100, len / 2)] {
                let answer = read(&kv, time, &database.count());
                assert_eq!(Answer::read(&answer).unwrap().0, Answer::Int(count.try_into().unwrap()));
            }
            for number in 0..20 {
                let answer = read(&kv, 0, &Command { number, ..Command::new(Op::RandomKey, database.prefix()) });
                let (found, _) = Answer::read(&answer).unwrap();
                let is_own = matches!(found, Answer::Bulk(key) if key.starts_with(database.prefix()));
                assert!(if len == 0 { found == Answer::Nil } else { is_own }, "{found:?}");
            }
        }
    }
}
