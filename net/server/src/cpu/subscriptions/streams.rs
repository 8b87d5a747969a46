//! `XREAD` and `XRANGE`: change streams in log order, for clients that must not miss a change.
//!
//! The stream `log:3` has the changes of group 3, and `log:3:match:` those of its keys with the prefix `match:`. Each
//! entry is one change to one key, as logged. Commands that changed nothing are omitted. A node reads its own replica,
//! or else asks a member.
//!
//! If a reader cannot continue because entries were trimmed or replaced, it gets one `reset` event with the id to
//! resume from. Keys read after that are at least as new as the id, and may already include later changes. Whole values
//! can safely be applied again; for incremental changes (`by`, `part`) the client must read the key.
//!
//! # Time and units
//! `BLOCK` counts milliseconds on this node's monotonic clock from when the command was handled.
//!
//! # Bounds
//! A command reads at most [`STREAMS_MAX`] streams. [`quorate_engine::changes`] limits how much of each one scan
//! returns and looks at. `XREAD` replies with the first scan that finds something. A short reply to `XRANGE` would mean that the
//! range has ended, so it scans on, and fails if the reply exceeds `limits.output_max`.

mod codec;
mod reader;

use std::time::Duration;

use quorate_engine::changes::{COUNT_MAX, ChangeId, State, Untold, Wanted};
use quorate_engine::feed::Finding;
use quorate_engine::ids::GroupId;
use quorate_engine::machine::command::push_item;
use quorate_engine::serving::{Code, Failed};
use quorate_engine::time::Instant;
use quorate_resp::Args;

use super::core_events::{SYNTAX, number};
use crate::cpu::connections::Connections;
use crate::cpu::connections::resp::finish::Finish;
use crate::cpu::connections::resp::replies::{Parts, Waiting};
use crate::cpu::introspection::CpuView;
use crate::cpu::origin::Shard;
use crate::io::transport::ConnId;
use codec::{Found, Stream, decode, write_changes, write_streams};

pub(crate) use reader::{Positions, Reader};

/// Most streams that one command reads: as many as there can be groups in a cluster of the usual size, and some.
const STREAMS_MAX: usize = 1024;

/// The command that reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Range,
    Read,
}

/// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS name [name ...] id [id ...]` and `XRANGE name start end [COUNT count]`.
/// Returns the sequence number of the request, its reader and until when that may wait, unless it is answered already.
pub(crate) fn begin(
    cpu: CpuView<'_>,
    positions: &Positions,
    (conns, conn): (&mut Connections, ConnId),
    form: Form,
    args: Args<'_>,
) -> Result<Option<(u64, Reader, Instant)>, String> {
    let is_range = form == Form::Range;
    let Query { streams, names, until } = if is_range { range_of(cpu, args) } else { streams_of(cpu, args) }?;
    if streams.iter().any(|stream| stream.wanted.count == 0) {
        conns.reply_now(conn, |out| out.array(0));
        return Ok(None);
    }
    let waiting =
        Waiting::new(Finish::Scan(if is_range { write_changes } else { write_streams }), Parts::all_of(streams.len()));
    let sequence = conns.table.client(conn).expect(Waiting { pattern: names.into(), ..waiting });
    let mut reader = Reader::new(streams);
    if is_range {
        conns.table.client(conn).begin_range(sequence);
        reader.gather_range(conns.budget.reply_bytes_max());
    } else {
        positions.resume(conn, &mut reader);
    }
    Ok(Some((sequence, reader, until)))
}

/// Answers a query of [`Reader::begin_scan`] from the log of this node.
pub(crate) fn read(shard: &Shard, (group, is_current): (GroupId, bool), query: &[u8]) -> Finding {
    let Some(wanted) = decode(query) else {
        return Finding::Failure(Failed::refused(Code::NotBuilt, "ERR malformed stream query"));
    };
    // The engine has all groups; which of them this node is to hold is decided elsewhere.
    let (engine, mut found) = (shard.engine(), Found::default());
    let successors = engine.successors_of(group);
    let is_held = shard.holds(group) || successors.is_some();
    let scanned = engine.changes(group, &wanted, |id, change| found.add(id, change));
    // The event that ends the stream of a retired group stands behind its last entry.
    let end = successors
        .zip(engine.told(group))
        .map(|(successors, last)| (successors, ChangeId { index: last.next(), rest: 0 }));
    match if is_held { scanned } else { Err(Untold::NotHere { group }) } {
        _ if let Some((successors, _)) = end.filter(|(_, id)| (*id..ChangeId::END).contains(&wanted.after)) => {
            let text = format!(
                "ERR group {group} has been split or merged; read on from id 0 of {}",
                stream_names(successors)
            );
            Finding::Failure(Failed::refused(Code::Unavailable, text))
        }
        Ok(mut progress) => {
            let may_have_more = !is_current && end.is_none() && engine.told(group) < Some(wanted.through.index);
            // A range would never end on a busy follower, if it had to go on after each scan that finds something.
            if progress.state == State::AtEnd && may_have_more && found.count() == 0 {
                if wanted.after == ChangeId::END || wanted.after == progress.after {
                    return Finding::Unconfirmed;
                }
                progress.state = State::BrokenOff;
            }
            if let Some((successors, id)) =
                end.filter(|(_, id)| progress.state == State::AtEnd && *id <= wanted.through)
            {
                found.add_end(id, &stream_names(successors), wanted.count);
            }
            let mut answer = Vec::new();
            found.write(progress, &mut answer);
            if progress.state == State::Lost { Finding::Loss(Ok(answer)) } else { Finding::Final(answer) }
        }
        Err(untold @ Untold::NotHere { .. }) if shard.table().is_retired(group) => {
            Finding::Loss(Err(refusal(shard, group, untold)))
        }
        Err(untold) => Finding::Failure(refusal(shard, group, untold)),
    }
}

/// Returns the error for a stream that this node cannot serve.
pub(crate) fn refusal(shard: &Shard, group: GroupId, untold: Untold) -> Failed {
    let text = match untold {
        Untold::NotHere { .. } if shard.table().is_retired(group) => format!(
            "ERR group {group} has been split or merged, and this node does not have its log; read its keys anew and follow \
             the groups that PARTITION MAP lists"
        ),
        Untold::NotHere { .. } => {
            format!("UNAVAILABLE group {group} is moving or has no leader; retry shortly")
        }
        // Clients retry on this error code.
        Untold::Copying { .. } => format!("LOADING {untold}; retry shortly or use another node"),
        Untold::Ahead { .. } => {
            format!("LOADING {untold}; retry shortly, or restart from id 0 if the id came from another cluster")
        }
    };
    Failed::refused(Code::Unavailable, text)
}

fn stream_names(groups: &[GroupId]) -> String {
    groups.iter().map(|group| format!("log:{group}")).collect::<Vec<_>>().join(" ")
}

/// What a client asks for.
struct Query {
    streams: Vec<Stream>,
    /// What it calls them, as a packed list.
    names: Vec<u8>,
    /// Until when it waits for a change.
    until: Instant,
}

fn range_of(cpu: CpuView<'_>, args: Args<'_>) -> Result<Query, String> {
    let Stream { group, mut wanted } = stream_named(cpu, &args[1])?;
    if &args[2] == b"-" {
        wanted.takes_what_is_left = true;
    } else {
        wanted.after = match args[2].strip_prefix(b"(") {
            Some(after) => ChangeId::parse(after, u64::MAX).ok_or(NOT_AN_ID)?,
            None => ChangeId::parse(&args[2], 0).ok_or(NOT_AN_ID)?.previous(),
        };
    }
    if &args[3] != b"+" {
        wanted.through = match args[3].strip_prefix(b"(") {
            Some(before) => ChangeId::parse(before, 0).ok_or(NOT_AN_ID)?.previous(),
            None => ChangeId::parse(&args[3], u64::MAX).ok_or(NOT_AN_ID)?,
        };
    }
    match args.len() {
        4 => wanted.count = u64::MAX,
        6 if args[4].eq_ignore_ascii_case(b"count") => wanted.count = number(&args[5])?,
        _ => return Err(SYNTAX.to_owned()),
    }
    Ok(Query { streams: vec![Stream { group, wanted }], names: Vec::new(), until: Instant(0) })
}

fn streams_of(cpu: CpuView<'_>, args: Args<'_>) -> Result<Query, String> {
    let (mut count, mut until) = (COUNT_MAX, Instant(0));
    let mut at = 1;
    while !args.get(at).ok_or(SYNTAX)?.eq_ignore_ascii_case(b"streams") {
        let value = number(args.get(at + 1).ok_or(SYNTAX)?);
        match args[at].to_ascii_lowercase().as_slice() {
            // As in Redis, 0 stands for no limit.
            b"count" => count = Some(value?).filter(|count| *count > 0).map_or(COUNT_MAX, |count| count.min(COUNT_MAX)),
            b"block" => until = deadline_of(cpu, value.map_err(|_| "ERR timeout is not an integer or out of range")?),
            _ => return Err(SYNTAX.to_owned()),
        }
        at += 2;
    }
    let words: Vec<&[u8]> = args.iter().skip(at + 1).collect();
    if words.is_empty() || !words.len().is_multiple_of(2) {
        return Err(
            "ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified.".to_owned()
        );
    }
    let (names, ids) = words.split_at(words.len() / 2);
    if names.len() > STREAMS_MAX {
        return Err(format!("ERR more than {STREAMS_MAX} streams"));
    }
    let (mut streams, mut packed) = (Vec::new(), Vec::new());
    for (name, id) in names.iter().zip(ids) {
        let after = if *id == b"$" { ChangeId::END } else { ChangeId::parse(id, 0).ok_or(NOT_AN_ID)? };
        let Stream { group, wanted } = stream_named(cpu, name)?;
        let wanted = Wanted { after, count, groups: names.len() as u64, ..wanted };
        streams.push(Stream { group, wanted });
        push_item(&mut packed, name);
    }
    Ok(Query { streams, names: packed, until })
}

/// As in Redis, 0 stands for no limit.
fn deadline_of(cpu: CpuView<'_>, milliseconds: u64) -> Instant {
    if milliseconds == 0 { Instant(u64::MAX) } else { cpu.env.now.saturating_add(Duration::from_millis(milliseconds)) }
}

/// Returns all of a stream.
fn stream_named(cpu: CpuView<'_>, name: &[u8]) -> Result<Stream, String> {
    let (group, prefix) = split_name(name).ok_or(SYNTAX)?;
    let (group, prefix) = (cpu.group_named(group)?, prefix.into());
    Ok(Stream { group, wanted: Wanted { prefix, ..Wanted::behind(ChangeId::START) } })
}

/// Whether a name is reserved for a change stream. Any other stream is a key.
pub(crate) fn is_change_stream(name: &[u8]) -> bool {
    split_name(name).is_some()
}

/// Returns the group and the key prefix in the name of a change stream.
fn split_name(name: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut parts = name.strip_prefix(NAME)?.splitn(2, |byte| *byte == b':');
    let group = parts.next().filter(|group| !group.is_empty() && group.iter().all(u8::is_ascii_digit))?;
    Some((group, parts.next().unwrap_or_default()))
}

/// The start of a stream name, `log:GROUP[:PREFIX]`.
const NAME: &[u8] = b"log:";

const NOT_AN_ID: &str = "ERR Invalid stream ID specified as stream command argument";
