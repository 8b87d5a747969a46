//! Describes an applied command as Redis keyspace events, with details from its log entry.
//!
//! A command that changed any of its keys or fields reports all of them, even those that did not exist.

use std::borrow::Cow;

use crate::machine::command::{Command, Op, items};

/// One change of one key.
#[derive(Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// The Redis event name.
    pub event: &'static str,
    /// The key; `None` if any key of the group may have changed.
    pub key: Option<&'a [u8]>,
    /// Named details, such as the new value.
    pub details: Vec<(&'static str, Cow<'a, [u8]>)>,
}

impl Change<'_> {
    /// Returns about how many bytes it has.
    pub(in crate::group) fn len_bytes(&self) -> usize {
        self.key.map_or(0, <[u8]>::len)
            + self.details.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
    }
}

/// Returns the Redis keyspace event name for a command.
#[must_use]
pub fn event_of(command: &Command<'_>) -> &'static str {
    let descriptor = command.descriptor();
    let default = if command.op.is_write() && descriptor.keys.are_values() { descriptor.name } else { "changed" };
    descriptor.event.map_or(default, |event| event(command))
}

/// Calls `visit` for each change that a command has made.
pub(in crate::group) fn visit_changes<'a>(command: &Command<'a>, mut visit: impl FnMut(Change<'a>)) {
    let event = event_of(command);
    (command.descriptor().records)(command, &mut |key, details| visit(Change { event, key, details }));
}

/// Splits a write to a list of keys or fields into commands of one change each. Returns `None` for any other write.
pub(in crate::group) fn split_by_change<'a>(
    command: &Command<'a>,
) -> Option<impl Iterator<Item = Command<'a>> + use<'a>> {
    let has_pairs = matches!(command.op, Op::SetMany | Op::HashSet);
    if !has_pairs && !matches!(command.op, Op::Delete | Op::HashDelete) {
        return None;
    }
    let mut rest = *command;
    Some(core::iter::from_fn(move || {
        let group = items(rest.value).take(1 + usize::from(has_pairs));
        let (value, later) = rest.value.split_at(group.map(|item| size_of::<u32>() + item.len()).sum());
        rest.value = later;
        (!value.is_empty()).then_some(Command { value, ..rest })
    }))
}

#[cfg(test)]
mod tests {
    use crate::machine::command::{Flags, push_item};

    use super::*;

    fn changes(command: &Command<'_>) -> Vec<String> {
        let mut lines = Vec::new();
        visit_changes(command, |Change { event, key, details }| {
            let key = key.map_or("*".into(), String::from_utf8_lossy);
            let details = details.iter().map(|(name, value)| format!(" {name}={}", String::from_utf8_lossy(value)));
            lines.push(format!("{event} {key}{}", details.collect::<String>()));
        });
        lines
    }

    #[test]
    fn a_command_is_told_as_what_it_has_done_to_each_key_and_field() {
        let list = |words: &[&str]| {
            let mut list = Vec::new();
            words.iter().for_each(|word| push_item(&mut list, word.as_bytes()));
            list
        };
        let (pairs, names) = (list(&["a", "1", "b", "2"]), list(&["a", "b"]));
        let of = |op, value| Command { value, ..Command::new(op, b"k") };
        for (command, expected) in [
            (of(Op::Set, b"v"), "set k value=v"),
            (Command { flags: Flags::TTL, time: 1_500_000, ..of(Op::Set, b"v") }, "set k value=v px=1"),
            (Command { flags: Flags::TTL, time: 0, ..of(Op::Set, b"v") }, "del k"),
            (of(Op::SetMany, &pairs), "set a value=1, set b value=2"),
            (Command { number: 3, ..of(Op::SetRange, b"v") }, "setrange k offset=3 part=v"),
            (of(Op::Append, b"v"), "append k part=v"),
            (Command { number: -2, ..of(Op::Increment, b"") }, "incrby k by=-2"),
            (of(Op::Delete, &names), "del a, del b"),
            (Command { flags: Flags::TTL, time: 7_000_000, ..of(Op::Expire, b"") }, "expire k px=7"),
            (of(Op::GetExpire, b""), "persist k"),
            (of(Op::HashSet, &pairs), "hset k field=a value=1, hset k field=b value=2"),
            (of(Op::HashDelete, &names), "hdel k field=a, hdel k field=b"),
            (Command { number: 4, ..of(Op::HashIncrement, b"f") }, "hincrby k field=f by=4"),
            (of(Op::Expired, b""), "expired k"),
            (of(Op::Flush, b""), "flushall *"),
            (of(Op::Lease, b""), "released * tag=k"),
        ] {
            assert_eq!(changes(&command).join(", "), expected);
            if let Some(parts) = split_by_change(&command) {
                assert_eq!(parts.map(|part| changes(&part).concat()).collect::<Vec<_>>(), changes(&command));
            }
        }
    }
}
