//! Per-connection RESP state, and the commands that need no data.
//!
//! [`Session::dispatch`] resolves each request and checks that it may run. It answers `HELLO`, `AUTH`, `CLIENT`,
//! `CONFIG`, `ACL` and `COMMAND` itself, and returns data commands to the caller. It reaches the server only through
//! [`ServerView`], so it can be tested without sockets.
//!
//! ```text
//! parsed request ─▶ found? ─▶ authenticated? ─▶ allowed while subscribed? ─▶ ours? ─▶ answered
//!                    │no        │no                │no                         └no─▶ Forward
//!                    ▼          ▼                  ▼
//!                  error      NOAUTH             error
//! ```
//!
//! # Invariants
//! - I1. Before authentication, only commands with the `no_auth` flag have any effect.
//! - I2. A request gets exactly one reply, unless `CLIENT REPLY` suppresses it.
//!
//! # Bounds
//! Client and library names are at most 512 bytes each.
//!
//! # Source
//! Error messages and the order of checks follow Redis 7.2, and were tested against Redis 7.0.15.

pub(super) mod acl;
pub(super) mod client;
mod client_filter;
pub(super) mod connection;
pub(super) mod hello;
mod password;
pub(super) mod server;
pub(super) mod tracking;
mod view;

use quorate_engine::machine::strings::parse_integer;

pub use acl::{default_password, described, shown_rule, write_user};
pub use hello::{DEFAULT_USER, REDIS_VERSION};
pub use password::Password;
pub use tracking::{Choice, Tracked, Tracking};
pub use view::{
    AclLogEntry, AclLogRecord, ClientKind, ClientRecord, ConfigError, Pause, RoleReport, ServerView, Settings,
    Subscriptions,
};

use super::catalog::{Catalog, Resolved};
use super::database::Database;
use super::error_codes::ErrorCodes;
use super::table::{CommandRow, Flags};
use super::{Args, Encoder, Protocol, ReplyBuffer, Trust};

/// The state of one connection.
#[derive(Debug)]
pub struct Session {
    record: ClientRecord,
    catalog: &'static Catalog,
    is_authenticated: bool,
    /// `None` for `default`. The owner of the session enforces its permissions.
    user: Option<String>,
    /// After `MULTI`: every command but `QUIT` and `RESET` is forwarded, to be queued.
    is_queueing: bool,
    error_codes: ErrorCodes,
    /// `None` unless the connection is standalone.
    database: Option<Database>,
    replies: Replies,
}

/// What the caller must do after dispatching a request.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub enum Outcome {
    /// It has been answered.
    Answered,
    /// `RESET` has been answered. The caller must end the connection's subscriptions.
    Reset,
    /// The connection is closed once what was written has been sent.
    Close,
    /// The caller must execute the command.
    Forward {
        /// The command; its number of arguments is legal.
        row: &'static CommandRow,
        /// Whether the client wants the reply.
        is_reply_wanted: bool,
        /// Whether the keys that it reads must be tracked for invalidation.
        is_tracked: bool,
    },
}

/// A snapshot of the flags that apply to one request (`CLIENT REPLY SKIP`, `CLIENT CACHING`), for dispatching it again.
#[derive(Clone, Copy, Debug)]
pub struct Said {
    replies: Replies,
    choice: Option<Choice>,
}

impl Session {
    /// Saves the flags that apply only to the next request.
    #[must_use]
    pub fn said(&self) -> Said {
        let choice = self.record.tracking.as_ref().and_then(|tracking| match tracking.tracked {
            Tracked::Reads(choice) => Some(choice),
            Tracked::Prefixes(_) => None,
        });
        Said { replies: self.replies, choice }
    }

    /// Restores saved flags, because the request that consumed them was not executed.
    pub fn say_again(&mut self, said: Said) {
        self.replies = said.replies;
        if let (Some(tracking), Some(choice)) = (&mut self.record.tracking, said.choice) {
            tracking.tracked = Tracked::Reads(choice);
        }
    }

    /// Starts a session for a new connection, which accepts the commands of `catalog`.
    pub fn new(record: ClientRecord, view: &dyn ServerView, catalog: &'static Catalog) -> Self {
        Self {
            record,
            catalog,
            is_authenticated: view.password().is_none(),
            user: None,
            is_queueing: false,
            error_codes: ErrorCodes::Quorate,
            database: None,
            replies: Replies::Wanted,
        }
    }

    /// Sets the codes under which the connection reports errors. `RESET` keeps them.
    #[must_use]
    pub fn with_error_codes(self, error_codes: ErrorCodes) -> Self {
        Self { error_codes, ..self }
    }

    #[inline]
    #[must_use]
    pub fn error_codes(&self) -> ErrorCodes {
        self.error_codes
    }

    /// Makes it the session of a standalone connection, which has databases and Redis's error codes.
    #[must_use]
    pub fn standalone(self) -> Self {
        Self { database: Some(Database::default()), error_codes: ErrorCodes::Redis, ..self }
    }

    /// Returns the selected database, if the connection is standalone.
    #[inline]
    #[must_use]
    pub fn database(&self) -> Option<Database> {
        self.database
    }

    /// Formats its line of `CLIENT INFO`, during `command`.
    #[must_use]
    pub fn line(&self, command: &str, now_us: u64) -> String {
        let database = self.database.map_or(0, Database::number);
        self.record.line(self.user(), (self.record.flags(false), database, Some(command)), now_us).to_string()
    }

    /// Answers one request into `out`, or returns it for the caller to execute. An empty request is ignored.
    ///
    /// Cost: one table lookup and no allocation for a forwarded command.
    pub fn dispatch(&mut self, args: Args<'_>, view: &mut dyn ServerView, out: &mut dyn ReplyBuffer) -> Outcome {
        if args.is_empty() {
            return Outcome::Answered;
        }
        self.dispatch_resolved(self.catalog.resolve_request(args), args, view, out)
    }

    /// Like [`Session::dispatch`], for a request that has been looked up in its catalog.
    pub fn dispatch_resolved(
        &mut self,
        resolved: Resolved,
        args: Args<'_>,
        view: &mut dyn ServerView,
        out: &mut dyn ReplyBuffer,
    ) -> Outcome {
        let is_reply_wanted = self.take_reply_wanted() || turns_replies_on(resolved, args);
        let mut muted = Muted;
        let buffer: &mut dyn ReplyBuffer = if is_reply_wanted { out } else { &mut muted };
        let mut reply = Encoder::new(buffer, self.record.protocol).with_error_codes(self.error_codes);
        let row = match resolved {
            Ok(row) => row,
            Err(unresolved) => {
                unresolved.write(args, &mut reply);
                return if unresolved.closes() { Outcome::Close } else { Outcome::Answered };
            }
        };
        if !self.is_authenticated && !row.flags.contains(Flags::NO_AUTH) {
            reply.error("NOAUTH Authentication required.");
            return Outcome::Answered;
        }
        if self.is_confined_to_subscriptions() && !is_allowed_while_subscribed(row) {
            reply.error_args(format_args!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                row.name
            ));
            return Outcome::Answered;
        }
        let is_tracked = self.record.tracking.as_ref().is_some_and(Tracking::keeps_reads);
        let forward = Outcome::Forward { row, is_reply_wanted, is_tracked };
        if self.is_queueing && !matches!(row.name, "quit" | "reset") {
            return forward;
        }
        let outcome = row.answer.and_then(|answer| {
            let mut outcome = Some(Outcome::Answered);
            answer(Call { session: self, row, args, view, out: &mut reply, outcome: &mut outcome });
            outcome
        });
        if let Some(tracking) = self.record.tracking.as_mut().filter(|_| row.name != "client|caching") {
            tracking.forget_caching();
        }
        outcome.unwrap_or(forward)
    }

    /// Whether a command that the session does not answer is forwarded as it is, untracked and with its reply wanted. Then it
    /// needs no dispatch.
    #[inline]
    pub fn is_plain(&self) -> bool {
        self.is_authenticated
            && self.replies == Replies::Wanted
            && self.database.is_none()
            && self.record.tracking.is_none()
            && !self.is_confined_to_subscriptions()
    }

    pub fn catalog(&self) -> &'static Catalog {
        self.catalog
    }

    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Consumes the one-request flags for a request that is refused without dispatch. Returns whether to reply.
    pub fn skip_request(&mut self) -> bool {
        self.record.tracking.iter_mut().for_each(Tracking::forget_caching);
        self.take_reply_wanted()
    }

    pub fn set_queueing(&mut self, is_queueing: bool) {
        self.is_queueing = is_queueing;
    }

    /// Returns the connection's metadata.
    #[must_use]
    pub fn record(&self) -> &ClientRecord {
        &self.record
    }

    /// The version of the protocol for the next reply.
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        self.record.protocol
    }

    /// Returns the authentication state, which selects the parser's limits.
    #[must_use]
    pub fn trust(&self) -> Trust {
        if self.is_authenticated { Trust::Authenticated } else { Trust::Unauthenticated }
    }

    /// Notes how many subscriptions the connection now has.
    pub fn record_subscriptions(&mut self, subscriptions: Subscriptions) {
        self.record.subscriptions = subscriptions;
    }

    /// Notes when the connection last sent something, in microseconds since the Unix epoch.
    pub fn record_activity(&mut self, now_us: u64) {
        self.record.active_at_us = now_us;
    }

    /// Whether RESP2 confines the connection to the commands of subscribers, since it could not tell messages from replies.
    #[must_use]
    pub fn is_confined_to_subscriptions(&self) -> bool {
        self.record.protocol == Protocol::V2 && self.record.subscriptions.any()
    }

    /// Changes the database of a standalone connection.
    fn select(&mut self, database: Database, view: &mut dyn ServerView) {
        if self.database.is_some_and(|current| current != database) {
            self.database = Some(database);
            view.record_database(self.record.id, database.number());
        }
    }

    /// Whether the reply to the request at hand is wanted; a skip is used up.
    fn take_reply_wanted(&mut self) -> bool {
        match self.replies {
            Replies::Wanted => true,
            Replies::Off => false,
            Replies::SkipNext => {
                self.replies = Replies::Wanted;
                false
            }
        }
    }
}

/// Whether this is `CLIENT REPLY ON`, which is answered even while replies are off.
fn turns_replies_on(resolved: Resolved, args: Args<'_>) -> bool {
    matches!(resolved, Ok(row) if row.name == "client|reply") && args[2].eq_ignore_ascii_case(b"on")
}

fn is_allowed_while_subscribed(row: &CommandRow) -> bool {
    matches!(
        row.name,
        "subscribe"
            | "unsubscribe"
            | "psubscribe"
            | "punsubscribe"
            | "ssubscribe"
            | "sunsubscribe"
            | "ping"
            | "quit"
            | "reset"
    )
}

/// Answers a command that needs no data.
pub type Answer = fn(Call<'_, '_>);

/// A request that the session answers.
#[expect(missing_debug_implementations, reason = "not a public API")]
pub struct Call<'a, 'b> {
    pub(crate) session: &'a mut Session,
    pub(crate) row: &'static CommandRow,
    pub(crate) args: Args<'a>,
    pub(crate) out: &'a mut Reply<'b>,
    view: &'a mut dyn ServerView,
    /// [`Outcome::Answered`] unless it is changed. `None` forwards the request after all.
    outcome: &'a mut Option<Outcome>,
}

/// Where answers are written here.
type Reply<'a> = Encoder<'a, dyn ReplyBuffer + 'a>;

/// Which replies the client wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replies {
    Wanted,
    SkipNext,
    Off,
}

/// A buffer that discards suppressed replies.
struct Muted;

impl ReplyBuffer for Muted {
    fn extend_from_slice(&mut self, _bytes: &[u8]) {}
}

const SYNTAX_ERROR: &str = "ERR syntax error";
