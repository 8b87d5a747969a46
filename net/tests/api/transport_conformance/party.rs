//! Both ends of a test in one thread: each is a transport with a handler that records its events.
//!
//! The handler checks the contract: no event for an unknown or closed connection, no empty delivery, none while reading
//! is paused, and none before `fetched`.

use std::collections::BTreeMap;
use std::fmt;

use quorate::clock;
use quorate::transport::{
    Address, AnyTransport, Close, CloseReason, ConnId, Handler, IoChoice, ListenOptions, ListenerId, Outbox, PeerAddr,
    TransportSettings, TurnStats, Wait,
};
use quorate_engine::time::Instant;

/// The transports and their modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backend {
    Uring,
    /// Reads every connection in every turn.
    MioDirect,
    /// Polls epoll in every turn.
    MioPolled,
    /// Shared memory instead of TCP.
    UringShared,
    MioShared,
}

impl Backend {
    pub(crate) fn is_uring(self) -> bool {
        matches!(self, Self::Uring | Self::UringShared)
    }

    pub(crate) fn is_shared(self) -> bool {
        matches!(self, Self::UringShared | Self::MioShared)
    }
}

/// Counts rounds for a minute, after which a test has failed.
fn rounds() -> impl Iterator<Item = u64> {
    let began = std::time::Instant::now();
    (0..).take_while(move |_| began.elapsed().as_secs() < 60)
}

/// The events of one connection.
#[derive(Debug, Default)]
pub(crate) struct Record {
    pub(crate) accepted_from: Option<PeerAddr>,
    pub(crate) is_connected: bool,
    pub(crate) received: Vec<u8>,
    pub(crate) received_bytes: u64,
    pub(crate) deliveries: u32,
    pub(crate) drained: u32,
    pub(crate) ended: u32,
    pub(crate) closed: Option<CloseReason>,
    pub(crate) is_paused: bool,
}

/// What a party does with bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Manner {
    /// Keeps them.
    Keep,
    /// Counts them.
    Count,
    /// Sends them back; stops reading while its output is refused or above the high mark.
    Echo,
}

/// What a party does at the end of its peer's stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AtEnd {
    /// What the contract does by default.
    Close,
    /// Stays open, to send more.
    Stay,
}

/// The handler of a party.
#[derive(Debug)]
pub(crate) struct App {
    pub(crate) outbox: Outbox,
    pub(crate) records: BTreeMap<ConnId, Record>,
    pub(crate) accepted: Vec<ConnId>,
    pub(crate) manner: Manner,
    pub(crate) at_end: AtEnd,
    pub(crate) fetched: u64,
    /// Pauses this connection whenever it delivers bytes.
    pub(crate) pausing: Option<ConnId>,
    /// Resumes the second connection whenever the first one delivers bytes.
    pub(crate) resuming: Option<(ConnId, ConnId)>,
    pub(crate) has_time: bool,
    pub(crate) postpones_bulk: bool,
    refused: BTreeMap<ConnId, Vec<u8>>,
    high_bytes: usize,
    may_receive: bool,
}

impl App {
    fn live(&mut self, conn: ConnId, what: &str) -> &mut Record {
        let record = self.records.get_mut(&conn).unwrap_or_else(|| panic!("{what} for {conn:?}, which is unknown"));
        assert!(record.closed.is_none(), "T1: {what} for {conn:?}, which is closed");
        record
    }

    pub(crate) fn connect(&mut self, address: &Address) -> ConnId {
        let conn = match address {
            Address::Unix(path) if path.extension().is_some_and(|it| it == "shm") => {
                self.outbox.connect_shared(path.clone())
            }
            _ => self.outbox.connect(address.clone()),
        };
        let conn = conn.unwrap();
        assert!(self.records.insert(conn, Record::default()).is_none(), "{conn:?} was used before");
        conn
    }

    pub(crate) fn pause(&mut self, conn: ConnId) {
        self.records.get_mut(&conn).unwrap().is_paused = true;
        self.outbox.pause_reading(conn);
    }

    pub(crate) fn resume(&mut self, conn: ConnId) {
        self.records.get_mut(&conn).unwrap().is_paused = false;
        self.outbox.resume_reading(conn);
    }

    fn echo(&mut self, conn: ConnId, bytes: &[u8]) {
        if self.outbox.send(conn, bytes).is_err() {
            self.refused.entry(conn).or_default().extend_from_slice(bytes);
        }
        if self.refused.contains_key(&conn) || self.outbox.queued_bytes(conn) > self.high_bytes {
            self.pause(conn);
        }
    }
}

impl Handler for App {
    fn fetched(&mut self) {
        self.fetched += 1;
        self.may_receive = true;
    }

    fn has_time(&mut self) -> bool {
        self.has_time
    }

    fn postpones_bulk(&self) -> bool {
        self.postpones_bulk
    }

    fn accepted(&mut self, _listener: ListenerId, conn: ConnId, peer: PeerAddr) {
        let record = Record { accepted_from: Some(peer), ..Record::default() };
        assert!(self.records.insert(conn, record).is_none(), "{conn:?} was used before");
        self.accepted.push(conn);
    }

    fn connected(&mut self, conn: ConnId) {
        let record = self.live(conn, "connected");
        assert!(!record.is_connected && record.accepted_from.is_none() && record.received_bytes == 0);
        record.is_connected = true;
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8]) {
        assert!(self.may_receive, "T3: bytes before fetched");
        assert!(!bytes.is_empty(), "an empty delivery");
        let manner = self.manner;
        let record = self.live(conn, "received");
        assert!(!record.is_paused, "{} bytes for {conn:?}, which is paused", bytes.len());
        assert_eq!(record.ended, 0, "bytes after the end");
        assert!(record.is_connected || record.accepted_from.is_some());
        record.received_bytes += bytes.len() as u64;
        record.deliveries += 1;
        if manner == Manner::Keep {
            record.received.extend_from_slice(bytes);
        }
        if manner == Manner::Echo {
            self.echo(conn, bytes);
        }
        if self.pausing == Some(conn) {
            self.pause(conn);
        }
        if let Some((from, to)) = self.resuming
            && from == conn
        {
            self.resume(to);
        }
    }

    fn drained(&mut self, conn: ConnId) {
        self.live(conn, "drained").drained += 1;
        if self.manner == Manner::Echo {
            if let Some(bytes) = self.refused.remove(&conn) {
                self.outbox.send(conn, &bytes).unwrap();
            }
            self.resume(conn);
        }
    }

    fn ended(&mut self, conn: ConnId) {
        let at_end = self.at_end;
        let record = self.live(conn, "ended");
        record.ended += 1;
        assert_eq!(record.ended, 1);
        if at_end == AtEnd::Close {
            self.outbox.close(conn, Close::AfterFlush);
        }
    }

    fn closed(&mut self, conn: ConnId, reason: CloseReason) {
        assert!(!self.outbox.is_open(conn), "T1: the id is still open");
        self.live(conn, "closed").closed = Some(reason);
    }

    fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }
}

/// One end: a transport and its handler.
#[derive(Debug)]
pub(crate) struct Party {
    pub(crate) transport: AnyTransport,
    pub(crate) app: App,
    pub(crate) listeners: Vec<ListenerId>,
    /// Holds the sockets for shared memory.
    dir: Option<tempfile::TempDir>,
}

impl Party {
    pub(crate) fn new(backend: Backend, settings: &TransportSettings, manner: Manner) -> Self {
        let direct_reads_max = if backend == Backend::MioDirect { 1_000 } else { 0 };
        let io = if backend.is_uring() { IoChoice::Uring } else { IoChoice::Mio };
        let settings = &TransportSettings { direct_reads_max, ..settings.clone() };
        let (transport, _) = quorate::transport::open(io, settings).unwrap();
        let app = App {
            outbox: Outbox::new(settings),
            records: BTreeMap::new(),
            accepted: Vec::new(),
            manner,
            at_end: AtEnd::Close,
            fetched: 0,
            pausing: None,
            resuming: None,
            has_time: true,
            postpones_bulk: false,
            refused: BTreeMap::new(),
            high_bytes: settings.send_high_bytes,
            may_receive: false,
        };
        Self { transport, app, listeners: Vec::new(), dir: backend.is_shared().then(|| tempfile::tempdir().unwrap()) }
    }

    pub(crate) fn turn(&mut self, wait: Wait) -> TurnStats {
        self.app.may_receive = false;
        self.transport.turn(&mut self.app, wait)
    }

    /// A turn that parks for at most a millisecond.
    pub(crate) fn short_turn(&mut self) -> TurnStats {
        self.turn(Wait::Until(Some(Instant(clock::now().0 + 1_000_000))))
    }

    /// Listens over TCP or shared memory, depending on the backend.
    pub(crate) fn listen_anywhere(&mut self) -> Address {
        let Some(dir) = &self.dir else { return self.listen(&Address::Tcp("127.0.0.1:0".parse().unwrap())) };
        let listener = self.transport.listen_shared(dir.path().join(format!("{}.shm", self.listeners.len()))).unwrap();
        self.record_listener(listener)
    }

    pub(crate) fn listen(&mut self, address: &Address) -> Address {
        let listener = self.transport.listen(address, ListenOptions::default()).unwrap();
        self.record_listener(listener)
    }

    fn record_listener(&mut self, listener: ListenerId) -> Address {
        self.listeners.push(listener);
        self.transport.local_address(listener).unwrap().clone()
    }

    pub(crate) fn record(&self, conn: ConnId) -> &Record {
        &self.app.records[&conn]
    }

    pub(crate) fn closed(&self, conn: ConnId) -> Option<CloseReason> {
        self.record(conn).closed
    }

    /// Closes all connections, and checks that each is reported closed and freed.
    pub(crate) fn finish(&mut self) {
        self.close_all();
        self.run_until("the end", |party| party.is_finished());
    }

    fn close_all(&mut self) {
        for (&conn, record) in &self.app.records {
            if record.closed.is_none() {
                self.app.outbox.close(conn, Close::Now);
            }
        }
    }

    fn is_finished(&self) -> bool {
        self.app.outbox.connection_count() == 0 && self.app.records.values().all(|record| record.closed.is_some())
    }

    /// Turns until `is_done`, alone.
    pub(crate) fn run_until(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) {
        for round in rounds() {
            if is_done(self) {
                return;
            }
            let stats = self.turn(Wait::No);
            if stats.events == 0 && round > 100 {
                self.short_turn();
            }
        }
        panic!("{what} did not happen: {self:#?}");
    }
}

/// A client and a server that turn in alternation.
#[derive(Debug)]
pub(crate) struct Pair {
    pub(crate) client: Party,
    pub(crate) server: Party,
    pub(crate) address: Address,
}

impl Pair {
    pub(crate) fn new(backend: Backend, settings: &TransportSettings, server: Manner) -> Self {
        let client = Party::new(backend, settings, Manner::Keep);
        let mut server = Party::new(backend, settings, server);
        let address = server.listen_anywhere();
        Self { client, server, address }
    }

    /// Connects, and returns the client's and the server's id of the connection.
    pub(crate) fn connect(&mut self) -> (ConnId, ConnId) {
        let conn = self.client.app.connect(&self.address.clone());
        let before = self.server.app.accepted.len();
        self.run_until("connect", |pair| {
            pair.client.record(conn).is_connected && pair.server.app.accepted.len() > before
        });
        (conn, self.server.app.accepted[before])
    }

    pub(crate) fn run_until(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) {
        for round in rounds() {
            if is_done(self) {
                return;
            }
            let client = self.client.turn(Wait::No);
            let server = self.server.turn(Wait::No);
            if client.events + server.events == 0 && round > 100 {
                self.client.short_turn();
            }
        }
        panic!("{what} did not happen: {self}");
    }

    /// `turns` turns, the client's first.
    pub(crate) fn alternate(&mut self, turns: usize) {
        for turn in 0..turns {
            if turn % 2 == 0 {
                self.client.turn(Wait::No);
            } else {
                self.server.turn(Wait::No);
            }
        }
    }

    /// As [`Party::finish`], both together.
    pub(crate) fn finish(&mut self) {
        self.client.close_all();
        self.run_until("the end", |pair| {
            pair.server.close_all();
            pair.client.is_finished() && pair.server.is_finished()
        });
    }

    /// Runs some turns, before a check that something has not happened.
    pub(crate) fn run_a_while(&mut self) {
        for _ in 0..50 {
            self.client.turn(Wait::No);
            self.server.turn(Wait::No);
        }
    }
}

impl fmt::Display for Pair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, party) in [("client", &self.client), ("server", &self.server)] {
            for (conn, record) in &party.app.records {
                writeln!(
                    f,
                    "{name} {conn:?}: connected {} received {} drained {} ended {} closed {:?} paused {} queued {}",
                    record.is_connected || record.accepted_from.is_some(),
                    record.received_bytes,
                    record.drained,
                    record.ended,
                    record.closed,
                    record.is_paused,
                    party.app.outbox.queued_bytes(*conn),
                )?;
            }
        }
        write!(f, "{:#?}\n{:#?}", self.client.transport, self.server.transport)
    }
}

/// The smallest queues and buffers there are, so that each runs full all the time.
pub(crate) fn tiny() -> TransportSettings {
    TransportSettings {
        submission_entries: 8,
        completion_entries: 8,
        receive_buffers: 4,
        receive_buffer_bytes: 64,
        read_buffer_bytes: 64,
        send_high_bytes: 2_000,
        send_low_bytes: 500,
        socket_send_bytes: Some(1),
        socket_receive_bytes: Some(1),
        ..TransportSettings::default()
    }
}

/// Seeded random bytes, in which a loss, repeat or swap shows.
pub(crate) fn pattern(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}
