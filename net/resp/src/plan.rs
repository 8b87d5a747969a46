//! Translates RESP data commands into engine commands.
//!
//! A request becomes one or more [`Part`]s, each an encoded engine command for one slot. Its [`Plan`] says which groups
//! receive them and which [`Shape`] combines their answers into a reply. Argument errors are caught here, before any
//! group is involved. Errors that depend on the data come from the engine.
//!
//! ```text
//! Args ─▶ plan ─┬▶ Parts ──▶ group of each slot ──▶ answers ─┐
//!               └▶ Plan { level, shape } ────────────────────┴▶ render ─▶ reply
//! ```
//!
//! # Time and units
//! A relative expiry becomes nanoseconds to live, an absolute one nanoseconds since the Unix epoch, which the leader turns
//! into a time to live. 64 bits of nanoseconds end in the year 2262; `expiry` encodes later deadlines.
//!
//! # Bounds
//! A request has at most one part per key. [`Parts`] is reused across requests and shrinks after a large one.
//!
//! # Source
//! Option combinations and error messages follow Redis 7.2.

mod cursor;
mod error;
mod expiry;
pub(super) mod hashes;
pub(super) mod keys;
pub(super) mod leases;
pub(super) mod machines;
mod number;
mod options;
mod parts;
pub mod quorums;
pub(super) mod requests;
pub(super) mod scan;
pub(super) mod strings;
mod transaction;
pub(super) mod waitlist;
mod words;

use quorate_engine::Level;
use quorate_engine::ids::Slot;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::slots::{SlotMap, slot_of};

pub use error::{PlanError, RejectedWord};
pub use parts::{Part, Parts};

pub use cursor::ScanCursor;
pub(crate) use expiry::TimeForm;
pub use expiry::deadline_ms;
pub use keys::{delete_if, delete_if_equal};
pub use machines::{definition_name, with_chart};
pub use number::token;
pub use options::{Options, unsigned};
pub use requests::contents_of;
pub use scan::{Scanned, Step as ScanStep};
pub use strings::acknowledgement;
pub use transaction::{Scope, watch};

use super::Args;
use super::render::Shape;
use super::table::CommandRow;

/// How to route a request's parts and combine their answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Send each part to the group of its slot; `shape` makes the reply of the answers, in the order of the parts.
    Parts {
        /// The acknowledgement level of each part.
        level: Level,
        /// How the answers become the reply.
        shape: Shape,
    },
    /// Send the one part to every group of the cluster, with the first slot of each group in place of its slot; `shape` makes
    /// the reply of the answers.
    EveryGroup {
        /// The acknowledgement level of each part.
        level: Level,
        /// How the answers become the reply.
        shape: Shape,
    },
    /// Try the one part at one group after another, from the group of its slot on, until the answer is not nil.
    AnyGroup {
        /// How the last answer becomes the reply.
        shape: Shape,
    },
    /// Not a data command: connection, server, cluster and pub/sub commands are answered elsewhere.
    Elsewhere,
}

/// The inputs to planning other than the request.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    /// Which group owns which slots.
    pub map: SlotMap,
    /// Nanoseconds since the Unix epoch.
    pub wall_now_ns: u64,
    /// A new random number for every request.
    pub random: u64,
}

/// Translates the requests of one command, whose number of arguments is legal.
pub type Planner = fn(&Request<'_>, &mut Parts) -> Result<Plan, PlanError>;

impl CommandRow {
    /// Translates a request for this command into engine commands.
    ///
    /// `parts` is cleared first; after an error its content means nothing.
    ///
    /// ```
    /// use quorate_engine::machine::command::{Command, Op};
    /// use quorate_engine::slots::SlotMap;
    /// use quorate_resp::plan::{Context, Parts, Plan};
    /// use quorate_resp::{Limits, Parser, Trust, table};
    ///
    /// let bytes = b"*3\r\n$3\r\nDEL\r\n$1\r\na\r\n$1\r\nb\r\n";
    /// let mut parser = Parser::new(Limits::default());
    /// let _ = parser.parse(bytes, Trust::Authenticated);
    /// let args = parser.args(bytes);
    ///
    /// let context = Context { map: SlotMap::new(4).expect("4 is within 1..=16384"), wall_now_ns: 0, random: 0 };
    /// let mut parts = Parts::default();
    /// let row = table::resolve(args).expect("DEL takes two keys");
    /// assert!(matches!(row.plan(args, &context, &mut parts), Ok(Plan::Parts { .. })));
    /// assert_eq!(parts.len(), 2, "a and b lie in different slots");
    /// assert_eq!(Command::check(parts.get(0).command).expect("parts are commands").op, Op::Delete);
    /// ```
    ///
    /// Cost: one copy of keys and values, one checksum of each key; no allocation once `parts` has grown.
    ///
    /// # Errors
    /// [`PlanError`], whose text is the reply.
    #[inline(always)]
    pub fn plan(&'static self, args: Args<'_>, context: &Context, parts: &mut Parts) -> Result<Plan, PlanError> {
        parts.clear();
        let Some(planner) = self.planner else { return Ok(Plan::Elsewhere) };
        let request = Request { row: self, args, context };
        // Planners index the arguments that the table promises.
        if !self.accepts(args.len()) {
            return Err(request.arity());
        }
        let plan = planner(&request, parts)?;
        if parts.has_illegal() { Err(PlanError::Limits) } else { Ok(plan) }
    }
}

/// A request being planned.
#[expect(missing_debug_implementations, reason = "not a public API")]
pub struct Request<'a> {
    pub row: &'static CommandRow,
    pub args: Args<'a>,
    pub context: &'a Context,
}

impl<'a> Request<'a> {
    /// The first argument, of commands whose only key it is.
    pub fn key(&self) -> &'a [u8] {
        self.arg(1)
    }

    /// An argument that the arity of the command promises.
    pub fn arg(&self, index: usize) -> &'a [u8] {
        self.args.get(index).unwrap_or_default()
    }

    /// A command on the key of the request, without options, numbers and value.
    pub(crate) fn command(&self, op: Op) -> Command<'a> {
        Command::new(op, self.key())
    }

    /// Plans one command on the key of the request.
    pub(crate) fn one(&self, command: Command<'_>, shape: Shape, parts: &mut Parts) -> Result<Plan, PlanError> {
        parts.push(slot_of(command.key), &command);
        Ok(commit(shape))
    }

    /// Plans an operation that takes only the key of the request, and whose answer is the reply.
    pub(crate) fn plain(&self, op: Op, parts: &mut Parts) -> Result<Plan, PlanError> {
        self.one(self.command(op), Shape::Reply, parts)
    }

    /// Plans a command on the key of the request, with items behind it.
    pub(crate) fn one_with_items(
        &self,
        command: Command<'_>,
        items: impl Iterator<Item = &'a [u8]>,
        parts: &mut Parts,
    ) -> Result<Plan, PlanError> {
        parts.push_list(slot_of(command.key), command, items);
        Ok(commit(Shape::Reply))
    }

    /// Plans a command over several keys: one part for each run of keys of one slot, so that answers come in the order of the
    /// keys.
    pub(crate) fn many(&self, op: Op, args: Args<'_>, parts: &mut Parts) {
        let keys = args.skip(1).iter().map(|key| (slot_of(key), key));
        if args.len() > UNSORTED_ARGS_MAX && op != Op::GetMany {
            // A sum needs no order. A part for each key could exceed the limit on waiting requests, and each slice of the
            // request would cost an append in every group.
            let order = sorted_by_slot(keys.map(|(slot, _)| slot).zip(1..).collect());
            for run in order.chunk_by(|one, next| one.0 == next.0) {
                parts.push_list(run[0].0, Command::new(op, &[]), run.iter().map(|(_, at)| &args[*at as usize]));
            }
            return;
        }
        let mut keys = keys.peekable();
        while let Some(&(slot, _)) = keys.peek() {
            let run = std::iter::from_fn(|| keys.next_if(|&(at, _)| at == slot).map(|(_, key)| key));
            parts.push_list(slot, Command::new(op, &[]), run);
        }
    }

    /// Plans a command without a key for every group.
    pub(crate) fn every_group(&self, command: Command<'_>, shape: Shape, parts: &mut Parts) -> Result<Plan, PlanError> {
        parts.push(Slot(0), &command);
        Ok(Plan::EveryGroup { level: Level::Commit, shape })
    }

    pub fn arity(&self) -> PlanError {
        PlanError::Arity { command: self.row.name }
    }
}

/// The keys of a longer request are sorted by slot, if its reply allows.
const UNSORTED_ARGS_MAX: usize = 1024;

/// A stable radix sort. Comparisons would take a third of the time of planning, which is one turn.
fn sorted_by_slot(mut items: Vec<(Slot, u32)>) -> Vec<(Slot, u32)> {
    let mut sorted = items.clone();
    for byte in 0..size_of::<Slot>() {
        let digit = |slot: Slot| usize::from(slot.0.to_le_bytes()[byte]);
        let mut starts = [0; 257];
        items.iter().for_each(|(slot, _)| starts[digit(*slot) + 1] += 1);
        (1..starts.len()).for_each(|at| starts[at] += starts[at - 1]);
        for item in &items {
            let start: &mut usize = &mut starts[digit(item.0)];
            sorted[*start] = *item;
            *start += 1;
        }
        core::mem::swap(&mut items, &mut sorted);
    }
    items
}

/// The plan of almost every command.
fn commit(shape: Shape) -> Plan {
    Plan::Parts { level: Level::Commit, shape }
}

#[cfg(test)]
mod tests;
