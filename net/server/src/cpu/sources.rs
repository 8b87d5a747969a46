//! Forwards scripts without the sources that a connection has carried before, and shares loaded scripts between nodes.

use std::sync::Arc;

use quorate_engine::machine::command::Command;
use quorate_engine::output::Token;
use quorate_engine::router::Task;
use quorate_resp::script_cache::{Cached, ScriptCache, SentBy, sha_of};

use super::connections::Connections;
use super::frames;
use crate::io::transport::ConnId;

/// A kind of query between nodes: caches a source that the sender has compiled. Needs feature version 5.
pub(super) const LOAD_SCRIPT: u8 = 16;
/// Another one: `SCRIPT FLUSH`. Needs feature version 5.
pub(super) const FLUSH_SCRIPTS: u8 = 17;

/// What a node is sent when it connects. The log waits behind it.
const OFFERED_LEN_MAX: usize = 256;
const OFFERED_BYTES_MAX: usize = 512 << 10;

/// Returns the scripts for a node that has connected.
pub(super) fn offered(cache: &ScriptCache) -> Vec<Arc<Cached>> {
    cache.latest_loaded(OFFERED_LEN_MAX, OFFERED_BYTES_MAX)
}

/// Serves [`LOAD_SCRIPT`].
pub(super) fn load(cache: &ScriptCache, source: &[u8]) {
    cache.insert(sha_of(source), &Arc::new(Cached::new(source)), SentBy::Load);
}

/// Sends a request with scripts one hop further. Returns whether there was room for it.
#[inline(never)]
pub(super) fn forward(conns: &mut Connections, conn: ConnId, token: Token, task: &Task<'_>) -> bool {
    let Some(native) = conns.table.native_mut(conn) else { return false };
    let Ok(buffer) = conns.outbox.buffer(conn) else { return false };
    // A source counts as sent only now that the frame is sure to follow.
    let bytes = native.sent_sources.abridge(task.bytes);
    frames::encode_task(buffer.as_vec(), token, &Task { bytes: &bytes, ..*task }, task.hops + 1);
    true
}

/// Returns the request that a peer has abridged, unchecked; `None` if the peer has broken the protocol.
pub(super) fn restore(conns: &mut Connections, conn: ConnId, abridged: &Command<'_>) -> Option<Vec<u8>> {
    conns.table.native_mut(conn)?.received_sources.restore(abridged)
}
