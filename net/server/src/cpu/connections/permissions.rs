//! Enforces the permissions of named users on the connections of one CPU. Connections of `default` pay one branch per request.
//!
//! A request is checked when it is dispatched. A connection is closed when its user is deleted or disabled, when it loses a right
//! that a request in flight has used, and when it loses any right while it has a subscription, tracking, or an open transaction.

use std::cell::RefCell;
use std::sync::Arc;

use quorate_client::wire::{Body, Frame, Hello, RejectCode, Request, Role, split_login};
use quorate_engine::router::leaders;
use quorate_engine::serving::{Code, Failed, Response};
use quorate_resp::Args;
use quorate_resp::database::{Prefixer, Refused};
use quorate_resp::plan::{Parts, Plan};
use quorate_resp::session::{AclLogEntry, AclLogRecord, DEFAULT_USER};
use quorate_resp::table::needs::{Check, Denial, Need, Right};
use quorate_resp::table::{CommandRow, KeyFlags, Property};

use super::Connections;
use super::resp::Resp;
use crate::access::User;
use crate::access::in_use::RightsInUse;
use crate::access::needs;
use crate::context::cluster_time;
use crate::context::greeting::{self, Rejection};
use crate::cpu::commands::CATALOG;
use crate::cpu::env::Env;
use crate::cpu::frames;
use crate::cpu::subscriptions::streams::is_change_stream;
use crate::io::transport::{Close, ConnId};

/// Whether a connection without a database may make a request. [`deny_request`] reports a denial. It may overwrite `parts`.
#[inline]
pub(crate) fn permits(
    env: &Env,
    conns: &mut Connections,
    conn: ConnId,
    (row, args): (&'static CommandRow, Args<'_>),
    parts: &mut Parts,
) -> bool {
    // A clone would write to a reference count that all CPUs share.
    let Some(user) = conns.table.client(conn).user.take() else { return true };
    let rights = &mut conns.table.admitted(conn).rights;
    let is_permitted = check_request(env, (&*user, rights), (row, args), (Ok(args), parts)).is_ok();
    conns.table.client(conn).user = Some(user);
    is_permitted
}

/// Refuses a RESP request that `user` may not make. Returns whether it did.
#[inline(never)]
pub(crate) fn deny_request(
    env: &Env,
    conns: &mut Connections,
    (conn, user): (ConnId, &User),
    (row, args): (&'static CommandRow, Args<'_>),
    (stored, parts): (Result<Args<'_>, Refused>, &mut Parts),
) -> bool {
    let rights = &mut conns.table.admitted(conn).rights;
    let checked = check_request(env, (user, rights), (row, args), (stored, parts));
    // A user who revokes its own rights gets the reply. `ACL` starts only once all earlier requests are answered.
    if row.has(Property::ChangesRights) {
        rights.clear();
    }
    let Err(Denial { reason, object, text }) = checked else { return false };
    let resp = conns.table.client(conn);
    let context = if resp.transaction.is_open() { "multi" } else { "toplevel" };
    resp.transaction.record_denial(row, resp.input.is_pipelined());
    conns.ended_watches.release(resp.transaction.take_ended_watches());
    // A write must not run without the id that its client has sent for it.
    resp.write_options.set_request(row.has(Property::SetsRequestId).then(Vec::new));
    let session = &mut resp.session;
    let client = session.line(row.name, cluster_time::now_ns() / 1000);
    if session.skip_request() {
        conns.reply_now(conn, |out| out.error_args(format_args!("NOPERM {text}")));
    }
    let record = log_record((reason, row.name), user.name().as_bytes(), client);
    env.shared.denials.lock().record(AclLogRecord { object, context, ..record });
    true
}

/// `stored` is the request with stored names. On a standalone connection, key patterns apply to the names that the client uses.
pub(crate) fn check_request(
    env: &Env,
    (user, rights): (&User, &mut RightsInUse),
    (row, args): (&'static CommandRow, Args<'_>),
    (stored, parts): (Result<Args<'_>, Refused>, &mut Parts),
) -> Result<(), Denial> {
    let rights = RefCell::new(rights);
    let check = |need: Need<'_>| rights.borrow_mut().check(user, need);
    if row.check_needs(args, &check)? || rights.borrow_mut().try_use(user, ALL_KEYS) {
        return Ok(());
    }
    let context = env.plan_context(parts);
    let mut prefixer = Prefixer::default();
    let stored = match (stored, parts.database) {
        // A denial comes before the length of a key.
        (Err(Refused::KeyTooLong { .. }), Some(database)) => {
            prefixer.apply((database, usize::MAX), &CATALOG, (row, args)).ok()
        }
        _ => stored.ok(),
    };
    match stored.and_then(|stored| row.plan(stored, &context, parts).ok()) {
        Some(Plan::Elsewhere) => Ok(()),
        Some(_) => needs::of_parts(parts, &check),
        // It fails the same way when it is dispatched, but a denial comes first, and is all that `ACL DRYRUN` reports.
        None => check_named_keys(row, args, &check),
    }
}

/// Checks the keys that the table finds in a request, and in the write behind its `DO`.
fn check_named_keys(row: &'static CommandRow, args: Args<'_>, check: Check<'_>) -> Result<(), Denial> {
    let nests = row.has(Property::Nests);
    let starts = (3..args.len()).filter(|at| nests && args[at - 1].eq_ignore_ascii_case(b"DO"));
    let nested = starts.map(|at| args.skip(at)).find_map(|write| Some((CATALOG.resolve(write).ok()?, write)));
    for (row, args) in std::iter::once((row, args)).chain(nested) {
        let keys = row.key_searches().flat_map(|search| search.indexes(args).map(move |at| (at, search.flags())));
        // A trailing `ACK` and its level are no keys.
        let last = row.keys(args).map(|(at, _)| at).max();
        for (at, flags) in keys.filter(|(at, _)| Some(*at) <= last && !is_change_stream(&args[*at])) {
            let right = match (flags.contains(KeyFlags::RO), flags.contains(KeyFlags::ACCESS)) {
                (true, _) => Right::Read,
                (false, true) => Right::Both,
                (false, false) => Right::Write,
            };
            check(Need::Key(&args[at], right))?;
        }
    }
    Ok(())
}

/// Refuses a request of a native client that its user may not make. Returns whether it did.
#[inline(never)]
pub(crate) fn deny_frame(env: &Env, conns: &mut Connections, (conn, user): (ConnId, &User), frame: &Frame<'_>) -> bool {
    let admitted = conns.table.admitted(conn);
    let rights = RefCell::new(&mut admitted.rights);
    let check = |need: Need<'_>| rights.borrow_mut().check(user, need);
    let (number, checked) = match &frame.body {
        Body::Request(Request { head, command, .. }) if leaders::known_version(command).is_none() => {
            (head.number, needs::of_command(command, &check).map_err(|denial| (needs::label(command), denial)))
        }
        // Every client may ask where the leaders are.
        Body::Request(request) => (request.head.number, Ok(())),
        Body::Status(status) => (status.number, check(Need::Command(STATUS)).map_err(|denial| (STATUS, denial))),
        _ => return false,
    };
    let Err((name, Denial { reason, object, text })) = checked else {
        admitted.native_count += usize::from(matches!(frame.body, Body::Request(_)));
        return false;
    };
    // The protocol has no code for this. Clients do not retry the one that is used.
    let response = Response::Failed(Failed::refused(Code::NotBuilt, format!("NOPERM {text}")));
    conns.send_frame(conn, |out| frames::encode_response(out, number, &response));
    let record = log_record((reason, name), user.name().as_bytes(), NATIVE_CLIENT.to_owned());
    env.shared.denials.lock().record(AclLogRecord { object, ..record });
    true
}

/// Returns the user of a native connection; `None` for `default` and for nodes.
pub(crate) fn log_in(env: &Env, hello: &Hello<'_>) -> Result<Option<Arc<User>>, Rejection> {
    let login = split_login(hello.password).filter(|_| hello.role == Role::Client);
    let (name, password) = login.unwrap_or((DEFAULT_USER, hello.password));
    if name == DEFAULT_USER {
        return greeting::authenticate(&Hello { password, ..*hello }, env.shared.password()).map_or(Ok(None), Err);
    }
    match env.own.and_then(|_| env.users.authenticate(name, password)) {
        Some(user) => Ok(Some(Arc::clone(user))),
        None if env.own.is_none() => {
            Err((RejectCode::NotRegistered, [0; 2], "this node has not loaded the users yet; retry".to_owned()))
        }
        None => {
            env.shared.denials.lock().record(log_record(("auth", "HELLO"), name, NATIVE_CLIENT.to_owned()));
            Err((RejectCode::WrongPassword, [0; 2], "wrong user or password, or the user is disabled".to_owned()))
        }
    }
}

/// Applies changes of users to the open connections.
#[cold]
pub(crate) fn rebind_all(env: &Env, conns: &mut Connections) {
    let named = conns.table.iter_mut().filter_map(|(conn, state)| Some((conn, state.user_mut().clone()?)));
    for (conn, before) in named.collect::<Vec<_>>() {
        match env.users.get(before.name().as_bytes()).filter(|user| user.rules().is_enabled) {
            Some(user) => rebind(conns, conn, Some(Arc::clone(user))),
            None => {
                let resp = conns.table.resp_mut(conn).filter(|resp| resp.is_changing_users() && !holds_grant(resp));
                if !resp.is_some_and(Resp::defer_close) {
                    conns.outbox.close(conn, Close::Now);
                }
            }
        }
    }
}

/// Follows a RESP session that may have logged in as another user.
#[cold]
pub(crate) fn follow_login(env: &Env, conns: &mut Connections, conn: ConnId) {
    let id = env.client_id(conn);
    let session = &conns.table.client(conn).session;
    // It was authenticated against this snapshot, and its connection is closed if a later one lacks the user.
    let user = session.user().and_then(|name| env.users.get(name.as_bytes())).cloned();
    match &user {
        Some(user) => _ = env.shared.client_users.insert(id, user.name().to_owned()),
        None => _ = env.shared.client_users.remove(&id),
    }
    rebind(conns, conn, user);
}

fn rebind(conns: &mut Connections, conn: ConnId, user: Option<Arc<User>>) {
    let Some(state) = conns.table.get_mut(conn) else { return };
    let before = core::mem::replace(state.user_mut(), user.clone());
    let rights = core::mem::take(&mut conns.table.admitted(conn).rights);
    if let Some((before, after)) = before.as_ref().zip(user.as_ref()) {
        let Some(rights) = rights.after_change(before, after) else { return conns.outbox.close(conn, Close::Now) };
        conns.table.admitted(conn).rights = rights;
    }
    let has_lost_rights = user.is_some_and(|user| before.is_none_or(|before| !user.includes(&before)));
    let Some(resp) = conns.table.resp_mut(conn) else { return };
    if has_lost_rights && holds_grant(resp) {
        conns.outbox.close(conn, Close::Now);
    }
}

fn holds_grant(resp: &Resp) -> bool {
    !resp.subscriptions.is_empty()
        || resp.is_tracking
        || resp.transaction.is_open()
        || resp.transaction.has_watches()
        || resp.is_watching_core
}

fn log_record((reason, command): (&'static str, &'static str), user: &[u8], client: String) -> AclLogRecord {
    let (username, at_us) = (String::from_utf8_lossy(user).into_owned(), cluster_time::now_ns() / 1000);
    AclLogRecord::new(AclLogEntry { reason, object: command, username, at_us, client })
}

const ALL_KEYS: Need<'static> = Need::Prefix(b"", Right::Both);
/// What `ACL LOG` shows in place of a row of `CLIENT LIST`.
const NATIVE_CLIENT: &str = "protocol=native";
const STATUS: &str = "node|status";
