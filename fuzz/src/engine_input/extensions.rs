//! Extension envelopes around scripted commands: random bytes hardly ever form one.

use quorate_engine::ids::{EntryId, LogIndex};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::extension::conditional::Condition;
use quorate_engine::machine::extension::quorum::QuorumCommand;
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::machine::extension::{Encoded, decimal, evaluation};
use quorate_engine::quorum::{QuorumConfig, ReadOptions, ReadQuorum, WriteQuorum};

use super::EPOCH;
use crate::collections::Request;
use crate::script::Script;

/// Returns an envelope on `keys`, sometimes with a request id or a damaged byte. It need not be valid.
pub(super) fn command(script: &mut Script<'_>, keys: &[&[u8]]) -> Vec<u8> {
    let (choice, mut bytes) = (script.byte(), Vec::new());
    let event = choice.is_multiple_of(2).then(|| {
        let write = plain(script, keys);
        super::events::command(script, write.key, write)
    });
    match event.flatten() {
        Some(event) => event.command().encode_into(&mut bytes),
        None if choice >= 160 => bytes = super::instances::command(script, keys),
        None => envelope(script, keys, 2).command().encode_into(&mut bytes),
    }
    match script.byte() % 8 {
        1 => {
            let at = script.below(bytes.len());
            bytes[at] ^= script.byte();
        }
        2 => {
            let bare = std::mem::take(&mut bytes);
            Carried { fence: None, request: Some(b"0-a") }.around(&bare).encode_into(&mut bytes);
        }
        _ => {}
    }
    bytes
}

fn envelope(script: &mut Script<'_>, keys: &[&[u8]], depth: u8) -> Encoded {
    let choice = script.byte();
    match choice % 5 {
        _ if choice >= 192 => quorum(script, keys),
        _ if choice >= 128 => Request::read(script, keys, choice.into()).encode(choice.into()),
        _ if choice >= 124 => evaluation::publish(script.choose(keys), value(script)),
        _ if choice >= 120 => {
            let lua = evaluation::Script { sha: &[b'0'; 40], source: b"", caller: b"", is_read_only: choice % 2 == 1 };
            lua.encode(None, b"", [value(script), b"1", script.choose(keys)].into_iter().skip(script.below(2)))
        }
        0 | 1 if depth > 0 => {
            let mut transaction = Transaction::default();
            for _ in 0..script.below(5) {
                match script.byte() % 4 {
                    0 => transaction
                        .watch(script.choose(keys), EntryId { epoch: EPOCH, index: LogIndex(script.near(2)) }),
                    1 => transaction.push(&envelope(script, keys, depth - 1).command()),
                    _ => transaction.push(&plain(script, keys)),
                }
            }
            transaction.build()
        }
        2 => Condition::NotEqual(value(script)).set(&Command { op: Op::Set, ..plain(script, keys) }),
        3 => Condition::Equal(value(script)).delete(script.choose(keys)),
        _ => decimal::exact(&Command { op: Op::IncrementFloat, ..plain(script, keys) }),
    }
}

fn quorum(script: &mut Script<'_>, keys: &[&[u8]]) -> Encoded {
    let (key, count) = (script.choose(keys), script.byte() % 5);
    let command = match script.byte() % 8 {
        0..3 => {
            let quorum = script.choose(&[ReadQuorum::Default, ReadQuorum::Count(count), ReadQuorum::All]);
            QuorumCommand::Get { key, options: script.choose(&[ReadOptions::new(quorum), ReadOptions::stale(quorum)]) }
        }
        3..7 => {
            use WriteQuorum::{All, Count, Default, Each, Local, Majority};
            let quorum = script.choose(&[Default, Count(count), Majority, All, Local, Each]);
            QuorumCommand::Set { key, value: value(script), quorum }
        }
        _ => {
            let configure = QuorumCommand::Configure(QuorumConfig::initial(3, count.into()));
            script.choose(&[configure, QuorumCommand::Status, QuorumCommand::Advise])
        }
    };
    command.encode()
}

fn plain<'a>(script: &mut Script<'_>, keys: &[&'a [u8]]) -> Command<'a> {
    let op = script.choose(&[Op::Set, Op::Get, Op::Append, Op::SetRange, Op::Expire, Op::HashIncrement, Op::Flush]);
    let (flags, number, time) = (Flags(script.byte()), script.number(), script.number());
    Command { op, flags, number, time, key: script.choose(keys), value: value(script) }
}

fn value(script: &mut Script<'_>) -> &'static [u8] {
    script.choose(&[b"1.1", b"", b"-.5e-320", b"1e308", b"0e2147483647", b"170141183460469231731687303715884105727"])
}
