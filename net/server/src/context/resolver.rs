//! Resolves the host names of nodes without blocking.
//!
//! An orchestrator may publish a name only once its node starts, and with a new address each time. So a name is looked up again
//! whenever it is dialled, and a failed lookup is not fatal. A listener that is dialled again soon was not reached, so it gets the
//! next address of its name.
//!
//! # Threads
//! Any. The system resolver blocks, so each lookup has a thread of its own, and a name has at most one lookup at a time. One
//! more thread starts them, which would hold up a data thread. It runs from the first name on, and ends with the [`Resolver`].

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::panic::catch_unwind;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::config::Endpoint;
use crate::io::transport::NODE_SILENCE;
use crate::scheduler;

const REFRESH_AFTER: Duration = Duration::from_millis(500);
/// Longer than a dial takes to fail, with its handshake and the backoff after it.
const REDIAL_WITHIN: Duration = NODE_SILENCE.saturating_add(Duration::from_secs(5));

/// Returns the addresses of a host. Blocks.
type Lookup = fn(&str) -> io::Result<Vec<IpAddr>>;

#[derive(Debug)]
pub(crate) struct Resolver {
    /// This node's peer listener, whose address family is preferred.
    own: SocketAddr,
    lookup: Lookup,
    names: Arc<Mutex<HashMap<String, Name>>>,
    /// Holds each name at most once.
    queue: OnceLock<mpsc::Sender<String>>,
}

/// Why a name has no address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unresolved {
    #[error("cannot resolve its name: no answer yet")]
    Pending,
    #[error("cannot resolve its name: {0}")]
    Failed(String),
}

#[derive(Debug, Default)]
struct Name {
    /// Those of the preferred family come first.
    ips: Vec<IpAddr>,
    /// The latest dial of each port.
    dials: HashMap<u16, Dial>,
    resolved_at: Option<Instant>,
    is_queued: bool,
    /// Of the latest lookup.
    error: Option<String>,
}

#[derive(Clone, Copy, Debug)]
struct Dial {
    ip: IpAddr,
    at: Instant,
    /// Since when the addresses of the preferred family have been redialled in vain.
    since: Instant,
}

impl Resolver {
    pub(crate) fn new(own: SocketAddr) -> Self {
        Self::with_lookup(own, |host| Ok((host, 0).to_socket_addrs()?.map(|address| address.ip()).collect()))
    }

    pub(crate) fn with_lookup(own: SocketAddr, lookup: Lookup) -> Self {
        Self { own, lookup, names: Arc::default(), queue: OnceLock::new() }
    }

    /// Returns the last known addresses of `endpoint`, at least one.
    pub(crate) fn addresses(&self, endpoint: &Endpoint) -> Result<Vec<SocketAddr>, Unresolved> {
        match endpoint {
            Endpoint::Ip(address) => Ok(vec![*address]),
            Endpoint::Name { host, port } => self.with_name(host, |name| {
                if name.ips.is_empty() {
                    return Err(name.error.clone().map_or(Unresolved::Pending, Unresolved::Failed));
                }
                Ok(name.ips.iter().map(|ip| SocketAddr::new(*ip, *port)).collect())
            }),
        }
    }

    /// Returns the address at which to dial `endpoint` now.
    pub(crate) fn next_address(&self, endpoint: &Endpoint) -> Option<SocketAddr> {
        match endpoint {
            Endpoint::Ip(address) => Some(*address),
            Endpoint::Name { host, port } => self.with_name(host, |name| name.dial(*port, Instant::now())),
        }
    }

    /// Returns the address at which `endpoint` was dialled last, or else its first one. This counts as no dial.
    pub(crate) fn current_address(&self, endpoint: &Endpoint) -> Option<SocketAddr> {
        match endpoint {
            Endpoint::Ip(address) => Some(*address),
            Endpoint::Name { host, port } => self.with_name(host, |name| name.current(*port)),
        }
    }

    /// Passes what is known of a name to `read`, and has it looked up again.
    fn with_name<T>(&self, host: &str, read: impl FnOnce(&mut Name) -> T) -> T {
        let mut names = self.names.lock();
        let name = names.entry(host.to_owned()).or_default();
        if !name.is_queued && name.resolved_at.is_none_or(|at| at.elapsed() >= REFRESH_AFTER) {
            name.is_queued = true;
            // This fails only if the thread did not start, which has been logged.
            let _ = self.queue.get_or_init(|| self.start()).send(host.to_owned());
        }
        read(name)
    }

    fn start(&self) -> mpsc::Sender<String> {
        let (queue, hosts) = mpsc::channel::<String>();
        let (names, own, lookup) = (Arc::clone(&self.names), self.own, self.lookup);
        let record = move |host: &str, found: io::Result<Vec<IpAddr>>| {
            names.lock().entry(host.to_owned()).or_default().record(host, own, found);
        };
        let run = move || {
            for host in hosts {
                let (name, record_found) = (host.clone(), record.clone());
                let look_up = move || {
                    // A lookup shares nothing, so one that panics has only failed.
                    let found = catch_unwind(|| lookup(&name));
                    record_found(&name, found.unwrap_or_else(|_| Err(io::Error::other("the lookup has panicked"))));
                };
                if let Err(error) = scheduler::spawn("lookup", look_up) {
                    record(&host, Err(error));
                }
            }
        };
        if let Err(error) = scheduler::spawn("names", run) {
            tracing::error!(%error, "cannot start the thread that resolves host names; restart this node");
        }
        queue
    }
}

impl Name {
    /// Keeps the last known addresses if the lookup has failed.
    fn record(&mut self, name: &str, own: SocketAddr, found: io::Result<Vec<IpAddr>>) {
        (self.is_queued, self.resolved_at) = (false, Some(Instant::now()));
        match found.and_then(|ips| if ips.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(ips) }) {
            Ok(mut ips) => {
                // A name server may change the order with each answer, which would let dials skip an address.
                ips.sort_by_key(|ip| (ip.is_ipv4() != own.is_ipv4(), *ip));
                ips.dedup();
                if ips != self.ips {
                    tracing::info!(name, addresses = ?ips, "resolved peer address");
                    self.dials.retain(|_, dial| ips.contains(&dial.ip));
                }
                (self.ips, self.error) = (ips, None);
            }
            Err(error) => {
                if self.error.replace(error.to_string()).is_none() {
                    tracing::warn!(name, %error, "cannot resolve the host name of a node; retrying");
                }
            }
        }
    }

    /// The other family gets a turn only now and then: it may have no route, and each dial then waits for its timeout.
    fn dial(&mut self, port: u16, now: Instant) -> Option<SocketAddr> {
        let first = *self.ips.first()?;
        let is_preferred = |ip: &IpAddr| ip.is_ipv4() == first.is_ipv4();
        let (ip, since) = match self.dials.get(&port) {
            Some(last) if now.duration_since(last.at) >= REDIAL_WITHIN => (last.ip, now),
            Some(last) => {
                let may_try = |ip: &&IpAddr| is_preferred(ip) || now.duration_since(last.since) >= REDIAL_WITHIN;
                let next = self.ips.iter().skip_while(|ip| **ip != last.ip).nth(1).filter(may_try);
                (*next.unwrap_or(&first), if next.is_none() && !is_preferred(&last.ip) { now } else { last.since })
            }
            None => (first, now),
        };
        self.dials.insert(port, Dial { ip, at: now, since });
        Some(SocketAddr::new(ip, port))
    }

    /// Keeps to the first family: the dials of a dead node move on to the other, for which there may be no route.
    fn current(&self, port: u16) -> Option<SocketAddr> {
        let first = *self.ips.first()?;
        let last = self.dials.get(&port).map(|dial| dial.ip).filter(|ip| ip.is_ipv4() == first.is_ipv4());
        Some(SocketAddr::new(last.unwrap_or(first), port))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    const PORT: u16 = 7600;

    pub(crate) fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, host], PORT))
    }

    pub(crate) fn named(host: &str) -> Endpoint {
        Endpoint::Name { host: host.to_owned(), port: PORT }
    }

    /// Returns a resolver in which `all` has three addresses, `silent` is never answered, and no other name exists.
    pub(crate) fn resolver() -> Resolver {
        Resolver::with_lookup(at(1), |host| match host {
            "all" => Ok([3, 1, 2].map(|host| at(host).ip()).into()),
            "silent" => loop {
                std::thread::park();
            },
            _ => Err(io::Error::other("no such name")),
        })
    }

    pub(crate) fn wait_for(resolver: &Resolver, host: &str) -> Result<Vec<SocketAddr>, Unresolved> {
        let deadline = Instant::now() + Duration::from_secs(60);
        while resolver.addresses(&named(host)) == Err(Unresolved::Pending) && Instant::now() < deadline {
            std::thread::yield_now();
        }
        resolver.addresses(&named(host))
    }

    #[test]
    fn a_name_that_is_never_answered_delays_no_other() {
        let resolver = resolver();
        assert_eq!(resolver.next_address(&named("silent")), None);
        assert_eq!(wait_for(&resolver, "all"), Ok(vec![at(1), at(2), at(3)]));
        assert_eq!(wait_for(&resolver, "other"), Err(Unresolved::Failed("no such name".to_owned())));
        assert_eq!(resolver.addresses(&named("silent")), Err(Unresolved::Pending));
    }

    #[test]
    fn redials_try_every_address_and_a_dial_after_a_long_connection_keeps_its_own() {
        let (mut name, now, v6) = (Name::default(), Instant::now(), SocketAddr::from((Ipv6Addr::LOCALHOST, PORT)));
        let mut found = vec![v6.ip(), at(2).ip(), at(1).ip()];
        // The other family has its turn once the redials have gone on for long enough.
        let dials =
            [(0, at(1)), (0, at(2)), (0, at(1)), (1, at(2)), (2, v6), (2, at(1)), (2, at(2)), (2, at(1)), (2, at(2))];
        for (halves, expected) in dials {
            let (now, current) = (now + REDIAL_WITHIN * halves / 2, if expected == v6 { at(1) } else { expected });
            name.record("node", at(9), Ok(found.clone()));
            found.rotate_left(1);
            assert_eq!((name.dial(PORT, now), name.current(PORT)), (Some(expected), Some(current)));
        }
        assert_eq!(name.dial(PORT + 1, now).map(|address| address.ip()), Some(at(1).ip()), "another listener");
        assert_eq!(name.dial(PORT, now + 2 * REDIAL_WITHIN), Some(at(2)));
    }

    #[test]
    fn a_failed_lookup_keeps_the_addresses_and_a_new_answer_replaces_them() {
        let (mut name, now) = (Name::default(), Instant::now());
        name.record("node", at(9), Ok(vec![at(1).ip()]));
        name.record("node", at(9), Ok(Vec::new()));
        assert_eq!(name.dial(PORT, now), Some(at(1)));
        name.record("node", at(9), Ok(vec![at(2).ip()]));
        assert_eq!(name.dial(PORT, now + REDIAL_WITHIN), Some(at(2)));
    }
}
