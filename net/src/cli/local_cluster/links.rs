//! Delays and cuts the links between the nodes of a local cluster, without privileges.
//!
//! Each node is told that its peers listen at relays in this process, one for each ordered pair of nodes and each peer
//! port. Clients connect directly. A cut link is silent, like one that drops packets: open connections keep their bytes
//! until it heals, and new ones lead nowhere. The relays to a killed node refuse connections, as its own ports do.
//!
//! # Bounds
//! Each direction of a connection holds [`CHUNKS_MAX`] reads of [`CHUNK_BYTES`], and then pushes back.
//!
//! # Threads
//! One thread runs all relays, until the [`Links`] are dropped.

use std::io;
use std::panic::AssertUnwindSafe;
use std::thread;
use std::time::Duration;

use quorate_engine::flat::FlatSet;
use quorate_server::io::reservation::{Ports, address};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::{CPUS_MAX, NODES_MAX, NodeFile};

/// The relays of a cluster.
#[derive(Debug)]
pub struct Links {
    ports: Ports,
    /// A panic cannot leave it half changed.
    faults: AssertUnwindSafe<watch::Sender<Faults>>,
}

#[derive(Debug, Default)]
struct Faults {
    /// Has both directions of each cut link.
    cut: FlatSet<(u16, u16)>,
    killed: FlatSet<u16>,
}

/// Carries the connections that one node opens to one port of another.
#[derive(Clone)]
struct Relay {
    from: u16,
    to: u16,
    port: u16,
    target_port: u16,
    one_way: Duration,
    faults: watch::Receiver<Faults>,
}

impl Links {
    /// Starts the relays. `peer_ports` has the base port of each node's peer listener, beginning with node 1.
    ///
    /// # Errors
    /// There are no free ports, or the thread cannot be started.
    pub fn start(peer_ports: &[u16], cpus: u16, round_trip: Duration) -> io::Result<Self> {
        let ports = Ports::reserve(NODES_MAX * NODES_MAX * PORTS_PER_LINK);
        let ports = ports.ok_or_else(|| io::Error::other("no free ports"))?;
        let (sender, mut faults) = watch::channel(Faults::default());
        let links = Self { ports, faults: AssertUnwindSafe(sender) };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (nodes, one_way) = ((1..=NODES_MAX).zip(peer_ports), round_trip / 2);
        for (from, _) in nodes.clone() {
            for (to, peer_port) in nodes.clone().filter(|(to, _)| *to != from) {
                for offset in 0..=cpus {
                    let (port, target_port) = (links.port(from, to) + offset, *peer_port + offset);
                    runtime.spawn(Relay { from, to, port, target_port, one_way, faults: faults.clone() }.listen());
                }
            }
        }
        let until_dropped = async move { while faults.changed().await.is_ok() {} };
        thread::Builder::new().name("links".to_owned()).spawn(move || runtime.block_on(until_dropped))?;
        Ok(links)
    }

    /// Makes node `from` reach its peers through the relays.
    pub fn route(&self, from: u16, file: &mut NodeFile) {
        file.relay_peers(|to| self.port(from, to));
    }

    /// Cuts the link between two nodes in both directions.
    pub fn cut(&self, one: u16, other: u16) {
        self.faults.send_modify(|faults| faults.cut.extend([(one, other), (other, one)]));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.faults.send_modify(|faults| faults.cut.clear());
    }

    pub(super) fn record_kill(&self, node: u16) {
        self.faults.send_modify(|faults| faults.killed.extend([node]));
    }

    pub(super) fn record_start(&self, node: u16) {
        self.faults.send_modify(|faults| faults.killed.retain(|killed| *killed != node));
    }

    fn port(&self, from: u16, to: u16) -> u16 {
        self.ports.first() + ((from - 1) * NODES_MAX + to - 1) * PORTS_PER_LINK
    }
}

impl Relay {
    async fn listen(self) {
        loop {
            self.until(|faults| !faults.killed.contains(&self.to)).await;
            tokio::select! {
                _ = self.accept_all() => {}
                () = self.until(|faults| faults.killed.contains(&self.to)) => {}
            }
            sleep(RETRY_AFTER).await;
        }
    }

    async fn accept_all(&self) -> io::Result<()> {
        let listener = TcpListener::bind(address(self.port)).await?;
        loop {
            let (inbound, _) = listener.accept().await?;
            tokio::spawn(self.clone().serve(inbound));
        }
    }

    /// An error closes the connection, and the node opens another.
    async fn serve(self, mut inbound: TcpStream) -> io::Result<()> {
        let is_cut = self.is_cut(&self.faults.borrow());
        if is_cut {
            let mut sink = tokio::io::sink();
            tokio::select! {
                _ = tokio::io::copy(&mut inbound, &mut sink) => {}
                () = self.until(|faults| !self.is_cut(faults)) => {}
            }
            return Ok(());
        }
        let mut outbound = TcpStream::connect(address(self.target_port)).await?;
        inbound.set_nodelay(true)?;
        outbound.set_nodelay(true)?;
        let (requests, to_dialer) = inbound.split();
        let (replies, to_target) = outbound.split();
        tokio::select! {
            () = self.carry(requests, to_target) => {}
            () = self.carry(replies, to_dialer) => {}
        }
        Ok(())
    }

    /// Carries one direction until it ends. The end travels like data, as an empty chunk.
    async fn carry(&self, mut source: ReadHalf<'_>, mut destination: WriteHalf<'_>) {
        let (sender, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
        let read = async move {
            let mut buffer = vec![0_u8; CHUNK_BYTES];
            loop {
                let len = source.read(&mut buffer).await.unwrap_or(0);
                let chunk = (Instant::now() + self.one_way, buffer[..len].to_vec());
                if sender.send(chunk).await.is_err() || len == 0 {
                    break;
                }
            }
        };
        let write = async move {
            while let Some((due, bytes)) = in_flight.recv().await {
                // A timer would add up to a millisecond, which nodes take for distance.
                if !self.one_way.is_zero() {
                    sleep_until(due).await;
                }
                self.until(|faults| !self.is_cut(faults)).await;
                if destination.write_all(&bytes).await.is_err() {
                    break;
                }
            }
        };
        tokio::join!(read, write);
    }

    async fn until(&self, is_so: impl FnMut(&Faults) -> bool) {
        // This fails only when the relays are about to be dropped.
        let _ = self.faults.clone().wait_for(is_so).await;
    }

    fn is_cut(&self, faults: &Faults) -> bool {
        faults.cut.contains(&(self.from, self.to))
    }
}

/// The port of the control thread, and those of the CPUs.
const PORTS_PER_LINK: u16 = 1 + CPUS_MAX;
const CHUNKS_MAX: usize = 256;
const CHUNK_BYTES: usize = 16 << 10;
/// The pause before a relay binds its port again.
const RETRY_AFTER: Duration = Duration::from_millis(10);
