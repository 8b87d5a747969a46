//! Resolves the host names of nodes without blocking.
//!
//! An orchestrator may publish a name only once its node starts, and with a new address each time. So a name is looked up again
//! whenever it is dialled, and a failed lookup is not fatal.
//!
//! # Threads
//! Any. The system resolver blocks, so it has a thread of its own from the first name on, which ends with the [`Resolver`].

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::panic::catch_unwind;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::config::Endpoint;
use crate::scheduler;

const REFRESH_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Resolver {
    /// This node's peer listener, whose address family is preferred.
    own: SocketAddr,
    names: Arc<Mutex<HashMap<String, Name>>>,
    /// Holds each name at most once.
    queue: OnceLock<mpsc::Sender<String>>,
}

#[derive(Debug, Default)]
struct Name {
    ip: Option<IpAddr>,
    resolved_at: Option<Instant>,
    is_queued: bool,
    has_failed: bool,
}

impl Resolver {
    pub(crate) fn new(own: SocketAddr) -> Self {
        Self { own, names: Arc::default(), queue: OnceLock::new() }
    }

    /// Returns the last known address of `endpoint`, and has its name looked up again.
    pub(crate) fn address(&self, endpoint: &Endpoint) -> Option<SocketAddr> {
        let (host, port) = match endpoint {
            Endpoint::Ip(address) => return Some(*address),
            Endpoint::Name { host, port } => (host, *port),
        };
        let mut names = self.names.lock();
        let name = names.entry(host.clone()).or_default();
        if !name.is_queued && name.resolved_at.is_none_or(|at| at.elapsed() >= REFRESH_AFTER) {
            name.is_queued = true;
            // This fails only if the thread did not start, which has been logged.
            let _ = self.queue.get_or_init(|| self.start()).send(host.clone());
        }
        Some(SocketAddr::new(name.ip?, port))
    }

    fn start(&self) -> mpsc::Sender<String> {
        let ((queue, hosts), names, own) = (mpsc::channel::<String>(), Arc::clone(&self.names), self.own);
        let run = move || {
            for host in hosts {
                // A lookup shares nothing, so one that panics has only failed.
                let found = catch_unwind(|| resolve(&host, 0, own));
                let found = found.unwrap_or_else(|_| Err(io::Error::other("the lookup has panicked")));
                names.lock().entry(host.clone()).or_default().record(&host, found);
            }
        };
        if let Err(error) = scheduler::spawn("names", run) {
            tracing::error!(%error, "cannot start the thread that resolves host names; restart this node");
        }
        queue
    }
}

impl Name {
    /// Keeps the last known address if the lookup has failed.
    fn record(&mut self, name: &str, found: io::Result<SocketAddr>) {
        let had_failed = std::mem::replace(&mut self.has_failed, found.is_err());
        (self.is_queued, self.resolved_at) = (false, Some(Instant::now()));
        match found.map(|address| address.ip()) {
            Ok(address) if self.ip.replace(address) != Some(address) => {
                tracing::info!(name, %address, "resolved peer address");
            }
            Err(error) if !had_failed => {
                tracing::warn!(name, %error, "cannot resolve the host name of a node; retrying")
            }
            _ => {}
        }
    }
}

/// Looks a host up, preferring the address family of `own`. Blocks.
pub(crate) fn resolve(host: &str, port: u16, own: SocketAddr) -> io::Result<SocketAddr> {
    let addresses = (host, port).to_socket_addrs()?;
    addresses.min_by_key(|address| address.is_ipv4() != own.is_ipv4()).ok_or_else(|| io::ErrorKind::NotFound.into())
}
