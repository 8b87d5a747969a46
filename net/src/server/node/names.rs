//! Periodically resolves the host names of peers.
//!
//! An orchestrator may publish a name only once its node starts, and with a new address each time. So a failed lookup
//! is not fatal, and connections use the latest address.
//!
//! # Threads
//! One, because the system resolver blocks. It exists only if some peer has a host name, and exits when the node stops.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Shared;
use super::facts::Facts;
use crate::config::{Endpoint, PeerSettings};

/// Interval between lookups. DNS answers are cached for about this long anyway.
const RESOLVE_EVERY: Duration = Duration::from_secs(5);
/// The interval while any name fails to resolve.
const RETRY_EVERY: Duration = Duration::from_millis(500);

/// Starts the resolver thread, if one is needed.
///
/// # Errors
/// The thread cannot be spawned.
pub(super) fn follow(facts: &Arc<Facts>, shared: &Arc<Shared>) -> io::Result<()> {
    let is_name = |peer: &&PeerSettings| matches!(peer.peer, Endpoint::Name { .. });
    let peers: Vec<PeerSettings> = facts.settings.peers().iter().filter(is_name).cloned().collect();
    if peers.is_empty() {
        return Ok(());
    }
    let (facts, shared) = (Arc::clone(facts), Arc::clone(shared));
    let own = facts.settings.listen().peer;
    let run = move || {
        let mut unknown = BTreeSet::new();
        while !shared.is_stopping.load(Ordering::Acquire) {
            for peer in &peers {
                match resolve(&peer.peer, own) {
                    Ok(address) => {
                        unknown.remove(&peer.id);
                        if facts.record_peer(peer.id, address) {
                            tracing::info!(node = peer.id.0, name = %peer.peer, %address, "resolved peer address");
                        }
                    }
                    // Keep the last known address.
                    Err(error) if unknown.insert(peer.id) => {
                        tracing::warn!(node = peer.id.0, name = %peer.peer, %error, "cannot resolve a host name under [[peers]]; retrying");
                    }
                    Err(_) => {}
                }
            }
            std::thread::sleep(if unknown.is_empty() { RESOLVE_EVERY } else { RETRY_EVERY });
        }
    };
    std::thread::Builder::new().name("names".to_owned()).spawn(run).map(drop)
}

/// Resolves `endpoint`, preferring the address family of this node's peer listener.
fn resolve(endpoint: &Endpoint, own: SocketAddr) -> io::Result<SocketAddr> {
    let addresses = (endpoint.host(), endpoint.port()).to_socket_addrs()?;
    addresses.min_by_key(|address| address.is_ipv4() != own.is_ipv4()).ok_or_else(|| io::ErrorKind::NotFound.into())
}
