//! A small durable key-value store in the consistent core. Every core node keeps it on disk.
//!
//! # Bounds
//! [`KEYS_MAX`] keys of up to [`KEY_BYTES_MAX`] bytes, with values of up to [`VALUE_BYTES_MAX`] bytes. That is about 4
//! MiB, which is sent whole to a core node that is far behind.

use core::ops::Bound;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::control::types::JUMP;

/// The maximum number of client keys.
pub const KEYS_MAX: usize = 1024;
/// Longest key, in bytes of UTF-8.
pub const KEY_BYTES_MAX: usize = 256;
/// Longest value, in bytes.
pub const VALUE_BYTES_MAX: usize = 4096;

/// The core's versioned keys and values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Keyspace {
    keys: BTreeMap<String, Stored>,
    /// The version of the value that was stored last.
    version: u64,
}

/// A value with its version.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stored {
    /// The value.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// Greater than that of any value that was stored in the core before.
    pub version: u64,
}

const PAGE_LEN: usize = 8;

/// Some of the clients' keys and of the users with their values, for a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Page {
    /// The last version that was given.
    pub version: u64,
    /// In order; empty behind the last key.
    pub keys: Vec<(String, Vec<u8>)>,
}

/// Why a value was not stored.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum KeyspaceError {
    /// The key does not have the expected version.
    #[error("CONFLICT the key has version {found}, not {expected}; read it again and retry")]
    Version {
        /// The expected version.
        expected: u64,
        /// The actual version, or 0 if the key does not exist.
        found: u64,
    },
    /// The key is empty or too long.
    #[error("ERR core key is {len} bytes long; allowed is 1 to {max}")]
    Key {
        /// Its length.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// The value is too long.
    #[error("ERR core value of {len} bytes exceeds the limit of {max}; store large values with SET")]
    Value {
        /// Its length.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// There are too many keys.
    #[error("OOM the consistent core is at its limit of {max} keys; delete some with CORE.DEL")]
    Full {
        /// The limit.
        max: usize,
    },
}

impl Keyspace {
    /// Returns a value.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Stored> {
        self.keys.get(key)
    }

    /// Stores a value and returns its new version. If `expected` is given, the key must have that version; 0 means
    /// absent.
    ///
    /// # Errors
    /// See [`KeyspaceError`]; nothing was changed.
    pub fn set(&mut self, key: &str, value: &[u8], expected: Option<u64>) -> Result<u64, KeyspaceError> {
        check(key, value)?;
        if self.matched(key, expected)? == 0
            && !is_own(key)
            && self.keys.keys().filter(|key| !is_own(key)).count() >= KEYS_MAX
        {
            return Err(KeyspaceError::Full { max: KEYS_MAX });
        }
        self.version += 1;
        self.keys.insert(key.to_owned(), Stored { value: value.to_vec(), version: self.version });
        Ok(self.version)
    }

    /// Deletes a key and returns whether it existed. If `expected` is given, the key must have that version.
    ///
    /// # Errors
    /// It has another version; nothing was changed.
    pub fn delete(&mut self, key: &str, expected: Option<u64>) -> Result<bool, KeyspaceError> {
        self.matched(key, expected)?;
        Ok(self.keys.remove(key).is_some())
    }

    /// Returns the version of a key (0: there is none), if it is the one that is expected (`None`: whichever).
    fn matched(&self, key: &str, expected: Option<u64>) -> Result<u64, KeyspaceError> {
        let found = self.keys.get(key).map_or(0, |stored| stored.version);
        match expected.filter(|expected| *expected != found) {
            Some(expected) => Err(KeyspaceError::Version { expected, found }),
            None => Ok(found),
        }
    }

    /// Returns the keys that begin with `prefix`, without it.
    pub(in crate::control) fn with_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Stored)> {
        let from = self.keys.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        from.map_while(move |(key, stored)| Some((key.strip_prefix(prefix)?, stored)))
    }

    /// Gives only greater versions from now on.
    pub(in crate::control) fn raise_version(&mut self, version: u64) {
        self.version = self.version.max(version);
    }

    /// Returns the page of the keys behind `after` that `is_wanted` selects.
    pub(super) fn page(&self, after: &str, is_wanted: impl Fn(&str) -> bool) -> Page {
        let later = self.keys.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        let keys = later.filter(|(key, _)| is_wanted(key)).map(|(key, stored)| (key.clone(), stored.value.clone()));
        Page { version: self.version, keys: keys.take(PAGE_LEN).collect() }
    }

    /// Skips the versions that a lost core may have assigned.
    pub(in crate::control) fn jump(&mut self) {
        self.version = self.version.saturating_add(JUMP);
    }
}

/// Whether a key is reserved for the cluster. Clients cannot write such keys, and the key limit excludes them.
#[must_use]
pub fn is_own(key: &str) -> bool {
    key.starts_with("quorate:")
}

/// Whether a key and a value are within their bounds.
///
/// # Errors
/// The first that is not.
pub fn check(key: &str, value: &[u8]) -> Result<(), KeyspaceError> {
    if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Err(KeyspaceError::Key { len: key.len(), max: KEY_BYTES_MAX });
    }
    if value.len() > VALUE_BYTES_MAX {
        return Err(KeyspaceError::Value { len: value.len(), max: VALUE_BYTES_MAX });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_who_have_read_the_same_version_one_stores() {
        let mut keys = Keyspace::default();
        assert_eq!(keys.set("owner", b"a", Some(0)), Ok(1));
        assert_eq!(keys.set("owner", b"b", Some(0)), Err(KeyspaceError::Version { expected: 0, found: 1 }));
        assert_eq!(keys.set("other", b"c", None), Ok(2));
        assert_eq!(keys.set("owner", b"b", Some(1)), Ok(3));
        assert_eq!(keys.get("owner"), Some(&Stored { value: b"b".to_vec(), version: 3 }));
    }

    #[test]
    fn what_is_out_of_bounds_is_refused() {
        let mut keys = Keyspace::default();
        assert!(matches!(keys.set("", b"", None), Err(KeyspaceError::Key { len: 0, .. })));
        assert!(keys.set(&"k".repeat(KEY_BYTES_MAX + 1), b"", None).is_err());
        assert!(keys.set("k", &[0; VALUE_BYTES_MAX + 1], None).is_err());
        for number in 0..KEYS_MAX {
            keys.set(&number.to_string(), b"", None).expect("there is room");
        }
        assert_eq!(keys.set("one more", b"", None), Err(KeyspaceError::Full { max: KEYS_MAX }));
        assert!(keys.set("0", b"again", None).is_ok());
        assert!(keys.set("quorate:own", b"", None).is_ok(), "the cluster itself needs few");
        assert_eq!(keys.delete("0", Some(1)), Err(KeyspaceError::Version { expected: 1, found: 1025 }));
        assert_eq!((keys.delete("0", Some(1025)), keys.delete("0", None)), (Ok(true), Ok(false)));
        assert!(keys.set("one more", b"", None).is_ok());
    }
}
