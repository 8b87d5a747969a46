//! Commands on strings and counters.

use quorate_engine::Level;
use quorate_engine::ids::EntryId;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::extension::conditional::Condition;
use quorate_engine::slots::slot_of;

use super::expiry::TimeForm;
use super::number::{check_float, integer, token};
use super::words::Word;
use super::{Parts, Plan, PlanError, Request, commit};
use crate::render::Shape;

pub(crate) fn set(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let options = SetOptions::read(request)?;
    let command = options.expiry.put_into(request.command(Op::Set), request)?;
    let command = Command { flags: command.flags.with(options.flags), value: request.arg(2), ..command };
    match options.condition {
        None => parts.push(slot_of(command.key), &command),
        Some(condition) => parts.push_extension(&condition.set(&command))?,
    }
    if let Some(token) = options.fence {
        parts.set_fence(token);
    }
    Ok(Plan::Parts { level: options.level, shape: Shape::Reply })
}

pub(crate) fn set_if_absent(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let command = Command { flags: Flags::IF_ABSENT, value: request.arg(2), ..request.command(Op::Set) };
    request.one(command, Shape::SetIfAbsent, parts)
}

pub(crate) fn set_for(form: TimeForm, request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let time = form.read_positive(request.arg(2), request)?;
    let number = form.end(time, request);
    let command = Command { flags: form.flag, time, number, value: request.arg(3), ..request.command(Op::Set) };
    request.one(command, Shape::Reply, parts)
}

pub(crate) fn get_set(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let command = Command { flags: Flags::GET, value: request.arg(2), ..request.command(Op::Set) };
    request.one(command, Shape::Reply, parts)
}

/// Without an option it is a plain read, which does not go through the log.
pub(crate) fn get_expire(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let mut expiry = Expiry::None;
    let mut args = request.args.skip(2).iter();
    while let Some(word) = args.next() {
        let word = Word::new(word);
        expiry = match (word.as_bytes(), TimeForm::named(word.as_bytes())) {
            (b"PERSIST", _) => expiry.replaced_by(Expiry::Persist)?,
            (_, Some(form)) => expiry.replaced_by(Expiry::At(form, args.next().ok_or(PlanError::Syntax)?))?,
            _ => return Err(PlanError::Syntax),
        };
    }
    if expiry == Expiry::None {
        return request.plain(Op::Get, parts);
    }
    let command = expiry.put_into(request.command(Op::GetExpire), request)?;
    request.one(command, Shape::Reply, parts)
}

pub(crate) fn get_range(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let (first, last) = (integer(request.arg(2))?, integer(request.arg(3))?);
    let command = Command { number: first, time: last, ..request.command(Op::GetRange) };
    request.one(command, Shape::Reply, parts)
}

pub(crate) fn set_range(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let offset = integer(request.arg(2))?;
    if offset < 0 {
        return Err(PlanError::Offset);
    }
    let command = Command { number: offset, value: request.arg(3), ..request.command(Op::SetRange) };
    request.one(command, Shape::Reply, parts)
}

pub(crate) fn get_many(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    request.many(Op::GetMany, request.args, parts);
    Ok(commit(Shape::List))
}

/// All or none of the keys are set, which only one group can promise. The last of equal keys wins.
pub(crate) fn set_many(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    if request.args.len().is_multiple_of(2) {
        return Err(request.arity());
    }
    let slot = slot_of(request.key());
    if request.args.iter().skip(1).step_by(2).any(|key| slot_of(key) != slot) {
        return Err(PlanError::CrossSlot);
    }
    parts.reserve(request.args);
    parts.push_list(slot, Command::new(Op::SetMany, &[]), request.args.iter().skip(1));
    Ok(commit(Shape::Done))
}

pub(crate) fn increment_by(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    add(integer(request.arg(2))?, request, parts)
}

pub(crate) fn decrement_by(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let number = integer(request.arg(2))?.checked_neg().ok_or(PlanError::DecrementOverflow)?;
    add(number, request, parts)
}

pub(crate) fn add(number: i64, request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    request.one(Command { number, ..request.command(Op::Increment) }, Shape::Reply, parts)
}

pub(crate) fn increment_by_float(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    check_float(request.arg(2), PlanError::NotFinite)?;
    parts.push_float(&Command { value: request.arg(2), ..request.command(Op::IncrementFloat) });
    Ok(commit(Shape::Reply))
}

/// Reads `IFEQ value` or `IFNE value`.
pub(super) fn condition<'a>(word: &[u8], value: Option<&'a [u8]>) -> Result<Condition<'a>, PlanError> {
    match (Word::new(word).as_bytes(), value) {
        (b"IFEQ", Some(value)) => Ok(Condition::Equal(value)),
        (b"IFNE", Some(value)) => Ok(Condition::NotEqual(value)),
        _ => Err(PlanError::Syntax),
    }
}

/// Parses the argument of `ACK`.
pub fn acknowledgement(level: &[u8]) -> Result<Level, PlanError> {
    match Word::new(level).as_bytes() {
        b"ACCEPTED" => Ok(Level::Accepted),
        b"COMMIT" => Ok(Level::Commit),
        b"COHERENT" => Ok(Level::Coherent),
        b"SINK" => Ok(Level::Sink),
        _ => Err(PlanError::Syntax),
    }
}

/// The expiry option of `SET` or `GETEX`. If an option is repeated, the last wins; different options conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expiry<'a> {
    /// No expiry option.
    None,
    Keep,
    Persist,
    At(TimeForm, &'a [u8]),
}

impl<'a> Expiry<'a> {
    fn replaced_by(self, next: Self) -> Result<Self, PlanError> {
        let is_compatible = match (self, next) {
            (Self::None, _) => true,
            (Self::At(form, _), Self::At(next, _)) => form == next,
            _ => self == next,
        };
        if is_compatible { Ok(next) } else { Err(PlanError::Syntax) }
    }

    /// Applies this expiry to a command that has no flags yet.
    fn put_into<'c>(self, command: Command<'c>, request: &Request<'_>) -> Result<Command<'c>, PlanError> {
        match self {
            Self::None | Self::Persist => Ok(command),
            Self::Keep => Ok(Command { flags: Flags::KEEP_TTL, ..command }),
            Self::At(form, text) => {
                let time = form.read_positive(text, request)?;
                Ok(Command { flags: form.flag, time, number: form.end(time, request), ..command })
            }
        }
    }
}

/// The options of `SET`.
struct SetOptions<'a> {
    flags: Flags,
    expiry: Expiry<'a>,
    level: Level,
    fence: Option<EntryId>,
    condition: Option<Condition<'a>>,
}

impl<'a> SetOptions<'a> {
    fn read(request: &Request<'a>) -> Result<Self, PlanError> {
        let mut options =
            Self { flags: Flags::default(), expiry: Expiry::None, level: Level::Commit, fence: None, condition: None };
        let mut args = request.args.skip(3).iter();
        while let Some(word) = args.next() {
            let word = Word::new(word);
            match word.as_bytes() {
                b"NX" if !options.flags.has(Flags::IF_PRESENT) => options.add(Flags::IF_ABSENT),
                b"XX" if !options.flags.has(Flags::IF_ABSENT) => options.add(Flags::IF_PRESENT),
                b"IFEQ" | b"IFNE" if options.condition.is_none() => {
                    options.condition = Some(condition(word.as_bytes(), args.next())?)
                }
                b"GET" => options.add(Flags::GET),
                b"KEEPTTL" => options.expiry = options.expiry.replaced_by(Expiry::Keep)?,
                b"ACK" => options.level = acknowledgement(args.next().ok_or(PlanError::Syntax)?)?,
                b"FENCE" => options.fence = Some(token(args.next().ok_or(PlanError::Syntax)?)?),
                word => {
                    let form = TimeForm::named(word).ok_or(PlanError::Syntax)?;
                    let text = args.next().ok_or(PlanError::Syntax)?;
                    options.expiry = options.expiry.replaced_by(Expiry::At(form, text))?;
                }
            }
        }
        let compares = options.condition.is_some();
        if compares && (options.flags.has(Flags::IF_ABSENT) || options.flags.has(Flags::IF_PRESENT)) {
            return Err(PlanError::Syntax);
        }
        if options.level == Level::Accepted
            && (options.flags != Flags::default() || options.fence.is_some() || compares)
        {
            return Err(PlanError::AckAccepted);
        }
        Ok(options)
    }

    fn add(&mut self, flag: Flags) {
        self.flags = self.flags.with(flag);
    }
}
