//! Upper bounds on the memory that a command can add.
//!
//! The leader reserves this amount for each write from append until apply, so that concurrent writes cannot together
//! exceed a limit. The bound ignores existing values, which may change before the command is applied.

use super::automaton::STEP_BYTES_MAX;
use super::carried::Carried;
use super::command::{Command, Op, items};
use super::extension::nested_in;
use super::idempotency::request::ANSWER_BYTES_MAX;
use super::keys::kv::{FIELD_OVERHEAD_BYTES, KEY_OVERHEAD_BYTES};
use super::keys::strings::{FLOAT_TEXT_BYTES_MAX, INTEGER_TEXT_BYTES_MAX};
use super::leases::lease::LeaseVerb;
use super::leases::staged;
use super::registry::module_of;
use super::table::RECORD_OVERHEAD_BYTES;

/// Returns the most bytes by which applying `command` can raise [`Kv::used_bytes`](super::keys::kv::Kv::used_bytes).
#[inline(always)]
pub(crate) fn growth_max(command: &Command<'_>) -> usize {
    if command.op == Op::Set { size_of_text(command) } else { growth_of_any(command) }
}

#[inline]
fn size_of_text(command: &Command<'_>) -> usize {
    KEY_OVERHEAD_BYTES + command.key.len() + command.value.len()
}

#[expect(clippy::too_many_lines, reason = "a line for each operation")]
fn growth_of_any(command: &Command<'_>) -> usize {
    let (key, value) = (KEY_OVERHEAD_BYTES + command.key.len(), command.value.len());
    match command.op {
        Op::Set | Op::Append => size_of_text(command),
        Op::SetMany => pairs_bytes(command.value, KEY_OVERHEAD_BYTES),
        Op::SetRange => range_end(command).map_or(0, |end| key.saturating_add(end)),
        Op::Increment => key + INTEGER_TEXT_BYTES_MAX,
        Op::IncrementFloat => key + FLOAT_TEXT_BYTES_MAX,
        Op::HashSet => key + pairs_bytes(command.value, FIELD_OVERHEAD_BYTES),
        Op::HashIncrement => key + FIELD_OVERHEAD_BYTES + value + INTEGER_TEXT_BYTES_MAX,
        // The field is one of the items.
        Op::HashIncrementFloat => key + FIELD_OVERHEAD_BYTES + value + FLOAT_TEXT_BYTES_MAX,
        Op::Carry => Carried::read(command).map_or(0, |(carried, inner)| carried_growth_max(&carried, &inner)),
        Op::Lease => match LeaseVerb::of(command) {
            // Leases can be renewed and released even when memory is full.
            Some(
                LeaseVerb::KeepAlive | LeaseVerb::Release | LeaseVerb::Discard | LeaseVerb::Unprotect | LeaseVerb::End,
            )
            | None => 0,
            Some(LeaseVerb::Transfer) => value,
            Some(LeaseVerb::Grant | LeaseVerb::Stage | LeaseVerb::Protect) => RECORD_OVERHEAD_BYTES + key + 2 * value,
        },
        Op::Machine if command.is_extension() => {
            let own = module_of(command).map_or(0, |module| module.growth_max(command));
            nested_in(command.value).map(|nested| growth_max(&nested)).fold(own, usize::saturating_add)
        }
        Op::Pending => module_of(command).map_or(0, |module| module.growth_max(command)),
        Op::Machine => RECORD_OVERHEAD_BYTES + key + 2 * value + STEP_BYTES_MAX,
        // Reserve now for the settled write. Writes that only free memory are admitted even when it is full.
        Op::Propose => match Command::decode(command.value).map_or(0, |write| growth_max(&write)) {
            0 => 0,
            growth => RECORD_OVERHEAD_BYTES + 16 + value + growth,
        },
        Op::RequestClose => RECORD_OVERHEAD_BYTES + key + 2 * value,
        Op::LeaseRenew
        | Op::RequestForget
        | Op::LeaseInfo
        | Op::LeaseList
        | Op::RequestInfo
        | Op::SessionTime
        | Op::PendingInfo
        | Op::PendingList
        | Op::MachineInfo
        | Op::GetDelete
        | Op::GetExpire
        | Op::Delete
        | Op::Expire
        | Op::Persist
        | Op::HashDelete
        | Op::Flush
        | Op::Expired
        | Op::Get
        | Op::GetMany
        | Op::Exists
        | Op::Length
        | Op::GetRange
        | Op::TimeToLive
        | Op::Type
        | Op::HashGet
        | Op::HashGetMany
        | Op::HashGetAll
        | Op::HashFields
        | Op::HashValues
        | Op::HashLength
        | Op::HashExists
        | Op::HashFieldLength
        | Op::HashScan
        | Op::Scan
        | Op::Keys
        | Op::Count
        | Op::RandomKey
        | Op::WaitAcks
        | Op::ExpireTime
        | Op::Hosted
        | Op::HostedInfo
        | Op::Held
        | Op::Touched
        | Op::Settle
        | Op::Tick => 0,
    }
}

fn carried_growth_max(carried: &Carried<'_>, inner: &Command<'_>) -> usize {
    let kept = carried.request.map_or(0, |id| RECORD_OVERHEAD_BYTES + id.len() + ANSWER_BYTES_MAX);
    let growth = growth_max(inner);
    // The write may be staged. One that only frees memory is always admitted, although staging it takes a little.
    let is_kept = carried.fence.is_some() && growth > 0 && staged::can_wait(inner);
    growth + kept + if is_kept { RECORD_OVERHEAD_BYTES + staged::bytes_of(inner) } else { 0 }
}

/// Returns how long a string is at least after a [`Op::SetRange`]; `None` if that writes nothing.
pub(crate) fn range_end(command: &Command<'_>) -> Option<usize> {
    let offset = usize::try_from(command.number).ok()?;
    (!command.value.is_empty()).then_some(offset.saturating_add(command.value.len()))
}

/// Returns the bytes of a list of names and values, and `overhead` for each name.
fn pairs_bytes(list: &[u8], overhead: usize) -> usize {
    items(list).enumerate().map(|(n, item)| item.len() + if n % 2 == 0 { overhead } else { 0 }).sum()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::answer::AnswerSink;
    use super::super::command::push_item;
    use super::*;
    use crate::base::ids::GroupId;
    use crate::base::slots::SlotMap;
    use crate::base::time::LogTime;
    use crate::machine::keys::kv::{Kv, Moment};

    const OPS: [Op; 9] = [
        Op::Set,
        Op::SetMany,
        Op::SetRange,
        Op::Append,
        Op::Increment,
        Op::IncrementFloat,
        Op::HashSet,
        Op::HashIncrement,
        Op::HashIncrementFloat,
    ];

    proptest! {
        #[test]
        fn no_command_takes_more_than_is_said(
            commands in proptest::collection::vec((0..OPS.len(), 0..4_usize, 0..8_usize, any::<i64>()), 1..60),
        ) {
            let keys = ["{t}", "a{t}", "b{t}c", "a key of some length with a {t}ag"];
            let values = ["", "x", "-1", "1e308", "-2.2250738585072011e-308", "9223372036854775807", "0", "some text"];
            let mut kv = Kv::new(SlotMap::new(1).expect("one partition").slots_of(GroupId(0)));
            for (op, key, value, number) in commands {
                let (op, key, value) = (OPS[op], keys[key].as_bytes(), values[value].as_bytes());
                let mut list = Vec::new();
                [key, value].iter().for_each(|item| push_item(&mut list, item));
                let is_list = matches!(op, Op::SetMany | Op::HashSet | Op::HashIncrementFloat);
                let number = if op == Op::SetRange { number & 0xFFF } else { number };
                let key = if op.keys_are_items() { b"" } else { key };
                let command = Command { number, value: if is_list { &list } else { value }, ..Command::new(op, key) };
                command.validate().expect("a legal command");
                let before = kv.used_bytes();
                kv.apply(Moment { time: LogTime(0) }, &command, &mut AnswerSink::discard());
                let (after, max) = (kv.used_bytes(), growth_max(&command));
                prop_assert!(after <= before + max, "{command:?} takes {} bytes, said were {max}", after - before);
            }
            kv.check();
        }
    }
}
