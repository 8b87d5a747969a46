//! Blocking access to the keys of the consistent core, for the threads of the sink.

use std::time::Duration;

use quorate_engine::control::operation::{Operation, Outcome};

use crate::context::Shared;
use crate::io::clock;

const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Attempts to update a key that other nodes update at the same time.
const ATTEMPTS_MAX: u32 = 16;

/// Clients cannot write the cluster's own core keys, so an unreadable one cannot be repaired in place.
const REMEDY: &str = "run the release that wrote it, or load the database into a new cluster";

/// Returns the value of a key.
pub(super) fn get(shared: &Shared, key: &str) -> Result<Option<Vec<u8>>, String> {
    Ok(get_with_version(shared, key)?.0)
}

/// Returns the value of a key, which is `first` unless a node has stored one before.
pub(super) fn get_or_insert(shared: &Shared, key: &str, first: &[u8]) -> Result<Vec<u8>, String> {
    update(shared, key, &|stored| Ok(stored.unwrap_or(first).to_vec()))
}

/// Computes the new value of a key from the stored one.
pub(super) type Change<'a> = dyn Fn(Option<&[u8]>) -> Result<Vec<u8>, String> + 'a;

/// Changes a value with a compare-and-set, unless it stays the same. Returns the new value.
pub(super) fn update(shared: &Shared, key: &str, change: &Change<'_>) -> Result<Vec<u8>, String> {
    for _ in 0..ATTEMPTS_MAX {
        let (stored, version) = get_with_version(shared, key)?;
        let value = change(stored.as_deref())?;
        if stored.as_ref() == Some(&value) {
            return Ok(value);
        }
        match call(shared, Operation::Set { key: key.to_owned(), value: value.clone(), version: Some(version) })? {
            Outcome::Refused(refusal) if refusal.to_string().starts_with("CONFLICT") => {}
            Outcome::Refused(refusal) => return Err(format!("cannot write the core key {key}: {refusal}")),
            _ => return Ok(value),
        }
    }
    Err(format!("other nodes keep changing the core key {key}"))
}

/// Returns the error for a value that cannot be parsed.
pub(super) fn unreadable(key: &str) -> String {
    format!("the core key {key} is unreadable; {REMEDY}")
}

fn get_with_version(shared: &Shared, key: &str) -> Result<(Option<Vec<u8>>, u64), String> {
    match call(shared, Operation::Get { key: key.to_owned() })? {
        Outcome::Value(stored) => Ok(stored.map_or((None, 0), |stored| (Some(stored.value), stored.version))),
        other => Err(format!("cannot read the core key {key}: {other:?}")),
    }
}

fn call(shared: &Shared, operation: Operation) -> Result<Outcome, String> {
    let outcome = shared.exchange.call_core(operation, clock::now().saturating_add(ANSWER_WITHIN));
    let unreachable = "the consistent core does not answer; start a majority of its nodes";
    outcome.recv_timeout(ANSWER_WITHIN).map_err(|_| String::from(unreachable))
}
