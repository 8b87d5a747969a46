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

mod acl;
mod client;
mod hello;
mod password;
mod server;
mod tracking;
mod view;

pub(crate) use acl::{described, shown_rule, write_user};
pub(crate) use hello::{DEFAULT_USER, REDIS_VERSION};
pub use password::Password;
pub use tracking::{Choice, Tracked, Tracking};
pub use view::{
    AclLogEntry, AclLogRecord, ClientKind, ClientRecord, ConfigError, Pause, RoleReport, ServerView, Settings,
    Subscriptions,
};

use super::catalog::{BASE, Catalog};
use super::table::{CommandId, CommandSpec, Flags};
use super::{Args, Encoder, Protocol, ReplyBuffer, Trust, docs, table};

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
        spec: &'static CommandSpec,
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

    /// Starts a session for a connection that has just been accepted.
    #[must_use]
    pub fn new(record: ClientRecord, view: &dyn ServerView) -> Self {
        Self::with_catalog(record, view, &BASE)
    }

    /// Starts a session that also accepts the commands registered in `catalog`, and forwards them.
    pub(crate) fn with_catalog(record: ClientRecord, view: &dyn ServerView, catalog: &'static Catalog) -> Self {
        Self {
            record,
            catalog,
            is_authenticated: view.password().is_none(),
            user: None,
            is_queueing: false,
            replies: Replies::Wanted,
        }
    }

    /// Logs in as `default` without a password.
    pub(crate) fn waive_login(&mut self) {
        self.is_authenticated = true;
    }

    /// Answers one request into `out`, or returns it for the caller to execute. An empty request is ignored.
    ///
    /// Cost: one table lookup and no allocation for a forwarded command.
    pub fn dispatch(&mut self, args: Args<'_>, view: &mut dyn ServerView, out: &mut dyn ReplyBuffer) -> Outcome {
        if args.is_empty() {
            return Outcome::Answered;
        }
        let resolved = self.catalog.resolve(args);
        let is_reply_wanted = self.take_reply_wanted() || turns_replies_on(&resolved, args);
        let mut muted = Muted;
        let buffer: &mut dyn ReplyBuffer = if is_reply_wanted { out } else { &mut muted };
        let mut reply = Encoder::new(buffer, self.record.protocol);
        let spec = match resolved {
            Ok(spec) => spec,
            Err(reject) => {
                reject.write(args, &mut reply);
                return if reject.closes() { Outcome::Close } else { Outcome::Answered };
            }
        };
        self.record.last_command = Some(spec.id).filter(|id| *id != CommandId::UNLISTED);
        if !self.is_authenticated && !spec.flags.contains(Flags::NO_AUTH) {
            reply.error("NOAUTH Authentication required.");
            return Outcome::Answered;
        }
        if self.is_confined_to_subscriptions() && !is_allowed_while_subscribed(spec.id) {
            reply.error_args(format_args!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                spec.name
            ));
            return Outcome::Answered;
        }
        let is_tracked = self.record.tracking.as_ref().is_some_and(Tracking::keeps_reads);
        if self.is_queueing && !matches!(spec.id, CommandId::Quit | CommandId::Reset) {
            self.record.last_command = None;
            return Outcome::Forward { spec, is_reply_wanted, is_tracked };
        }
        let outcome = self.answer(spec, Request { args, view }, &mut reply);
        if let Some(tracking) = self.record.tracking.as_mut().filter(|_| spec.id != CommandId::ClientCaching) {
            tracking.forget_caching();
        }
        outcome.unwrap_or(Outcome::Forward { spec, is_reply_wanted, is_tracked })
    }

    pub(crate) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Consumes the one-request flags for a request that is refused without dispatch. Returns whether to reply.
    pub(crate) fn skip_request(&mut self) -> bool {
        self.record.tracking.iter_mut().for_each(Tracking::forget_caching);
        self.take_reply_wanted()
    }

    pub(crate) fn set_queueing(&mut self, is_queueing: bool) {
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

    /// Answers a command that needs no data, or returns `None`.
    fn answer(&mut self, spec: &'static CommandSpec, request: Request<'_>, out: &mut Reply<'_>) -> Option<Outcome> {
        let Request { args, view } = request;
        match spec.id {
            CommandId::Hello => hello::hello(self, args, view, out),
            CommandId::Auth => hello::auth(self, args, view, out),
            CommandId::Reset => {
                hello::reset(self, view, out);
                return Some(Outcome::Reset);
            }
            CommandId::Quit => {
                out.ok();
                return Some(Outcome::Close);
            }
            CommandId::Ping => self.ping(args, out),
            CommandId::Echo => out.bulk(&args[1]),
            CommandId::Select => select(args, out),
            CommandId::Readonly | CommandId::Readwrite => {
                self.record.reads_here = spec.id == CommandId::Readonly;
                view.record_client(&self.record);
                out.ok();
            }
            CommandId::Time => server::time(view, out),
            CommandId::Role => server::role(view, out),
            CommandId::ConfigGet => server::config_get(args, view, out),
            CommandId::ConfigSet => server::config_set(args, view, out),
            CommandId::ClientReply => self.change_replies(args, out),
            CommandId::ConfigResetstat => {
                view.reset_statistics();
                out.ok();
            }
            CommandId::Command => self.catalog.write_all(out),
            CommandId::CommandCount => self.catalog.write_count(out),
            CommandId::CommandDocs => self.catalog.write_docs(args, out),
            CommandId::CommandGetkeys => self.catalog.write_keys(args, out),
            CommandId::CommandInfo => self.catalog.write_info(args, out),
            CommandId::CommandList => self.catalog.write_list(args, out),
            _ => return self.answer_family(spec, Request { args, view }, out),
        }
        Some(Outcome::Answered)
    }

    /// Answers the subcommands of the larger families.
    fn answer_family(
        &mut self,
        spec: &'static CommandSpec,
        request: Request<'_>,
        out: &mut Reply<'_>,
    ) -> Option<Outcome> {
        // Most commands have no subcommands and short names, for which this is faster than a search for a `char`.
        let container = &spec.name[..spec.name.bytes().position(|byte| byte == b'|')?];
        if spec.verb() == "help" {
            docs::write_help(self.catalog.find_full(container.as_bytes())?, out);
            return Some(Outcome::Answered);
        }
        match container {
            "client" => client::answer(self, spec.id, request, out),
            "acl" => acl::answer(self, spec.id, request, out).then_some(Outcome::Answered),
            _ => None,
        }
    }

    fn ping(&self, args: Args<'_>, out: &mut Reply<'_>) {
        if args.len() > 2 {
            return out.error("ERR wrong number of arguments for 'ping' command");
        }
        let message = args.get(1);
        if self.is_confined_to_subscriptions() {
            out.array(2);
            out.text("pong");
            out.bulk(message.unwrap_or_default());
        } else {
            match message {
                Some(message) => out.bulk(message),
                None => out.simple("PONG"),
            }
        }
    }

    /// `CLIENT REPLY ON|OFF|SKIP`: only `ON` is answered.
    fn change_replies(&mut self, args: Args<'_>, out: &mut Reply<'_>) {
        match args[2].to_ascii_lowercase().as_slice() {
            b"on" => {
                self.replies = Replies::Wanted;
                out.ok();
            }
            b"off" => self.replies = Replies::Off,
            b"skip" if self.replies == Replies::Wanted => self.replies = Replies::SkipNext,
            b"skip" => {}
            _ => out.error(SYNTAX_ERROR),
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
fn turns_replies_on(resolved: &Result<&'static CommandSpec, table::Reject>, args: Args<'_>) -> bool {
    matches!(resolved, Ok(spec) if spec.id == CommandId::ClientReply) && args[2].eq_ignore_ascii_case(b"on")
}

/// `SELECT index`: there is one database.
fn select(args: Args<'_>, out: &mut Reply<'_>) {
    match parse_integer(&args[1]) {
        None => out.error("ERR value is not an integer or out of range"),
        Some(0) => out.ok(),
        Some(_) => out.error("ERR DB index is out of range"),
    }
}

fn is_allowed_while_subscribed(id: CommandId) -> bool {
    matches!(
        id,
        CommandId::Subscribe
            | CommandId::Unsubscribe
            | CommandId::Psubscribe
            | CommandId::Punsubscribe
            | CommandId::Ssubscribe
            | CommandId::Sunsubscribe
            | CommandId::Ping
            | CommandId::Quit
            | CommandId::Reset
    )
}

/// Reads a decimal integer in its one canonical spelling.
fn parse_integer(text: &[u8]) -> Option<i64> {
    let (digits, is_negative) = match text {
        [b'-', digits @ ..] => (digits, true),
        digits => (digits, false),
    };
    let is_canonical = match digits {
        [] => false,
        [b'0'] => !is_negative,
        [first, rest @ ..] => matches!(first, b'1'..=b'9') && rest.iter().all(u8::is_ascii_digit),
    };
    if is_canonical { std::str::from_utf8(text).ok()?.parse().ok() } else { None }
}

/// The arguments and server view passed to a command handler.
struct Request<'a> {
    args: Args<'a>,
    view: &'a mut dyn ServerView,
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
