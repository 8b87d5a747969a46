//! The engine half of the example in `docs/extending.md`: two leaf commands on strings. For tests only.

use core::sync::atomic::{AtomicBool, Ordering};

use super::Encoded;
use crate::base::ids::Slot;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Module, items, push_item};
use crate::machine::descriptor::{Descriptor, Keys, Right, Run};
use crate::machine::keys::commands::text_bytes;
use crate::machine::keys::kv::{Kv, Moment, deadline_after};
use crate::machine::keys::strings::{WRONG_TYPE, text_of};

/// By subcommand.
const COMMANDS: &[Descriptor] = &[
    Descriptor {
        right: Right::Both,
        ttl: |swap| Some(swap.time),
        event: Some(|_| "swap"),
        records: |swap, emit| emit(Some(swap.key), vec![("value", swap.arguments().into())]),
        run: Some(Run::Write(apply_swap)),
        ..Descriptor::write("example.swap", Keys::One, text_bytes)
    },
    Descriptor { run: Some(Run::Read(read_count)), ..Descriptor::read("example.count", Keys::Items) },
];

/// A workspace build gives the daemon the `testing` feature too, and it must not accept these commands.
static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Makes the commands valid in this process. Call it before starting the threads that use them.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    COMMANDS.get(usize::from(command.subcommand())).filter(|_| IS_ENABLED.load(Ordering::Relaxed))
}

/// Replaces a string, with a time to live if that is positive, and answers the old one.
#[must_use]
pub fn swap(key: &[u8], value: &[u8], ttl_ns: i64) -> Encoded {
    Encoded::new((Module::Example, 0), key, value, None).with_time(ttl_ns)
}

/// Counts which of some keys of one slot exist.
#[must_use]
pub fn count<'a>(keys: impl Iterator<Item = &'a [u8]>) -> Encoded {
    let mut list = Vec::new();
    keys.for_each(|key| push_item(&mut list, key));
    Encoded::new((Module::Example, 1), items(&list).next().unwrap_or_default(), &list, None)
}

fn apply_swap(kv: &mut Kv, (_, moment): (Slot, Moment), swap: &Command<'_>, answer: &mut AnswerSink<'_>) {
    match text_of(kv.item(swap.key)) {
        Ok(Some(old)) => answer.bulk(old),
        Ok(None) => answer.nil(),
        Err(()) => return answer.error(WRONG_TYPE),
    }
    kv.put_text(swap.key, swap.arguments(), (swap.time > 0).then(|| deadline_after(moment, swap.time)));
}

fn read_count(kv: &Kv, _: Moment, count: &Command<'_>, answer: &mut AnswerSink<'_>) {
    answer.count(items(count.arguments()).filter(|key| kv.item(key).is_some()).count());
}
