//! Any string as a HyperLogLog, as a client may store one with `SET`.
//!
//! `PFCOUNT` and `PFADD` accept exactly the valid strings. `PFADD` leaves an invalid one unchanged, and a valid one valid.

use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::collections;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::state::State;
use quorate_engine::slots::{SlotRange, slot_of};

use super::{execute, is_whole};
use crate::script::Script;

const KEY: &[u8] = b"a";
const HEADER_BYTES: usize = 16;
const REGISTER_COUNT: usize = 1 << 14;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTER_COUNT * 6 / 8;

pub(super) fn check(script: &mut Script<'_>) {
    let (element, text) = (script.bytes(4), read_text(script));
    let slot = slot_of(KEY);
    let mut state = State::new(SlotRange { first: slot, last: slot });
    execute(&mut state, 1, &Command { value: &text, ..Command::new(Op::Set, KEY) });
    let (digest, is_valid) = (state.digest(), is_valid(&text));

    let mut index = 1;
    let mut run = |name: &str, args: &[&[u8]]| {
        index += 1;
        let encoded = collections::find(name).expect("a command of the engine").encode(args.iter().copied(), 0);
        let answer = execute(&mut state, index, &encoded.command());
        assert!(is_whole(&answer), "{name}: {}", answer.escape_ascii());
        let Some((Answer::Int(number), _)) = Answer::read(&answer) else { return None };
        assert!(number >= 0, "{name}: {number}");
        Some(number)
    };
    // With one key, a count cached in the header is returned without reading the registers.
    assert!(run("pfcount", &[KEY]).is_some() || !is_valid);
    assert_eq!(run("pfcount", &[KEY, KEY]).is_some(), is_valid);
    let added = run("pfadd", &[KEY, element]);
    assert_eq!(added.is_some(), is_valid);
    assert_eq!(run("pfadd", &[KEY, element]), is_valid.then_some(0));
    assert!(added == Some(1) || state.digest() == digest);
    state.check();
}

/// Returns the rest of the script, sometimes extended to cover all registers, which random bytes rarely do.
fn read_text(script: &mut Script<'_>) -> Vec<u8> {
    let (choice, mut text) = (script.below(3), script.bytes(usize::MAX).to_vec());
    let body = text.get(HEADER_BYTES..).unwrap_or_default().to_vec();
    match (choice, sparse_len(&body)) {
        (1, _) => text.extend(body.iter().cycle().take(DENSE_BYTES.saturating_sub(text.len()))),
        (2, Some(len @ ..REGISTER_COUNT)) => {
            let [low, high, ..] = (REGISTER_COUNT - len - 1).to_le_bytes();
            text.extend([0x40 | high, low]);
        }
        _ => {}
    }
    text
}

fn is_valid(text: &[u8]) -> bool {
    (text.starts_with(b"HYLL\0") && text.len() == DENSE_BYTES)
        || (text.starts_with(b"HYLL\x01") && text.get(HEADER_BYTES..).and_then(sparse_len) == Some(REGISTER_COUNT))
}

/// Returns how many registers the runs cover, or `None` if the last run is cut off.
fn sparse_len(runs: &[u8]) -> Option<usize> {
    let (mut bytes, mut len) = (runs.iter().copied().map(usize::from), 0);
    while let Some(byte) = bytes.next() {
        len += 1 + match byte {
            0..0x40 => byte,
            0x40..0x80 => (byte - 0x40) * 256 + bytes.next()?,
            _ => byte % 4,
        };
    }
    Some(len)
}
