//! Upper bounds on the memory that a command can add.
//!
//! The leader reserves at most this amount for each write from append until apply, so that concurrent writes cannot together
//! exceed a limit. The bound ignores existing values, which may change before the command is applied.

use crate::machine::collections::is_delivery;
use crate::machine::command::{Command, Op};
use crate::machine::extension::evaluation::{is_effects, is_receipt};
use crate::machine::idempotency::floor;
use crate::machine::keys::commands::{counter_bytes, text_bytes};
use crate::machine::table::RECORD_OVERHEAD_BYTES;

/// Returns the most bytes by which applying `command` can raise [`Kv::used_bytes`](crate::machine::keys::kv::Kv::used_bytes).
#[inline(always)]
pub(crate) fn growth_max(command: &Command<'_>) -> usize {
    if command.op == Op::Set {
        text_bytes(command)
    } else if command.op == Op::Increment {
        counter_bytes(command)
    } else {
        growth_of_any(command)
    }
}

fn growth_of_any(command: &Command<'_>) -> usize {
    command
        .nested()
        .map(|nested| growth_max(&nested))
        .fold((command.descriptor().growth)(command), usize::saturating_add)
}

/// Whether all that a command adds are records of deliveries, a floor and its own reply. A client needs those to empty a full node.
///
/// The effects of a claim count too: they may give a popped element back, and their evaluation has applied the limit that holds for them.
/// The same goes for other effects that may remove something, such as those of a script that takes a job.
#[cold]
pub(crate) fn only_drains(command: &Command<'_>) -> bool {
    let command = command.executed();
    if is_receipt(&command) || (is_effects(&command) && command.nested().any(|nested| growth_max(&nested) == 0)) {
        return true;
    }
    ((command.descriptor().growth)(&command) == 0 || is_delivery(&command) || floor::is_command(&command))
        && command.nested().all(|nested| only_drains(&nested))
}

/// Returns the bound for a command that adds or extends one record.
pub(in crate::machine) fn record_bytes(command: &Command<'_>) -> usize {
    RECORD_OVERHEAD_BYTES + text_bytes(command) + command.value.len()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::ids::GroupId;
    use crate::base::slots::SlotMap;
    use crate::base::time::LogTime;
    use crate::machine::answer::AnswerSink;
    use crate::machine::command::push_item;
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
        #[ignore = "slow; `.ci/run properties` runs it"]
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
