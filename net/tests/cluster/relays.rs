//! Network partitions between processes, without root: each node reaches its peers through TCP relays on loopback.
//!
//! A cut link silently drops all bytes, like a firewall that drops packets. Healing closes the
//! connections that lost bytes. A delayed link holds up each read before it reads again, so its delay is a lower bound.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use std::{fs, thread};

use super::daemons::{Cluster, Shape};

/// Stands for the relays in the generated configurations. Node `n` uses `127.77.0.n`.
const HOST: &str = "127.77.0.0";
const POLL: Duration = Duration::from_millis(5);

/// The links between three nodes with one CPU each. Its threads end when it is dropped.
pub(crate) struct Network {
    /// The ends of each cut link, in both orders.
    cuts: Arc<Mutex<BTreeSet<[u16; 2]>>>,
}

#[derive(Clone)]
struct Link {
    ends: [u16; 2],
    one_way: Duration,
    cuts: Weak<Mutex<BTreeSet<[u16; 2]>>>,
}

impl Network {
    /// Starts the nodes, and waits for nothing.
    pub(crate) fn launch(shape: Shape) -> (Cluster, Self) {
        Self::launch_apart(shape, Duration::ZERO)
    }

    /// As [`Network::launch`], with at least this round trip on every link.
    pub(crate) fn launch_apart(shape: Shape, round_trip: Duration) -> (Cluster, Self) {
        let mut cluster = Cluster::launch(&shape.peers_at(HOST), &[false; 3]);
        let network = Self { cuts: Arc::default() };
        for from in 1..=3 {
            let (path, host) = (cluster.folder().join(format!("node-{from}.toml")), format!("127.77.0.{from}"));
            fs::write(&path, fs::read_to_string(&path).expect("a file of our own").replace(HOST, &host))
                .expect("a file of our own");
            for to in (1..=3).filter(|to| *to != from) {
                for target in [cluster.control(to), cluster.peer_of_cpu(to, 0)] {
                    let target: SocketAddr = target.parse().expect("an address");
                    let listener = TcpListener::bind((host.as_str(), target.port())).expect("a free port");
                    let link = Link { ends: [from, to], one_way: round_trip / 2, cuts: Arc::downgrade(&network.cuts) };
                    thread::spawn(move || link.accept(&listener, target));
                }
            }
        }
        (1..=3).for_each(|node| cluster.node_mut(node).start());
        (cluster, network)
    }

    /// Cuts these nodes off from all others, and heals the rest.
    pub(crate) fn isolate(&self, nodes: &[u16]) {
        let links = nodes.iter().flat_map(|&node| (1..=3).flat_map(move |other| [[node, other], [other, node]]));
        *self.cuts.lock().expect("no relay panics") = links.collect();
    }

    /// Cuts the link between two nodes, and heals the rest.
    pub(crate) fn cut(&self, one: u16, other: u16) {
        *self.cuts.lock().expect("no relay panics") = BTreeSet::from([[one, other], [other, one]]);
    }
}

impl Link {
    /// Returns `None` once the network is dropped.
    fn is_cut(&self) -> Option<bool> {
        let cuts = self.cuts.upgrade()?;
        Some(cuts.lock().expect("no relay panics").contains(&self.ends))
    }

    fn accept(&self, listener: &TcpListener, target: SocketAddr) {
        listener.set_nonblocking(true).expect("it is TCP");
        while self.is_cut().is_some() {
            let Ok((near, _)) = listener.accept() else {
                thread::sleep(POLL);
                continue;
            };
            let Ok(far) = TcpStream::connect(target) else { continue };
            for (from, to) in [
                (near.try_clone().expect("a free descriptor"), far.try_clone().expect("a free descriptor")),
                (far, near),
            ] {
                let link = self.clone();
                thread::spawn(move || link.copy(&from, &to));
            }
        }
    }

    fn copy(&self, mut from: &TcpStream, mut to: &TcpStream) {
        let _ = (from.set_read_timeout(Some(4 * POLL)), to.set_nodelay(true));
        let (mut buffer, mut has_lost) = (vec![0; 64 << 10], false);
        loop {
            let len = match from.read(&mut buffer) {
                Ok(len @ 1..) => len,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => 0,
                Ok(0) | Err(_) => break,
            };
            if len > 0 {
                thread::sleep(self.one_way);
            }
            match self.is_cut() {
                Some(true) => has_lost |= len > 0,
                Some(false) if !has_lost && to.write_all(&buffer[..len]).is_ok() => {}
                Some(false) | None => break,
            }
        }
        let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
    }
}
