//! The interface between a session and its server.

use std::fmt;

use thiserror::Error;

use super::{Password, Tracked, Tracking};
use crate::Protocol;

/// The server state that a session reads and changes. Methods must not block.
pub trait ServerView {
    /// Microseconds since the Unix epoch.
    fn now_us(&self) -> u64;

    /// The same by the host's own clock, which `TIME` reports.
    fn host_time_us(&self) -> u64 {
        self.now_us()
    }

    /// The mode that this listener reports: `cluster` on a per-CPU port, otherwise `standalone`.
    fn mode(&self) -> &'static str;

    /// The role of this node and what replicates from it.
    fn role(&self) -> RoleReport;

    /// The identity of the node's cluster, if it knows one. `HELLO` tells it to every user.
    fn cluster_identity(&self) -> Option<String> {
        None
    }

    /// The password of the default user. `None`: anyone may do anything.
    fn password(&self) -> Option<Password>;

    /// Whether there can be users besides `default`. `ACL` commands about them are then forwarded.
    fn has_users(&self) -> bool {
        false
    }

    /// Whether a user other than `default` can log in with this password.
    fn authenticate(&self, _user: &[u8], _password: &[u8]) -> bool {
        false
    }

    /// Whether the node has yet to learn its users, after a start.
    fn is_loading_users(&self) -> bool {
        false
    }

    /// Returns the user of a connection, unless that is `default`.
    fn user_of(&self, _client: u64) -> Option<String> {
        None
    }

    /// Returns the database that a connection has selected.
    fn database_of(&self, _client: u64) -> u8 {
        0
    }

    /// Notes that a connection has selected another database.
    fn record_database(&mut self, _client: u64, _database: u8) {}

    /// Returns the name of a connection's last command.
    fn command_of(&self, _client: u64) -> Option<&'static str> {
        None
    }

    /// Whether a connection waits in a blocking pop or stream read.
    fn is_blocked(&self, _client: u64) -> bool {
        false
    }

    /// Calls `visit` for every connection of the node.
    fn visit_clients(&self, visit: &mut dyn FnMut(&ClientRecord));

    /// Notes that the name, the library or the protocol of a connection has changed.
    fn record_client(&mut self, record: &ClientRecord);

    /// Closes the connections that match `is_meant`, except `asking`. Returns how many were closed.
    fn close_clients(&mut self, asking: u64, is_meant: &dyn Fn(&ClientRecord) -> bool) -> usize;

    /// Holds commands back until a time; a pause that is longer or stricter stays.
    fn pause(&mut self, pause: Pause);

    /// Ends a pause.
    fn unpause(&mut self);

    /// Calls `visit` with the name and value of every setting, by the names Redis clients ask for.
    fn visit_settings(&self, visit: &mut dyn FnMut(&str, &str));

    /// Changes settings, all of them or none.
    ///
    /// # Errors
    /// [`ConfigError`], with the first setting that cannot be changed.
    fn change_settings(&mut self, settings: Settings<'_>) -> Result<(), ConfigError>;

    /// Resets the statistics of `INFO`.
    fn reset_statistics(&mut self);

    /// Records a denial in the ACL log.
    fn record_denial(&mut self, entry: AclLogEntry);

    /// Returns up to `count` denials, newest first.
    fn denials(&self, count: usize) -> Vec<AclLogRecord>;

    /// Clears the ACL log.
    fn forget_denials(&mut self);
}

/// Names and values to be set, in the order given.
pub type Settings<'a> = &'a [(&'a str, &'a [u8])];

/// The metadata of one connection, as shown by `CLIENT LIST`.
#[derive(Clone, Debug)]
pub struct ClientRecord {
    /// The client id, which this node never reuses.
    pub id: u64,
    /// The remote address: `address:port` or a path.
    pub address: String,
    /// The local address.
    pub local_address: String,
    /// Its file descriptor.
    pub descriptor: i64,
    /// The name set by the client; initially empty.
    pub name: String,
    /// The client library, if reported.
    pub library_name: String,
    /// The version of that library.
    pub library_version: String,
    /// The protocol version.
    pub protocol: Protocol,
    /// Whether replies include their log position: `CLIENT META`, in RESP3 only.
    pub has_meta: bool,
    /// Whether it reads from the node that it is connected to: `READONLY`.
    pub reads_here: bool,
    /// The `CLIENT TRACKING` settings, if tracking is on.
    pub tracking: Option<Tracking>,
    /// How many subscriptions it has.
    pub subscriptions: Subscriptions,
    /// When it connected, in microseconds since the Unix epoch.
    pub connected_at_us: u64,
    /// When it last sent something, in microseconds since the Unix epoch.
    pub active_at_us: u64,
}

impl ClientRecord {
    /// Starts a record with what is known when a connection has been accepted.
    #[must_use]
    pub fn new(id: u64, address: String, local_address: String, now_us: u64) -> Self {
        Self {
            id,
            address,
            local_address,
            descriptor: -1,
            name: String::new(),
            library_name: String::new(),
            library_version: String::new(),
            protocol: Protocol::V2,
            has_meta: false,
            reads_here: false,
            tracking: None,
            subscriptions: Subscriptions::default(),
            connected_at_us: now_us,
            active_at_us: now_us,
        }
    }

    /// What kind of client it is, for the filters of `CLIENT LIST` and `CLIENT KILL`.
    #[must_use]
    pub fn kind(&self) -> ClientKind {
        if self.subscriptions.any() { ClientKind::Pubsub } else { ClientKind::Normal }
    }

    /// Formats the `CLIENT LIST` line as of `now_us`, without a newline.
    pub(super) fn line<'a>(
        &'a self,
        user: Option<&'a str>,
        (flags, database, command): (String, u8, Option<&'a str>),
        now_us: u64,
    ) -> impl fmt::Display + 'a {
        let command = command.unwrap_or("NULL");
        Line { record: self, user: user.unwrap_or("default"), flags, database, command, now_us }
    }

    /// Returns the letters of `flags=`.
    pub(super) fn flags(&self, is_blocked: bool) -> String {
        let is_broadcast = self.tracking.as_ref().is_some_and(|known| matches!(known.tracked, Tracked::Prefixes(_)));
        let flags = [
            ('P', self.subscriptions.any()),
            ('b', is_blocked),
            ('t', self.tracking.is_some()),
            ('B', is_broadcast),
            ('r', self.reads_here),
        ];
        let flags: String = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).collect();
        if flags.is_empty() { "N".to_owned() } else { flags }
    }
}

/// How many subscriptions of each sort a connection has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Subscriptions {
    /// By name.
    pub channels: u32,
    /// By pattern.
    pub patterns: u32,
    /// To channels that belong to a slot.
    pub shard_channels: u32,
}

impl Subscriptions {
    /// Whether there is any.
    #[must_use]
    pub fn any(self) -> bool {
        self != Self::default()
    }
}

/// A client type, as in `CLIENT LIST TYPE`. Nodes do not replicate over RESP, so no connection is a master or a
/// replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientKind {
    /// A client without subscriptions.
    Normal,
    /// It has subscriptions.
    Pubsub,
    /// Accepted as a filter, but matches no connection.
    Master,
    /// Accepted as a filter, but matches no connection.
    Replica,
}

impl ClientKind {
    /// Parses a type name, ignoring case.
    #[must_use]
    pub fn named(word: &[u8]) -> Option<Self> {
        match word.to_ascii_lowercase().as_slice() {
            b"normal" => Some(Self::Normal),
            b"pubsub" => Some(Self::Pubsub),
            b"master" | b"primary" => Some(Self::Master),
            b"replica" | b"slave" => Some(Self::Replica),
            _ => None,
        }
    }
}

struct Line<'a> {
    record: &'a ClientRecord,
    user: &'a str,
    flags: String,
    database: u8,
    command: &'a str,
    now_us: u64,
}

impl fmt::Display for Line<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let record = self.record;
        let seconds_since = |then_us: u64| self.now_us.saturating_sub(then_us) / 1_000_000;
        write!(f, "id={} addr={} laddr={} ", record.id, record.address, record.local_address)?;
        write!(f, "fd={} name={} ", record.descriptor, record.name)?;
        write!(f, "age={} idle={} ", seconds_since(record.connected_at_us), seconds_since(record.active_at_us))?;
        let (subscriptions, flags) = (record.subscriptions, &self.flags);
        write!(f, "flags={flags} db={} sub={} ", self.database, subscriptions.channels)?;
        write!(f, "psub={} ssub={} multi=-1 ", subscriptions.patterns, subscriptions.shard_channels)?;
        f.write_str("qbuf=0 qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem=0 events=r ")?;
        write!(f, "cmd={} user={} redir=-1 ", self.command, self.user)?;
        write!(f, "resp={} lib-name={} ", record.protocol.number(), record.library_name)?;
        write!(f, "lib-ver={}", record.library_version)?;
        if record.has_meta { f.write_str(" meta=on") } else { Ok(()) }
    }
}

/// The deadline and scope of a `CLIENT PAUSE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    /// Until when, in microseconds since the Unix epoch, exclusive.
    pub until_us: u64,
    /// Whether reads go on.
    pub is_writes_only: bool,
}

/// The reply to `ROLE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoleReport {
    /// This node leads groups: the largest commit index, and (address, port, index) of each follower.
    Leader {
        /// The position clients compare; the largest commit index of a group led here.
        offset: u64,
        /// The address, port and log index of each follower.
        followers: Vec<(String, u16, u64)>,
    },
    /// This node leads nothing: address and port of one that does, whether it is reached, and the index applied here.
    Follower {
        /// A leader's address.
        leader: String,
        /// Its port.
        port: u16,
        /// Whether it is connected.
        is_connected: bool,
        /// The largest applied index.
        offset: u64,
    },
}

impl RoleReport {
    /// The word that `HELLO` and `ROLE` use.
    #[must_use]
    pub fn word(&self) -> &'static str {
        match self {
            Self::Leader { .. } => "master",
            Self::Follower { .. } => "slave",
        }
    }
}

/// Why settings were not changed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigError {
    /// There is no such setting.
    #[error("ERR Unknown option or number of arguments for CONFIG SET - '{name}'")]
    Unknown {
        /// As it was given.
        name: String,
    },
    /// It cannot be changed while the node runs.
    #[error("ERR CONFIG SET failed (possibly related to argument '{name}') - can't set immutable config")]
    Immutable {
        /// As it was given.
        name: String,
    },
    /// It is given twice.
    #[error("ERR CONFIG SET failed (possibly related to argument '{name}') - duplicate parameter")]
    Duplicate {
        /// As it was given.
        name: String,
    },
    /// The value is invalid.
    #[error("ERR CONFIG SET failed (possibly related to argument '{name}') - {expected}")]
    Value {
        /// As it was given.
        name: String,
        /// A description of the valid values.
        expected: String,
    },
}

/// One refusal: an entry of `ACL LOG`.
#[derive(Clone, Debug)]
pub struct AclLogEntry {
    /// What was refused: `auth`, `command`, `key` or `channel`.
    pub reason: &'static str,
    /// The command that was used.
    pub object: &'static str,
    /// The user that was named.
    pub username: String,
    /// When, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The connection's `CLIENT LIST` line at that time.
    pub client: String,
}

/// Repeated denials of one thing to one user.
#[derive(Clone, Debug)]
pub struct AclLogRecord {
    pub latest: AclLogEntry,
    /// The command, key or channel that was denied.
    pub object: Vec<u8>,
    /// `toplevel` or `multi`.
    pub context: &'static str,
    pub id: u64,
    pub count: u64,
    pub created_us: u64,
}

impl AclLogRecord {
    pub fn new(latest: AclLogEntry) -> Self {
        Self { object: latest.object.into(), context: "toplevel", id: 0, count: 1, created_us: latest.at_us, latest }
    }
}
