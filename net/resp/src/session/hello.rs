//! Handshake and authentication: `HELLO`, `AUTH`, `RESET`.

use super::client::{self, NameError};
use super::view::AclLogEntry;
use super::{Call, Outcome, Reply, SYNTAX_ERROR, ServerView, Session, parse_integer};
use crate::{Args, Protocol};

/// `HELLO [protover [AUTH username password] [SETNAME clientname]]`. Nothing changes unless all of it is right.
pub(crate) fn hello(Call { session, args, view, out, .. }: Call<'_, '_>) {
    let greeting = match Greeting::read(args) {
        Ok(greeting) => greeting,
        Err(HelloArgsError::Version) => {
            return out.error("ERR Protocol version is not an integer or out of range");
        }
        Err(HelloArgsError::Unsupported) => return out.error("NOPROTO unsupported protocol version"),
        Err(HelloArgsError::Option { index }) => {
            return out.error_bytes(&[b"ERR Syntax error in HELLO option '", &args[index], b"'"]);
        }
        Err(HelloArgsError::Name(error)) => return error.write("Client names", out),
    };
    if let Some((username, password)) = greeting.credentials
        && let Err(error) = authenticate(session, "HELLO", (username, password), view)
    {
        return out.error(error);
    }
    if !session.is_authenticated {
        return out.error(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> \
             <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
        );
    }
    if let Some(name) = greeting.name {
        session.record.name = name;
    }
    if let Some(protocol) = greeting.protocol {
        session.record.protocol = protocol;
        // RESP2 has no attributes.
        session.record.has_meta &= protocol == Protocol::V3;
        session.record.tracking = session.record.tracking.take().filter(|_| protocol == Protocol::V3);
        out.set_protocol(protocol);
    }
    view.record_client(&session.record);
    write_greeting(session, view, out);
}

/// `AUTH [username] password`.
pub(crate) fn auth(Call { session, args, view, out, .. }: Call<'_, '_>) {
    let (username, password) = match args.len() {
        2 => (DEFAULT_USER, &args[1]),
        3 => (&args[1], &args[2]),
        _ => return out.error(SYNTAX_ERROR),
    };
    if args.len() == 2 && view.password().is_none() {
        return out.error(
            "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
             configuration is correct?",
        );
    }
    match authenticate(session, "AUTH", (username, password), view) {
        Ok(()) => out.ok(),
        Err(error) => out.error(error),
    }
}

/// `RESET`: the state of a connection that has just been accepted. Its subscriptions are ended by the caller.
pub(crate) fn reset(Call { session, view, out, outcome, .. }: Call<'_, '_>) {
    session.is_authenticated = view.password().is_none();
    session.user = None;
    session.select(super::Database::default(), view);
    session.replies = super::Replies::Wanted;
    session.record.name.clear();
    session.record.protocol = Protocol::V2;
    session.record.has_meta = false;
    session.record.reads_here = false;
    session.record.tracking = None;
    session.record.subscriptions = super::Subscriptions::default();
    view.record_client(&session.record);
    out.set_protocol(Protocol::V2);
    out.simple("RESET");
    *outcome = Some(Outcome::Reset);
}

/// Checks user and password, and notes who was refused. If `default` has no password, it takes any.
fn authenticate(
    session: &mut Session,
    command: &'static str,
    (username, password): (&[u8], &[u8]),
    view: &mut dyn ServerView,
) -> Result<(), &'static str> {
    let is_default = username == DEFAULT_USER;
    let is_right = match is_default {
        true => view.password().is_none_or(|known| known.is(password)),
        false => view.authenticate(username, password),
    };
    if is_right {
        session.is_authenticated = true;
        session.user = (!is_default).then(|| String::from_utf8_lossy(username).into_owned());
        Ok(())
    } else if !is_default && view.is_loading_users() {
        Err("LOADING this node has not loaded the users yet; retry")
    } else {
        let now_us = view.now_us();
        view.record_denial(AclLogEntry {
            reason: "auth",
            object: command,
            username: String::from_utf8_lossy(&username[..username.len().min(USERNAME_BYTES_KEPT)]).into_owned(),
            at_us: now_us,
            client: session.line(&command.to_ascii_lowercase(), now_us),
        });
        Err(WRONG_PASSWORD)
    }
}

fn write_greeting(session: &Session, view: &dyn ServerView, out: &mut Reply<'_>) {
    let identity = view.cluster_identity();
    out.map(7 + usize::from(identity.is_some()));
    out.text("server");
    out.text("redis");
    out.text("version");
    out.text(REDIS_VERSION);
    out.text("proto");
    out.integer(session.record.protocol.number());
    out.text("id");
    out.count(session.record.id);
    out.text("mode");
    out.text(view.mode());
    out.text("role");
    out.text(view.role().word());
    out.text("modules");
    out.array(0);
    // Last, because some clients find the other fields by their position.
    if let Some(identity) = identity {
        out.text("quorate_cluster_identity");
        out.text(&identity);
    }
}

/// The parsed arguments of `HELLO`.
struct Greeting<'a> {
    protocol: Option<Protocol>,
    credentials: Option<(&'a [u8], &'a [u8])>,
    name: Option<String>,
}

/// An error in the arguments of `HELLO`.
enum HelloArgsError {
    Version,
    Unsupported,
    Option { index: usize },
    Name(NameError),
}

impl<'a> Greeting<'a> {
    fn read(args: Args<'a>) -> Result<Self, HelloArgsError> {
        let protocol = match args.get(1) {
            None => None,
            Some(version) => match parse_integer(version).ok_or(HelloArgsError::Version)? {
                2 => Some(Protocol::V2),
                3 => Some(Protocol::V3),
                _ => return Err(HelloArgsError::Unsupported),
            },
        };
        let mut greeting = Self { protocol, credentials: None, name: None };
        let mut index = 2;
        while let Some(option) = args.get(index) {
            let broken = HelloArgsError::Option { index };
            if option.eq_ignore_ascii_case(b"AUTH") {
                let (Some(username), Some(password)) = (args.get(index + 1), args.get(index + 2)) else {
                    return Err(broken);
                };
                greeting.credentials = Some((username, password));
                index += 3;
            } else if option.eq_ignore_ascii_case(b"SETNAME") {
                let name = args.get(index + 1).ok_or(broken)?;
                greeting.name = Some(client::checked_name(name).map_err(HelloArgsError::Name)?);
                index += 2;
            } else {
                return Err(broken);
            }
        }
        Ok(greeting)
    }
}

/// The user of a connection that has named none.
pub const DEFAULT_USER: &[u8] = b"default";

/// The Redis version reported to clients. redis-py requires 7.4 for client-side caching.
pub const REDIS_VERSION: &str = "7.4.0";

const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";

/// Bytes of a refused username that are kept.
const USERNAME_BYTES_KEPT: usize = 128;
