//! The addresses that a client tries in turn.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_engine::control::founding::ClusterIdentity;
use quorate_engine::ids::CpuId;
use quorate_engine::time::Instant;
use socket2::SockAddr;

use super::{Backoff, ConnectError, Security, shm};

/// Minimum timeout of a connection attempt: two round trips to the other side of the world.
const ATTEMPT_MIN: Duration = Duration::from_millis(500);

/// One address, resolved.
#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    /// As it was given, for messages.
    pub(super) name: String,
    pub(super) address: SockAddr,
    pub(super) security: Security,
    /// The first cluster that the client has reached, and the only one that it uses. All its endpoints share this.
    pub(super) identity: Arc<OnceLock<ClusterIdentity>>,
}

impl Endpoint {
    pub(super) fn is_shared(&self) -> bool {
        self.name.starts_with(shm::SCHEME)
    }
}

/// Round-robin choice of the next address, with backoff.
#[derive(Debug)]
pub(super) struct Endpoints {
    endpoints: Vec<Endpoint>,
    next: usize,
    /// Failures since the last successful handshake.
    failures: u32,
    /// No attempt before this.
    not_before: Instant,
    last_error: Option<ConnectError>,
}

impl Endpoints {
    /// Resolves all addresses: a name may stand for several.
    pub(super) fn resolve(addresses: &[String], security: &Security) -> Result<Self, ConnectError> {
        let (mut endpoints, identity) = (Vec::new(), Arc::default());
        for name in addresses {
            let resolved = resolve(name).map_err(|source| ConnectError::Resolve { address: name.clone(), source })?;
            endpoints.extend(resolved.into_iter().map(|address| Endpoint {
                name: name.clone(),
                address,
                security: security.clone(),
                identity: Arc::clone(&identity),
            }));
        }
        if endpoints.is_empty() {
            return Err(ConnectError::NoAddress);
        }
        Ok(Self { endpoints, next: 0, failures: 0, not_before: Instant(0), last_error: None })
    }

    /// Returns the listener of one CPU of the node that advertises itself as `name`, if it is of the kind in use. Never asks the
    /// name service.
    pub(super) fn direct(&self, name: &str, cpu: CpuId) -> Option<Endpoint> {
        let current = &self.endpoints[self.next];
        let address = if current.is_shared() {
            SockAddr::unix(shm::path_of_cpu(name.strip_prefix(shm::SCHEME)?.as_ref(), cpu)).ok()?
        } else {
            let resolved = || self.endpoints.iter().find(|endpoint| endpoint.name == name)?.address.as_socket();
            let mut address: SocketAddr = name.parse().ok().or_else(resolved)?;
            address.set_port(address.port().checked_add(1)?.checked_add(cpu.0)?);
            address.into()
        };
        Some(Endpoint { name: name.to_owned(), address, ..current.clone() })
    }

    /// Whether the address in use is `name`.
    pub(super) fn is_current(&self, name: &str) -> bool {
        let endpoint = &self.endpoints[self.next];
        endpoint.name == name || name.parse().is_ok_and(|address| endpoint.address.as_socket() == Some(address))
    }

    /// Returns the address to try, unless still backing off.
    pub(super) fn due(&self, now: Instant) -> Option<&Endpoint> {
        (now >= self.not_before).then(|| &self.endpoints[self.next])
    }

    /// Returns one of the addresses that follow the one in use, and its index; `None` if all of them are skipped.
    pub(super) fn alternative(&self, skipped_count: usize) -> Option<(usize, &Endpoint)> {
        let index = (self.next + 1 + skipped_count) % self.endpoints.len();
        (skipped_count + 1 < self.endpoints.len()).then(|| (index, &self.endpoints[index]))
    }

    /// Makes an [alternative](Self::alternative) the address in use.
    pub(super) fn select(&mut self, index: usize) {
        self.next = index;
    }

    /// Returns the timeout of one attempt. `timeout` is divided among the addresses so that an unresponsive one cannot
    /// use it all. The share doubles in each round, to allow for slow networks.
    pub(super) fn share_of(&self, timeout: Duration) -> Duration {
        let endpoint_count = u32::try_from(self.endpoints.len()).unwrap_or(u32::MAX);
        let share = (timeout / endpoint_count).max(ATTEMPT_MIN.min(timeout / 2));
        share.saturating_mul(1 << (self.failures / endpoint_count).min(16)).min(timeout)
    }

    /// Returns when the next attempt is due.
    pub(super) fn due_at(&self) -> Instant {
        self.not_before
    }

    /// Returns why the last attempt or connection ended.
    pub(super) fn last_error(&self) -> Option<&ConnectError> {
        self.last_error.as_ref()
    }

    /// Takes the last error.
    pub(super) fn take_error(&mut self) -> Option<ConnectError> {
        self.last_error.take()
    }

    /// Records a successful handshake.
    pub(super) fn record_success(&mut self) {
        self.failures = 0;
    }

    /// Records a failed attempt or a closed connection, and moves to the next address. Backoff starts once every
    /// address has been tried.
    pub(super) fn record_end(&mut self, now: Instant, error: ConnectError, backoff: &Backoff) {
        self.next = (self.next + 1) % self.endpoints.len();
        self.failures = self.failures.saturating_add(1);
        let endpoint_count = u32::try_from(self.endpoints.len()).unwrap_or(u32::MAX);
        let rounds = self.failures / endpoint_count;
        let pause = match rounds.checked_sub(1) {
            None => Duration::ZERO,
            Some(attempt) => backoff.pause(Duration::from_millis(1), u64::from(self.failures), attempt),
        };
        self.not_before = now.saturating_add(pause);
        self.last_error = Some(error);
    }
}

fn resolve(name: &str) -> io::Result<Vec<SockAddr>> {
    match name.strip_prefix("unix:").or(name.strip_prefix(shm::SCHEME)) {
        Some(path) => Ok(vec![SockAddr::unix(path)?]),
        None => Ok(name.to_socket_addrs()?.map(SockAddr::from).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost() -> ConnectError {
        ConnectError::Silent { address: String::from("x"), timeout: Duration::ZERO }
    }

    #[test]
    fn every_endpoint_is_tried_once_before_the_first_backoff() {
        let mut endpoints =
            Endpoints::resolve(&["127.0.0.1:1".into(), "unix:/tmp/x".into()], &Security::default()).unwrap();
        let (now, backoff) = (Instant(5), Backoff::default());
        assert_eq!(endpoints.due(now).unwrap().name, "127.0.0.1:1");
        endpoints.record_end(now, lost(), &backoff);
        assert_eq!(endpoints.due(now).unwrap().name, "unix:/tmp/x");
        endpoints.record_end(now, lost(), &backoff);
        assert!(endpoints.due(now).is_none());
        let later = endpoints.due_at();
        assert!(later <= now.saturating_add(Duration::from_millis(1)));
        assert_eq!(endpoints.due(later).unwrap().name, "127.0.0.1:1");
    }

    #[test]
    fn an_address_without_a_port_is_refused_by_name() {
        let error = Endpoints::resolve(&["localhost".into()], &Security::default()).unwrap_err();
        assert!(error.to_string().starts_with("localhost: cannot resolve"), "{error}");
    }
}
