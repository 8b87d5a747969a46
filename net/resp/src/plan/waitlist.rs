//! Plans the waitlist commands, for requests that await confirmations.

use quorate_engine::machine::command::{Command, Flags, Op, push_item};
use quorate_engine::machine::lease::NAME_BYTES_MAX;
use quorate_engine::machine::pending::{PendingQuestion, PendingVerb, Said, Terms};

use super::error::RejectedWord;
use super::leases::wait;
use super::number::integer;
use super::words::Word;
use super::{Parts, Plan, PlanError, Request};
use crate::render::Shape;

pub(crate) fn submit(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let options = Submitted::read(request)?;
    let party_count = u32::try_from(options.party_count).unwrap_or(u32::MAX);
    let need = match options.need {
        Need::Count(count) => count,
        Need::All | Need::Majority if party_count == 0 => {
            return Err(PlanError::Terms { fault: "ALL and MAJORITY need OF" });
        }
        Need::All => party_count,
        Need::Majority => party_count / 2 + 1,
    };
    if request.key().len() > NAME_BYTES_MAX {
        return Err(PlanError::Terms { fault: "key must be at most 1024 bytes" });
    }
    let terms = Terms {
        id: request.arg(2),
        payload: request.arg(3),
        need,
        keep: options.keep,
        parties: &options.parties,
        must: &options.must,
        matching: &options.matching,
        fields: &options.fields,
    };
    if let Some(fault) = terms.fault() {
        return Err(PlanError::Terms { fault });
    }
    let mut value = Vec::new();
    match (options.is_authenticated, options.is_delegated) {
        (true, true) => return Err(PlanError::Terms { fault: "AUTHENTICATED excludes DELEGATED; give one of them" }),
        (true, false) => terms.encode_authenticated(&mut value),
        (false, true) => terms.encode_delegated(&mut value),
        (false, false) => terms.encode(&mut value),
    }
    let flags = Flags(PendingVerb::Submit as u8);
    let command = Command { flags, time: options.ttl, value: &value, ..request.command(Op::Pending) };
    parts.check_allowed(&command)?;
    as_user(command, request, parts)
}

pub(crate) fn confirm(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let (mut refusal, mut fields) = (None, Vec::new());
    let mut args = request.args.skip(4).iter();
    while let Some(word) = args.next() {
        let unknown =
            || PlanError::Word { word: RejectedWord::new(word), known: "OK, REJECT reason and FIELD name value" };
        match Word::new(word).as_bytes() {
            b"OK" => {}
            b"REJECT" => refusal = Some(args.next().ok_or_else(unknown)?),
            b"FIELD" => read_field(&mut args, &mut fields).ok_or_else(unknown)?,
            _ => return Err(unknown()),
        }
    }
    let said = Said { id: request.arg(2), by: request.arg(3), refusal, fields: &fields };
    let mut value = Vec::new();
    said.encode(&mut value);
    let command = Command { flags: Flags(PendingVerb::Confirm as u8), value: &value, ..request.command(Op::Pending) };
    if command.validate().is_err() {
        return Err(PlanError::Terms { fault: "a confirmation needs a party name and at most 64 fields" });
    }
    as_user(command, request, parts)
}

pub(crate) fn cancel(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let flags = Flags(PendingVerb::Cancel as u8);
    let command = Command { flags, value: request.arg(2), ..request.command(Op::Pending) };
    if command.validate().is_err() {
        return Err(PlanError::Terms { fault: "request id must be 1 to 128 bytes" });
    }
    as_user(command, request, parts)
}

/// Plans a write as one of the client's user.
fn as_user(command: Command<'_>, request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let plan = request.one(command, Shape::Reply, parts)?;
    parts.attribute_to_user();
    Ok(plan)
}

pub(crate) fn wait_for_end(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let time = match (request.args.len(), request.args.get(3).map(Word::new)) {
        (3, _) => AWAIT_NS,
        (5, Some(word)) if word.as_bytes() == b"PX" => wait(request.arg(4))?,
        _ => return Err(PlanError::Terms { fault: "WAITLIST.AWAIT takes PX milliseconds, and nothing else" }),
    };
    ask(PendingQuestion::Await, time, request, parts)
}

pub(crate) fn ask(
    question: PendingQuestion,
    time: i64,
    request: &Request<'_>,
    parts: &mut Parts,
) -> Result<Plan, PlanError> {
    let flags = Flags(question as u8);
    request.one(Command { flags, time, value: request.arg(2), ..request.command(Op::PendingInfo) }, Shape::Reply, parts)
}

/// How many have to confirm.
enum Need {
    Count(u32),
    All,
    Majority,
}

/// The options of a submitted request.
struct Submitted {
    need: Need,
    party_count: usize,
    parties: Vec<u8>,
    must: Vec<u8>,
    matching: Vec<u8>,
    fields: Vec<u8>,
    ttl: i64,
    keep: u64,
    is_authenticated: bool,
    is_delegated: bool,
}

impl Submitted {
    fn read(request: &Request<'_>) -> Result<Self, PlanError> {
        let (none, mut ttl, mut keep, mut need, mut party_count) = (Vec::new, 0, KEEP_NS, None, 0);
        let (mut parties, mut must, mut matching, mut fields) = (none(), none(), none(), none());
        let (mut is_authenticated, mut is_delegated) = (false, false);
        let mut args = request.args.skip(4).iter();
        while let Some(text) = args.next() {
            let known = "NEED, OF, MUST, MATCH, FIELD name value, PX, KEEP, AUTHENTICATED and DELEGATED";
            let unknown = || PlanError::Word { word: RejectedWord::new(text), known };
            let word = Word::new(text);
            if word.as_bytes() == b"FIELD" {
                read_field(&mut args, &mut fields).ok_or_else(unknown)?;
                continue;
            } else if text.eq_ignore_ascii_case(b"AUTHENTICATED") {
                is_authenticated = true;
                continue;
            } else if text.eq_ignore_ascii_case(b"DELEGATED") {
                is_delegated = true;
                continue;
            }
            let value = args.next().ok_or_else(unknown)?;
            match word.as_bytes() {
                b"NEED" => {
                    need = Some(match Word::new(value).as_bytes() {
                        b"ALL" => Need::All,
                        b"MAJORITY" => Need::Majority,
                        _ => Need::Count(u32::try_from(integer(value)?).map_err(|_| PlanError::NotInteger)?),
                    });
                }
                b"OF" => party_count = names(value, &mut parties),
                b"MUST" => drop(names(value, &mut must)),
                b"MATCH" => drop(names(value, &mut matching)),
                b"PX" => ttl = wait(value)?,
                b"KEEP" => keep = u64::try_from(wait(value)?).expect("not negative"),
                _ => return Err(unknown()),
            }
        }
        let fault = "missing NEED; give a count, ALL or MAJORITY";
        let need = need.ok_or(PlanError::Terms { fault })?;
        Ok(Self { need, party_count, parties, must, matching, fields, ttl, keep, is_authenticated, is_delegated })
    }
}

/// Reads names with commas between them; returns how many.
fn names(text: &[u8], list: &mut Vec<u8>) -> usize {
    let names = text.split(|byte| *byte == b',').filter(|name| !name.is_empty());
    names.map(|name| push_item(list, name)).count()
}

/// Reads name and value of a field; `None` if one is missing.
fn read_field<'a>(args: &mut impl Iterator<Item = &'a [u8]>, fields: &mut Vec<u8>) -> Option<()> {
    let (name, value) = args.next().zip(args.next())?;
    push_item(fields, name);
    push_item(fields, value);
    Some(())
}

/// Default retention of a finished request.
const KEEP_NS: u64 = 60_000_000_000;

/// Default time to wait for a request to finish. Shorter than most clients' reply timeout.
const AWAIT_NS: i64 = 4_000_000_000;
