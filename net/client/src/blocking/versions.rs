//! Typed methods for [version vectors](quorate_engine::versions).

use quorate_engine::ids::GroupId;
use quorate_engine::machine::extension::Encoded;
use quorate_engine::slots::SlotRange;
use quorate_engine::versions::{Acknowledge, Reading, Request, Rule, VersionVector};

use super::{Client, RequestError, Value};

/// Versioned keys are served by the node that the client is connected to.
///
/// ```no_run
/// use quorate_client::{ClientOptions, blocking::Client};
/// use quorate_engine::versions::Acknowledge;
///
/// let mut client = Client::connect(ClientOptions::default())?;
/// let vector = client.vv_delta(b"stock:1", -30, Acknowledge::default())?;
/// println!("{vector}: {:?}", client.vv_get(b"stock:1")?.value());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// As [`Client::execute`].
impl Client {
    /// Reads a key.
    pub fn vv_get(&mut self, key: &[u8]) -> Result<Reading, RequestError> {
        Reading::of(&self.versioned(&Request::get(key))?.to_answer()).ok_or(RequestError::Unexpected)
    }

    /// Writes a value in place of the siblings that `context` was read with. Returns the key's vector.
    pub fn vv_put(
        &mut self,
        key: &[u8],
        value: &[u8],
        context: Option<&[u8]>,
        acknowledge: Acknowledge,
    ) -> Result<VersionVector, RequestError> {
        vector(self.versioned(&Request::put(key, value, context, acknowledge))?)
    }

    /// Adds to a counter. Returns the key's vector.
    pub fn vv_delta(
        &mut self,
        key: &[u8],
        amount: i64,
        acknowledge: Acknowledge,
    ) -> Result<VersionVector, RequestError> {
        vector(self.versioned(&Request::delta(key, amount, acknowledge))?)
    }

    /// Deletes a counter, or the siblings that `context` was read with; without one, those that the node has.
    pub fn vv_del(&mut self, key: &[u8], context: Option<&[u8]>, acknowledge: Acknowledge) -> Result<(), RequestError> {
        self.versioned(&Request::delete(key, context, acknowledge)).map(drop)
    }

    /// Replaces the siblings of a key, if it has several, with what `merge` makes of them. Returns the key as read
    /// afterwards. A write that arrives in between survives as a sibling.
    pub fn vv_resolve(
        &mut self,
        key: &[u8],
        acknowledge: Acknowledge,
        merge: impl FnOnce(&[Vec<u8>]) -> Vec<u8>,
    ) -> Result<Reading, RequestError> {
        let read = self.vv_get(key)?;
        if read.siblings().len() < 2 {
            return Ok(read);
        }
        self.vv_put(key, &merge(read.siblings()), Some(read.context()), acknowledge)?;
        self.vv_get(key)
    }

    /// Returns the rule of a key.
    pub fn vv_policy(&mut self, key: &[u8]) -> Result<Rule, RequestError> {
        let Value::Bulk(text) = self.versioned(&Request::rule(key))? else { return Err(RequestError::Unexpected) };
        String::from_utf8_lossy(&text).parse().map_err(|_| RequestError::Unexpected)
    }

    /// Sets the rule of a key. This needs a quorum.
    pub fn vv_set_policy(&mut self, key: &[u8], rule: Rule) -> Result<(), RequestError> {
        self.versioned(&Request::set_rule(key, rule)).map(drop)
    }

    /// Lists up to `count` keys that have several siblings at this node.
    pub fn vv_conflicts(&mut self, count: u32) -> Result<Vec<Vec<u8>>, RequestError> {
        let mut keys = Vec::new();
        for list in self.in_every_group(|group| Request::conflicts(group, count))? {
            let Value::Array(list) = list else { return Err(RequestError::Unexpected) };
            keys.extend(list.into_iter().filter_map(|key| if let Value::Bulk(key) = key { Some(key) } else { None }));
        }
        keys.truncate(count as usize);
        Ok(keys)
    }

    /// Waits until the node's pending writes are logged and it has caught up.
    pub fn vv_sync(&mut self) -> Result<(), RequestError> {
        self.in_every_group(Request::sync).map(drop)
    }

    /// Makes the node keep its pending writes to itself.
    pub fn vv_pause(&mut self) -> Result<(), RequestError> {
        self.in_every_group(Request::pause).map(drop)
    }

    /// Ends a pause.
    pub fn vv_resume(&mut self) -> Result<(), RequestError> {
        self.in_every_group(Request::resume).map(drop)
    }

    fn versioned(&mut self, request: &Encoded) -> Result<Value, RequestError> {
        self.execute(&request.command())?.value.ok_or(RequestError::Unexpected)
    }

    fn in_every_group(&mut self, build: impl Fn(SlotRange) -> Encoded) -> Result<Vec<Value>, RequestError> {
        let map = self.polling().slot_map().ok_or(RequestError::Unexpected)?;
        (0..map.group_count()).map(|group| self.versioned(&build(map.slots_of(GroupId(group))))).collect()
    }
}

fn vector(answer: Value) -> Result<VersionVector, RequestError> {
    let Value::Array(counts) = answer else { return Err(RequestError::Unexpected) };
    let count = |count| if let Value::Int(count) = count { u64::try_from(count).ok() } else { None };
    counts.into_iter().map(count).collect::<Option<_>>().ok_or(RequestError::Unexpected)
}
