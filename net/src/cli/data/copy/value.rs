//! Reads and writes strings, lists, sets, sorted sets and hashes, in parts.

use std::collections::HashSet;
use std::time::Instant;

use redis::Value;

use super::fault::Fault;
use super::reply::{self, Bytes};
use super::server::{Reply, Request, Server};
use crate::cli::terminal::escaped;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    String,
    List,
    Set,
    SortedSet,
    Hash,
    Stream,
}

/// What a batch reads of each key. For most keys that is everything.
pub(super) struct Head {
    pub(super) kind: Kind,
    pub(super) expiry: Option<Expiry>,
    /// Empty for a stream.
    pub(super) part: Part,
}

#[derive(Default)]
pub(super) struct Part {
    /// A piece of a string, elements, or pairs of field and value or of score and member.
    pub(super) items: Vec<Bytes>,
    pub(super) next: Option<Cursor>,
}

pub(super) enum Cursor {
    /// The start of a string that is probably short.
    Prefix,
    /// A byte of a string or an element of a list or sorted set.
    Offset(usize),
    Scan(Bytes),
}

/// A time to live and when it was read, so that the servers' clocks need not agree.
#[derive(Clone, Copy)]
pub(super) struct Expiry {
    left_ms: i64,
    read_at: Instant,
}

/// Reads the head of each key in two round trips. A missing key has none, and an inner error is a [`Fault::Key`].
pub(super) fn read_heads(
    server: &mut Server,
    database: i64,
    keys: &[Bytes],
) -> Result<Vec<Result<Option<Head>, Fault>>, Fault> {
    let types: Vec<Request> = keys.iter().map(|key| Request::new("TYPE", key)).collect();
    let kinds: Vec<_> = server.run(database, &types)?.into_iter().map(Kind::parse).collect();
    let mut requests = Vec::new();
    for (key, kind) in keys.iter().zip(&kinds) {
        if let Ok(Some(kind)) = kind {
            // `PTTL` is last, because it also tells an empty value from a key that has just gone.
            requests.extend([kind.read(key, &kind.start(), PART_LEN), Request::new("PTTL", key)]);
        }
    }
    let mut replies = server.run(database, &requests)?.into_iter();
    let read_at = Instant::now();
    let head = |kind: Result<Option<Kind>, Fault>| -> Result<Option<Head>, Fault> {
        let Some(kind) = kind? else { return Ok(None) };
        let (first, left) = replies.next().zip(replies.next()).ok_or_else(reply::unexpected)?;
        let part = match first {
            Err(fault) if fault.is_too_long() => Part { items: Vec::new(), next: Some(kind.start()) },
            first => kind.part(&kind.start(), first?, PART_LEN)?,
        };
        let left_ms = reply::integer(&left?)?;
        Ok((left_ms != -2).then_some(Head {
            kind,
            expiry: (left_ms >= 0).then_some(Expiry { left_ms, read_at }),
            part,
        }))
    };
    Ok(kinds.into_iter().map(head).collect())
}

/// Calls `read` with [`PART_LEN`], and then with fewer elements until the reply fits the server's limit.
pub(super) fn read_fitting<T>(mut read: impl FnMut(usize) -> Result<T, Fault>) -> Result<T, Fault> {
    let mut len = PART_LEN;
    loop {
        match read(len) {
            Err(fault) if fault.is_too_long() && len > 1 => len = len.div_ceil(4),
            result => return result,
        }
    }
}

/// Fails if a key has gone while it was read in parts. The reply to the next read looks like its end.
pub(super) fn check_exists(server: &mut Server, database: i64, key: &[u8]) -> Result<(), Fault> {
    let count = reply::integer(&server.call(database, Request::new("EXISTS", key))?)?;
    if count == 0 { Err(Fault::changed()) } else { Ok(()) }
}

/// Reads a set of few members by drawing one at a time: no other command returns a part of it. `None` if it has many.
fn draw_members(server: &mut Server, database: i64, key: &[u8]) -> Result<Option<Part>, Fault> {
    let len = Kind::Set.read_len(server, database, key)?;
    if len > WHOLE_SCAN_LEN_MAX {
        return Ok(None);
    }
    let mut members = HashSet::new();
    for _ in 0..len * DRAWS_PER_MEMBER_MAX {
        members.extend(reply::strings(server.call(database, Request::new("SRANDMEMBER", key).arg(1))?)?);
        if members.len() == len {
            // A member that has come and gone may have been counted in place of another.
            for member in &members {
                if reply::integer(&server.call(database, Request::new("SISMEMBER", key).arg(member))?)? == 0 {
                    return Err(Fault::changed());
                }
            }
            if Kind::Set.read_len(server, database, key)? != len {
                break;
            }
            return Ok(Some(Part { items: members.into_iter().collect(), next: None }));
        }
    }
    Err(Fault::changed())
}

impl Part {
    /// Returns whether it is the last part, and [`Kind::append`] makes at most one request of it.
    pub(super) fn is_last_write(&self) -> bool {
        self.next.is_none()
            && self.items.len() <= 2 * PART_LEN
            && self.items.iter().map(Vec::len).sum::<usize>() < PART_BYTES
    }
}

impl Head {
    /// Reads the rest of a string or hash.
    pub(super) fn complete(mut self, server: &mut Server, database: i64, key: &[u8]) -> Result<Self, Fault> {
        let mut size = 0;
        while let Some(cursor) = self.part.next {
            let Part { items, next } = self.kind.fetch(server, database, key, &cursor)?;
            size += items.iter().map(Vec::len).sum::<usize>();
            if size > WHOLE_BYTES_MAX {
                return Err(Fault::Key("it is too large for Quorate; split or delete it".to_owned()));
            }
            self.part.items.extend(items);
            self.part.next = next;
        }
        if self.part.items.is_empty() { Err(Fault::changed()) } else { Ok(self) }
    }

    /// Returns the request that writes a whole string.
    pub(super) fn set(&self, key: &[u8]) -> Request {
        let set = Request::new("SET", key).arg(self.part.items.concat());
        match self.expiry {
            Some(expiry) => set.arg("PX").arg(expiry.left_ms()),
            None => set,
        }
    }
}

impl Kind {
    pub(super) fn parse(name: Reply) -> Result<Option<Self>, Fault> {
        Ok(Some(match reply::text(name?)?.as_str() {
            "none" => return Ok(None),
            "string" => Self::String,
            "list" => Self::List,
            "set" => Self::Set,
            "zset" => Self::SortedSet,
            "hash" => Self::Hash,
            "stream" => Self::Stream,
            other => {
                return Err(Fault::Key(format!(
                    "its type {} has no ordinary commands; store its content as a string or a hash, or delete it",
                    escaped(other)
                )));
            }
        }))
    }

    /// Reads the part at `cursor`.
    pub(super) fn fetch(self, server: &mut Server, database: i64, key: &[u8], cursor: &Cursor) -> Result<Part, Fault> {
        match read_fitting(|len| self.part(cursor, server.call(database, self.read(key, cursor, len))?, len)) {
            // A scan returns a set or sorted set of few members whole, whatever their size.
            Err(fault) if fault.is_too_long() => match (self, cursor) {
                (Self::SortedSet, Cursor::Scan(_)) => self.fetch(server, database, key, &Cursor::Offset(0)),
                (Self::Set, _) => draw_members(server, database, key)?.ok_or(fault),
                _ => Err(fault),
            },
            Ok(part) if part.items.is_empty() => check_exists(server, database, key).map(|()| part),
            result => result,
        }
    }

    /// Returns the bytes of a string, or the elements of another value.
    pub(super) fn read_len(self, server: &mut Server, database: i64, key: &[u8]) -> Result<usize, Fault> {
        let name = match self {
            Self::String => "STRLEN",
            Self::List => "LLEN",
            Self::Set => "SCARD",
            Self::SortedSet => "ZCARD",
            Self::Hash => "HLEN",
            Self::Stream => "XLEN",
        };
        reply::count(&server.call(database, Request::new(name, key))?)
    }

    /// Returns whether a sink stores such a key as a row.
    pub(super) fn has_row(self) -> bool {
        matches!(self, Self::String | Self::Hash)
    }

    /// Returns the requests that add `items` to a key.
    pub(super) fn append(self, key: &[u8], items: &[Bytes]) -> Vec<Request> {
        let name = match self {
            Self::String => "APPEND",
            Self::List => "RPUSH",
            Self::Set => "SADD",
            Self::SortedSet => "ZADD",
            Self::Hash => "HSET",
            Self::Stream => return Vec::new(),
        };
        let (mut requests, mut start, mut size) = (Vec::new(), 0, 0);
        for (index, item) in items.iter().enumerate() {
            let end = index + 1;
            size += item.len();
            let is_full = size >= PART_BYTES || end - start >= 2 * PART_LEN;
            if end == items.len() || (is_full && end.is_multiple_of(self.width())) {
                requests.push(Request::new(name, key).arg(&items[start..end]));
                (start, size) = (end, 0);
            }
        }
        requests
    }

    /// Returns how many items make one element.
    pub(super) fn width(self) -> usize {
        if matches!(self, Self::SortedSet | Self::Hash) { 2 } else { 1 }
    }

    fn start(self) -> Cursor {
        match self {
            Self::String | Self::Stream => Cursor::Prefix,
            Self::List => Cursor::Offset(0),
            Self::Set | Self::SortedSet | Self::Hash => Cursor::Scan(b"0".to_vec()),
        }
    }

    fn read(self, key: &[u8], cursor: &Cursor, len: usize) -> Request {
        let range = |name, first: usize, len: usize| Request::new(name, key).arg(first).arg(first + len - 1);
        let scan = |name, cursor: &Bytes| Request::new(name, key).arg(cursor).arg("COUNT").arg(len);
        match (self, cursor) {
            (Self::Stream, _) => Request::new("XLEN", key),
            (_, Cursor::Prefix) => range("GETRANGE", 0, PREFIX_BYTES),
            (Self::String, Cursor::Offset(first)) => range("GETRANGE", *first, PART_BYTES),
            (Self::SortedSet, Cursor::Offset(first)) => range("ZRANGE", *first, len).arg("WITHSCORES"),
            (_, Cursor::Offset(first)) => range("LRANGE", *first, len),
            (Self::Set, Cursor::Scan(cursor)) => scan("SSCAN", cursor),
            (Self::Hash, Cursor::Scan(cursor)) => scan("HSCAN", cursor),
            (_, Cursor::Scan(cursor)) => scan("ZSCAN", cursor),
        }
    }

    fn part(self, cursor: &Cursor, value: Value, len: usize) -> Result<Part, Fault> {
        let mut part = match (self, cursor) {
            (Self::Stream, _) => Part::default(),
            (_, Cursor::Prefix) => match reply::bytes(value)? {
                whole if whole.len() < PREFIX_BYTES => Part { items: vec![whole], next: None },
                // Starting again reads a string of less than a part atomically.
                _ => Part { items: Vec::new(), next: Some(Cursor::Offset(0)) },
            },
            (Self::String, Cursor::Offset(first)) => {
                let piece = reply::bytes(value)?;
                let next = (piece.len() == PART_BYTES).then_some(Cursor::Offset(first + PART_BYTES));
                Part { items: if piece.is_empty() { Vec::new() } else { vec![piece] }, next }
            }
            (_, Cursor::Offset(first)) => {
                let items = reply::strings(value)?;
                Part { next: (items.len() == len * self.width()).then_some(Cursor::Offset(first + len)), items }
            }
            (_, Cursor::Scan(_)) => {
                let (next, items) = reply::page(value)?;
                Part { items, next: next.map(Cursor::Scan) }
            }
        };
        if self == Self::SortedSet {
            part.items.as_chunks_mut::<2>().0.iter_mut().for_each(|pair| pair.swap(0, 1));
        }
        Ok(part)
    }
}

impl Expiry {
    pub(super) fn after_ms(left_ms: i64) -> Self {
        Self { left_ms, read_at: Instant::now() }
    }

    pub(super) fn has_passed(self) -> bool {
        self.left_ms() == 1
    }

    /// Returns the time left, at least 1.
    pub(super) fn left_ms(self) -> i64 {
        self.left_ms.saturating_sub(i64::try_from(self.read_at.elapsed().as_millis()).unwrap_or(i64::MAX)).max(1)
    }
}

/// Elements in a part.
pub(super) const PART_LEN: usize = 256;
/// Quorate's `SSCAN` ignores `COUNT` up to this many members.
const WHOLE_SCAN_LEN_MAX: usize = 128;
/// About five are needed. These miss a member with a probability of e^-40.
const DRAWS_PER_MEMBER_MAX: usize = 40;
/// Bytes in a part of a string, and about those in one write.
const PART_BYTES: usize = 512 << 10;
/// A longer string is read alone, which bounds the memory of a batch.
const PREFIX_BYTES: usize = 32 << 10;
/// Twice Quorate's largest hash, because a scan may repeat fields.
const WHOLE_BYTES_MAX: usize = 128 << 20;
