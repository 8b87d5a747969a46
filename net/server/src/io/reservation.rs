//! Reserves loopback ports for servers that do not listen yet.
//!
//! A port that was bound as port 0 and released is not safe to use: an outgoing connection can take it, or its neighbour.
//! So reserved ports lie below the ephemeral range. They come in blocks, each locked by a UDP socket on its first port.
//! That excludes the reservations of all threads and processes, also while a server is down, and leaves TCP free.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use socket2::{Domain, Socket, Type};

/// Consecutive TCP ports, which no other reservation gets until this one is dropped.
#[derive(Debug)]
pub struct Ports {
    first: u16,
    _locks: Vec<UdpSocket>,
}

impl Ports {
    /// Reserves `count` free ports, if there are that many in a row. Released ports are the last to be tried again.
    #[must_use]
    pub fn reserve(count: u16) -> Option<Self> {
        static NEXT_BLOCK: LazyLock<AtomicU64> = LazyLock::new(|| random_number().into());
        (0..BLOCK_COUNT).find_map(|_| {
            // Relaxed: the counter only suggests where to look.
            let block = NEXT_BLOCK.fetch_add(count.div_ceil(BLOCK_LEN).into(), Ordering::Relaxed);
            let first = FIRST + BLOCK_LEN * u16::try_from(block % u64::from(BLOCK_COUNT)).ok()?;
            let mut ports = first..first.checked_add(count).filter(|end| *end <= END)?;
            let locks = ports.clone().step_by(BLOCK_LEN.into()).map(|port| UdpSocket::bind(address(port)).ok());
            let locks = locks.collect::<Option<_>>()?;
            ports.all(is_free).then_some(Self { first, _locks: locks })
        })
    }

    /// Returns the lowest port.
    #[must_use]
    pub fn first(&self) -> u16 {
        self.first
    }

    /// Returns the lowest port with the loopback address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        address(self.first)
    }
}

/// Whether a server could listen on this loopback port.
///
/// The probe binds without listening: a child that another thread is spawning may keep a copy of the socket for a moment.
#[must_use]
pub fn is_free(port: u16) -> bool {
    let bind = |socket: Socket| socket.set_reuse_address(true).and_then(|()| socket.bind(&address(port).into()));
    Socket::new(Domain::IPV4, Type::STREAM, None).and_then(bind).is_ok()
}

/// Returns the loopback address with this port.
#[must_use]
pub fn address(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Returns a random number for names, ports and seeds.
#[must_use]
pub fn random_number() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

/// The lowest port that can be reserved.
pub const FIRST: u16 = 10_000;
/// Linux's ephemeral range begins at 32768.
pub const END: u16 = 32_000;
const BLOCK_LEN: u16 = 100;
const BLOCK_COUNT: u16 = (END - FIRST) / BLOCK_LEN;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_ports_stay_reserved() {
        let held = Ports::reserve(BLOCK_LEN + 1).unwrap();
        for _ in 0..2 * BLOCK_COUNT {
            let other = Ports::reserve(1).unwrap().first();
            assert!((FIRST..END).contains(&other) && !(held.first()..=held.first() + BLOCK_LEN).contains(&other));
        }
        assert!(Ports::reserve(END - FIRST + 1).is_none());
    }
}
