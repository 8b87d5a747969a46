//! Keeps the request ids and source names of different users apart.
//!
//! From feature version 7, the node that has authenticated a client puts that user's [`Scope`] before the id of each write, and the
//! name of the id's record ends in it. `default` and an embedding process share one scope.
//!
//! ```text
//!  request id:      marker | scope (u64) | id
//!  name of record:  3 | length (u8) | name | scope (u64)
//! ```
//!
//! Nodes learn of a feature version at different times, so either of two attempts of one write may lack its scope. Each must find the
//! record of the other.
//!
//! # Invariants
//! - S1. A request with a scope sees its own record, and the one without a scope.
//! - S2. A request without a scope sees the records of all scopes.
//! - S3. A host refuses a client's command that already [has a scope](crate::machine::caller::is_stated).

use core::num::NonZeroU32;
use core::ops::Bound::Included;
use core::ops::Deref;

use super::application::{ApplicationId, Lifetime, NAME_BYTES_MAX};
use super::request::session_of;
use super::source::source_of;
use crate::base::feature::UpgradeStage;
use crate::base::ids::Slot;
use crate::machine::keys::kv::digest_of_record;
use crate::machine::table::{Record, Table};

/// Begins the name of a source that all users share, if `ingest-`, 16 lower-case hexadecimal digits and a dot follow. With such
/// sources, ingest notices that another user has read a feed.
pub const SHARED_PREFIX: &str = "ingest:";

const MARKER: &[u8; 4] = b"\0usr";
/// The other names of records begin with 0, 1, 2, a digit or a letter.
const RECORD_MARKER: u8 = 3;
const STORED_BYTES_MAX: usize = 3 + NAME_BYTES_MAX + size_of::<u64>();

/// A digest of a user's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scope([u8; 8]);

impl Scope {
    /// Returns the scope of a named user, or else that of `default`.
    pub(in crate::machine) fn of(user: Option<&str>) -> Self {
        Self(digest_of_record(0, user.unwrap_or_default().as_bytes(), b"").to_le_bytes())
    }

    /// Encodes a request id in the scope of a named user, or else of `default`. Returns `None` before finalization, or if the id
    /// needs none, like the random ids with a deadline that the native clients choose.
    #[must_use]
    pub fn encode(id: &[u8], user: Option<&str>, upgrade: UpgradeStage) -> Option<Vec<u8>> {
        if upgrade == UpgradeStage::Pending {
            None
        } else if let Some(application) = ApplicationId::decode(id) {
            matches!(application.lifetime(), Lifetime::For(_)).then(|| Self::of(user).before(id))
        } else if source_of(id).is_some() {
            Self::of(user).encode_source(id)
        } else {
            session_of(id).map(|_| Self::of(user).before(id))
        }
    }

    /// Encodes the name of a source in this scope, unless all users share it.
    pub(super) fn encode_source(self, source: &[u8]) -> Option<Vec<u8>> {
        (!is_shared(source)).then(|| self.before(source))
    }

    /// Returns the scope of a request id, if it has one, and the id without it.
    #[inline]
    #[must_use]
    pub fn split(request: &[u8]) -> (Option<Self>, &[u8]) {
        let scoped = request.strip_prefix(MARKER).and_then(<[u8]>::split_first_chunk);
        scoped.map_or((None, request), |(scope, id)| (Some(Self(*scope)), id))
    }

    /// Returns the shorter form that a stored reply has room for.
    pub(in crate::machine) fn short(self) -> NonZeroU32 {
        let [a, b, c, d, ..] = self.0;
        NonZeroU32::new(u32::from_le_bytes([a, b, c, d])).unwrap_or(NonZeroU32::MIN)
    }

    fn before(self, id: &[u8]) -> Vec<u8> {
        [&MARKER[..], &self.0, id].concat()
    }
}

/// Whether the name of a source has the form that [`SHARED_PREFIX`] describes.
fn is_shared(source: &[u8]) -> bool {
    let rest = source.strip_prefix(SHARED_PREFIX.as_bytes()).and_then(|rest| rest.strip_prefix(b"ingest-"));
    rest.and_then(<[u8]>::split_first_chunk::<16>).is_some_and(|(digits, rest)| {
        digits.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) && rest.starts_with(b".")
    })
}

/// Whether a request in one scope sees a record of the other (S1, S2).
pub(super) fn overlaps(one: Option<Scope>, other: Option<Scope>) -> bool {
    one.zip(other).is_none_or(|(one, other)| one == other)
}

/// Names the record of a request id or a source.
#[derive(Clone, Copy, Debug)]
pub(super) struct Name<'a> {
    /// A byte that sets a kind of records apart from the others of its table.
    pub(super) kind: Option<u8>,
    pub(super) scope: Option<Scope>,
    /// At most [`NAME_BYTES_MAX`] bytes.
    pub(super) name: &'a [u8],
}

impl<'a> Name<'a> {
    pub(super) fn new(scope: Option<Scope>, name: &'a [u8]) -> Self {
        Self { kind: None, scope, name }
    }

    /// Reads what [`Name::stored`] has returned, if it is of this kind.
    pub(super) fn read(kind: Option<u8>, stored: &'a [u8]) -> Option<Self> {
        let (scope, name) = match stored.strip_prefix(kind.as_slice())? {
            [RECORD_MARKER, _, rest @ ..] => {
                rest.split_last_chunk().map(|(name, scope)| (Some(Scope(*scope)), name))?
            }
            name => (None, name),
        };
        Some(Self { kind, scope, name })
    }

    /// Returns the name in the table.
    pub(super) fn stored(self) -> StoredName {
        let mut stored = StoredName { bytes: [0; STORED_BYTES_MAX], len: 0 };
        stored.push(self.kind.as_slice());
        if let Some(scope) = self.scope {
            stored.push(&[RECORD_MARKER, u8::try_from(self.name.len()).expect("names are short")]);
            stored.push(self.name);
            stored.push(&scope.0);
        } else {
            stored.push(self.name);
        }
        stored
    }

    /// Iterates over the records that a request with this name sees (S1, S2), its own first.
    pub(super) fn visible<R: Record>(self, table: &Table<R>, slot: Slot) -> impl Iterator<Item = (Self, &R)> {
        let within = move |scope| Self { scope, ..self };
        let get = |name: Self| Some((name, table.get(slot, &name.stored())?));
        let unscoped = self.scope.and_then(|_| get(within(None)));
        let scoped = self.scope.is_none().then(|| {
            let [first, last] = [u8::MIN, u8::MAX].map(|byte| within(Some(Scope([byte; 8]))).stored());
            let records = table.range(slot, (Included(&*first), Included(&*last)));
            records.map(move |(stored, record)| (within(stored.last_chunk().copied().map(Scope)), record))
        });
        get(self).into_iter().chain(unscoped).chain(scoped.into_iter().flatten())
    }
}

/// The name of a record in its table. It needs no allocation.
pub(super) struct StoredName {
    bytes: [u8; STORED_BYTES_MAX],
    len: usize,
}

impl StoredName {
    fn push(&mut self, bytes: &[u8]) {
        self.bytes[self.len..][..bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }
}

impl Deref for StoredName {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

#[cfg(test)]
mod tests;
