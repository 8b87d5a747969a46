//! Describes an applied command as Redis keyspace events, with details from its log entry.
//!
//! A command that changed any of its keys or fields reports all of them, even those that did not exist.

use std::borrow::Cow;

use crate::machine::command::{Command, Flags, Op, items};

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
#[expect(clippy::wildcard_enum_match_arm, reason = "all others change no keys")]
pub fn event_of(command: &Command<'_>) -> &'static str {
    let has_ttl = command.flags.has(Flags::TTL);
    let is_over = has_ttl && command.time <= 0;
    match command.op {
        Op::Set | Op::GetExpire | Op::Expire if is_over => "del",
        Op::Set | Op::SetMany => "set",
        Op::SetRange => "setrange",
        Op::Append => "append",
        Op::Increment => "incrby",
        Op::IncrementFloat => "incrbyfloat",
        Op::GetDelete | Op::Delete => "del",
        Op::Expire => "expire",
        Op::GetExpire if has_ttl => "expire",
        Op::GetExpire | Op::Persist => "persist",
        Op::HashSet => "hset",
        Op::HashDelete => "hdel",
        Op::HashIncrement => "hincrby",
        Op::HashIncrementFloat => "hincrbyfloat",
        Op::Expired => "expired",
        Op::Flush => "flushall",
        // Writes that were held back have taken effect together.
        Op::Lease => "released",
        _ => "changed",
    }
}

/// Calls `visit` for each change that a command has made.
#[expect(clippy::wildcard_enum_match_arm, reason = "all others have no more to tell")]
pub(in crate::group) fn visit_changes<'a>(command: &Command<'a>, mut visit: impl FnMut(Change<'a>)) {
    let Command { op, key, value, number, time, flags } = *command;
    let event = event_of(command);
    let text = |number: i64| Cow::Owned(number.to_string().into_bytes());
    let mut emit = |key, details| visit(Change { event, key, details });
    let ttl = (flags.has(Flags::TTL) && time > 0).then(|| ("px", text(time.div_euclid(1_000_000).max(1))));
    let pairs = || items(value).step_by(2).zip(items(value).skip(1).step_by(2));
    match op {
        Op::Set if event == "del" => emit(Some(key), Vec::new()),
        Op::Set => emit(Some(key), [("value", value.into())].into_iter().chain(ttl).collect()),
        Op::SetMany => pairs().for_each(|(key, value)| emit(Some(key), vec![("value", value.into())])),
        Op::SetRange => emit(Some(key), vec![("offset", text(number)), ("part", value.into())]),
        Op::Append => emit(Some(key), vec![("part", value.into())]),
        Op::Increment => emit(Some(key), vec![("by", text(number))]),
        Op::IncrementFloat => emit(Some(key), vec![("by", value.into())]),
        Op::Delete => items(value).for_each(|key| emit(Some(key), Vec::new())),
        Op::Expire | Op::GetExpire => emit(Some(key), ttl.into_iter().collect()),
        Op::HashSet => {
            pairs().for_each(|(field, value)| emit(Some(key), vec![("field", field.into()), ("value", value.into())]))
        }
        Op::HashDelete => items(value).for_each(|field| emit(Some(key), vec![("field", field.into())])),
        Op::HashIncrement => emit(Some(key), vec![("field", value.into()), ("by", text(number))]),
        Op::HashIncrementFloat => {
            pairs().for_each(|(field, by)| emit(Some(key), vec![("field", field.into()), ("by", by.into())]));
        }
        Op::Lease => emit(None, vec![("tag", key.into())]),
        Op::Flush => emit(None, Vec::new()),
        _ => emit(Some(key), Vec::new()),
    }
}

#[cfg(test)]
mod tests {
    use crate::machine::command::push_item;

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
        }
    }
}
