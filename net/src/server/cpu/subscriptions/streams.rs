//! `XREAD` and `XRANGE`: change streams in log order, for clients that must not miss a change.
//!
//! The stream `log:3` has the changes of group 3, and `log:3:match:` those of its keys with the prefix `match:`. Each
//! entry is one change to one key, as logged. Commands that changed nothing are omitted. A node reads its own replica.
//!
//! If a reader cannot continue because entries were trimmed or replaced, it gets one `reset` event with the id to
//! resume from. Keys read after that are at least as new as the id, and may already include later changes. Whole values
//! can safely be applied again; for incremental changes (`by`, `part`) the client must read the key.
//!
//! # Time and units
//! `BLOCK` counts milliseconds on this node's monotonic clock from when the command was handled.
//!
//! # Bounds
//! A command reads at most [`STREAMS_MAX`] streams. [`quorate_engine::changes`] limits how much of each is returned per
//! reply and scanned per turn.

mod readers;
mod told;

use std::time::Duration;

use quorate_engine::changes::{COUNT_MAX, ChangeId, State, Untold, Wanted};
use quorate_engine::ids::GroupId;
use quorate_engine::machine::command::push_item;
use quorate_engine::time::Instant;

use crate::io::transport::ConnId;
use crate::protocol::resp::Args;
use crate::protocol::resp::table::CommandId;
use crate::protocol::wire::RefusalCode;

use super::core_events::{SYNTAX, number};
use crate::server::cpu::commands::server::Finish;
use crate::server::cpu::connections::replies::{Parts, Waiting};
use crate::server::cpu::front::Front;
use crate::server::cpu::peers::links::RecordKind;
use crate::server::cpu::requests::origin::Origin;
use crate::server::cpu::requests::outcome::{Ending, Failed};
use crate::server::cpu::{Cpu, Task};

use readers::{Patience, Reader};
use told::{Found, Stream, decode, encode};

pub(crate) use readers::Readers;
pub(crate) use told::{write_changes, write_streams};

/// Most streams that one command reads: as many as there can be groups in a cluster of the usual size, and some.
const STREAMS_MAX: usize = 1024;

impl Cpu {
    /// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS name [name ...] id [id ...]` and `XRANGE name start end [COUNT count]`.
    pub(crate) fn serve_streams(&mut self, conn: ConnId, id: CommandId, args: Args<'_>) {
        let asked = if id == CommandId::Xrange { self.front.range_of(args) } else { self.front.streams_of(args) };
        let Asked { streams, names, patience } = match asked {
            Ok(asked) => asked,
            Err(text) => return self.front.reply_now(conn, |out| out.error(&text)),
        };
        if streams.iter().any(|stream| stream.wanted.count == 0) {
            return self.front.reply_now(conn, |out| out.array(0));
        }
        let finish = if id == CommandId::Xrange { Finish::Changes } else { Finish::Streams };
        let (shown, mut streams) = (streams.iter().map(|stream| stream.wanted.after).collect(), streams);
        if finish == Finish::Streams {
            self.front.readers.go_on(conn, &mut streams);
        }
        let Some(resp) = self.front.conns.resp_mut(conn) else { return };
        let waiting = Waiting::new(finish, Parts::all_of(streams.len()));
        let place = resp.replies.add(Waiting { pattern: names.into(), ..waiting });
        self.front.readers.add((conn, place), Reader::new(streams, shown, patience));
        self.scan_streams((conn, place));
    }

    /// Resumes the readers whose streams may have new entries. Returns whether there were any.
    pub(crate) fn resume_readers(&mut self) -> bool {
        let due = self.front.readers.take_due();
        due.iter().for_each(|reader| self.scan_streams(*reader));
        !due.is_empty()
    }

    fn scan_streams(&mut self, name: (ConnId, u64)) {
        let Some(reader) = self.front.readers.get_mut(name) else { return };
        let (begins_to_follow, questions) = (reader.begins_to_follow(), reader.streams().to_vec());
        if begins_to_follow {
            // Subscribe before scanning again, so that no change is missed.
            self.begin_following();
        }
        let (conn, place) = name;
        for (part, Stream { group, wanted }) in (0..).zip(questions) {
            let question = encode(&wanted);
            let slot = self.front.router.table().slots_around(group).first;
            let task = Task::new(group, slot, &question);
            self.read_changes(Origin::Resp { conn, place, part }, &task);
        }
    }

    /// Reads changes from the log of this node; the task was made by [`Cpu::scan_streams`].
    pub(crate) fn read_changes(&mut self, origin: Origin, task: &Task<'_>) {
        let group = task.group;
        let Some(key) = self.front.begin_reading(origin, RecordKind::Changes, task) else { return };
        let (mut answer, mut found) = (Vec::new(), Found::default());
        self.engine.apply_acknowledged(group);
        // The engine has all groups; which of them this node is to hold is decided elsewhere.
        let (successors, wanted) = (self.engine.successors_of(group), decode(task.bytes));
        let is_held = self.front.holds(group) || successors.is_some();
        let told = self.engine.changes(group, &wanted, |id, change| found.add(id, change));
        // The event that ends the stream of a retired group stands behind its last entry.
        let end = successors
            .zip(self.engine.told(group))
            .map(|(successors, last)| (successors, ChangeId { index: last.next(), rest: 0 }));
        let ending = match told.and_then(|progress| if is_held { Ok(progress) } else { Err(Untold::NotHere { group }) })
        {
            _ if let Some((successors, _)) = end.filter(|(_, id)| (*id..ChangeId::END).contains(&wanted.after)) => {
                let text = format!(
                    "ERR group {group} has been split or merged; read on from id 0 of {}",
                    stream_names(successors)
                );
                Ending::Failed(Failed::never(RefusalCode::Unavailable, [0; 2], text))
            }
            Ok(progress) => {
                if let Some((successors, id)) =
                    end.filter(|(_, id)| progress.state == State::AtEnd && *id <= wanted.through)
                {
                    found.add_end(id, &stream_names(successors), wanted.count);
                }
                found.write(progress, &mut answer);
                Ending::of_node(&answer)
            }
            Err(untold) => Ending::Failed(self.front.stream_refusal(group, untold)),
        };
        self.front.complete(key, &ending);
    }
}

impl Front {
    /// Returns the error for a stream that this node cannot serve.
    fn stream_refusal(&self, group: GroupId, untold: Untold) -> Failed {
        let text = match untold {
            Untold::NotHere { .. } if self.router.table().is_retired(group) => format!(
                "ERR group {group} has been split or merged, and this node does not have its log; read its keys anew and follow \
                 the groups that PARTITION MAP lists"
            ),
            Untold::NotHere { .. } => {
                let members = self.router.table().active(group).into_iter().flat_map(|config| &config.members);
                let nodes: Vec<String> = members.map(|member| member.node.to_string()).collect();
                format!("ERR {untold}: ask node {}", nodes.join(" or "))
            }
            // Clients retry on this error code.
            Untold::Copying { .. } => format!("LOADING {untold}; retry shortly or use another node"),
            Untold::Ahead { .. } => {
                format!("LOADING {untold}; retry shortly, or restart from id 0 if the id came from another cluster")
            }
        };
        Failed::never(RefusalCode::Unavailable, [0; 2], text)
    }

    /// Replies to blocked readers that have timed out.
    pub(crate) fn end_late_readers(&mut self, now: Instant) {
        self.readers.late(now).into_iter().for_each(|name| self.end_reader(name));
        self.readers.look_again(now);
    }

    /// Replies to a connection's blocked readers, and keeps its other readers from blocking.
    pub(crate) fn end_readers(&mut self, conn: ConnId) {
        self.readers.end_patience(conn).into_iter().for_each(|name| self.end_reader(name));
    }

    fn end_reader(&mut self, (conn, place): (ConnId, u64)) {
        if let Some(resp) = self.conns.resp_mut(conn) {
            // Its answers so far were empty.
            resp.replies.ask_again(place);
        }
        self.forget_reader((conn, place));
        self.reply(conn, place, &Ending::of_node(&[]));
    }

    /// A connection is gone.
    pub(crate) fn forget_readers(&mut self, conn: ConnId) {
        self.readers.of(conn).into_iter().for_each(|name| self.forget_reader(name));
        self.readers.forget(conn);
    }

    /// Removes a reader that has been answered.
    pub(crate) fn forget_reader(&mut self, name: (ConnId, u64)) {
        if self.readers.remove(name) {
            self.end_following();
        }
    }
}

fn stream_names(groups: &[GroupId]) -> String {
    groups.iter().map(|group| format!("log:{group}")).collect::<Vec<_>>().join(" ")
}

/// What a client asks for.
struct Asked {
    streams: Vec<Stream>,
    /// What it calls them, as a packed list.
    names: Vec<u8>,
    patience: Patience,
}

impl Front {
    fn range_of(&self, args: Args<'_>) -> Result<Asked, String> {
        let Stream { group, mut wanted } = self.stream_named(&args[1])?;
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
            4 => {}
            6 if args[4].eq_ignore_ascii_case(b"count") => wanted.count = number(&args[5])?.min(COUNT_MAX),
            _ => return Err(SYNTAX.to_owned()),
        }
        Ok(Asked { streams: vec![Stream { group, wanted }], names: Vec::new(), patience: Patience::None })
    }

    fn streams_of(&self, args: Args<'_>) -> Result<Asked, String> {
        let (mut count, mut patience) = (COUNT_MAX, Patience::None);
        let mut at = 1;
        while !args.get(at).ok_or(SYNTAX)?.eq_ignore_ascii_case(b"streams") {
            let value = number(args.get(at + 1).ok_or(SYNTAX)?);
            match args[at].to_ascii_lowercase().as_slice() {
                // As in Redis, 0 stands for no limit.
                b"count" => {
                    count = Some(value?).filter(|count| *count > 0).map_or(COUNT_MAX, |count| count.min(COUNT_MAX))
                }
                b"block" => {
                    patience = self.patience_of(value.map_err(|_| "ERR timeout is not an integer or out of range")?)
                }
                _ => return Err(SYNTAX.to_owned()),
            }
            at += 2;
        }
        let words: Vec<&[u8]> = args.iter().skip(at + 1).collect();
        if words.is_empty() || !words.len().is_multiple_of(2) {
            return Err("ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified."
                .to_owned());
        }
        let (names, ids) = words.split_at(words.len() / 2);
        if names.len() > STREAMS_MAX {
            return Err(format!("ERR more than {STREAMS_MAX} streams"));
        }
        let (mut streams, mut packed) = (Vec::new(), Vec::new());
        for (name, id) in names.iter().zip(ids) {
            let after = if *id == b"$" { ChangeId::END } else { ChangeId::parse(id, 0).ok_or(NOT_AN_ID)? };
            let Stream { group, wanted } = self.stream_named(name)?;
            let wanted = Wanted { after, count, groups: names.len() as u64, ..wanted };
            streams.push(Stream { group, wanted });
            push_item(&mut packed, name);
        }
        Ok(Asked { streams, names: packed, patience })
    }

    fn patience_of(&self, milliseconds: u64) -> Patience {
        let until = (milliseconds > 0).then(|| self.now.saturating_add(Duration::from_millis(milliseconds)));
        until.map_or(Patience::ForEver, Patience::Until)
    }

    /// Returns all of a stream.
    fn stream_named(&self, name: &[u8]) -> Result<Stream, String> {
        let text = name.strip_prefix(NAME).ok_or_else(|| {
            let name = name.escape_ascii();
            format!("ERR there is no stream {name}: log:3 has the changes of group 3, and log:3:match: those of keys that begin with match:")
        })?;
        let end = text.iter().position(|byte| *byte == b':').unwrap_or(text.len());
        let group = self.group_named(&text[..end])?;
        let prefix = text.get(end + 1..).unwrap_or_default().into();
        Ok(Stream { group, wanted: Wanted { prefix, ..Wanted::behind(ChangeId::START) } })
    }
}

/// The start of a stream name, `log:GROUP[:PREFIX]`.
const NAME: &[u8] = b"log:";

const NOT_AN_ID: &str = "ERR Invalid stream ID specified as stream command argument";
