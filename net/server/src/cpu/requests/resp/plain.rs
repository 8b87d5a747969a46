//! Handles the [plain](CommandRow::is_plain) commands of a connection in its default state, which is checked once for a pipeline.
//! The permissions of a named user are checked for each request.
//!
//! While the connection is owed no reply, its reads of the groups that this CPU leads are answered at once. They are planned
//! ahead as a batch, so that their keys load together. Planning has no effect: a read that cannot be answered stays in the input,
//! with all behind it, and is then submitted like any other request.
//!
//! # Bounds
//! A batch takes no further read once it has [`BATCH_PARTS`] parts. Each read passes the first gate, and so counts toward the turn.

use std::ops::Range;

use quorate_engine::Level;
use quorate_engine::ids::{GroupId, Slot};
use quorate_engine::router::Effect;
use quorate_engine::serving::{Host, Source};
use quorate_engine::slots::slot_of;
use quorate_resp::plan::{Part, Parts, Plan};
use quorate_resp::table::{CommandRow, Flags};
use quorate_resp::{Args, Parser};

use super::{Handler, Scratch, admit, count_command, first_key, set_caller};
use crate::cpu::connections::permissions::permits;
use crate::cpu::connections::resp::Moment;
use crate::cpu::connections::resp::gates::Stall;
use crate::cpu::connections::resp::plain::{Form, Plain};
use crate::cpu::connections::resp::tasks::Planned;
use crate::cpu::env::Env;
use crate::cpu::origin::{Origin, Shard};
use crate::cpu::requests::submit::submit;

const BATCH_PARTS: usize = 32;
/// A read with more arguments is queued, so that several turns can share it.
const ARGS_MAX: usize = 128;

/// A command, its arguments and its length in the input.
type Request<'a> = (&'static CommandRow, Args<'a>, usize);

impl Handler<'_> {
    /// Prepares for plain commands. Returns whether the connection and the node are in the state for them.
    #[inline]
    pub(super) fn begin_plain(&mut self) -> bool {
        let (env, resp) = (&self.front.env, self.front.conns.table.client(self.conn));
        self.scratch.parts.database = None;
        set_caller(&mut self.scratch.parts, resp);
        resp.is_plain(Moment::from(env))
            && !env.shared.pause_holds(true, env.wall_now_ns / 1000)
            && env.facts.settings.node().cache.is_empty()
    }

    /// Queues or submits a plain command. Returns `None`, without effect, if it is denied or its plan is not a list of parts.
    #[inline]
    pub(super) fn handle_plain(&mut self, row: &'static CommandRow, args: Args<'_>) -> Option<Result<(), Stall>> {
        if !permits(&self.front.env, &mut self.front.conns, self.conn, (row, args), &mut self.scratch.parts) {
            return None;
        }
        let (env, resp) = (&self.front.env, self.front.conns.table.client(self.conn));
        let is_queued = resp.transaction.is_open();
        if is_queued || row.control.is_some() {
            return Some(self.transact(row, args, false));
        }
        let parts = &mut self.scratch.parts;
        let Ok(plan @ Plan::Parts { .. }) = row.plan(args, &env.plan_context(parts), parts) else { return None };
        let planned = Planned { plan, parts, row, key: first_key(row, args), is_tracked: false, groups: None };
        Some(submit(self.shard, self.front, self.conn, &planned))
    }

    /// Whether a plain command may begin a batch of reads.
    #[inline]
    pub(super) fn may_read_now(&self, row: &CommandRow) -> bool {
        row.flags.contains(Flags::READONLY)
            && self.front.conns.resp(self.conn).is_some_and(|resp| {
                resp.replies.is_empty()
                    && !resp.transaction.is_open()
                    && resp.has_no_options()
                    && self.shard.may_read_now(resp.replies.session())
            })
    }

    /// Answers reads from the start of `input`, the `first` of which has been admitted. Returns their length.
    #[inline(never)]
    pub(super) fn read_now(&mut self, parser: &Parser, input: &[u8], first: Request<'_>) -> usize {
        self.plan_reads(parser, input, first);
        let (shard, front, conn, batch) = (&mut *self.shard, &mut *self.front, self.conn, &self.scratch.reads);
        if batch.parts.len() > 1 {
            shard.prefetch_reads(batch.parts(0..batch.parts.len()));
        }
        let (mut answered_bytes, mut parts) = (0, 0..0);
        for (sequence, read) in (front.conns.table.client(conn).replies.next_sequence()..).zip(&batch.reads) {
            // A reply is still owed only if it could not be written, or is rendered in slices.
            if answered_bytes > 0 && !admit(shard, front, conn, input).is_ok_and(|resp| resp.replies.is_empty()) {
                break;
            }
            let (origin, part_count) = (Origin::Resp { conn, sequence, part: 0 }, read.plain.form.part_count);
            parts = parts.end..parts.end + usize::from(part_count);
            // Together its answers might be refused, whereas the queue admits each by its own size.
            if part_count > 1 && front.conns.is_crowded(conn) {
                break;
            }
            let Some(response) = shard.read_now(&*front, origin, batch.parts(parts.clone())) else { break };
            let resp = front.conns.table.client(conn);
            resp.replies.add_plain(read.plain);
            // The others replace queued reads, which are not counted.
            if part_count == 1 && !resp.input.is_pipelined() {
                Host::count(front, Source::Leader);
            }
            front.conns.backlog.charge_parts(part_count);
            count_command(front, conn, (Some(read.row), read.len_bytes));
            front.respond(origin, Effect::None, &response);
            answered_bytes += read.len_bytes;
        }
        answered_bytes
    }

    #[inline]
    fn plan_reads(&mut self, parser: &Parser, mut input: &[u8], (mut row, args, mut len): Request<'_>) {
        let catalog = self.client().session.catalog();
        let (Scratch { parts, reads: batch, ranges, .. }, mut args) = (&mut *self.scratch, args);
        batch.clear();
        // A follower should not plan a read of many keys twice.
        if args.len() > 2 && self.shard.own_group(slot_of(&args[1]), b"").is_none() {
            return;
        }
        while batch.try_add((&self.front.env, &*self.shard), (row, args, len), parts).is_some() {
            if !permits(&self.front.env, &mut self.front.conns, self.conn, (row, args), parts) {
                batch.reads.pop();
                return;
            } else if batch.parts.len() >= BATCH_PARTS {
                return;
            }
            input = &input[len..];
            let Some(next) = parser.peek(input, ranges) else { return };
            (len, args) = next;
            match catalog.resolve(args) {
                Ok(next) if next.flags.contains(Flags::READONLY) && next.is_plain() => row = next,
                _ => return,
            }
        }
    }
}

/// Consecutive reads of one connection that have been planned.
#[derive(Default)]
pub(super) struct ReadBatch {
    reads: Vec<Read>,
    /// The parts of each read in turn, with their ranges in `commands`. Some of a read that was not added may follow.
    parts: Vec<(GroupId, Slot, Range<usize>)>,
    commands: Vec<u8>,
}

struct Read {
    row: &'static CommandRow,
    plain: Plain,
    len_bytes: usize,
}

impl ReadBatch {
    fn clear(&mut self) {
        self.reads.clear();
        self.parts.clear();
        self.commands.clear();
    }

    /// Plans a read, and adds it if all its groups are led here. After `None`, no other may be added.
    #[inline]
    fn try_add(
        &mut self,
        (env, shard): (&Env, &Shard),
        (row, args, len_bytes): Request<'_>,
        parts: &mut Parts,
    ) -> Option<()> {
        if args.len() > ARGS_MAX {
            return None;
        }
        let Ok(Plan::Parts { level: Level::Commit, shape }) = row.plan(args, &env.plan_context(parts), parts) else {
            return None;
        };
        let part_count = u8::try_from(parts.len()).ok().filter(|_| parts.is_plain())?;
        for Part { slot, command } in parts.iter() {
            let start = self.commands.len();
            self.parts.push((shard.own_group(slot, command)?, slot, start..start + command.len()));
            self.commands.extend_from_slice(command);
        }
        let plain = Plain::new(env.now, (row, first_key(row, args)), Form { shape, part_count }, Effect::None);
        self.reads.push(Read { row, plain, len_bytes });
        Some(())
    }

    #[inline]
    fn parts(&self, range: Range<usize>) -> impl Iterator<Item = (GroupId, Slot, &[u8])> + Clone {
        self.parts[range].iter().map(|(group, slot, command)| (*group, *slot, &self.commands[command.clone()]))
    }
}
