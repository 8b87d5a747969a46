//! A transport without sockets, for nodes that are simulated in one thread.
//!
//! Each send arrives whole and in order, after a seeded delay. Dropping a transport is like killing its process: its peers read
//! what it has sent and then EOF, and its addresses refuse connections.
//!
//! # Bounds
//! None: a connection takes any amount of unread bytes, so a sender never has a backlog.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use fastrand::Rng;
use quorate_engine::time::{Instant, nanos};

use super::outbox::{Carrier, Delivery, Phase};
use super::{Address, Close, CloseReason, ConnId, Handler, ListenerId, Outbox, PeerAddr};
use crate::io::clock;

/// The listeners and connections of one [`Handler`].
#[derive(Debug, Default)]
pub(crate) struct MemoryTransport {
    /// By [`ListenerId`].
    listeners: Vec<Rc<AcceptQueue>>,
    conns: Vec<(ConnId, Socket)>,
    /// What the last flush has left to report.
    events: Vec<(ConnId, Event)>,
}

#[derive(Debug)]
enum Event {
    Connected,
    Drained,
    Closed(CloseReason),
}

type AcceptQueue = RefCell<Vec<Socket>>;

impl MemoryTransport {
    pub(crate) fn listen(&mut self, network: &mut Network, address: Address) -> ListenerId {
        let (id, queue) = (u32::try_from(self.listeners.len()).expect("there are few listeners"), Rc::default());
        network.listeners.retain(|(bound, _)| *bound != address);
        network.listeners.push((address, Rc::downgrade(&queue)));
        self.listeners.push(queue);
        ListenerId(id)
    }

    /// Reports everything that has arrived. Returns whether there was anything.
    pub(crate) fn deliver(&mut self, handler: &mut dyn Handler) -> bool {
        handler.fetched();
        let mut has_any = !self.events.is_empty();
        for (conn, event) in self.events.drain(..) {
            match event {
                Event::Connected => handler.connected(conn),
                Event::Drained => handler.drained(conn),
                Event::Closed(reason) => {
                    handler.outbox().retire(conn);
                    handler.closed(conn, reason);
                    handler.outbox().release(conn.index);
                }
            }
        }
        for (queue, id) in self.listeners.iter().zip(0..) {
            for socket in queue.take() {
                let Some(conn) = handler.outbox().open(Carrier::Socket) else { continue };
                has_any = true;
                self.conns.push((conn, socket));
                handler.accepted(ListenerId(id), conn, PeerAddr::Tcp((Ipv4Addr::LOCALHOST, 0).into()));
            }
        }
        for (conn, socket) in &mut self.conns {
            while socket.is_readable()
                && handler.outbox().reading(conn.index) == Delivery::Deliver
                && let Some(bytes) = socket.receive()
            {
                has_any = true;
                if bytes.is_empty() { handler.ended(*conn) } else { handler.received(*conn, &bytes) }
            }
        }
        has_any
    }

    /// Performs the connects, sends and closes that the handler has queued.
    pub(crate) fn flush(&mut self, network: &mut Network, outbox: &mut Outbox) {
        let mut touched = Vec::new();
        outbox.take_touched(Carrier::Socket, &mut touched);
        for index in touched {
            let conn = outbox.conn(index);
            if let Some(address) = outbox.take_dial(Carrier::Socket, index) {
                let socket = network.connect(&address);
                let refused = Event::Closed(CloseReason::Unreachable { errno: libc::ECONNREFUSED });
                self.events.push((conn, if socket.is_some() { Event::Connected } else { refused }));
                self.conns.extend(socket.map(|socket| (conn, socket)));
            }
            let Some(at) = self.conns.iter().position(|(id, _)| *id == conn) else { continue };
            if outbox.phase(conn) != Some(Phase::Closing(Close::Now)) {
                outbox.note_high(index);
                self.conns[at].1.send(outbox.whole_output(index));
                outbox.advance_output(index, outbox.whole_output(index).len());
                self.events.extend(outbox.note_queued(index).then_some((conn, Event::Drained)));
            }
            if !outbox.is_open(conn) {
                let reason = if self.conns.remove(at).1.has_ended { CloseReason::Ended } else { CloseReason::Asked };
                self.events.push((conn, Event::Closed(reason)));
            }
        }
    }
}

/// The listening addresses, and the source of all delays.
#[derive(Debug)]
pub(crate) struct Network {
    listeners: Vec<(Address, Weak<AcceptQueue>)>,
    rng: Rng,
    delay_max: Duration,
}

impl Network {
    pub(crate) fn new(seed: u64, delay_max: Duration) -> Self {
        Self { listeners: Vec::new(), rng: Rng::with_seed(seed), delay_max }
    }

    /// Returns `None` if nothing listens at `address`.
    pub(crate) fn connect(&mut self, address: &Address) -> Option<Socket> {
        let queue = self.listeners.iter().find(|(bound, _)| bound == address)?.1.upgrade()?;
        let pipes: [Rc<Pipe>; 2] = Default::default();
        let mut end = |side: usize| Socket {
            incoming: Rc::clone(&pipes[side]),
            outgoing: Rc::clone(&pipes[1 - side]),
            rng: self.rng.fork(),
            delay_max: self.delay_max,
            has_ended: false,
        };
        queue.borrow_mut().push(end(0));
        Some(end(1))
    }
}

/// One end of a simulated connection. Dropping it closes the connection.
#[derive(Debug)]
pub struct Socket {
    incoming: Rc<Pipe>,
    outgoing: Rc<Pipe>,
    rng: Rng,
    delay_max: Duration,
    /// Whether EOF has been received.
    has_ended: bool,
}

/// The sends of one direction, each with the earliest time at which it arrives. An empty one is EOF.
type Pipe = RefCell<VecDeque<(Instant, Vec<u8>)>>;

impl Socket {
    /// Sends `bytes` as one piece.
    pub fn send(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.push(bytes.to_vec());
        }
    }

    /// Returns the next piece that has arrived. An empty one is EOF.
    pub fn receive(&mut self) -> Option<Vec<u8>> {
        let (_, bytes) = self.is_readable().then(|| self.incoming.borrow_mut().pop_front())??;
        self.has_ended = bytes.is_empty();
        Some(bytes)
    }

    fn is_readable(&self) -> bool {
        self.incoming.borrow().front().is_some_and(|(arrival, _)| *arrival <= clock::now())
    }

    fn push(&mut self, bytes: Vec<u8>) {
        let delay = Duration::from_nanos(self.rng.u64(..=nanos(self.delay_max)));
        self.outgoing.borrow_mut().push_back((clock::now().saturating_add(delay), bytes));
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.push(Vec::new());
    }
}
