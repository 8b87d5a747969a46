//! Evaluated requests: scripts, commands on several keys, claims, and transactions with any of these. Not a stable API.
//!
//! A replica that installs a snapshot holds only some keys, so no entry's effect on one key may depend on another. The leader
//! therefore runs such a request on a `Draft` of its slot, and logs only its *effects*: the single-key writes that it made, with
//! its reply. Replicas run no script.
//!
//! ```text
//!  script    items: sha, source, caller, number of keys, keys, arguments
//!  claim     one blocking command, or the write that gives its result back
//!  effects   items: the request's digest, its reply; nested: the writes
//! ```
//!
//! The reply to a claim is kept whole under its request id, as a *receipt*. The id's contents are the claim's number, and a
//! greater number replaces the receipt.

mod draft;
#[cfg(planted)]
mod planted;

use core::fmt::Debug;
use core::time::Duration;

use super::transaction::Transaction;
use super::{Encoded, only_nested, open};
use crate::base::ids::Slot;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::{Command, Op, count_items, items, push_item};
use crate::machine::descriptor::{Access, Descriptor, Fencing, INTERNAL, Keys, Layout, Right, Run};
use crate::machine::keys::kv::{Kv, Moment};

pub(crate) use draft::{Draft, Evaluated, Limits, Scope};

pub(in crate::machine) const MODULE: u8 = 22;
const EFFECTS: u8 = 0;
const RECEIPT: u8 = 1;
const SCRIPT: u8 = 2;
const READ_ONLY_SCRIPT: u8 = 3;
const PUBLISH: u8 = 4;
const CLAIM: u8 = 5;
/// The position of a script's number of keys.
const KEY_COUNT_AT: u8 = 3;

/// By subcommand. Scripts have no name of a command: their caller is trusted, so no named user may send one.
const COMMANDS: &[Descriptor] = &[
    APPLIES_EFFECTS,
    APPLIES_EFFECTS,
    Descriptor { right: Right::Both, ..RUNS_SCRIPT },
    Descriptor { right: Right::Read, access: Access::Read, run: None, ..RUNS_SCRIPT },
    Descriptor {
        is_valid: Some(|publish| count_items(publish.arguments()) == Some(2) && publish.nested().next().is_none()),
        ..Descriptor::evaluated("publish", Keys::None)
    },
    Descriptor {
        is_valid: Some(|claim| only_nested(claim).is_some_and(|it| it.is_leaf() && Transaction::accepts(&it))),
        is_transactional: false,
        ..Descriptor::evaluated(INTERNAL, Keys::None)
    },
];

const RUNS_SCRIPT: Descriptor = Descriptor {
    has_listed_arguments: true,
    is_valid: Some(|script| Invocation::of(script, Duration::ZERO).is_some()),
    ..Descriptor::evaluated(INTERNAL, Keys::Listed(Layout::Counted(KEY_COUNT_AT)))
};

/// The leader has checked the leases of the writes.
const APPLIES_EFFECTS: Descriptor = Descriptor {
    fencing: Fencing::Exempt,
    is_valid: Some(are_effects_valid),
    request_digest: Some(|effects| stored(effects).map_or(0, |(digest, _)| digest)),
    run: Some(Run::Write(apply)),
    ..Descriptor::internal(Keys::None)
};

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    COMMANDS.get(usize::from(command.subcommand()))
}

/// The host's part in an evaluation.
pub trait Evaluator: Debug + Send + Sync {
    /// Runs a script, and writes exactly one answer unless it aborts. Returns the time spent too.
    fn run(
        &self,
        invocation: &Invocation<'_>,
        calls: &mut dyn Calls,
        answer: &mut AnswerSink<'_>,
    ) -> (Duration, Result<(), Abort>);

    /// Returns the reply to a `PUBLISH`.
    fn subscriber_count(&self, channel: &[u8]) -> usize;
}

/// What a script can do.
pub trait Calls {
    /// Returns the Unix time, which stands still during a request.
    fn wall_clock_ns(&self) -> u64;

    /// Executes a command that a transaction accepts, other than a script, and appends its answer.
    ///
    /// # Errors
    /// The request is aborted, and the script must end.
    fn call(&mut self, command: &Command<'_>, answer: &mut Vec<u8>) -> Result<(), Abort>;
}

/// The error reply to a request whose writes are all discarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Abort(pub String);

/// A script, and who runs it.
#[derive(Clone, Copy, Debug)]
pub struct Script<'a> {
    /// The name under which the host may keep it compiled.
    pub sha: &'a [u8],
    /// Its text.
    pub source: &'a [u8],
    /// The host's encoding of the user's permissions.
    pub caller: &'a [u8],
    /// Whether its writes are refused.
    pub is_read_only: bool,
}

impl Script<'_> {
    /// Builds the command. `args` are the number of keys, the keys and the arguments. Without keys, `route` decides the slot.
    #[must_use]
    pub fn encode<'a>(&self, route: &[u8], args: impl Iterator<Item = &'a [u8]> + Clone) -> Encoded {
        let key = Some(args.clone().nth(Layout::Counted(0).first(args.clone()))).flatten().unwrap_or(route);
        let id = [MODULE, if self.is_read_only { READ_ONLY_SCRIPT } else { SCRIPT }];
        Encoded::of_items(id, key, [self.sha, self.source, self.caller].into_iter().chain(args.map(|arg| arg as &[u8])))
    }
}

/// One run of a script.
#[derive(Clone, Debug)]
pub struct Invocation<'a> {
    /// The script.
    pub script: Script<'a>,
    /// The keys that it declares. It may use others of their slot.
    pub keys: Vec<&'a [u8]>,
    /// Its other arguments.
    pub args: Vec<&'a [u8]>,
    /// The processor time after which it is aborted.
    pub budget: Duration,
}

impl<'a> Invocation<'a> {
    fn of(command: &Command<'a>, budget: Duration) -> Option<Self> {
        let (subcommand @ (SCRIPT | READ_ONLY_SCRIPT), arguments) = open(command, MODULE)? else { return None };
        let (mut list, is_read_only) = (items(arguments), subcommand == READ_ONLY_SCRIPT);
        let script = Script { sha: list.next()?, source: list.next()?, caller: list.next()?, is_read_only };
        let key_count = usize::try_from(crate::machine::keys::strings::parse_integer(list.next()?)?).ok()?;
        let keys: Vec<_> = list.by_ref().take(key_count).collect();
        (keys.len() == key_count).then(|| Self { script, keys, args: list.collect(), budget })
    }
}

/// Builds a `PUBLISH` for a script or transaction. The message is sent once their entry is applied.
#[must_use]
pub fn publish(channel: &[u8], message: &[u8]) -> Encoded {
    Encoded::of_items([MODULE, PUBLISH], b"", [channel, message].into_iter())
}

/// Returns the channel of a [`publish`].
#[must_use]
pub fn channel_of<'a>(command: &Command<'a>) -> Option<&'a [u8]> {
    items(open(command, MODULE).filter(|(subcommand, _)| *subcommand == PUBLISH)?.1).next()
}

pub(crate) fn claim(command: &Command<'_>) -> Encoded {
    Encoded::around([MODULE, CLAIM], b"", command)
}

#[inline]
fn is(command: &Command<'_>, subcommands: &[u8]) -> bool {
    command.is_extension() && command.module() == MODULE && subcommands.contains(&command.subcommand())
}

pub(in crate::machine) fn is_script(command: &Command<'_>) -> bool {
    is(command, &[SCRIPT, READ_ONLY_SCRIPT])
}

pub(in crate::machine) fn is_publish(command: &Command<'_>) -> bool {
    is(command, &[PUBLISH])
}

/// Whether it holds the effects of an evaluated request.
#[must_use]
pub fn is_effects(command: &Command<'_>) -> bool {
    is(command, &[EFFECTS, RECEIPT])
}

pub(in crate::machine) fn is_receipt(command: &Command<'_>) -> bool {
    is(command, &[RECEIPT])
}

/// Returns the digest of the request, and its reply.
fn stored<'a>(effects: &Command<'a>) -> Option<(u64, &'a [u8])> {
    let mut list = items(effects.arguments());
    Some((u64::from_le_bytes(list.next()?.try_into().ok()?), list.next()?))
}

fn encode_effects(request: &Command<'_>, (digest, reply): (u64, &[u8]), writes: &[u8]) -> Encoded {
    let mut arguments = Vec::with_capacity(reply.len() + 16);
    push_item(&mut arguments, &digest.to_le_bytes());
    push_item(&mut arguments, reply);
    let id = [MODULE, if is(request, &[CLAIM]) { RECEIPT } else { EFFECTS }];
    Encoded::with_list(id, request.routing_key(), &arguments, writes)
}

fn are_effects_valid(effects: &Command<'_>) -> bool {
    let is_step = |write: Command<'_>| {
        let is_internal_step = write.op == Op::Expired || crate::machine::collections::is_write(&write);
        let is_single = !write.descriptor().is_evaluated
            || crate::base::planted::is(crate::base::planted::collections::MOVE_LOGGED_AS_SENT);
        write.op.is_write() && is_single && (is_internal_step || Transaction::accepts(&write))
    };
    stored(effects).is_some_and(|(_, reply)| Answer::check(reply)) && effects.nested().all(is_step)
}

fn apply(kv: &mut Kv, (slot, moment): (Slot, Moment), effects: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let apply_all = |kv: &mut Kv| {
        for write in effects.nested() {
            #[cfg(planted)]
            planted::evaluate_at_apply(kv, (slot, moment), &write);
            kv.apply_in(slot, moment, &write, &mut AnswerSink::discard());
        }
    };
    kv.batch(apply_all);
    answer.whole(stored(effects).map_or(&[], |(_, reply)| reply));
}
