//! Other nodes that stand under a host name: where they are is asked again and again, as it may change while both run.
//!
//! Whoever gives machines their names may not know one yet that is about to start, and give it another address each time it does. So a
//! name that nobody knows is no error, and a node is dialled where its name leads now.
//!
//! # Threads
//! One, if there are names at all: the system has no way to ask without waiting for the answer. It ends with the process.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Shared;
use super::facts::Facts;
use crate::config::{Endpoint, PeerSettings};

/// How long to wait between two questions for all names. What a name server says is kept for about as long anyway.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// The same, as long as one of them has no address.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// Begins to follow the names of other nodes.
///
/// # Errors
/// The system starts no thread.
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
                        if facts.note_peer(peer.id, address) {
                            tracing::info!(node = peer.id.0, name = %peer.peer, %address, "resolved peer address");
                        }
                    }
                    // Where it was last is as good as any other guess.
                    Err(error) if unknown.insert(peer.id) => {
                        tracing::warn!(node = peer.id.0, name = %peer.peer, %error, "cannot resolve a host name under [[peers]]; retrying");
                    }
                    Err(_) => {}
                }
            }
            std::thread::sleep(if unknown.is_empty() { ASK_EVERY } else { ASK_AGAIN });
        }
    };
    std::thread::Builder::new().name("names".to_owned()).spawn(run).map(drop)
}

/// Returns where a name leads: of several addresses, one like that at which this node listens for others.
fn resolve(endpoint: &Endpoint, own: SocketAddr) -> io::Result<SocketAddr> {
    let addresses = (endpoint.host(), endpoint.port()).to_socket_addrs()?;
    addresses.min_by_key(|address| address.is_ipv4() != own.is_ipv4()).ok_or_else(|| io::ErrorKind::NotFound.into())
}
