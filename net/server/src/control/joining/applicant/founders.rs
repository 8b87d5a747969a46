//! Founds a cluster among nodes that all have the same `cluster.join`, once each has said that it has none.
//!
//! A node that finds its own peer address in the list, and has an empty directory, answers one question on that address while it waits
//! for a member. The first node of the list asks all the others. If they all answer, it starts as a node without `cluster.join` does,
//! and they join it. A member never answers, and neither does a node that is down or has begun to join. So a first node that has lost
//! its disk waits for the cluster, and founds no second one.
//!
//! The question names the list and the node that it is meant for, so an address that has passed to another node does not count.
//!
//! # Bounds
//! One connection at a time, for `TIMEOUT` per read at most.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use crate::config::{Endpoint, Settings};
use crate::context::location::location_of;
use crate::context::resolver::Resolver;

const TIMEOUT: Duration = Duration::from_secs(1);
const ACCEPT_EVERY: Duration = Duration::from_millis(20);
/// Per turn. The members of a cluster redial a node of theirs many times a second.
const ACCEPTS_MAX: usize = 32;
const ANSWER: [u8; 10] = *b"no cluster";

/// The nodes of `cluster.join`, of which this one is one.
pub(super) struct Founders<'a> {
    own: &'a Settings,
    seeds: Vec<Endpoint>,
    /// Of this node in `seeds`.
    position: usize,
}

impl<'a> Founders<'a> {
    /// Returns `None` unless the list names this node by the address that it advertises, and another one.
    pub(super) fn of(own: &'a Settings) -> Option<Self> {
        let (seeds, address): (Vec<Endpoint>, _) = (own.seeds().collect(), location_of(own).peer);
        let position = seeds.iter().position(|seed| seed.to_string() == address)?;
        seeds.iter().any(|seed| *seed != seeds[position]).then_some(Self { own, seeds, position })
    }

    /// Returns the settings with which this node founds the cluster, if it is the one to do so.
    pub(super) fn founder_settings(&self) -> Option<Settings> {
        (self.position == 0).then(|| self.own.without_seeds())?
    }

    /// Returns those settings if all the others have no cluster.
    pub(super) fn try_found(&self, resolver: &Resolver) -> Option<Settings> {
        let has_no_cluster = |position: usize| {
            let addresses = resolver.addresses(&self.seeds[position]).unwrap_or_default();
            addresses.into_iter().any(|address| self.ask(position, address).is_ok_and(|answer| answer == ANSWER))
        };
        let settings = self.founder_settings().filter(|_| (1..self.seeds.len()).all(has_no_cluster))?;
        tracing::info!("no node of cluster.join has a cluster; founding one");
        Some(settings)
    }

    /// Tells the first node that this one has no cluster, until `wait` returns.
    pub(super) fn answer_during<T>(&self, wait: impl FnOnce() -> T) -> T {
        if self.position == 0 {
            return wait();
        }
        let (address, question) = (self.own.listen().peer, self.question(self.position));
        let (waiting, has_ended) = mpsc::channel::<()>();
        let answer_all = move || -> io::Result<()> {
            let listener = TcpListener::bind(address)?;
            listener.set_nonblocking(true)?;
            while has_ended.recv_timeout(ACCEPT_EVERY) == Err(RecvTimeoutError::Timeout) {
                // Anything but the question, such as the handshake of a node, is closed without a reply.
                for stream in listener.incoming().map_while(Result::ok).take(ACCEPTS_MAX) {
                    let _ = answer(stream, &question);
                }
            }
            Ok(())
        };
        let warn =
            |error: io::Error| tracing::warn!(%error, "cannot listen on listen.peer, so no new cluster can be founded");
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("founders".to_owned());
            thread.spawn_scoped(scope, move || answer_all().unwrap_or_else(warn)).map_or_else(warn, drop);
            let outcome = wait();
            drop(waiting);
            outcome
        })
    }

    fn ask(&self, position: usize, address: SocketAddr) -> io::Result<[u8; ANSWER.len()]> {
        let (mut stream, mut answer) = (TcpStream::connect_timeout(&address, TIMEOUT)?, [0; ANSWER.len()]);
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(&self.question(position))?;
        stream.read_exact(&mut answer)?;
        Ok(answer)
    }

    fn question(&self, position: usize) -> Vec<u8> {
        let list: Vec<String> = self.seeds.iter().map(Endpoint::to_string).collect();
        format!("has {} of {} a cluster?\n", list[position], list.join(",")).into_bytes()
    }
}

fn answer(mut stream: TcpStream, question: &[u8]) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let (mut rest, mut piece) = (question, [0; 256]);
    while !rest.is_empty() {
        let len = stream.read(&mut piece)?;
        rest = rest.strip_prefix(&piece[..len]).filter(|_| len > 0).ok_or(io::ErrorKind::InvalidData)?;
    }
    stream.write_all(&ANSWER)
}
