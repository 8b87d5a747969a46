//! Writes strings and hashes to a target that stores them as rows of a database.
//!
//! Deleting such a key, even for a moment, deletes its row with the unmapped columns and the child rows. So a value is read in
//! full first, and then written over the old one.

use std::collections::HashSet;

use super::fault::Fault;
use super::reply::Bytes;
use super::server::{Request, Server};
use super::value::{Head, Kind, read_heads};

/// Makes hashes equal to their heads, which must be whole. Returns what is wrong with each.
pub(super) fn update_hashes(
    target: &mut Server,
    database: i64,
    keys: &[Bytes],
    heads: &[Head],
) -> Result<Vec<Option<String>>, Fault> {
    let mut findings = vec![None; keys.len()];
    let (mut writes, mut removals) = (Vec::new(), Vec::new());
    for (index, old) in read_heads(target, database, keys)?.into_iter().enumerate() {
        let planned = old.and_then(|old| Update::prepare(target, database, &keys[index], old, &heads[index]));
        match planned {
            Ok(update) => {
                writes.extend(update.writes.into_iter().map(|request| (index, request)));
                removals.extend(update.removals.into_iter().map(|request| (index, request)));
            }
            Err(fault) => findings[index] = Some(fault.of_key()?),
        }
    }
    target.run_for_keys(database, writes, &mut findings)?;
    for (index, (key, head)) in keys.iter().zip(heads).enumerate() {
        removals.extend(head.expiry.map(|expiry| (index, Request::new("PEXPIRE", key).arg(expiry.left_ms()))));
    }
    // After a refused write, these could delete the row.
    removals.retain(|(index, _)| findings[*index].is_none());
    target.run_for_keys(database, removals, &mut findings)?;
    Ok(findings)
}

struct Update {
    writes: Vec<Request>,
    /// Of the fields that the source lacks.
    removals: Vec<Request>,
}

impl Update {
    /// Plans the change from `old` to `new`. A key of another type becomes a hash at once.
    fn prepare(target: &mut Server, database: i64, key: &[u8], old: Option<Head>, new: &Head) -> Result<Self, Fault> {
        let (mut writes, mut removals) = (Kind::Hash.append(key, &new.part.items), Vec::new());
        if writes.is_empty() {
            return Err(Fault::changed());
        }
        match old {
            None => {}
            Some(old) if old.kind == Kind::Hash => {
                let old = old.complete(target, database, key)?;
                let kept: HashSet<&Bytes> = new.part.items.iter().step_by(2).collect();
                let gone: Vec<&Bytes> = old.part.items.iter().step_by(2).filter(|name| !kept.contains(name)).collect();
                removals.extend(gone.chunks(REMOVAL_LEN).map(|names| Request::new("HDEL", key).arg(names)));
                if old.expiry.is_some() && new.expiry.is_none() {
                    writes.insert(0, Request::new("PERSIST", key));
                }
            }
            Some(_) => target.run_atomically(database, &[Request::new("UNLINK", key), writes.remove(0)])?,
        }
        Ok(Self { writes, removals })
    }
}

/// Fields in one `HDEL`.
const REMOVAL_LEN: usize = 64;
