//! Commands that walk over keys, fields or members.

use quorate_engine::machine::command::{Command, Op};

use super::cursor::{ScanCursor, read_number};
use super::number::integer;
use super::words::Word;
use super::{Parts, Plan, PlanError, Request, commit};
use crate::glob::literal_start;
use crate::render::{Filter, Shape};
use quorate_engine::ids::{GroupId, Slot};
use quorate_engine::slots::SlotMap;

pub(crate) fn keys(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let filter = filter(request.arg(1), parts);
    let mut start = Vec::<u8>::new();
    if let Some(database) = parts.database {
        // A script or transaction lists only the keys that begin with this.
        start.extend(database.prefix().iter().chain(literal_start(request.arg(1))).take(START_BYTES_MAX));
    }
    request.every_group(Command::new(Op::Keys, &start), Shape::Keys(filter), parts)
}

/// One step over the keys of one group. The reply names the next slot of the group, or of the next group.
pub(crate) fn scan(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let cursor = ScanCursor::read(request.arg(1)).ok_or(PlanError::Cursor)?;
    let options = Options::read(request, 2, Scanned::Keys)?;
    let filter = options.pattern.map_or(Filter::All, |pattern| filter(pattern, parts));
    let value = options.type_name.map_or(&b""[..], known_type);
    if let Some(database) = parts.database {
        let step = ScanCursor { slot: database.slot(), ..cursor }.step(options.count);
        let shape = Shape::Scan { next_group: Slot(0), filter };
        return request.one(Command { key: database.prefix(), value, ..step }, shape, parts);
    }
    parts.push(cursor.slot, &Command { value, ..cursor.step(options.count) });
    Ok(commit(Shape::Scan { next_group: next_group(request.context.map, cursor.slot), filter }))
}

pub(crate) fn hash_scan(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let Step { cursor, count, shape } = Step::read(request, Scanned::Fields, parts)?;
    request.one(Command { number: cursor, time: count, ..request.command(Op::HashScan) }, shape, parts)
}

/// One step of a scan over the value of a key.
#[expect(missing_debug_implementations, reason = "not a public API")]
pub struct Step {
    pub cursor: i64,
    pub count: i64,
    pub shape: Shape,
}

impl Step {
    /// Parses `key cursor [options]`, and keeps the pattern with the parts.
    pub fn read(request: &Request<'_>, scanned: Scanned, parts: &mut Parts) -> Result<Self, PlanError> {
        let cursor = read_number(request.arg(2)).and_then(|number| i64::try_from(number).ok());
        let cursor = cursor.ok_or(PlanError::Cursor)?;
        let options = Options::read(request, 3, scanned)?;
        let filter = options.pattern.map_or(Filter::All, |pattern| filter(pattern, parts));
        let has_values = options.has_values && scanned != Scanned::Members;
        let shape = if has_values { Shape::HashScan(filter) } else { Shape::Scan { next_group: Slot(0), filter } };
        Ok(Self { cursor, count: options.count, shape })
    }
}

/// What a scan walks over.
#[derive(Clone, Copy, PartialEq, Eq)]
#[expect(missing_debug_implementations, reason = "not a public API")]
pub enum Scanned {
    Keys,
    Fields,
    Members,
    /// Members with their scores.
    Scores,
}

/// The options after the cursor.
struct Options<'a> {
    pattern: Option<&'a [u8]>,
    count: i64,
    has_values: bool,
    type_name: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    fn read(request: &Request<'a>, first: usize, scanned: Scanned) -> Result<Self, PlanError> {
        let mut options = Self { pattern: None, count: COUNT_DEFAULT, has_values: true, type_name: None };
        let mut args = request.args.skip(first).iter();
        while let Some(word) = args.next() {
            if (scanned == Scanned::Fields && word.eq_ignore_ascii_case(b"NOVALUES"))
                || (scanned == Scanned::Scores && word.eq_ignore_ascii_case(b"NOSCORES"))
            {
                options.has_values = false;
                continue;
            }
            let value = args.next().ok_or(PlanError::Syntax)?;
            match Word::new(word).as_bytes() {
                b"MATCH" => options.pattern = Some(value),
                b"COUNT" => options.count = count(value)?,
                b"TYPE" if scanned == Scanned::Keys => options.type_name = Some(value),
                _ => return Err(PlanError::Syntax),
            }
        }
        Ok(options)
    }
}

fn count(text: &[u8]) -> Result<i64, PlanError> {
    let count = integer(text)?;
    if count < 1 { Err(PlanError::Syntax) } else { Ok(count.min(COUNT_MAX)) }
}

/// Keeps the pattern with the parts, unless it matches everything.
fn filter(pattern: &[u8], parts: &mut Parts) -> Filter {
    if pattern == b"*" {
        return Filter::All;
    }
    parts.set_pattern(pattern);
    Filter::Pattern
}

/// Returns the engine's name of a type. As in Redis, an unknown type matches no keys and is not an error.
fn known_type(name: &[u8]) -> &'static [u8] {
    let known = TYPES.iter().find(|known| known.eq_ignore_ascii_case(name));
    known.copied().unwrap_or(b"none")
}

/// Returns the first slot of the group after that of `slot`, or 0 after the last group.
fn next_group(map: SlotMap, slot: Slot) -> Slot {
    let next = map.group_of(slot).0 + 1;
    if next == map.group_count() { Slot(0) } else { map.slots_of(GroupId(next)).first }
}

/// How much of a pattern narrows a listing.
const START_BYTES_MAX: usize = 256;

const TYPES: [&[u8]; 6] = [b"string", b"hash", b"set", b"zset", b"list", b"stream"];

/// Keys looked at in one step, if the client does not say.
const COUNT_DEFAULT: i64 = 10;

/// Most keys looked at in one step, so that one answer stays small; `COUNT` is a hint.
const COUNT_MAX: i64 = 1 << 16;
