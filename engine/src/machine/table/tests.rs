use std::collections::BTreeMap;

use super::*;

/// A record that is due at this time.
#[derive(Debug)]
struct Timer(u64);

impl Record for Timer {
    const KIND: u8 = 0;

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        numbers::<1>(bytes).map(|([due], _)| Self(due))
    }

    fn due(&self) -> Option<LogTime> {
        Some(LogTime(self.0))
    }
}

type Due = (LogTime, Slot, Vec<u8>);

fn owned((due, slot, name): (LogTime, Slot, &[u8])) -> Due {
    (due, slot, name.to_vec())
}

/// Removes the records up to `last`, as an entry does, and returns them in order.
fn expire(table: &mut Table<Timer>, last: &Due) -> Vec<Due> {
    table.correct_due(last.0);
    let mut expired: Vec<Due> = table.due(last.0).map(owned).filter(|due| due <= last).collect();
    for (_, slot, name) in &expired {
        table.change(*slot, name, |record| *record = None);
    }
    expired.sort();
    expired
}

#[test]
fn a_record_that_is_replaced_often_moves_rarely_and_never_comes_due() {
    let (mut table, mut move_count) = (Table::<Timer>::new(), 0);
    for now in 0..1000 {
        let before = table.next_due();
        table.update(Slot(1), b"a", LogTime(now), |_| Some(Timer(now + 100)));
        move_count += usize::from(table.next_due() != before);
        assert!(table.next_due() >= Some(LogTime(now + 50)));
    }
    assert_eq!(move_count, 20);
}

#[test]
fn one_bound_covers_a_record_that_is_due_despite_its_lag() {
    let mut table = Table::<Timer>::new();
    for due in [100, 110] {
        table.update(Slot(1), b"a", LogTime(0), |_| Some(Timer(due)));
    }
    let bounds = [99, 109, 110].map(|time| table.due_bound(LogTime(time), 1).map(|(due, ..)| due.0));
    assert_eq!(bounds, [None, Some(100), Some(110)]);
}

/// A leader of an older release, or one restored from a snapshot, has no lags. Its first bound lies after all early
/// listings of a follower, which corrected them in that one entry, however many they were.
#[test]
fn a_leader_without_lags_makes_a_follower_correct_a_bounded_number() {
    let (mut leader, mut follower) = (Table::<Timer>::new(), Table::<Timer>::new());
    for start in [100_000, 120_000] {
        for number in (0_u64..).take(LAGGING_MAX + 100) {
            let (name, due) = (number.to_be_bytes(), start + number);
            leader.put(Slot(1), &name, Timer(due));
            follower.update(Slot(1), &name, LogTime(0), |_| Some(Timer(due)));
        }
    }
    let last = leader.due_bound(LogTime(120_000), 10).map(owned).unwrap();
    assert_eq!(follower.due(last.0).count(), LAGGING_MAX);
    assert_eq!(expire(&mut follower, &last), expire(&mut leader, &last));
    assert_eq!((follower.lagging_count, follower.digest()), (0, leader.digest()));
    AnyTable::check(&follower);
}

#[test]
fn every_way_to_lose_a_lag_frees_its_place() {
    let mut table = Table::<Timer>::new();
    for due in [100, 110, 120] {
        for name in 0..5_u8 {
            table.update(Slot(1), &[name], LogTime(0), |_| Some(Timer(due)));
        }
    }
    assert_eq!(table.lagging_count, 5);
    table.put(Slot(1), &[0], Timer(120));
    table.change(Slot(1), &[1], |record| *record = None);
    table.update(Slot(1), &[2], LogTime(0), |_| Some(Timer(500)));
    table.postpone(Slot(1), &[3], LogTime(120));
    assert_eq!(table.lagging_count, 1);
    AnyTable::check(&table);
    table.correct_due(LogTime(100));
    assert_eq!(table.lagging_count, 0);
}

#[test]
fn replicas_expire_the_same_records_whatever_their_lags() {
    for seed in 0..50 {
        let mut random = fastrand::Rng::with_seed(seed);
        // The first has lags, the second has none, and the third loses them now and then.
        let mut tables = [Table::<Timer>::new(), Table::new(), Table::new()];
        let mut model: BTreeMap<(Slot, Vec<u8>), u64> = BTreeMap::new();
        for now in 0..500 {
            let (slot, name, due) = (Slot(random.u16(..3)), vec![random.u8(..4)], now + random.u64(..60));
            tables[0].update(slot, &name, LogTime(now), |_| Some(Timer(due)));
            tables[1].put(slot, &name, Timer(due));
            tables[2].update(slot, &name, LogTime(now), |_| Some(Timer(due)));
            model.insert((slot, name), due);
            if random.u8(..20) == 0 {
                AnyTable::delay(&mut tables[2], 0);
            }
            let (leader, max, sweeps) = (random.usize(..3), random.usize(1..4), random.u8(..4) == 0);
            let mut round_count = 0;
            while sweeps && let Some(last) = tables[leader].due_bound(LogTime(now), max).map(owned) {
                let all = model.iter().map(|((slot, name), due)| (LogTime(*due), *slot, name.clone()));
                let mut expected: Vec<Due> = all.filter(|due| *due <= last).collect();
                expected.sort();
                model.retain(|(slot, name), due| (LogTime(*due), *slot, name.clone()) > last);
                for table in &mut tables {
                    assert_eq!(expire(table, &last), expected, "seed {seed}");
                }
                round_count += 1;
                assert!(last.0 <= LogTime(now), "seed {seed}");
                assert!(round_count <= 24, "each record is corrected once and removed once: seed {seed}");
            }
            assert!(!sweeps || model.values().all(|due| *due > now), "seed {seed}");
            for table in &tables {
                AnyTable::check(table);
                assert_eq!((table.digest(), table.used_bytes()), (tables[1].digest(), tables[1].used_bytes()));
                let records = table.iter().map(|(slot, name, timer)| ((slot, name.to_vec()), timer.0));
                assert!(records.eq(model.clone()), "seed {seed}");
            }
        }
    }
}

#[test]
fn a_recent_row_is_not_mistaken_for_the_one_that_reuses_its_number() {
    let mut table = Table::<Timer>::new();
    let due_of = |table: &Table<Timer>, slot, name: &[u8]| table.get(Slot(slot), name).map(|timer| timer.0);
    // The slots differ only in bits that a small cache ignores.
    for (slot, name) in [(1, b"b"), (1 + 1024, b"a")] {
        for due in [100, 110] {
            table.update(Slot(1), b"a", LogTime(0), |_| Some(Timer(due)));
        }
        table.change(Slot(1), b"a", |record| *record = None);
        assert_eq!(due_of(&table, 1, b"a"), None);
        table.put(Slot(slot), name, Timer(7));
        assert_eq!([due_of(&table, 1, b"a"), due_of(&table, slot, name)], [None, Some(7)]);
        table.change(Slot(slot), name, |record| *record = None);
    }
    AnyTable::check(&table);
}
