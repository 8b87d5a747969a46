//! The step by which `RENAME` and `COPY` log the name of a large source instead of its value.
//!
//! # Format
//! Its key is the destination. Its arguments are the source, the name of the type, and the bytes of memory to reserve.

use super::args::{Args, SYNTAX};
use super::spec::Spec;
use super::{Outcome, Target, build, spec_of};
use crate::base::slots::slot_of;
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::descriptor::Emit;
use crate::machine::extension::Encoded;
use crate::machine::keys::kv::{Item, KEY_OVERHEAD_BYTES, Value};

pub(super) const SHARE: Spec =
    Spec::write("share", share).grows(reserved_bytes).event("restore").records(emit_type).internal();

/// A smaller collection is logged whole, which never makes a snapshot send a key twice.
const LOGGED_BYTES_MAX: usize = 4 << 10;
/// A hash is logged whole up to these sizes, because change streams report its fields.
pub(super) const LOGGED_FIELDS_MAX: usize = 32_768;
const LOGGED_HASH_BYTES_MAX: usize = 16 << 20;

/// What the same entry does to the source.
#[derive(Clone, Copy)]
pub(super) enum Original {
    Kept,
    Deleted,
}

/// Whether a value is too large to be logged in an entry with this much room.
pub(super) fn is_large(item: &Item, room_bytes: usize) -> bool {
    match item.value() {
        Value::Text(_) => false,
        Value::Hash(fields) => {
            let size = fields.size();
            let bytes = size.name_bytes + size.value_bytes + 2 * size_of::<u32>() * size.fields;
            size.fields > LOGGED_FIELDS_MAX
                || bytes > room_bytes.saturating_sub(LOGGED_BYTES_MAX).clamp(LOGGED_BYTES_MAX, LOGGED_HASH_BYTES_MAX)
        }
        Value::Collection(collection) => collection.len_bytes() > LOGGED_BYTES_MAX,
    }
}

/// Builds the step that gives `to` the value of `source`.
pub(super) fn step(source: &Item, to: &[u8], original: Original) -> Encoded {
    let bytes = match original {
        Original::Kept => KEY_OVERHEAD_BYTES + to.len() + source.value().len_bytes(),
        Original::Deleted => to.len().saturating_sub(source.key().len()),
    };
    build(SHARE.name, [to, source.key(), source.value().type_name().as_bytes(), bytes.to_string().as_bytes()])
}

/// Whether the command of an entry has such a step.
pub(crate) fn shares_value(entry: &Command<'_>) -> bool {
    entry.executed().nested().any(|step| is_share(&step))
}

/// Whether it is such a step for a hash.
pub(super) fn shares_hash(step: &Command<'_>) -> bool {
    is_share(step) && matches!(Args::of(step).nth(1), Some(b"hash"))
}

fn is_share(step: &Command<'_>) -> bool {
    spec_of(step).is_some_and(|spec| spec.name == SHARE.name)
}

fn share(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let from = args.next().filter(|from| slot_of(from) == target.slot).ok_or(SYNTAX)?;
    target.keys.share_value(target.slot, [from, target.command.key]);
    answer.ok();
    Ok(())
}

fn reserved_bytes(step: &Command<'_>) -> usize {
    Args::of(step).nth(2).and_then(|text| str::from_utf8(text).ok()?.parse().ok()).unwrap_or(0)
}

fn emit_type<'a>(step: &Command<'a>, emit: &mut Emit<'a, '_>) {
    emit(Some(step.key), Args::of(step).nth(1).map(|name| ("type", name.into())).into_iter().collect());
}
