use super::*;
use crate::machine::answer::Answer;
use crate::machine::keys::collections::tests::{encode, run, store};
use crate::machine::keys::kv::Kv;

/// Returns the reply, or the first member of an array.
fn number(keys: &mut Kv, line: &str) -> i64 {
    let answer = run(keys, line).unwrap();
    match Answer::read(&answer).unwrap() {
        (Answer::Int(number), _) => number,
        (_, members) => match Answer::read(members) {
            Some((Answer::Int(number), _)) => number,
            _ => panic!("{line}: {}", answer.escape_ascii()),
        },
    }
}

#[test]
fn a_bitmap_behaves_as_a_list_of_bits() {
    const LEN: usize = 400;
    for seed in 0..20 {
        let (mut keys, mut rng, mut bits) = (store(), fastrand::Rng::with_seed(seed), [seed % 2 == 1; LEN]);
        keys.put_text(b"s", &[if bits[0] { u8::MAX } else { 0 }; LEN / 8], None);
        for _ in 0..60 {
            let (at, bit) = (rng.usize(..LEN), rng.bool());
            let set = format!("setbit s {at} {}", u8::from(bit));
            assert_eq!(number(&mut keys, &set), i64::from(core::mem::replace(&mut bits[at], bit)), "{seed}: {set}");

            let (width, at, added) = (rng.usize(1..=63), rng.usize(..LEN - 63), rng.i64(-3..3));
            let field = &mut bits[at..at + width];
            let old = field.iter().fold(0_i64, |sum, bit| 2 * sum + i64::from(*bit));
            let (add, new) = (format!("bitfield s incrby u{width} {at} {added}"), old.wrapping_add(added));
            field.iter_mut().rev().enumerate().for_each(|(place, bit)| *bit = (new >> place) & 1 == 1);
            assert_eq!(number(&mut keys, &add), new & (i64::MAX >> (63 - width)), "{seed}: {add}");
            let signed = (new << (64 - width)) >> (64 - width);
            assert_eq!(number(&mut keys, &format!("bitfield_ro s get i{width} {at}")), signed, "{seed}: {add}");

            let (first, last) = (rng.usize(..LEN), rng.usize(..LEN));
            let with = |bit: bool| (first..=last).filter(move |at| bits[*at] == bit);
            let counted = number(&mut keys, &format!("bitcount s {first} {last} bit"));
            assert_eq!(usize::try_from(counted), Ok(with(true).count()), "{seed}: {first} {last}");
            let found = number(&mut keys, &format!("bitpos s {} {first} {last} bit", u8::from(bit)));
            assert_eq!(usize::try_from(found).ok(), with(bit).next(), "{seed}: {first} {last}");
        }
        keys.check();
    }
}

#[test]
fn a_write_that_changes_no_bit_is_no_change() {
    let mut keys = store();
    run(&mut keys, "setbit s 9 1").unwrap();
    let before = keys.change_count();
    for line in ["setbit s 9 1", "setbit s 15 0", "bitfield s set u1 9 1", "bitfield s overflow fail incrby u1 9 1"] {
        run(&mut keys, line).unwrap();
    }
    assert_eq!(run(&mut keys, "setbit s 4294967295 1"), Err(TOO_LONG.into()));
    assert_eq!(run(&mut keys, "bitfield s set u1 0 1 set u8 x 1"), Err(BAD_OFFSET.into()));
    assert_eq!(keys.change_count(), before);
}

#[test]
fn a_write_states_its_length_and_logs_only_its_arguments() {
    for (line, len) in [
        ("setbit s 8000000 1", Some(1_000_001)),
        ("bitfield s get u8 800 incrby i16 #2 1 set u1 0 1", Some(6)),
        ("bitfield s get u8 800", None),
        ("setbit s 8 2", None),
        ("pfadd s a", Some(12_304)),
        ("pfcount s", None),
    ] {
        let encoded = encode(line);
        assert_eq!(crate::machine::collections::stated_len(&encoded.command()), len, "{line}");
        assert!(encoded.as_bytes().len() < 200);
    }
}

/// Logs hold these numbers.
#[test]
fn commands_keep_their_ids() {
    let bitmaps = ((23 << 8)..).zip("setbit getbit bitcount bitpos bitop bitfield bitfield_ro".split(' '));
    for (id, name) in bitmaps.chain(((24 << 8)..).zip("pfadd pfcount pfmerge pfunion".split(' '))) {
        let encoded = encode(name);
        assert_eq!(encoded.command().number, id, "{name}");
    }
}
