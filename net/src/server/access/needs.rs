//! What a request needs permission for.
//!
//! Data commands are judged by the engine commands that they become, so RESP and the native protocol share one rule, and nested
//! writes are found wherever they are.

use quorate_engine::machine::automaton::MachineVerb;
use quorate_engine::machine::command::{Command, Flags, Op, items};
use quorate_engine::machine::events;
use quorate_engine::machine::extension::conditional::Condition;
use quorate_engine::machine::extension::quorum::QuorumCommand;
use quorate_engine::machine::extension::{Extension, transaction};
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::machine::pending::{PendingQuestion, PendingVerb};
use quorate_engine::versions;

use super::Denial;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Right {
    Read,
    Write,
    /// A write whose reply shows something of the value.
    Both,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Need<'a> {
    Command(&'static str),
    Key(&'a [u8], Right),
    /// Every key that begins with this.
    Prefix(&'a [u8], Right),
    /// Reading every key that this glob matches.
    Matching(&'a [u8]),
    Channel(&'a [u8]),
    ChannelPattern(&'a [u8]),
}

pub(crate) const READ_ALL: Need<'static> = Need::Prefix(b"", Right::Read);

/// Checks one need. The first denial ends the walk.
pub(crate) type Check<'c> = &'c dyn Fn(Need<'_>) -> Result<(), Denial>;

/// `VV SYNC PAUSE` holds up the versioned writes of all keys.
pub(crate) fn of_pause(check: Check<'_>) -> Result<(), Denial> {
    check(Need::Command("vv.put"))?;
    check(Need::Prefix(b"", Right::Write))
}

/// Walks the needs of a validated engine command and of those nested in it.
pub(crate) fn of_command(command: &Command<'_>, check: Check<'_>) -> Result<(), Denial> {
    let command = &command.executed();
    if let Some(extension) = Extension::of(command) {
        return of_extension(command, &extension, check);
    }
    check(Need::Command(name_of(command)))?;
    let right = match command.op {
        op if !op.is_write() => Right::Read,
        Op::Set if command.flags.has(Flags::GET) => Right::Both,
        Op::Increment | Op::IncrementFloat | Op::HashIncrement | Op::HashIncrementFloat => Right::Both,
        Op::GetDelete | Op::GetExpire | Op::Pending | Op::Machine | Op::Hosted => Right::Both,
        _ => Right::Write,
    };
    match command.op {
        Op::Count | Op::WaitAcks => Ok(()),
        op if op.is_keyless() => check(Need::Prefix(b"", right)),
        op if op.keys_are_items() => {
            let mut keys = items(command.value).step_by(if op == Op::SetMany { 2 } else { 1 });
            keys.try_for_each(|key| check(Need::Key(key, right)))
        }
        _ => check(Need::Key(command.key, right)),
    }
}

fn of_extension(command: &Command<'_>, extension: &Extension<'_>, check: Check<'_>) -> Result<(), Denial> {
    let own_key = Need::Key(command.key, if command.op.is_write() { Right::Write } else { Right::Read });
    if let Some(quorum) = QuorumCommand::of(command) {
        let (name, has_key) = match quorum {
            QuorumCommand::Get { .. } => ("quorum.get", true),
            QuorumCommand::Set { .. } => ("quorum.set", true),
            QuorumCommand::Advise => ("quorum|advise", false),
            _ => ("quorum|config", false),
        };
        check(Need::Command(name))?;
        return if has_key { check(own_key) } else { Ok(()) };
    }
    if let Some(name) = events::name_of(command).or_else(|| versions::Request::name_of(command)) {
        check(Need::Command(name))?;
        match name {
            "vv|conflicts" => check(READ_ALL)?,
            "vv|sync" if command.op.is_write() => of_pause(check)?,
            "vv|sync" => {}
            _ => check(own_key)?,
        }
    } else if extension.is_transaction() {
        check(Need::Command("exec"))?;
        transaction::watches(command).try_for_each(|(key, _)| check(Need::Key(key, Right::Read)))?;
    } else if Condition::of(extension).is_some() {
        check(Need::Key(command.key, Right::Both))?;
    } else if extension.commands().next().is_none() {
        check(Need::Command(INTERNAL))?;
    }
    extension.commands().try_for_each(|nested| of_command(&nested, check))
}

/// Not in the catalog, so no user has it.
const INTERNAL: &str = "internal";

/// Returns the RESP command whose permission a plain engine command needs.
fn name_of(command: &Command<'_>) -> &'static str {
    let is = |verb: u8| command.flags.0 == verb;
    match command.op {
        Op::Lease => match LeaseVerb::of(command) {
            Some(LeaseVerb::Grant | LeaseVerb::Stage) => "lease.grant",
            Some(LeaseVerb::KeepAlive) => "lease.keepalive",
            Some(LeaseVerb::Release | LeaseVerb::Discard) => "lease.release",
            Some(LeaseVerb::Transfer) => "lease.transfer",
            Some(LeaseVerb::Protect | LeaseVerb::Unprotect) => "lease.protect",
            Some(LeaseVerb::End) | None => INTERNAL,
        },
        Op::Pending if is(PendingVerb::Submit as u8) => "waitlist.submit",
        Op::Pending if is(PendingVerb::Confirm as u8) => "waitlist.confirm",
        Op::Pending if is(PendingVerb::Cancel as u8) => "waitlist.cancel",
        Op::PendingInfo if is(PendingQuestion::Why as u8) => "waitlist.why",
        Op::PendingInfo if is(PendingQuestion::Await as u8) => "waitlist.await",
        Op::Machine if is(MachineVerb::Define as u8) => "sm.define",
        Op::Machine if is(MachineVerb::Delete as u8) => "sm.delete",
        Op::MachineInfo if is(1) => "sm.history",
        op => name_of_op(op),
    }
}

pub(crate) fn name_of_op(op: Op) -> &'static str {
    match op {
        Op::Set => "set",
        Op::SetMany => "mset",
        Op::SetRange => "setrange",
        Op::Append => "append",
        Op::Increment => "incrby",
        Op::IncrementFloat => "incrbyfloat",
        Op::GetDelete => "getdel",
        Op::GetExpire => "getex",
        Op::Delete => "del",
        Op::Expire => "expire",
        Op::Persist => "persist",
        Op::HashSet => "hset",
        Op::HashDelete => "hdel",
        Op::HashIncrement => "hincrby",
        Op::HashIncrementFloat => "hincrbyfloat",
        Op::Flush => "flushall",
        Op::Get => "get",
        Op::GetMany => "mget",
        Op::Exists => "exists",
        Op::Length => "strlen",
        Op::GetRange => "getrange",
        Op::TimeToLive => "ttl",
        Op::ExpireTime => "expiretime",
        Op::Type => "type",
        Op::HashGet | Op::HashFieldLength => "hget",
        Op::HashGetMany => "hmget",
        Op::HashGetAll => "hgetall",
        Op::HashFields => "hkeys",
        Op::HashValues => "hvals",
        Op::HashLength => "hlen",
        Op::HashExists => "hexists",
        Op::HashScan => "hscan",
        Op::Scan => "scan",
        Op::Keys => "keys",
        Op::Count => "dbsize",
        Op::RandomKey => "randomkey",
        Op::WaitAcks => "wait",
        Op::Lease => "lease.grant",
        Op::LeaseRenew => "lease|keepalive",
        Op::LeaseInfo => "lease.ttl",
        Op::LeaseList => "lease|list",
        Op::SessionTime => "request.session",
        Op::RequestInfo => "request.status",
        Op::RequestClose => "request.close",
        Op::PendingInfo => "waitlist.get",
        Op::PendingList => "waitlist|list",
        Op::Machine | Op::Hosted => "sm.apply",
        Op::MachineInfo | Op::HostedInfo => "sm.state",
        Op::Held => "cache.peek",
        Op::Touched => "client|tracking",
        Op::Pending | Op::Carry | Op::Expired | Op::RequestForget | Op::Tick | Op::Propose | Op::Settle => INTERNAL,
    }
}

/// Returns the RESP name of a validated engine command.
pub(crate) fn label(command: &Command<'_>) -> &'static str {
    let command = &command.executed();
    let Some(extension) = Extension::of(command) else { return name_of(command) };
    let own = events::name_of(command).or_else(|| versions::Request::name_of(command));
    let nested = || extension.commands().next().map_or(INTERNAL, |nested| label(&nested));
    own.or(extension.is_transaction().then_some("exec")).unwrap_or_else(nested)
}

/// Returns what a subscriber needs for a message that the engine publishes about keys.
pub(crate) fn of_message(channel: &[u8]) -> Option<Need<'_>> {
    let key = channel.strip_prefix(b"lease:").or_else(|| channel.strip_prefix(b"sm:"));
    let names_any_key = matches!(channel, b"vv:conflict" | b"quorum:repair" | b"sink:refused");
    key.map(|key| Need::Key(key, Right::Read)).or(names_any_key.then_some(READ_ALL))
}
