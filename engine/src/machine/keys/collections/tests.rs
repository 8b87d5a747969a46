mod renames;

use super::*;
use crate::base::ids::EntryId;
use crate::base::slots::SlotRange;
use crate::base::time::LogTime;
use crate::machine::answer::Answer;
use crate::machine::extension::revise_collections;
use crate::machine::keys::kv::{PAGES_VISITED, push_record};
use crate::machine::snapshot::SnapshotSender;
use crate::machine::state::State;
use streams::StreamId;
use streams::records::{Pending, Stream};

const MOMENT: Moment = Moment { time: LogTime(0) };

pub(super) fn store() -> Kv {
    Kv::new(SlotRange { first: slot_of(b"s"), last: slot_of(b"s") })
}

pub(super) fn encode(line: &str) -> Encoded {
    let mut words = line.split(' ');
    build(words.next().unwrap(), words.map(str::as_bytes))
}

/// Runs a command as a leader logs it. Returns its answer, or the text of its error.
fn execute(keys: &mut Kv, command: &Encoded) -> Result<Vec<u8>, String> {
    let (mut bytes, mut answer) = (command.as_bytes().to_vec(), Vec::new());
    revise_collections(&mut bytes);
    let command = Command::check(&bytes).unwrap();
    if command.op.is_write() {
        keys.apply_in(slot_of(b"s"), MOMENT, &command, &mut AnswerSink::into(&mut answer));
    } else {
        keys.read(MOMENT, &command, &mut AnswerSink::into(&mut answer));
    }
    if let Some((Answer::Error(text), _)) = Answer::read(&answer) {
        return Err(String::from_utf8_lossy(text).into());
    }
    Ok(answer)
}

pub(super) fn run(keys: &mut Kv, line: &str) -> Result<Vec<u8>, String> {
    execute(keys, &encode(line))
}

/// Returns a stream whose first `count` entries are pending for `consumer`, and has three more.
fn backlog(consumer: &str, count: usize) -> Kv {
    let mut keys = store();
    run(&mut keys, "xgroup|create s g 0 MKSTREAM").unwrap();
    for _ in 0..count + 3 {
        run(&mut keys, "xadd s * f v").unwrap();
    }
    run(&mut keys, &format!("xdeliver s g {consumer} > {count}")).unwrap();
    keys
}

#[test]
fn the_work_for_one_consumer_does_not_grow_with_the_backlog_of_another() {
    let [mut small, mut large] = [500, 10_000].map(|count| backlog("ann", count));
    for line in [
        "xdeliver s g bob > 3",
        "xdeliver s g bob 0 10",
        "xpending s g - + 10 bob",
        "xpending s g IDLE 5 - + 10 bob",
        "xpending s g",
        "xinfo|stream s",
        "xinfo|stream s FULL",
        "xinfo|groups s",
        "xinfo|consumers s g",
        "xgroup|delconsumer s g bob",
    ] {
        let [(few, low), (many, high)] = [&mut small, &mut large].map(|keys| {
            let (cost, before) = (cost_of(keys, &encode(line).command()), PAGES_VISITED.get());
            run(keys, line).unwrap();
            (PAGES_VISITED.get() - before, cost)
        });
        // A few records may lie on either side of a page boundary.
        assert!(many <= few + 5 && high == low, "{line}: {few} and {many} pages, {low:?} and {high:?}");
    }
}

#[test]
fn a_sorted_set_is_decoded_in_any_order_and_in_bulk_if_ascending() {
    let mut rng = fastrand::Rng::with_seed(1);
    // Some members have two scores, as in a damaged snapshot.
    let names = (0..3000_u64).map(|score| [&score.to_be_bytes()[..], &rng.u16(..).to_be_bytes()].concat());
    let mut names: Vec<Vec<u8>> = [b"".to_vec()].into_iter().chain(names).collect();
    for is_ascending in [true, false] {
        let (mut expected, mut encoded) = (OwnedCollection::new(Kind::SortedSet), vec![Kind::SortedSet as u8]);
        for name in &names {
            expected.put(name, b"");
            push_record(&mut encoded, (name, b""));
        }
        let before = PAGES_VISITED.get();
        let decoded = OwnedCollection::decode(&encoded).unwrap();
        assert_eq!(PAGES_VISITED.get() - before < 100, is_ascending);
        let trees = [&decoded, &expected].map(|set| [set.view().records(), set.view().index().unwrap()]);
        for (decoded, expected) in trees[0].into_iter().zip(trees[1]) {
            assert!(decoded.iter().eq(expected.iter()) && decoded.totals() == expected.totals());
        }
        rng.shuffle(&mut names[2000..]);
        names.insert(1000, names[999].clone());
    }
}

#[test]
fn the_index_of_pending_entries_agrees_with_the_records() {
    let (mut keys, mut rng, consumers) = (backlog("a", 1), fastrand::Rng::with_seed(1), ["a", "ab", "b", "rare"]);
    for _ in 0..1500 {
        let (group, consumer, id) = (["g", "gg"][rng.usize(..2)], consumers[rng.usize(..40) / 13], rng.u32(1..700));
        let line = match rng.u16(..400) {
            0 => format!("xgroup|destroy s {group}"),
            1..12 => format!("xgroup|delconsumer s {group} {}", consumers[rng.usize(..8).min(3)]),
            12..16 => format!("xtrim s MAXLEN {}", rng.u16(..200)),
            16..40 => format!("xgroup|create s {group} 0"),
            40..45 => format!("xautoclaim s {group} {consumer} 0 0-{id} COUNT 5"),
            45..80 => format!("xclaim s {group} {consumer} 0 0-{id} FORCE"),
            80..120 => format!("xack s {group} 0-{id}"),
            120..220 => format!("xdeliver s {group} {consumer} {} 8", [">", "0"][rng.usize(..2)]),
            _ => "xadd s * f v".to_owned(),
        };
        let _ = run(&mut keys, &line);
        let (collection, mut encoded) = (collection_of(&keys, b"s", Kind::Stream).unwrap(), Vec::new());
        collection.encode(&mut encoded);
        if id % 10 == 0 {
            assert_eq!(OwnedCollection::decode(&encoded).unwrap().view().pending_bytes(), collection.pending_bytes());
        }
        let (stream, ids) = (Stream::of(collection), (StreamId(rng.u128(..50)), StreamId(id.into())));
        let Some(group) = stream.group(group.as_bytes()) else { continue };
        let (consumer, fields) = (consumer.as_bytes(), |it: Pending<'_>| (it.id, it.delivered_ms, it.delivery_count));
        let scanned = group.pending_of(stream, None, ids).filter(|it| it.consumer == consumer);
        assert!(group.pending_of(stream, Some(consumer), ids).map(fields).eq(scanned.map(fields)), "{line}");
        let all = group.pending_of(stream, None, (StreamId::ZERO, StreamId::MAX)).count();
        assert_eq!(i64::try_from(all), Ok(group.consumers(stream.records).map(|it| it.pending_count).sum()), "{line}");
    }
    assert!(collection_of(&keys, b"s", Kind::Stream).unwrap().index().is_some());
}

#[test]
fn a_collection_may_exceed_64_mib() {
    let large = vec![b'v'; STRING_BYTES_MAX];
    for (name, head) in [("xadd", "s * f"), ("rpush", "s")] {
        let (mut keys, small) = (store(), encode(&format!("{name} {head} v")));
        let add = build(name, head.split(' ').map(str::as_bytes).chain([&large[..]]));
        assert!(execute(&mut keys, &add).is_ok());
        assert!(execute(&mut keys, &small).is_ok());
    }
}

#[test]
fn a_marked_write_is_the_same_request() {
    for line in ["sadd s a", "zadd s 1 a", "zincrby s 1 a", "lset s 0 a", "linsert s BEFORE a b", "xdeliver s g c > 1"]
    {
        let sent = encode(line);
        let mut bytes = sent.as_bytes().to_vec();
        revise_collections(&mut bytes);
        let logged = Command::check(&bytes).unwrap();
        assert_ne!(logged, sent.command(), "{line}");
        assert_eq!(logged.request_digest(), sent.command().request_digest());
    }
}

#[test]
fn a_snapshot_converges_while_values_are_renamed_copied_and_trimmed() {
    let (slots, elements) = (store().slots(), ["a-list-element"; 100].join(" "));
    for seed in 0..60 {
        let (mut rng, mut sender) = (fastrand::Rng::with_seed(seed), SnapshotSender::start());
        let mut states = [State::new(slots), State::uncovered(slots)];
        for turn in 0..10_000 {
            let [from, to] = [(); 2].map(|()| format!("{{s}}{}", rng.u8(..6)));
            let lines = match if turn < 12 { 0 } else { rng.u8(..6) } {
                _ if turn > 100 => Vec::new(),
                0..2 => vec![format!("rpush {to} {turn} {elements}")],
                2 => vec![format!("ltrim {to} 70 -1")],
                3 => vec![format!("share {to} {from} list 0"), format!("ltrim {from} 1 0")],
                _ => vec![format!("share {to} {from} list 0")],
            };
            for write in lines.iter().map(|line| encode(line)) {
                for state in &mut states {
                    state.apply(EntryId::START, slots.first, LogTime(0), &write.command(), &mut AnswerSink::discard());
                }
            }
            if turn >= 12 && rng.bool() {
                let (mut chunk, wanted) = (Vec::new(), rng.usize(1..8000));
                let is_last = sender.take(&mut states[0], wanted, &mut chunk).unwrap().is_last;
                assert_eq!(states[1].install(&chunk, is_last), Ok(()), "seed {seed}");
                if is_last {
                    break;
                }
            }
        }
        assert!(states[1].is_whole(), "seed {seed}");
        assert_eq!(states[1].digest(), states[0].digest(), "seed {seed}");
        states[1].check();
    }
}

#[test]
fn a_snapshot_ends_although_a_late_key_is_copied_before_every_chunk() {
    let (slots, mut sender) = (store().slots(), SnapshotSender::start());
    let mut states = [State::new(slots), State::uncovered(slots)];
    let apply = |state: &mut State, line: &str| {
        state.apply(EntryId::START, slots.first, LogTime(0), &encode(line).command(), &mut AnswerSink::discard());
    };
    (0..5).for_each(|number| apply(&mut states[0], &format!("rpush {{s}}{number} {number}")));
    let has_ended = (0..50).any(|_| {
        states.iter_mut().for_each(|state| apply(state, "share {s}0 {s}4 list 0"));
        let mut chunk = Vec::new();
        let is_last = sender.take(&mut states[0], 8, &mut chunk).unwrap().is_last;
        assert_eq!(states[1].install(&chunk, is_last), Ok(()));
        is_last
    });
    assert!(has_ended);
    assert_eq!(states[1].digest(), states[0].digest());
}

#[test]
fn a_snapshot_ends_although_a_value_keeps_moving_to_a_later_key() {
    let (slots, mut sender, mut rng) = (store().slots(), SnapshotSender::start(), fastrand::Rng::with_seed(1));
    let (mut states, mut key) = ([State::new(slots), State::uncovered(slots)], "{s}".to_owned());
    let apply = |state: &mut State, line: &str| {
        state.apply(EntryId::START, slots.first, LogTime(0), &encode(line).command(), &mut AnswerSink::discard());
    };
    apply(&mut states[0], &format!("rpush {key} {}", ["a-list-element"; 1000].join(" ")));
    let has_ended = (0..1000).any(|_| {
        if rng.u8(..4) == 0 {
            for state in &mut states {
                apply(state, &format!("share {key}+ {key} list 0"));
                apply(state, &format!("ltrim {key} 1 0"));
            }
            key.push('+');
        }
        let mut chunk = Vec::new();
        let is_last = sender.take(&mut states[0], 400, &mut chunk).unwrap().is_last;
        assert_eq!(states[1].install(&chunk, is_last), Ok(()));
        is_last
    });
    assert!(has_ended);
    assert_eq!(states[1].digest(), states[0].digest());
}

#[test]
fn a_shared_hash_may_go_to_a_database() {
    for (line, is_refused) in [("share s {s}0 hash 0", false), ("share s {s}0 zset 0", true), ("sadd s a hash", true)] {
        assert_eq!(writes_collection(&encode(line).command()), is_refused, "{line}");
    }
}
