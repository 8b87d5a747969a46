//! Follows a stream: each entry once and in order, across failovers.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use quorate_client::follow::{StreamCursor, StreamId};
//! use quorate_client::{ClientOptions, blocking::Client};
//!
//! let mut client = Client::connect(ClientOptions::default())?;
//! let mut fills = StreamCursor::new(b"{ACME}:fills", StreamId::ZERO);
//! while let Some(fill) = client.follow(&mut fills, Duration::from_secs(60))? {
//!     println!("{} {:?}", fill.id, fill.field("price"));
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! All state is in the cursor, so any read may be repeated at any node.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;
use std::time::Duration;

use quorate_engine::machine::collections::following;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::Encoded;
use thiserror::Error;

use crate::blocking::{FieldList, RequestError, Response, Value};
use crate::now;

/// The longest that one read waits at the leader. Only after that does silence show that a node may be frozen.
const BLOCK_MAX: Duration = Duration::from_millis(250);

/// A position in a stream, with one batch of entries read ahead. It can pass from one client to another.
#[derive(Clone, Debug)]
pub struct StreamCursor {
    key: Vec<u8>,
    position: StreamId,
    /// From the last reply. It lets the leader detect a gap or a replaced stream.
    mark: Vec<u8>,
    unread: std::vec::IntoIter<StreamEntry>,
}

impl StreamCursor {
    /// Starts after the entry `after`. With [`StreamId::ZERO`], the stream need not exist yet.
    #[must_use]
    pub fn new(key: &[u8], after: StreamId) -> Self {
        Self { key: key.to_vec(), position: after, mark: Vec::new(), unread: Vec::new().into_iter() }
    }

    /// Returns the id of the last entry returned, after which a new cursor can resume.
    #[must_use]
    pub fn position(&self) -> StreamId {
        self.position
    }

    /// Blocks for the next entry. `execute` runs a read, and retries it within `request_timeout`.
    #[doc(hidden)]
    pub fn wait_for_entry(
        &mut self,
        (wait, request_timeout): (Duration, Duration),
        mut execute: impl FnMut(Command<'_>) -> Result<Response, RequestError>,
    ) -> Result<Option<StreamEntry>, FollowError> {
        let deadline = now().saturating_add(wait);
        while self.unread.as_slice().is_empty() {
            let request = self.request(deadline.since(now()).min(block_within(request_timeout)));
            self.record(execute(request.command())?)?;
            if now() >= deadline {
                break;
            }
        }
        Ok(self.take_entry())
    }

    pub(crate) fn take_entry(&mut self) -> Option<StreamEntry> {
        self.unread.next().inspect(|entry| self.position = entry.id)
    }

    /// Returns the read of the next batch. All entries must have been taken.
    pub(crate) fn request(&self, block: Duration) -> Encoded {
        following::request(&self.key, &self.position.to_string(), &self.mark, block)
    }

    /// Takes the reply to that read. Its entries are kept also if it reports a gap.
    pub(crate) fn record(&mut self, response: Response) -> Result<(), FollowError> {
        let Some(Value::Array(values)) = response.value else { return Err(RequestError::Unexpected.into()) };
        let mut values = values.into_iter();
        let Some(Value::Bulk(mark)) = values.next() else { return Err(RequestError::Unexpected.into()) };
        let missed = values.next().and_then(count_of);
        let entries = values.map(StreamEntry::decode).collect::<Option<Vec<_>>>().ok_or(RequestError::Unexpected)?;
        self.mark = mark;
        self.unread = entries.into_iter();
        if missed == Some(0) { Ok(()) } else { Err(FollowError::Gap { count: missed }) }
    }
}

/// The id of an entry: the numbers before and after its dash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64, pub u64);

impl StreamId {
    /// Precedes every entry.
    pub const ZERO: Self = Self(0, 0);
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.0, self.1)
    }
}

impl FromStr for StreamId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let (high, low) = text.split_once('-').unwrap_or((text, "0"));
        Ok(Self(high.parse()?, low.parse()?))
    }
}

/// An entry of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamEntry {
    /// Its id.
    pub id: StreamId,
    /// Its fields and their values, in the order in which they were written.
    pub fields: Vec<(Vec<u8>, Vec<u8>)>,
}

impl StreamEntry {
    /// Returns the value of the first field of this name.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&[u8]> {
        self.fields.iter().find(|(field, _)| field.as_slice() == name.as_bytes()).map(|(_, value)| value.as_slice())
    }

    fn decode(entry: Value) -> Option<Self> {
        let Value::Array(parts) = entry else { return None };
        let Ok([Value::Bulk(id), Value::Array(items)]) = <[Value; 2]>::try_from(parts) else { return None };
        let (mut items, mut fields) = (items.into_iter(), FieldList::new());
        while let Some(field) = items.next() {
            let (Value::Bulk(field), Some(Value::Bulk(value))) = (field, items.next()) else { return None };
            fields.push((field, value));
        }
        Some(Self { id: str::from_utf8(&id).ok()?.parse().ok()?, fields })
    }
}

/// Why the next entry was not returned.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum FollowError {
    /// Unread entries were trimmed or deleted. The next call continues with those that remain.
    #[error("the stream was trimmed past its reader; read sooner, or keep more entries")]
    Gap {
        /// How many. `None` if a new cursor's id does not tell, and there may then have been none.
        count: Option<u64>,
    },
    /// The read has failed. The cursor has not moved, so the call can be repeated after an outage.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// Returns how long a read may wait at the leader, so that time remains for retries.
pub(crate) fn block_within(request_timeout: Duration) -> Duration {
    BLOCK_MAX.min(request_timeout / 4)
}

/// Splits the answer to a query with positions into the reply and the cursors.
pub(crate) fn split_positions(answer: Value) -> Option<(Vec<u8>, Vec<StreamCursor>)> {
    let pair = |value| if let Value::Array(items) = value { <[Value; 2]>::try_from(items).ok() } else { None };
    let [Value::Bulk(reply), Value::Array(positions)] = pair(answer)? else { return None };
    let cursor = |position| {
        let [Value::Bulk(key), Value::Bulk(id)] = pair(position)? else { return None };
        Some(StreamCursor::new(&key, str::from_utf8(&id).ok()?.parse().ok()?))
    };
    Some((reply, positions.into_iter().map(cursor).collect::<Option<_>>()?))
}

fn count_of(value: Value) -> Option<u64> {
    if let Value::Int(count) = value { u64::try_from(count).ok() } else { None }
}
