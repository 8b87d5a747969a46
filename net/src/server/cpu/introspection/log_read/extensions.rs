//! Extension commands in `LOG READ`.

use std::borrow::Cow;

use quorate_engine::entry::EntryHeader;
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::command::Op;
use quorate_engine::machine::extension::Extension;
use quorate_engine::machine::extension::conditional::Condition;

use super::{text, write_fields};

/// Returns the client command for an envelope around one write.
pub(super) fn words<'a>(extension: &Extension<'a>) -> Option<Vec<Cow<'a, [u8]>>> {
    let write = extension.commands().next()?;
    let mut words = super::words(&write)?;
    match Condition::of(extension) {
        Some(Condition::Equal(value)) => words.extend([text("IFEQ"), value.into()]),
        Some(Condition::NotEqual(value)) => words.extend([text("IFNE"), value.into()]),
        _ => {}
    }
    if write.op == Op::Delete {
        words[0] = text("DELEX");
    }
    Some(words)
}

/// Writes an entry that the leader appended for a module, with the write that it executes, if any.
pub(super) fn write_internal(entry: &EntryHeader, key: &[u8], extension: &Extension<'_>, sink: &mut AnswerSink<'_>) {
    let write = words(extension).unwrap_or_default();
    write_fields(entry, "internal", 2, sink);
    sink.bulk(b"key");
    sink.bulk(key);
    sink.bulk(b"write");
    sink.array(write.len());
    write.iter().for_each(|word| sink.bulk(word));
}

/// Writes the entry of a transaction; `more` fields follow. Answers cannot nest deeper, so the arguments of all writes
/// form one list, and `lengths` says where to split it.
pub(super) fn write_transaction(
    entry: &EntryHeader,
    transaction: &Extension<'_>,
    more: usize,
    sink: &mut AnswerSink<'_>,
) {
    if transaction.is_aborted() {
        return write_fields(entry, "transaction_aborted", more, sink);
    }
    let writes: Vec<_> = transaction.commands().filter_map(|command| super::words(&command)).collect();
    write_fields(entry, "transaction", more + 2, sink);
    sink.bulk(b"commands");
    sink.array(writes.iter().map(Vec::len).sum());
    writes.iter().flatten().for_each(|word| sink.bulk(word));
    sink.bulk(b"lengths");
    sink.array(writes.len());
    writes.iter().for_each(|words| sink.count(words.len()));
}
