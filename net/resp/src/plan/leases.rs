//! Commands about leases.

use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::lease::{
    GRANT_SESSION, HOLDER_BYTES_MAX, LEASE_TTL_MAX, LEASE_TTL_MIN, LeaseVerb, NAME_BYTES_MAX,
};
use quorate_engine::slots::hash_tag;

use super::error::RejectedWord;
use super::expiry::TimeForm;
use super::number::{integer, token};
use super::words::Word;
use super::{Parts, Plan, PlanError, Request};
use crate::render::Shape;

pub(crate) fn grant(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let options = Options::read(request, 3)?;
    if options.ttl == 0 || options.holder.is_some() || options.is_discarding {
        let fault = "missing duration; use LEASE.GRANT resource holder PX milliseconds [WAIT milliseconds] [PREFIX]";
        return Err(PlanError::Terms { fault });
    }
    let command = lease(request, if options.is_staging { LeaseVerb::Stage } else { LeaseVerb::Grant });
    let mut command = Command { value: request.arg(2), number: options.ttl, time: options.wait, ..command };
    if options.is_session {
        check_session(command.key, &options)?;
        command.flags = GRANT_SESSION;
    } else {
        check_resource(command.key)?;
    }
    plan(command, &options, request, parts)
}

pub(crate) fn keep_alive(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let options = Options::read(request, 2)?;
    if options.wait > 0 || options.holder.is_some() || options.is_staging || options.is_discarding {
        return Err(PlanError::Terms { fault: "LEASE.KEEPALIVE takes PX or EX, and FENCE" });
    }
    plan(Command { number: options.ttl, ..lease(request, LeaseVerb::KeepAlive) }, &options, request, parts)
}

pub(crate) fn release(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let options = Options::read(request, 2)?;
    if options.wait > 0 || options.ttl > 0 || options.holder.is_some() || options.is_staging {
        return Err(PlanError::Terms { fault: "LEASE.RELEASE takes FENCE and DISCARD, and nothing else" });
    }
    let verb = if options.is_discarding { LeaseVerb::Discard } else { LeaseVerb::Release };
    plan(lease(request, verb), &options, request, parts)
}

pub(crate) fn transfer(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let options = Options::read(request, 2)?;
    let is_plain = options.wait == 0 && options.ttl == 0 && !options.is_staging && !options.is_discarding;
    let holder = options.holder.filter(|holder| !holder.is_empty() && is_plain);
    let fault = "missing holder; use LEASE.TRANSFER resource TO holder [FENCE token]";
    let value = holder.ok_or(PlanError::Terms { fault })?;
    plan(Command { value, ..lease(request, LeaseVerb::Transfer) }, &options, request, parts)
}

pub(crate) fn protect(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let verb = match Word::new(request.arg(2)).as_bytes() {
        b"ON" => {
            check_resource(request.key())?;
            LeaseVerb::Protect
        }
        b"OFF" => LeaseVerb::Unprotect,
        _ => return Err(PlanError::Terms { fault: "LEASE.PROTECT takes ON or OFF" }),
    };
    request.one(lease(request, verb), Shape::Reply, parts)
}

pub(crate) fn keep_all_alive(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let value = request.arg(2);
    if !(1..=HOLDER_BYTES_MAX).contains(&value.len()) {
        return Err(PlanError::LeaseHolder);
    }
    request.every_group(Command { value, ..Command::new(Op::LeaseRenew, &[]) }, Shape::Sum, parts)
}

fn check_resource(key: &[u8]) -> Result<(), PlanError> {
    if key.len() > NAME_BYTES_MAX {
        return Err(PlanError::Terms { fault: "resource name must be at most 1024 bytes" });
    }
    let tag = hash_tag(key);
    if tag == key { Ok(()) } else { Err(PlanError::LeaseTag { tag: String::from_utf8_lossy(tag).into_owned() }) }
}

fn check_session(name: &[u8], options: &Options<'_>) -> Result<(), PlanError> {
    let fault = if options.is_staging {
        "a session lease protects no keys, so it cannot stage writes; use either SESSION or PREFIX"
    } else if hash_tag(name) == name || name.len() > NAME_BYTES_MAX {
        "a session lease needs a name of at most 1024 bytes with a hash tag, such as {tag}:name"
    } else {
        return Ok(());
    };
    Err(PlanError::Terms { fault })
}

fn lease<'a>(request: &Request<'a>, verb: LeaseVerb) -> Command<'a> {
    Command { flags: Flags(verb as u8), ..request.command(Op::Lease) }
}

fn plan(
    command: Command<'_>,
    options: &Options<'_>,
    request: &Request<'_>,
    parts: &mut Parts,
) -> Result<Plan, PlanError> {
    if command.validate().is_err() {
        return Err(PlanError::LeaseHolder);
    }
    if let Some(text) = options.fence {
        parts.set_fence(token(text)?);
    }
    request.one(command, Shape::Reply, parts)
}

/// The options after the fixed arguments. Times are in nanoseconds, and 0 if not given.
#[derive(Default)]
struct Options<'a> {
    ttl: i64,
    wait: i64,
    holder: Option<&'a [u8]>,
    fence: Option<&'a [u8]>,
    is_staging: bool,
    is_session: bool,
    is_discarding: bool,
}

impl<'a> Options<'a> {
    fn read(request: &Request<'a>, first: usize) -> Result<Self, PlanError> {
        let mut options = Self::default();
        let mut args = request.args.skip(first).iter();
        while let Some(word) = args.next() {
            let known = if first == 3 {
                "EX, PX, WAIT, PREFIX and SESSION"
            } else {
                "EX, PX, TO, FENCE and DISCARD; see HELP @lease"
            };
            let unknown = || PlanError::Word { word: RejectedWord::new(word), known };
            let mut value = || args.next().ok_or_else(unknown);
            match Word::new(word).as_bytes() {
                b"PREFIX" => options.is_staging = true,
                b"SESSION" if first == 3 => options.is_session = true,
                b"DISCARD" => options.is_discarding = true,
                b"EX" if options.ttl == 0 => options.ttl = ttl(TimeForm::SECONDS, value()?, request)?,
                b"PX" if options.ttl == 0 => options.ttl = ttl(TimeForm::MILLISECONDS, value()?, request)?,
                b"WAIT" => options.wait = wait(value()?)?,
                b"TO" => options.holder = Some(value()?),
                b"FENCE" => options.fence = Some(value()?),
                _ => return Err(unknown()),
            }
        }
        Ok(options)
    }
}

fn ttl(form: TimeForm, text: &[u8], request: &Request<'_>) -> Result<i64, PlanError> {
    let ttl = form.read_positive(text, request).map_err(|_| PlanError::LeaseTime)?;
    let range = LEASE_TTL_MIN.as_nanos()..=LEASE_TTL_MAX.as_nanos();
    if u128::try_from(ttl).is_ok_and(|ttl| range.contains(&ttl)) { Ok(ttl) } else { Err(PlanError::LeaseTime) }
}

/// Reads how long to wait, in milliseconds, as nanoseconds.
pub(super) fn wait(text: &[u8]) -> Result<i64, PlanError> {
    let milliseconds = integer(text)?;
    if (0..=WAIT_MS_MAX).contains(&milliseconds) { Ok(milliseconds * 1_000_000) } else { Err(PlanError::WaitTime) }
}

/// One hour. Waits are bounded because the client may be gone without being noticed.
pub(super) const WAIT_MS_MAX: i64 = 3_600_000;
