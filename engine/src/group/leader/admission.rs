//! What a leader refuses before it appends: requests that break a limit. [`Room`](super::borrows::Room) refuses those that do not fit.
//!
//! Whatever is refused here certainly never happens.
//!
//! # Bounds
//! How long a string becomes by an append of text
//! depends on what comes before; that limit is put into the command, and decides when it is applied.

use crate::config::{ENTRY_OVERHEAD_BYTES, Settings};
use crate::group::changes::visit_changes;
use crate::group::output::Refusal;
use crate::machine::carried::Carried;
use crate::machine::collections::{self, stated_len};
use crate::machine::command::{Command, Op, items};
use crate::machine::descriptor::Keys;
use crate::machine::extension::{evaluation, transaction};
use crate::machine::keys::strings::range_end;
use crate::machine::versions::Kind;
use crate::protocol::entry::LARGE_BODY_BYTES_MAX;

/// The longest command of a large entry, which leaves room for a serial.
pub(super) const LARGE_COMMAND_BYTES_MAX: usize = LARGE_BODY_BYTES_MAX - ENTRY_OVERHEAD_BYTES;
/// The ids of a feed tell fewer than a million changes of one entry apart.
const LARGE_CHANGES_MAX: usize = 900_000;
/// Returns the first limit that a command breaks.
#[inline(always)]
pub(super) fn broken_limit(settings: &Settings, command: &Command<'_>) -> Option<Refusal> {
    let fits = command.key.len() <= settings.key_bytes_max && command.value.len() <= settings.value_bytes_max;
    // The others list keys in their value, or state a length.
    let is_bounded = command.op.writes_keys() && !command.op.keys_are_items() && command.op != Op::SetRange;
    if is_bounded && fits { None } else { find_broken_limit(settings, command) }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "most commands have a key and at most one value")]
fn find_broken_limit(settings: &Settings, command: &Command<'_>) -> Option<Refusal> {
    let (key_max, value_max) = (settings.key_bytes_max, settings.value_bytes_max);
    let key = |key: &[u8]| (key.len() > key_max).then_some(Refusal::KeyTooLong { len: key.len(), max: key_max });
    let value = |len: usize| (len > value_max).then_some(Refusal::ValueTooLarge { len, max: value_max });
    let descriptor = command.descriptor();
    let in_module = || (descriptor.oversized)(command).map(|(len, max)| Refusal::ValueTooLarge { len, max });
    let list = items(command.arguments());
    let refusal = match command.op {
        Op::Carry => Carried::read(command).and_then(|(_, inner)| broken_limit(settings, &inner)),
        _ if !command.is_leaf_with(descriptor.keys) => {
            let nested = command.nested().find_map(|nested| broken_limit(settings, &nested));
            let watched = || transaction::watches(command).find_map(|(watched, _)| key(watched));
            nested.or_else(watched).or_else(|| key(command.key))
        }
        _ if descriptor.keys == Keys::Pairs => {
            list.enumerate().find_map(|(n, item)| if n % 2 == 0 { key(item) } else { value(item.len()) })
        }
        _ if descriptor.keys == Keys::Items => list.map(key).find_map(|refusal| refusal),
        _ if matches!(descriptor.keys, Keys::Listed(_)) => descriptor
            .keys
            .of(command)
            .chain([command.key])
            .find_map(key)
            .or_else(|| list.map(<[u8]>::len).find_map(value)),
        // The write in it was looked at before.
        Op::Propose | Op::Settle => None,
        // It has limits of its own.
        Op::PendingInfo => None,
        Op::SetRange => key(command.key).or_else(|| range_end(command).and_then(value)),
        _ if descriptor.group_len > 0 || descriptor.has_listed_arguments => {
            key(command.key).or_else(|| list.map(|item| value(item.len())).find_map(|refusal| refusal))
        }
        _ => key(command.key).or_else(|| value(command.arguments().len())),
    };
    refusal.or_else(in_module).or_else(|| stated_len(command).and_then(value))
}

/// Whether a command may have a large entry: it writes only keys, and the feed can number its changes.
pub(super) fn may_be_large(command: &Command<'_>) -> bool {
    let writes_keys = command.op.writes_keys()
        || collections::is_write(command)
        || command.is_evaluated()
        || transaction::within(command).is_some()
        || evaluation::is_effects(command);
    let mut change_count = 0;
    command.for_each_leaf(&mut |leaf| {
        if leaf.is_plain_set() {
            change_count += 1;
        } else if writes_keys && leaf.op.is_write() {
            visit_changes(leaf, |_| change_count += 1);
        }
    });
    writes_keys && change_count <= LARGE_CHANGES_MAX
}

/// Whether it is an operation on a version vector. Another node, whose limits may be higher, has already acknowledged it.
pub(super) fn is_versioned_write(command: &Command<'_>) -> bool {
    matches!(Kind::of(command), Some((Kind::Operation, _)))
}
