//! Evaluated requests: scripts, commands on several keys, claims, and transactions with any of these. Not a stable API.
//!
//! A replica that installs a snapshot holds only some keys, so no entry's effect on one key may depend on another. The leader
//! therefore runs such a request on a `Draft` of its slot, and logs only its *effects*: the single-key writes that it made, with
//! its reply. Replicas run no script.
//!
//! ```text
//!  script    items: client (optional), sha, source, caller, number of keys, keys, arguments
//!  publish   items: channel, message; time: one more than the subscribers at the client's node, or 0
//!  claim     one blocking command, or the write that gives its result back; time: its hints
//!  effects   items: the request's digest, its reply, its messages if any; nested: the writes
//! ```
//!
//! A node that does not resend writes gives a claim a request id, under which its reply is kept whole. The id's contents are the
//! claim's number, and a greater number replaces that reply.

mod draft;
mod drafts;
mod listing;
#[cfg(feature = "planted")]
mod planted;
mod removals;
mod report;
mod sources;

use core::fmt::Debug;
use core::time::Duration;
use std::borrow::Cow;

use super::transaction::Transaction;
use super::{Encoded, envelope, only_nested, open};
use crate::base::ids::Slot;
use crate::base::scheduler::Budget;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::{Command, HEAD_BYTES, Items, Module, Op, Opcode, count_items, items, push_item};
use crate::machine::database;
use crate::machine::descriptor::{Access, Descriptor, Fencing, INTERNAL, Keys, Layout, Right, Run};
use crate::machine::keys::kv::{Kv, Moment, digest_of_record};

pub(crate) use draft::{Draft, Evaluated, Limits, Scope};
pub(crate) use drafts::Drafts;
pub use listing::{fixes_slot, is_listing};
pub use report::Report;
pub use sources::Sources;

/// The reply to a script that calls a command which cannot run within one.
pub const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";

const EFFECTS: u8 = 0;
const RECEIPT: u8 = 1;
const SCRIPT: u8 = 2;
const READ_ONLY_SCRIPT: u8 = 3;
const PUBLISH: u8 = 4;
const CLAIM: u8 = 5;
/// Scripts with a [`Client`].
const CLIENT_SCRIPT: u8 = 6;
const READ_ONLY_CLIENT_SCRIPT: u8 = 7;
/// The position of a script's number of keys.
const KEY_COUNT_AT: u8 = 3;
/// For this many writes, [`Kv::batch`] costs more than it saves.
const UNBATCHED_WRITES_MAX: usize = 4;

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
    Descriptor { right: Right::Both, ..RUNS_CLIENT_SCRIPT },
    Descriptor { right: Right::Read, access: Access::Read, run: None, ..RUNS_CLIENT_SCRIPT },
];

const RUNS_SCRIPT: Descriptor = Descriptor {
    has_listed_arguments: true,
    is_valid: Some(|script| split_script(script).is_some_and(|(_, key_count, rest)| rest.count() >= key_count)),
    ..Descriptor::evaluated(INTERNAL, Keys::Listed(Layout::Counted(KEY_COUNT_AT)))
};

const RUNS_CLIENT_SCRIPT: Descriptor = Descriptor {
    keys: Keys::Listed(Layout::Counted(KEY_COUNT_AT + 1)),
    request_digest: Some(digest_without_client),
    ..RUNS_SCRIPT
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

    /// Returns the steps after which a request counts as long, and is suspended. With `None`, each runs to its end.
    fn first_slice_steps(&self) -> Option<usize> {
        None
    }

    /// As [`Evaluator::run`], but may suspend the script once it has spent the budget.
    fn start(
        &self,
        invocation: &Invocation<'_>,
        calls: &mut dyn Calls,
        answer: &mut AnswerSink<'_>,
        _: &mut Budget,
    ) -> Slice {
        let (spent, result) = self.run(invocation, calls, answer);
        (spent, result.map(|()| None))
    }

    /// Returns the reply to a `PUBLISH`.
    fn subscriber_count(&self, channel: &[u8]) -> usize;

    /// Returns that reply at the client's node, if its [`Client::subscribers`] tell.
    fn subscriber_count_in(&self, _subscribers: &[u8], _channel: &[u8]) -> Option<usize> {
        None
    }
}

/// The time that a script has run for, and the script if it is unfinished. It has then written no answer.
pub type Slice = (Duration, Result<Option<Box<dyn Suspended>>, Abort>);

/// A script between two slices. Dropping it ends it.
pub trait Suspended: Debug + Send + Sync {
    /// Runs the next slice, on the thread that ran the first.
    fn resume(self: Box<Self>, calls: &mut dyn Calls, answer: &mut AnswerSink<'_>, budget: &mut Budget) -> Slice;
}

/// What a script can do.
pub trait Calls {
    /// Returns the Unix time, which stands still during a request.
    fn wall_clock_ns(&self) -> u64;

    /// Executes a command that a transaction accepts, other than a script, a [listing](is_listing), or a command on a
    /// [whole database](database::is_whole), and appends its answer.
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
    pub fn encode<'a>(
        &self,
        client: Option<Client<'_>>,
        route: &[u8],
        args: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> Encoded {
        let key = Some(args.clone().nth(Layout::Counted(0).first(args.clone()))).flatten().unwrap_or(route);
        let client = client.map(Client::encode);
        let subcommands =
            if client.is_some() { [CLIENT_SCRIPT, READ_ONLY_CLIENT_SCRIPT] } else { [SCRIPT, READ_ONLY_SCRIPT] };
        let head = client.as_deref().into_iter().chain([self.sha, self.source, self.caller]);
        let id = (Module::Evaluation, subcommands[usize::from(self.is_read_only)]);
        Encoded::of_items(id, key, head.chain(args.map(|arg| arg as &[u8])))
    }
}

/// What the leader needs to know about the connection that sent a script. It may differ between retries.
#[derive(Clone, Copy, Debug, Default)]
pub struct Client<'a> {
    /// Whether the reply to the whole request is to come in a [`Report`].
    pub wants_report: bool,
    /// The host's encoding of the subscriptions at the client's node.
    pub subscribers: &'a [u8],
}

impl<'a> Client<'a> {
    fn encode(self) -> Cow<'static, [u8]> {
        let flags: &'static [u8] = if self.wants_report { &[1] } else { &[0] };
        if self.subscribers.is_empty() { flags.into() } else { [flags, self.subscribers].concat().into() }
    }

    fn of(script: &Command<'a>) -> Option<Self> {
        let (CLIENT_SCRIPT | READ_ONLY_CLIENT_SCRIPT, arguments) = open(script, Module::Evaluation)? else {
            return None;
        };
        let (flags, subscribers) = items(arguments).next()?.split_first()?;
        Some(Self { wants_report: *flags != 0, subscribers })
    }
}

/// Returns the digest that the script has without its client, so that a retry may span an upgrade.
fn digest_without_client(script: &Command<'_>) -> u64 {
    let client_bytes = items(script.arguments()).next().map_or(0, |client| size_of::<u32>() + client.len());
    let subcommand = if script.subcommand() == CLIENT_SCRIPT { SCRIPT } else { READ_ONLY_SCRIPT };
    let digest = digest_of_record(Module::Evaluation as u8, &[subcommand], &script.arguments()[client_bytes..]);
    digest_of_record(Module::Evaluation as u8, script.key, &digest.to_le_bytes())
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
        let (script, key_count, mut list) = split_script(command)?;
        let keys: Vec<_> = list.by_ref().take(key_count).collect();
        (keys.len() == key_count).then(|| Self { script, keys, args: list.collect(), budget })
    }
}

/// Returns the script of a command, its stated number of keys, and its keys and arguments.
fn split_script<'a>(command: &Command<'a>) -> Option<(Script<'a>, usize, Items<'a>)> {
    let (subcommand, arguments) = open(command, Module::Evaluation).filter(|_| is_script(command))?;
    let mut list = items(arguments);
    if matches!(subcommand, CLIENT_SCRIPT | READ_ONLY_CLIENT_SCRIPT) {
        list.next()?;
    }
    let is_read_only = matches!(subcommand, READ_ONLY_SCRIPT | READ_ONLY_CLIENT_SCRIPT);
    let script = Script { sha: list.next()?, source: list.next()?, caller: list.next()?, is_read_only };
    let key_count = usize::try_from(crate::machine::keys::strings::parse_integer(list.next()?)?).ok()?;
    Some((script, key_count, list))
}

/// Builds a `PUBLISH` for a script or transaction. The message is sent once their entry is applied.
#[must_use]
pub fn publish(channel: &[u8], message: &[u8]) -> Encoded {
    Encoded::of_items((Module::Evaluation, PUBLISH), b"", [channel, message].into_iter())
}

/// Builds a [`publish`] that replies with the number of subscribers at the client's node.
#[must_use]
pub fn counted_publish(channel: &[u8], message: &[u8], subscriber_count: usize) -> Encoded {
    publish(channel, message).with_time(i64::try_from(subscriber_count).map_or(0, |count| count.saturating_add(1)))
}

/// Whether it is a script, or a transaction with one.
#[must_use]
pub fn has_script(command: &Command<'_>) -> bool {
    is_script(command) || command.nested().any(|nested| is_script(&nested))
}

/// Returns the keys that a request reads, as far as that shows without a [`Report`]: all that its scripts declare.
#[must_use]
pub fn declared_reads(command: &Command<'_>) -> Vec<Vec<u8>> {
    let mut keys = std::collections::BTreeSet::new();
    for leaf in [*command].into_iter().chain(command.nested()).filter(|it| is_script(it) || !it.op.is_write()) {
        keys.extend(leaf.read_keys());
    }
    keys.into_iter().map(<[u8]>::to_vec).collect()
}

/// Returns the channel of a [`publish`].
#[must_use]
pub fn channel_of<'a>(command: &Command<'a>) -> Option<&'a [u8]> {
    items(open(command, Module::Evaluation).filter(|(subcommand, _)| *subcommand == PUBLISH)?.1).next()
}

pub(crate) fn claim(command: &Command<'_>) -> Encoded {
    Encoded::around((Module::Evaluation, CLAIM), b"", command)
}

#[inline]
fn is(command: &Command<'_>, subcommands: &[u8]) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Evaluation, subcommand) if subcommands.contains(&subcommand))
}

pub(crate) fn is_script(command: &Command<'_>) -> bool {
    is(command, &[SCRIPT, READ_ONLY_SCRIPT, CLIENT_SCRIPT, READ_ONLY_CLIENT_SCRIPT])
}

pub(crate) fn is_claim(command: &Command<'_>) -> bool {
    is(command, &[CLAIM])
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

/// Whether it holds the effects of a request that got this reply.
pub(crate) fn has_reply(command: &Command<'_>, reply: &[u8]) -> bool {
    is_effects(command) && stored(command).is_some_and(|(_, own)| own == reply)
}

pub(in crate::machine) fn reply_of<'a>(effects: &Command<'a>) -> &'a [u8] {
    stored(effects).map_or(&[], |(_, reply)| reply)
}

/// Returns the digest of the request, and its reply.
fn stored<'a>(effects: &Command<'a>) -> Option<(u64, &'a [u8])> {
    let mut list = items(effects.arguments());
    Some((u64::from_le_bytes(list.next()?.try_into().ok()?), list.next()?))
}

/// Iterates over the channels and payloads that a command publishes, if it holds effects.
pub(in crate::machine) fn logged_messages<'a>(command: &Command<'a>) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    let messages = is_effects(command).then(|| items(command.arguments()).nth(2)).flatten();
    itertools::Itertools::tuples(items(messages.unwrap_or_default()))
}

/// Returns by how many bytes the bound on the growth of effects exceeds what their evaluation has measured, if they record that.
pub(crate) fn overestimate_of(effects: &Command<'_>) -> Option<usize> {
    usize::try_from(effects.time).ok()?.checked_sub(1)
}

/// Encodes the effects of `request` into an empty buffer. See [`overestimate_of`].
fn encode_effects(
    request: &Command<'_>,
    (arguments, writes): (&[&[u8]], &[u8]),
    overestimate: usize,
    bytes: &mut Vec<u8>,
) {
    let (id, key) = ((Module::Evaluation, if is_claim(request) { RECEIPT } else { EFFECTS }), request.routing_key());
    let (start, len) = (HEAD_BYTES + key.len(), arguments.iter().map(|it| size_of::<u32>() + it.len()).sum::<usize>());
    bytes.reserve(start + size_of::<u32>() + len + writes.len());
    bytes.extend_from_slice(&[0; HEAD_BYTES]);
    bytes.extend_from_slice(key);
    bytes.extend_from_slice(&u32::try_from(len).expect("the effects fit one entry").to_le_bytes());
    arguments.iter().for_each(|item| push_item(bytes, item));
    bytes.extend_from_slice(writes);
    let time = i64::try_from(overestimate).ok().and_then(|bytes| bytes.checked_add(1)).unwrap_or(0);
    let head = Command { time, ..envelope(id, key, &bytes[start..]) }.head();
    bytes[..HEAD_BYTES].copy_from_slice(&head);
}

fn are_effects_valid(effects: &Command<'_>) -> bool {
    let is_step = |write: Command<'_>| {
        let is_internal_step = write.op == Op::Expired || crate::machine::collections::is_write(&write);
        let is_single = !write.descriptor().is_evaluated
            || crate::base::planted::is(crate::base::planted::collections::MOVE_LOGGED_AS_SENT);
        write.op.is_write()
            && is_single
            && (is_internal_step || Transaction::accepts(&write) || database::is_flush(&write))
    };
    stored(effects).is_some_and(|(_, reply)| Answer::check(reply)) && effects.nested().all(is_step)
}

fn apply(kv: &mut Kv, (slot, moment): (Slot, Moment), effects: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let apply_all = |kv: &mut Kv| {
        for write in effects.nested() {
            #[cfg(feature = "planted")]
            planted::evaluate_at_apply(kv, (slot, moment), &write);
            kv.apply_in(slot, moment, &write, &mut AnswerSink::discard());
        }
    };
    if items(effects.value).nth(1 + UNBATCHED_WRITES_MAX).is_some() {
        kv.batch(apply_all);
    } else {
        apply_all(kv);
    }
    answer.whole(reply_of(effects));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_does_not_change_the_request() {
        let script = Script { sha: b"sha", source: b"return 1", caller: b"ann", is_read_only: false };
        let args = || [&b"1"[..], b"key", b"arg"].into_iter();
        let client = Client { wants_report: true, subscribers: b"some" };
        let (plain, with_client) = (script.encode(None, b"", args()), script.encode(Some(client), b"", args()));
        let commands = [plain.command(), with_client.command()];
        assert_eq!(commands.map(|command| command.validate()), [Ok(()), Ok(())]);
        assert_eq!(commands[0].request_digest(), commands[1].request_digest());
        assert_eq!(declared_reads(&commands[1]), [b"key"]);
    }
}
