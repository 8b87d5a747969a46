use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::base::ids::GroupId;
use crate::base::slots::SlotMap;
use crate::machine::answer::Answer;
use crate::machine::command::push_item;
use crate::machine::keys::scrub::Scrubbed;

fn empty() -> Kv {
    Kv::new(SlotMap::new(1).expect("one partition").slots_of(GroupId(0)))
}

fn at(time: u64) -> Moment {
    Moment { time: LogTime(time) }
}

fn apply(kv: &mut Kv, time: u64, command: Command<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    kv.apply(at(time), &command, &mut AnswerSink::into(&mut out));
    out
}

fn read(kv: &Kv, time: u64, command: Command<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    kv.read(at(time), &command, &mut AnswerSink::into(&mut out));
    out
}

fn set<'a>(key: &'a [u8], value: &'a [u8]) -> Command<'a> {
    Command { value, ..Command::new(Op::Set, key) }
}

#[track_caller]
fn assert_answer(bytes: &[u8], expected: Answer<'_>) {
    assert!(Answer::check(bytes));
    assert_eq!(Answer::read(bytes).expect("checked").0, expected);
}

#[test]
fn only_tables_with_keys_get_room_ahead_and_they_can_return_it() {
    let mut kv = empty();
    apply(&mut kv, 0, set(b"a", b"1"));
    let capacities = |kv: &Kv| {
        [b"a", b"b"].map(|key| match kv.table(slot_of(key)) {
            SlotKeys::Hashed(table) => table.capacity(),
            SlotKeys::Sorted(_) => panic!("it has few keys"),
        })
    };
    kv.grow_tables(100);
    assert!(matches!(capacities(&kv), [100..200, 0]));
    kv.shrink_tables();
    assert!(matches!(capacities(&kv), [1..16, 0]));
    assert!(kv.item(b"a").is_some());
    kv.check();
}

#[test]
fn the_digest_function_is_fixed() {
    let mut kv = empty();
    assert_eq!(kv.digest(), 0);
    apply(&mut kv, 0, set(b"px:ACME", b"100.25"));
    apply(&mut kv, 0, Command { number: 41, ..Command::new(Op::Increment, b"count") });
    let mut fields = Vec::new();
    for item in [b"bid", b"100"] {
        push_item(&mut fields, item);
    }
    apply(&mut kv, 0, Command { value: &fields, ..Command::new(Op::HashSet, b"book") });
    apply(&mut kv, 5, Command { flags: Flags::TTL, time: 10, value: b"x", ..Command::new(Op::Set, b"brief") });
    assert_eq!(
        kv.digest(),
        11_978_715_912_296_796_768,
        "replicas of different builds must agree: this number may never change"
    );
}

#[test]
fn an_integer_and_its_text_are_the_same_state() {
    let (mut counted, mut written) = (empty(), empty());
    apply(&mut counted, 0, Command { number: 42, ..Command::new(Op::Increment, b"n") });
    apply(&mut written, 0, set(b"n", b"42"));
    assert_eq!(counted.digest(), written.digest());
}

#[test]
fn set_with_conditions_answers_like_redis() {
    let mut kv = empty();
    let conditional = |flags| Command { flags, ..set(b"k", b"v2") };
    assert_answer(&apply(&mut kv, 0, conditional(Flags::IF_PRESENT)), Answer::Nil);
    assert_answer(&apply(&mut kv, 0, conditional(Flags::IF_ABSENT)), Answer::Ok);
    assert_answer(&apply(&mut kv, 0, conditional(Flags::IF_ABSENT)), Answer::Nil);
    assert_answer(&apply(&mut kv, 0, conditional(Flags::IF_ABSENT.with(Flags::GET))), Answer::Bulk(b"v2"));
}

#[test]
fn keys_end_by_an_entry_only() {
    let mut kv = empty();
    apply(&mut kv, 100, Command { flags: Flags::TTL, time: 50, ..set(b"k", b"v") });
    assert_eq!(kv.next_deadline(), Some(LogTime(150)));
    assert_answer(&read(&kv, 1_000, Command::new(Op::Get, b"k")), Answer::Bulk(b"v"));
    let mut due = Vec::new();
    kv.due(LogTime(149), 10, |key, _| due.push(key.to_vec()));
    assert!(due.is_empty());
    kv.due(LogTime(150), 10, |key, at| due.push([key, &at.0.to_le_bytes()].concat()));
    assert_eq!(due.len(), 1);
    // A deadline that was moved after the leader's wheel fired is not cut short.
    apply(&mut kv, 149, Command { flags: Flags::TTL, time: 500, ..Command::new(Op::Expire, b"k") });
    assert_answer(&apply(&mut kv, 151, Command { time: 150, ..Command::new(Op::Expired, b"k") }), Answer::Int(0));
    assert_answer(&apply(&mut kv, 700, Command { time: 649, ..Command::new(Op::Expired, b"k") }), Answer::Int(1));
    kv.check();
    assert_eq!((kv.key_count(), kv.used_bytes(), kv.digest()), (0, 0, 0));
}

/// What is counted is the length of values: they must not take much more.
#[test]
fn a_value_that_becomes_short_gives_its_memory_back() {
    let (mut kv, large) = (empty(), vec![b'x'; 1 << 20]);
    for value in [&large[..], b"done"] {
        apply(&mut kv, 0, set(b"job", value));
        let mut fields = Vec::new();
        [b"state", value].into_iter().for_each(|item| push_item(&mut fields, item));
        apply(&mut kv, 0, Command { value: &fields, ..Command::new(Op::HashSet, b"jobs") });
    }
    let item = kv.item(b"job").expect("it was set");
    assert!(
        matches!(item.value(), Value::Text(text) if text.as_ptr() == item.key().as_ptr_range().end),
        "it is flat again"
    );
    kv.check();
}

#[test]
fn a_hash_is_given_its_end_when_it_begins_and_never_after() {
    let (mut kv, mut fields) = (empty(), Vec::new());
    [b"field", b"value"].into_iter().for_each(|item| push_item(&mut fields, item));
    let ending = |key| Command { flags: Flags::TTL, time: 50, value: &fields, ..Command::new(Op::HashSet, key) };
    apply(&mut kv, 0, Command { value: &fields, ..Command::new(Op::HashSet, b"before") });
    apply(&mut kv, 100, ending(b"before"));
    assert_eq!(kv.next_deadline(), None);
    apply(&mut kv, 100, ending(b"new"));
    apply(&mut kv, 120, ending(b"new"));
    assert_eq!(kv.next_deadline(), Some(LogTime(150)));
    kv.check();
}

#[test]
fn a_key_set_to_a_past_deadline_ends_at_once() {
    let mut kv = empty();
    apply(&mut kv, 9, set(b"k", b"v"));
    apply(&mut kv, 9, Command { flags: Flags::TTL, time: 0, ..Command::new(Op::Expire, b"k") });
    assert_eq!(kv.key_count(), 0);
    apply(&mut kv, 9, Command { flags: Flags::TTL, time: 0, ..set(b"k", b"v") });
    assert_eq!(kv.key_count(), 0);
}

/// Redis compares milliseconds of Unix time; here the same millisecond may be two logged times.
#[test]
fn a_deadline_named_twice_is_neither_later_nor_earlier() {
    let mut kv = empty();
    apply(&mut kv, 0, set(b"k", b"v"));
    let expire = |flags: Flags, time| Command { flags: Flags::TTL.with(flags), time, ..Command::new(Op::Expire, b"k") };
    let (ms, error) = (1_000_000, 20_000);
    apply(&mut kv, 0, expire(Flags::default(), 100 * ms));
    for (flags, time, is_wanted) in [
        (Flags::IF_LATER, 100 * ms + error, 0),
        (Flags::IF_EARLIER, 100 * ms - error, 0),
        (Flags::IF_LATER, 101 * ms - error, 1),
        (Flags::IF_EARLIER, 100 * ms + error, 1),
    ] {
        assert_answer(&apply(&mut kv, 0, expire(flags, time)), Answer::Int(is_wanted));
    }
}

#[test]
fn a_deadline_keeps_the_name_it_was_given() {
    let mut kv = empty();
    let expire_time = |kv: &Kv| {
        let bytes = read(kv, 3, Command::new(Op::ExpireTime, b"k"));
        assert!(Answer::check(&bytes));
        match Answer::read(&bytes) {
            Some((Answer::Array { count: 2, rest }, _)) => {
                let (Some((Answer::Int(left), rest)), true) = (Answer::read(rest), rest.len() == 18) else { panic!() };
                let Some((Answer::Int(name), _)) = Answer::read(rest) else { panic!() };
                (left, name)
            }
            Some((Answer::Int(code), _)) => (code, 0),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(expire_time(&kv), (-2, 0));
    apply(&mut kv, 3, Command { flags: Flags::TTL, time: 50, number: 1_700, ..set(b"k", b"1") });
    assert_eq!(expire_time(&kv), (50, 1_700));
    let digest = kv.digest();
    // The same deadline under another name is another state.
    apply(&mut kv, 3, Command { flags: Flags::TTL, time: 50, number: 1_701, ..set(b"k", b"1") });
    assert_eq!(expire_time(&kv), (50, 1_701));
    assert_ne!(kv.digest(), digest);
    // It stays with the deadline, whatever becomes of the value.
    apply(&mut kv, 4, Command { number: 1, ..Command::new(Op::Increment, b"k") });
    apply(&mut kv, 4, Command { flags: Flags::KEEP_TTL, number: 9, ..set(b"k", b"2") });
    assert_eq!(expire_time(&kv), (50, 1_701));
    apply(&mut kv, 4, Command { flags: Flags::TTL, time: 60, ..Command::new(Op::GetExpire, b"k") });
    assert_eq!(expire_time(&kv), (61, 0), "a new deadline that was given no name");
    apply(&mut kv, 4, Command::new(Op::Persist, b"k"));
    assert_eq!(expire_time(&kv), (-1, 0));
    kv.check();
}

#[test]
fn deadlines_come_due_in_the_order_of_a_sorted_map() {
    let (mut kv, mut random) = (empty(), fastrand::Rng::with_seed(1));
    let mut model: BTreeMap<Vec<u8>, (LogTime, i64)> = BTreeMap::new();
    let text = [b'x'; 5_000];
    for step in 1..=20_000_i64 {
        // Few slots and deadlines, so that keys break ties.
        let number = random.u32(..3_000);
        let key = format!("{{{}}}{number}", number % 7).into_bytes();
        let (deadline, text) = (LogTime(random.u64(1..50)), &text[..[0, 8, 9, 5_000][random.usize(..4)]]);
        match random.u8(..8) {
            0 => {
                kv.remove(&key);
                model.remove(&key);
            }
            1 => {
                kv.put_deadline(&key, None);
                model.remove(&key);
            }
            2 if kv.item(&key).is_some() => {
                kv.put_named_deadline(&key, Some(deadline), Some(step));
                model.insert(key, (deadline, step));
            }
            3 if kv.item(&key).is_some() => kv.edit(&key, |value| *value = OwnedValue::Text(text.to_vec())),
            _ => {
                kv.update_text(slot_of(&key), &key, |_| {
                    Some(NewText { text, deadline: Some(deadline), name: Some(step) })
                });
                model.insert(key, (deadline, step));
            }
        }
        assert_eq!(kv.next_deadline().is_some(), !model.is_empty());
        if step % 5_000 == 0 {
            // A split, and a merge of its halves.
            let mut merged = empty();
            for group in [GroupId(1), GroupId(0)] {
                let mut half = Kv::new(SlotMap::new(2).expect("two partitions").slots_of(group));
                half.inherit(&mut kv, 0);
                half.check();
                kv.check();
                merged.inherit(&mut half, 3);
            }
            kv = merged;
            model.values_mut().for_each(|(deadline, _)| deadline.0 += 3);
        }
        if step % 1_000 == 0 {
            assert_deadlines(&kv, &model, deadline);
        }
    }
    assert!(model.len() > 1_024, "more than one chunk");
    model.keys().for_each(|key| assert!(kv.remove(key)));
    assert_deadlines(&kv, &BTreeMap::new(), LogTime(u64::MAX));
}

fn assert_deadlines(kv: &Kv, model: &BTreeMap<Vec<u8>, (LogTime, i64)>, time: LogTime) {
    kv.check();
    let sorted: BTreeSet<_> = model.iter().map(|(key, (due, name))| (*due, slot_of(key), key.clone(), *name)).collect();
    assert_eq!(kv.next_deadline(), sorted.first().map(|entry| entry.0));
    assert_eq!(kv.deadlines.sum_ns(), sorted.iter().map(|entry| u128::from(entry.0.0)).sum::<u128>());
    let expected: Vec<_> = sorted.into_iter().filter(|entry| entry.0 <= time).collect();
    assert_eq!(kv.live_count(Moment { time }), kv.key_count() - expected.len());
    for max in [5, usize::MAX] {
        let mut found = Vec::new();
        kv.due(time, max, |key, due| {
            found.push((due, slot_of(key), key.to_vec(), kv.deadline_name(slot_of(key), key, due)))
        });
        assert_eq!(found, expected[..max.min(expected.len())]);
    }
}

#[test]
fn get_range_counts_from_both_ends() {
    let mut kv = empty();
    apply(&mut kv, 0, set(b"k", b"hello"));
    for (first, last, expected) in [
        (0, -1, &b"hello"[..]),
        (1, 3, b"ell"),
        (-3, -1, b"llo"),
        (3, 1, b""),
        (-1, -3, b""),
        (0, 99, b"hello"),
        (9, 99, b""),
    ] {
        let command = Command { number: first, time: last, ..Command::new(Op::GetRange, b"k") };
        assert_answer(&read(&kv, 0, command), Answer::Bulk(expected));
    }
}

#[test]
fn a_corrupted_replica_has_another_digest() {
    let mut kv = empty();
    apply(&mut kv, 0, set(b"k", b"v"));
    let before = kv.digest();
    assert!(kv.corrupt(b"k", Damage::Value));
    assert_ne!(kv.digest(), before);
    assert_eq!(kv.scrub(&mut 10), Scrubbed::Whole, "it is another state, and a whole one");
}

/// Scrubs with so many keys a step until the state is whole or damaged; returns that and the number of steps.
fn scrub(kv: &mut Kv, keys: i64) -> (Scrubbed, usize) {
    for steps in 1.. {
        let scrubbed = kv.scrub(&mut keys.clone());
        if scrubbed != Scrubbed::Partly {
            return (scrubbed, steps);
        }
    }
    unreachable!("each step goes on")
}

#[test]
fn the_scrub_finds_a_byte_that_nobody_writes() {
    let mut kv = empty();
    for number in 0..20 {
        apply(&mut kv, 0, set(format!("{{slot}}{number}").as_bytes(), b"value"));
        apply(&mut kv, 0, set(format!("other{number}").as_bytes(), b"value"));
    }
    let digest = kv.digest();
    assert_eq!(scrub(&mut kv, 1_000), (Scrubbed::Whole, 1));
    assert_eq!(scrub(&mut kv, 1), (Scrubbed::Whole, 21), "a step for each slot");
    for number in 0..20 {
        let key = format!("{{slot}}{number}");
        assert!(kv.corrupt(key.as_bytes(), Damage::Byte));
        assert_eq!(kv.digest(), digest, "what is kept does not change");
        assert_eq!(scrub(&mut kv, 3).0, Scrubbed::Damaged, "{key}");
        kv = {
            let mut whole = empty();
            for number in 0..20 {
                apply(&mut whole, 0, set(format!("{{slot}}{number}").as_bytes(), b"value"));
                apply(&mut whole, 0, set(format!("other{number}").as_bytes(), b"value"));
            }
            whole
        };
    }
}

/// Has slots that the scrub takes at once, one with a large value, and a crowded one.
fn with_mixed_slots() -> Kv {
    let mut kv = empty();
    for (tag, count) in [("few", 20), ("large", 5), ("crowded", 1_100)] {
        for number in 0..count {
            apply(&mut kv, 0, set(format!("{{{tag}}}{number}").as_bytes(), b"value"));
        }
    }
    for number in 0..20 {
        apply(&mut kv, 0, set(format!("other{number}").as_bytes(), b"value"));
    }
    apply(&mut kv, 0, set(b"{large}2", &vec![b'v'; 300 << 10]));
    kv
}

#[test]
fn the_scrub_charges_each_key_and_finds_damage_in_every_kind_of_slot() {
    let mut budget = 10_000;
    assert_eq!(with_mixed_slots().scrub(&mut budget), Scrubbed::Whole);
    assert_eq!(budget, 10_000 - 1_145 - 300);
    for key in ["{few}7", "{large}3", "{crowded}500", "other7"] {
        let mut kv = with_mixed_slots();
        assert!(kv.corrupt(key.as_bytes(), Damage::Byte));
        let end = (0..2_000).map(|_| kv.scrub(&mut 3)).find(|step| *step != Scrubbed::Partly);
        assert_eq!(end, Some(Scrubbed::Damaged), "{key}");
    }
}

#[test]
fn the_scrub_follows_writes_between_its_steps_and_divides_heavy_slots() {
    let mut kv = with_mixed_slots();
    let end = (0..2_000).find_map(|step| {
        let mut budget = 1;
        let scrubbed = kv.scrub(&mut budget);
        assert!([0, 1, -19, -300].contains(&budget), "one key, the few, or the large value: {budget}");
        let value = step.to_string();
        for key in [format!("other{}", step % 30), format!("{{few}}{}", step % 20), format!("{{large}}{}", step % 2)] {
            apply(&mut kv, 0, set(key.as_bytes(), value.as_bytes()));
        }
        (scrubbed != Scrubbed::Partly).then_some(scrubbed)
    });
    assert_eq!(end, Some(Scrubbed::Whole));
}

#[test]
fn a_key_that_takes_more_than_the_budget_leaves_a_debt() {
    let mut kv = empty();
    apply(&mut kv, 0, set(b"k", &vec![b'v'; 10 << 10]));
    apply(&mut kv, 0, set(b"l", b"v"));
    let mut budget = 1;
    while kv.scrub(&mut budget) == Scrubbed::Partly {
        assert_eq!(budget, -10, "eleven units, for one key of ten kilobytes");
        budget += 11;
    }
    assert_eq!(budget, 0);
}

/// Scans the whole group, calling `between` after every step; returns the keys seen and the number of steps.
fn scan(kv: &mut Kv, count: i64, kind: &[u8], mut between: impl FnMut(&mut Kv)) -> (BTreeSet<Vec<u8>>, usize) {
    let (mut slot, mut cursor, mut seen, mut steps) = (0, 0, BTreeSet::new(), 0);
    loop {
        let command =
            Command { number: cursor, time: slot | (count << 16), value: kind, ..Command::new(Op::Scan, b"") };
        let bytes = read(kv, 0, command);
        let Some((Answer::Array { count: 3, .. }, rest)) = Answer::read(&bytes) else { panic!("{bytes:?}") };
        let Some((Answer::Int(next_slot), rest)) = Answer::read(rest) else { panic!() };
        let Some((Answer::Int(next), rest)) = Answer::read(rest) else { panic!() };
        let Some((Answer::Array { count: found, mut rest }, _)) = Answer::read(rest) else { panic!() };
        for _ in 0..found {
            let Some((Answer::Bulk(key), behind)) = Answer::read(rest) else { panic!() };
            seen.insert(key.to_vec());
            rest = behind;
        }
        between(kv);
        steps += 1;
        (slot, cursor) = (next_slot, next);
        if (slot, cursor) == (0, 0) {
            return (seen, steps);
        }
    }
}

#[test]
fn a_scan_visits_every_key_that_stays() {
    let mut kv = empty();
    let names: Vec<String> =
        (0..300).map(|n| format!("{{tag}}:{n}")).chain((0..300).map(|n| format!("k{n}"))).collect();
    for name in &names {
        apply(&mut kv, 0, set(name.as_bytes(), b"v"));
    }
    let mut step = 0;
    let (seen, steps) = scan(&mut kv, 7, b"", |kv| {
        // Keys come and go during the scan.
        step += 1;
        apply(kv, 0, set(format!("{{tag}}:new{step}").as_bytes(), b"v"));
    });
    assert!(names.iter().all(|name| seen.contains(name.as_bytes())));
    assert!(steps < 150, "{steps} steps");
}

#[test]
fn a_scan_of_an_empty_group_takes_one_step_and_types_are_told_apart() {
    let mut kv = empty();
    assert_eq!(scan(&mut kv, 10, b"", |_| {}), (BTreeSet::new(), 1));
    apply(&mut kv, 0, set(b"text", b"v"));
    let mut fields = Vec::new();
    push_item(&mut fields, b"f");
    push_item(&mut fields, b"v");
    apply(&mut kv, 0, Command { value: &fields, ..Command::new(Op::HashSet, b"book") });
    assert_eq!(scan(&mut kv, 10, b"hash", |_| {}).0, BTreeSet::from([b"book".to_vec()]));
}

fn bulks_of(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    while let Some((answer, rest)) = Answer::read(bytes) {
        if let Answer::Bulk(bulk) = answer {
            found.push(bulk.to_vec());
        }
        bytes = rest;
    }
    found
}

fn put_fields(kv: &mut Kv, key: &[u8], numbers: impl Iterator<Item = usize>) {
    let mut fields = Vec::new();
    for number in numbers {
        [format!("f{number}").as_bytes(), b"value"].into_iter().for_each(|item| push_item(&mut fields, item));
    }
    apply(kv, 0, Command { value: &fields, ..Command::new(Op::HashSet, key) });
}

#[test]
fn a_crowded_slot_is_scanned_a_table_at_a_time_and_stays_sorted() {
    let mut kv = empty();
    let names: BTreeSet<Vec<u8>> = (0..20_000).map(|n| format!("{{t}}{n}").into()).collect();
    names.iter().for_each(|name| drop(apply(&mut kv, 0, set(name, b"v"))));
    kv.check();
    let (table, after) = (kv.table(slot_of(b"t")), b"{t}5".to_vec());
    assert!(table.sorted_after(Some(&after)).map(Item::key).eq(names.iter().filter(|name| **name > after)));
    assert!(
        [0, 1, 9999].into_iter().all(|n| table.iter_from(n).map(Item::key).eq(table.iter().skip(n).map(Item::key)))
    );
    assert!(table.with_prefix(b"{t}55").map(Item::key).eq(names.iter().filter(|name| name.starts_with(b"{t}55"))));
    assert!(table.scan(0, 10).found.len() < slot::HASHED_LEN_MAX);

    let mut added = 0;
    let (seen, steps) = scan(&mut kv, 10, b"", |kv| {
        added += 1;
        apply(kv, 0, set(format!("{{t}}new{added}").as_bytes(), b"v"));
    });
    assert!(seen.is_superset(&names));
    assert!((23..70).contains(&steps), "{steps} steps");

    names.iter().for_each(|name| assert!(kv.remove(name)));
    assert!(matches!(kv.table(slot_of(b"t")), SlotKeys::Hashed(table) if table.len() == added));
    kv.check();
}

/// A transaction's answer enters the digest, and a scan may continue at another replica.
#[test]
fn a_hash_scan_returns_each_field_once_whatever_the_layout_and_the_size() {
    let (mut ascending, mut descending) = (empty(), empty());
    put_fields(&mut ascending, b"h", 0..3000);
    put_fields(&mut descending, b"h", (0..3000).rev());
    let (mut cursor, mut seen, mut len) = (0, Vec::new(), 3000);
    loop {
        let command = Command { number: cursor, time: 40, ..Command::new(Op::HashScan, b"h") };
        let bytes = read(&ascending, 0, command);
        assert_eq!(bytes, read(&descending, 0, command));
        let Some((Answer::Int(next), _)) = Answer::read(&bytes[5..]) else { panic!("a cursor") };
        let names: Vec<Vec<u8>> = bulks_of(&bytes).into_iter().step_by(2).collect();
        assert!(names.len() < 150 && names.is_sorted(), "{} fields", names.len());
        seen.extend(names);
        // It outgrows the size that is walked exactly.
        put_fields(&mut ascending, b"h", len..len + 40);
        put_fields(&mut descending, b"h", (len..len + 40).rev());
        (cursor, len) = (next, len + 40);
        if cursor == 0 {
            break;
        }
    }
    let distinct: BTreeSet<&[u8]> = seen.iter().map(Vec::as_slice).collect();
    assert!(len > 6000 && distinct.len() == seen.len());
    assert!((0..3000).all(|number| distinct.contains(format!("f{number}").as_bytes())));
    let past_the_end = Command { number: i64::MAX, time: 40, ..Command::new(Op::HashScan, b"h") };
    assert_eq!(read(&ascending, 0, past_the_end), read(&empty(), 0, past_the_end));
}

#[test]
fn a_hash_is_listed_in_name_order_up_to_the_last_byte_of_the_limit() {
    let mut kv = empty();
    put_fields(&mut kv, b"h", (0..500).rev());
    for (op, count) in [(Op::HashGetAll, 1000), (Op::HashFields, 500), (Op::HashValues, 500)] {
        let whole = read(&kv, 0, Command::new(op, b"h"));
        let bulks = bulks_of(&whole);
        assert!(Answer::check(&whole) && bulks.len() == count && bulks.iter().step_by(count / 500).is_sorted());
        for (limit, fits) in [(whole.len(), true), (whole.len() - 1, false)] {
            let mut out = Vec::new();
            AnswerSink::bounded(&mut out, limit, |answer| kv.read(at(0), &Command::new(op, b"h"), answer));
            assert_eq!(out == whole, fits);
            assert!(fits || out.capacity() < 1000, "it is refused before it is written");
        }
    }
}

#[test]
fn a_large_hash_is_scrubbed_in_steps_while_it_is_written() {
    let mut kv = empty();
    put_fields(&mut kv, b"h", 0..5000);
    let mut steps = 0;
    loop {
        let mut budget = 100;
        let scrubbed = kv.scrub(&mut budget);
        assert!(budget > -100, "a debt of {budget}");
        if scrubbed != Scrubbed::Partly {
            assert_eq!(scrubbed, Scrubbed::Whole);
            break;
        }
        steps += 1;
        put_fields(&mut kv, b"h", (0..20).map(|n| 5000 + n * 1000 + steps));
    }
    assert!((30..70).contains(&steps), "{steps} steps");
    for name in [&b"f0"[..], b"f3333", b"f999"] {
        let mut kv = empty();
        put_fields(&mut kv, b"h", 0..5000);
        kv.item_mut(b"h").unwrap().edit(|value| {
            let OwnedValue::Hash(OwnedFields::Paged(paged)) = value else { panic!("a large hash") };
            paged.corrupt(name);
            assert!(crate::machine::keys::precopy::Precopy::new().step(&*paged, usize::MAX, &mut Vec::new()).is_err());
        });
        assert!(kv.capture(b"h", Default::default()).unwrap().unwrap().into_stored().is_err());
        assert_eq!(scrub(&mut kv, 100).0, Scrubbed::Damaged);
    }
}

/// Random writes cross every change of layout, in both directions. A plain map says what must be there.
#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
#[expect(clippy::too_many_lines, reason = "one arm for each kind of write")]
fn every_layout_holds_what_a_plain_map_does() {
    use super::super::stored::{Stored, StoredValue};
    type Model = BTreeMap<Vec<u8>, Result<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>>;
    let (mut kv, mut model, mut state) = (empty(), Model::new(), 7_u64);
    let mut below = |end: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(state >> 40).unwrap() % end
    };
    let mut forms = Vec::new();
    for step in 0..40_000 {
        // The slot fills and empties by turns, while a few keys get most of the edits.
        let number = if below(2) == 0 { below(6) } else { 6 + below(2 * slot::HASHED_LEN_MAX) };
        let key = format!("{{t}}{number}{}", "k".repeat(300 * usize::from(number % 5 == 4))).into_bytes();
        let value = vec![b'a' + u8::try_from(below(26)).unwrap(); [0, 3, 3, 3, 3, 3, 40, 40, 900, 2100][below(10)]];
        let (field, mut list) = (below(40).to_string().into_bytes(), Vec::new());
        let action = if number >= 6 {
            [0, 9][step / 10_000 % 2]
        } else if below(60) == 0 {
            9 * below(2)
        } else {
            1 + below(6)
        };
        let command = match (action, model.get_mut(&key)) {
            (0, _) => {
                model.insert(key.clone(), Ok(value.clone()));
                Command { flags: [Flags::KEEP_TTL, Flags::TTL, Flags(0)][below(3)], time: 9, ..set(&key, &value) }
            }
            (1, Some(_)) => {
                Command { flags: Flags::TTL, time: 5, ..Command::new([Op::Expire, Op::Persist][below(2)], &key) }
            }
            (9, _) => {
                model.remove(&key);
                push_item(&mut list, &key);
                Command { value: &list, ..Command::new(Op::Delete, b"") }
            }
            (_, Some(Ok(text))) => {
                text.extend(&value);
                Command { value: &value, ..Command::new(Op::Append, &key) }
            }
            (2, Some(Err(fields))) => {
                fields.remove(&field);
                fields.is_empty().then(|| model.remove(&key));
                push_item(&mut list, &field);
                Command { value: &list, ..Command::new(Op::HashDelete, &key) }
            }
            _ => {
                let value = &value[..if number < 3 { value.len().min(3) } else { value.len() }];
                model
                    .entry(key.clone())
                    .or_insert(Err(BTreeMap::new()))
                    .as_mut()
                    .unwrap_err()
                    .insert(field.clone(), value.into());
                [&field[..], value].into_iter().for_each(|item| push_item(&mut list, item));
                Command { value: &list, ..Command::new(Op::HashSet, &key) }
            }
        };
        apply(&mut kv, 0, command);
        let expected = model.get(&key).cloned().map(|value| {
            value.map_or_else(|fields| StoredValue::Hash(fields.into_iter().collect()), StoredValue::Text)
        });
        assert_eq!(kv.item(&key).map(|item| Stored::of(item, None).unwrap().unwrap().value), expected, "step {step}");
        if step % 1000 == 999 {
            kv.check();
            let (table, after) = (kv.table(slot_of(b"t")), &b"{t}5"[..]);
            assert!(
                table
                    .sorted_after(Some(after))
                    .map(Item::key)
                    .eq(model.keys().map(Vec::as_slice).filter(|key| *key > after))
            );
            forms.push(matches!(table, SlotKeys::Sorted(_)));
        }
    }
    forms.dedup();
    assert_eq!(forms, [false, true, false, true, false]);
}

#[test]
fn the_index_of_a_change_is_never_too_early() {
    let mut item = Item::text(b"k", b"v", None);
    for (changed, current, expected) in
        [(5, 9, 5), ((1 << 32) - 1, (1 << 32) + 3, (1 << 32) - 1), (5, (1 << 32) + 9, (1 << 32) + 5)]
    {
        item.set_stamp(u64::MAX, LogIndex(changed));
        assert_eq!((item.changed_at(LogIndex(current)), item.digest()), (LogIndex(expected), u64::MAX));
    }
}

#[test]
fn prefetching_deadlines_takes_new_plain_and_expiring_keys() {
    let mut kv = empty();
    let keys: Vec<_> = (0..70).map(|number| format!("{}{number}", ["", "{db1}"][number % 2]).into_bytes()).collect();
    for (number, key) in (0_u64..).zip(&keys) {
        let mut prefetcher = KeyPrefetcher::new();
        for key in &keys {
            prefetcher.expect_deadline(&kv, slot_of(key));
            prefetcher.push(&kv, slot_of(key), key);
        }
        prefetcher.flush();
        kv.put_text(key, b"v", number.is_multiple_of(3).then_some(LogTime(100 - number)));
        assert_eq!(kv.next_deadline(), Some(LogTime(100 - number / 3 * 3)));
    }
    kv.check();
}
