//! Forwards scripts without the sources that a connection has carried before, and shares loaded scripts between nodes.

use std::sync::Arc;

use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::command::Command;
use quorate_engine::output::Token;
use quorate_engine::router::Task;
use quorate_resp::script_cache::{Cached, ScriptCache, SentBy, sha_of};

use super::connections::Connections;
use super::frames;
use crate::io::transport::ConnId;

/// A kind of query between nodes: caches a source that the sender has compiled.
pub(super) const LOAD_SCRIPT: u8 = 16;
/// Another one: `SCRIPT FLUSH`, with its time in eight bytes.
pub(super) const FLUSH_SCRIPTS: u8 = 17;
/// An earlier load that the receiver may have missed: its time, then the source.
pub(super) const PAST_LOAD: u8 = 18;
/// The same for a flush.
pub(super) const PAST_FLUSH: u8 = 19;

/// What a node is sent when it connects. The log waits behind it.
const OFFERED_LEN_MAX: usize = 256;
const OFFERED_BYTES_MAX: usize = 512 << 10;

/// Returns the queries for a node that has connected.
pub(super) fn offered(cache: &ScriptCache) -> Vec<(u8, Vec<u8>)> {
    let flushed_ns = cache.flushed_ns();
    let flush = (flushed_ns > 0).then(|| (PAST_FLUSH, flushed_ns.to_le_bytes().to_vec()));
    let scripts = cache.latest_loaded(OFFERED_LEN_MAX, OFFERED_BYTES_MAX).into_iter().rev();
    let loads = scripts.map(|(script, at_ns)| past_load(at_ns, &script.source));
    flush.into_iter().chain(loads).collect()
}

/// Returns [`LOAD_SCRIPT`] or [`FLUSH_SCRIPTS`] in the form that may arrive after the later ones of other nodes.
pub(super) fn delayed(cache: &ScriptCache, (kind, query): (u8, &[u8])) -> (u8, Vec<u8>) {
    if kind == LOAD_SCRIPT { past_load(cache.now_ns(), query) } else { (PAST_FLUSH, query.to_vec()) }
}

fn past_load(at_ns: u64, source: &[u8]) -> (u8, Vec<u8>) {
    (PAST_LOAD, [at_ns.to_le_bytes().as_slice(), source].concat())
}

/// Serves a query about scripts.
pub(super) fn change(cache: &ScriptCache, kind: u8, query: &[u8], answer: &mut Vec<u8>) {
    match (kind, query.split_first_chunk::<8>().map(|(time, rest)| (u64::from_le_bytes(*time), rest))) {
        (LOAD_SCRIPT, _) => cache.insert(sha_of(query), &Arc::new(Cached::new(query)), SentBy::Load),
        (FLUSH_SCRIPTS, Some((at_ns, _))) => cache.flush(at_ns),
        (PAST_LOAD, Some((at_ns, source))) => cache.adopt(source, at_ns),
        (PAST_FLUSH, Some((at_ns, _))) => cache.adopt_flush(at_ns),
        _ => return AnswerSink::into(answer).error("ERR another node sent a malformed query"),
    }
    AnswerSink::into(answer).ok();
}

/// Sends a request with scripts one hop further. Returns whether there was room for it.
#[inline(never)]
pub(super) fn forward(conns: &mut Connections, conn: ConnId, token: Token, task: &Task<'_>) -> bool {
    let Some(native) = conns.table.native_mut(conn) else { return false };
    conns.forwarding.try_send(&mut conns.outbox, conn, |out| {
        // A source counts as sent only now that the frame is sure to follow.
        let bytes = native.sent_sources.abridge(task.bytes);
        frames::encode_task(out, token, &Task { bytes: &bytes, ..*task }, task.hops + 1);
    })
}

/// Returns the request that a peer has abridged, unchecked; `None` if the peer has broken the protocol.
pub(super) fn restore(conns: &mut Connections, conn: ConnId, abridged: &Command<'_>) -> Option<Vec<u8>> {
    conns.table.native_mut(conn)?.received_sources.restore(abridged)
}
