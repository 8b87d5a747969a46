//! Sets, sorted sets, lists, streams, bitmaps and HyperLogLogs, and the commands that move values between keys.
//!
//! The engine parses the client's arguments itself, so planning only packs them.
//!
//! # Source
//! Names, arities, flags, arguments and key positions are facts of the Redis protocol; a test compares them with the
//! published schemas. The texts are ours.

mod bitmaps;
mod hyperloglogs;
mod lists;
mod moves;
mod sets;
mod sorted_sets;
mod streams;

use quorate_engine::Level;
use quorate_engine::machine::collections::{self, ELEMENTS_MAX, Id};
use quorate_engine::machine::command::Command;
use quorate_engine::slots::slot_of;
use quorate_resp::plan::{Parts, Plan, PlanError, Request, ScanStep, Scanned};
use quorate_resp::render::Shape;
use quorate_resp::table::{Argument, Flags, KeyFlags};

use crate::cpu::commands::{Family, LogArgs, text};
use crate::cpu::subscriptions::streams::is_change_stream;

pub(crate) static BITMAPS: Family = Family { log_args: show, ..Family::of(bitmaps::ROWS) };
pub(crate) static HYPERLOGLOGS: Family = Family { log_args: show, ..Family::of(hyperloglogs::ROWS) };
pub(crate) static LISTS: Family = Family { log_args: show, ..Family::of(lists::ROWS) };
pub(crate) static MOVES: Family = Family { log_args: show, ..Family::of(moves::ROWS) };
pub(crate) static SETS: Family = Family { log_args: show, ..Family::of(sets::ROWS) };
pub(crate) static SORTED_SETS: Family = Family { log_args: show, ..Family::of(sorted_sets::ROWS) };
pub(crate) static STREAMS: Family = Family { log_args: show, ..Family::of(streams::ROWS) };

fn show<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    let (name, args) = collections::client_args(command)?;
    let words = name.split('|').map(|word| text(word.to_ascii_uppercase()));
    Some(words.chain(args.into_iter().map(Into::into)).collect())
}

/// Plans one engine command with all arguments.
pub(super) fn plan_whole(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let args = request.args.skip(if request.row.name.contains('|') { 2 } else { 1 });
    super::plan_one(&id_of(request)?.encode(args.iter(), request.context.random), parts)
}

/// Plans a stream command that cannot read change streams.
fn plan_stream(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    if request.row.keys(request.args).any(|(_, name)| is_change_stream(name)) {
        let fault = "log:N names a change stream, which only XREAD and XRANGE can read; give your stream another name";
        return Err(PlanError::Terms { fault });
    }
    plan_whole(request, parts)
}

/// Plans `key [key ...] timeout`: one part for each run of keys of one slot, so that their priority is kept.
fn plan_by_slot(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let (id, args) = (id_of(request)?, request.args.skip(1).iter().collect::<Vec<_>>());
    let (timeout, keys) = args.split_last().ok_or_else(|| request.arity())?;
    for run in keys.chunk_by(|one, next| slot_of(one) == slot_of(next)) {
        parts.push_extension(&id.encode(run.iter().chain([timeout]).copied(), request.context.random))?;
    }
    Ok(Plan::Parts { level: Level::Commit, shape: Shape::Reply })
}

fn plan_scan(scanned: Scanned, request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let ScanStep { cursor, count, shape } = ScanStep::read(request, scanned, parts)?;
    let (cursor, count) = (cursor.to_string(), count.to_string());
    let args = [request.key(), cursor.as_bytes(), count.as_bytes()];
    parts.push_extension(&id_of(request)?.encode(args.into_iter(), request.context.random))?;
    Ok(Plan::Parts { level: Level::Commit, shape })
}

/// Returns the engine's command, if the request is not too long for it.
fn id_of(request: &Request<'_>) -> Result<Id, PlanError> {
    let id = collections::find(request.row.name).expect("the engine has every command that is planned here");
    if request.args.len() - 1 <= id.arguments_max() {
        Ok(id)
    } else if id.arguments_max() == ELEMENTS_MAX {
        Err(PlanError::Terms { fault: "this command takes at most 131072 arguments; split it" })
    } else {
        Err(PlanError::Terms { fault: "this command takes at most 524288 arguments; split it" })
    }
}

const WRITE: &[Flags] = &[Flags::WRITE];
const WRITE_FAST: &[Flags] = &[Flags::WRITE, Flags::FAST];
const GROW: &[Flags] = &[Flags::WRITE, Flags::DENYOOM];
const GROW_FAST: &[Flags] = &[Flags::WRITE, Flags::DENYOOM, Flags::FAST];
const READ: &[Flags] = &[Flags::READONLY];
const READ_FAST: &[Flags] = &[Flags::READONLY, Flags::FAST];

const INSPECTS: &[KeyFlags] = &[KeyFlags::RO];
const READS: &[KeyFlags] = &[KeyFlags::RO, KeyFlags::ACCESS];
const INSERTS: &[KeyFlags] = &[KeyFlags::RW, KeyFlags::INSERT];
const UPDATES: &[KeyFlags] = &[KeyFlags::RW, KeyFlags::UPDATE];
const DELETES: &[KeyFlags] = &[KeyFlags::RW, KeyFlags::DELETE];
const POPS: &[KeyFlags] = &[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::DELETE];
const OVERWRITES: &[KeyFlags] = &[KeyFlags::OW, KeyFlags::UPDATE];

const COUNT: Argument = Argument::integer("count");
const COUNT_OPTION: Argument = Argument::integer("count").token("COUNT");
const CURSOR: Argument = Argument::integer("cursor");
const DESTINATION: Argument = Argument::second_key("destination");
const FIRST_DESTINATION: Argument = Argument::key("destination");
const KEY: Argument = Argument::key("key");
const MATCH_OPTION: Argument = Argument::pattern("pattern").token("MATCH");
const MEMBER: Argument = Argument::string("member");
const NUMKEYS: Argument = Argument::integer("numkeys");
const SECOND_KEY: Argument = Argument::second_key("key");
const SOURCE: Argument = Argument::key("source");
const START: Argument = Argument::string("start");
const START_INDEX: Argument = Argument::integer("start");
const STOP: Argument = Argument::integer("stop");
const TIMEOUT: Argument = Argument::double("timeout");
const VALUE: Argument = Argument::string("value");

#[cfg(test)]
mod tests;
