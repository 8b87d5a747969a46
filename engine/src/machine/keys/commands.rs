//! The descriptors of the plain operations on keys. [`Kv`](super::kv::Kv) executes them.

use std::borrow::Cow;

use super::kv::{FIELD_OVERHEAD_BYTES, KEY_OVERHEAD_BYTES};
use super::strings::{FLOAT_TEXT_BYTES_MAX, INTEGER_TEXT_BYTES_MAX, range_end};
use crate::machine::command::{Command, Flags, Op, items};
use crate::machine::descriptor::{Descriptor, Keys, NamedKeys, Right};

#[expect(clippy::wildcard_enum_match_arm, reason = "the others belong to other families")]
#[inline]
pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    if command.op == Op::Set && command.flags.has(Flags::GET) {
        return Some(&Descriptor { right: Right::Both, ..SET });
    }
    // Without guards, this is a table.
    Some(match command.op {
        Op::Set => &SET,
        Op::SetMany => &SET_MANY,
        Op::SetRange => &SET_RANGE,
        Op::Append => &APPEND,
        Op::Increment => &INCREMENT,
        Op::IncrementFloat => &INCREMENT_FLOAT,
        Op::GetDelete => &GET_DELETE,
        Op::GetExpire => &GET_EXPIRE,
        Op::Delete => &const { Descriptor::write("del", Keys::Items, |_| 0) },
        Op::Expire => &EXPIRE,
        Op::Persist => &const { Descriptor::write("persist", Keys::One, |_| 0) },
        Op::HashSet => &HASH_SET,
        Op::HashDelete => &HASH_DELETE,
        Op::HashIncrement => &HASH_INCREMENT,
        Op::HashIncrementFloat => &HASH_INCREMENT_FLOAT,
        Op::Flush => &FLUSH,
        Op::Expired => &const { Descriptor { event: Some(|_| "expired"), ..Descriptor::internal(Keys::One) } },
        Op::Tick => &const { Descriptor::internal(Keys::All) },
        Op::Get => &GET,
        Op::GetMany => &const { Descriptor::read("mget", Keys::Items) },
        Op::Exists => &const { Descriptor::read("exists", Keys::Items) },
        Op::Length => &const { Descriptor::read("strlen", Keys::One) },
        Op::GetRange => &const { Descriptor::read("getrange", Keys::One) },
        Op::TimeToLive => &const { Descriptor::read("ttl", Keys::One) },
        Op::ExpireTime => &const { Descriptor::read("expiretime", Keys::One) },
        Op::Type => &const { Descriptor::read("type", Keys::One) },
        Op::HashGet | Op::HashFieldLength => &const { Descriptor::read("hget", Keys::One) },
        Op::HashGetAll => &const { Descriptor::read("hgetall", Keys::One) },
        Op::HashFields => &const { Descriptor::read("hkeys", Keys::One) },
        Op::HashValues => &const { Descriptor::read("hvals", Keys::One) },
        Op::HashLength => &const { Descriptor::read("hlen", Keys::One) },
        Op::HashExists => &const { Descriptor::read("hexists", Keys::One) },
        Op::HashScan => &const { Descriptor::read("hscan", Keys::One) },
        Op::Scan => &const { lists_keys("scan") },
        Op::Keys => &const { lists_keys("keys") },
        Op::RandomKey => &const { lists_keys("randomkey") },
        Op::Count => &const { Descriptor::read("dbsize", Keys::None) },
        Op::WaitAcks => &const { Descriptor::read("wait", Keys::None) },
        Op::HashGetMany => &const { Descriptor { group_len: 1, ..Descriptor::read("hmget", Keys::One) } },
        // It shows what one replica holds, even if that is overdue.
        Op::Held => &const { Descriptor::read("cache.peek", Keys::Name) },
        Op::Touched => &const { Descriptor { blocks: true, ..Descriptor::read("client|tracking", Keys::All) } },
        _ => return None,
    })
}

const fn lists_keys(name: &'static str) -> Descriptor {
    Descriptor { named_keys: NamedKeys::All, ..Descriptor::read(name, Keys::All) }
}

pub(in crate::machine) const GET: Descriptor = Descriptor::read("get", Keys::One);
pub(in crate::machine) const SET: Descriptor = Descriptor {
    ttl,
    event: Some(|set| if is_over(set) { "del" } else { "set" }),
    records: |set, emit| {
        let value = (!is_over(set)).then(|| ("value", set.value.into()));
        emit(Some(set.key), value.into_iter().chain(px(set)).collect());
    },
    ..Descriptor::write("set", Keys::One, text_bytes)
};
const SET_MANY: Descriptor = Descriptor {
    event: Some(|_| "set"),
    records: |set, emit| pairs(set).for_each(|(key, value)| emit(Some(key), vec![("value", value.into())])),
    ..Descriptor::write("mset", Keys::Pairs, |set| pairs_bytes(set, KEY_OVERHEAD_BYTES))
};
const SET_RANGE: Descriptor = Descriptor {
    records: |set, emit| emit(Some(set.key), vec![("offset", text(set.number)), ("part", set.value.into())]),
    ..Descriptor::write("setrange", Keys::One, |set| range_end(set).map_or(0, |end| key_bytes(set).saturating_add(end)))
};
const APPEND: Descriptor = Descriptor {
    records: |append, emit| emit(Some(append.key), vec![("part", append.value.into())]),
    ..Descriptor::write("append", Keys::One, text_bytes)
};
const INCREMENT: Descriptor = Descriptor {
    right: Right::Both,
    records: |add, emit| emit(Some(add.key), vec![("by", text(add.number))]),
    ..Descriptor::write("incrby", Keys::One, counter_bytes)
};
const INCREMENT_FLOAT: Descriptor = Descriptor {
    right: Right::Both,
    records: |add, emit| emit(Some(add.key), vec![("by", add.value.into())]),
    ..Descriptor::write("incrbyfloat", Keys::One, |add| key_bytes(add) + FLOAT_TEXT_BYTES_MAX)
};
const GET_DELETE: Descriptor =
    Descriptor { right: Right::Both, event: Some(|_| "del"), ..Descriptor::write("getdel", Keys::One, |_| 0) };
const GET_EXPIRE: Descriptor = Descriptor {
    name: "getex",
    right: Right::Both,
    ttl,
    event: Some(|get| ttl(get).map_or("persist", |ttl| if ttl > 0 { "expire" } else { "del" })),
    ..EXPIRE
};
const EXPIRE: Descriptor = Descriptor {
    ttl: |expire| Some(expire.time),
    event: Some(|expire| if is_over(expire) { "del" } else { "expire" }),
    records: |expire, emit| emit(Some(expire.key), px(expire).into_iter().collect()),
    ..Descriptor::write("expire", Keys::One, |_| 0)
};
const FLUSH: Descriptor = Descriptor {
    event: Some(|_| "flushall"),
    records: |_, emit| emit(None, Vec::new()),
    ..Descriptor::write("flushall", Keys::All, |_| 0)
};
const HASH_SET: Descriptor = Descriptor {
    group_len: 2,
    ttl,
    records: |set, emit| {
        pairs(set).for_each(|(field, new)| emit(Some(set.key), vec![("field", field.into()), ("value", new.into())]));
    },
    ..Descriptor::write("hset", Keys::One, |set| key_bytes(set) + pairs_bytes(set, FIELD_OVERHEAD_BYTES))
};
const HASH_DELETE: Descriptor = Descriptor {
    group_len: 1,
    records: |delete, emit| items(delete.value).for_each(|field| emit(Some(delete.key), vec![("field", field.into())])),
    ..Descriptor::write("hdel", Keys::One, |_| 0)
};
const HASH_INCREMENT: Descriptor = Descriptor {
    right: Right::Both,
    records: |add, emit| emit(Some(add.key), vec![("field", add.value.into()), ("by", text(add.number))]),
    ..Descriptor::write("hincrby", Keys::One, |add| text_bytes(add) + FIELD_OVERHEAD_BYTES + INTEGER_TEXT_BYTES_MAX)
};
const HASH_INCREMENT_FLOAT: Descriptor = Descriptor {
    right: Right::Both,
    group_len: 2,
    is_valid: Some(|add| items(add.value).count() == 2),
    records: |add, emit| {
        pairs(add).for_each(|(field, by)| emit(Some(add.key), vec![("field", field.into()), ("by", by.into())]));
    },
    ..Descriptor::write("hincrbyfloat", Keys::One, |add| text_bytes(add) + FIELD_OVERHEAD_BYTES + FLOAT_TEXT_BYTES_MAX)
};

fn key_bytes(command: &Command<'_>) -> usize {
    KEY_OVERHEAD_BYTES + command.key.len()
}

/// Returns the bytes that are counted for a string with the command's key and value.
#[inline]
pub(in crate::machine) fn text_bytes(command: &Command<'_>) -> usize {
    KEY_OVERHEAD_BYTES + command.key.len() + command.value.len()
}

/// Returns the most bytes that are counted for an integer under the command's key.
#[inline]
pub(in crate::machine) fn counter_bytes(command: &Command<'_>) -> usize {
    key_bytes(command) + INTEGER_TEXT_BYTES_MAX
}

/// Returns the bytes of a list of names and values, with `overhead` for each pair.
fn pairs_bytes(command: &Command<'_>, overhead: usize) -> usize {
    pairs(command).map(|(name, value)| overhead + name.len() + value.len()).sum()
}

fn pairs<'a>(command: &Command<'a>) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
    itertools::Itertools::tuples(items(command.value))
}

fn ttl(command: &Command<'_>) -> Option<i64> {
    command.flags.has(Flags::TTL).then_some(command.time)
}

fn is_over(command: &Command<'_>) -> bool {
    ttl(command).is_some_and(|ttl| ttl <= 0)
}

fn px<'a>(command: &Command<'_>) -> Option<(&'static str, Cow<'a, [u8]>)> {
    ttl(command).filter(|ttl| *ttl > 0).map(|ttl| ("px", text((ttl / 1_000_000).max(1))))
}

fn text<'a>(number: i64) -> Cow<'a, [u8]> {
    number.to_string().into_bytes().into()
}
