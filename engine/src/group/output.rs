//! The engine's outputs: plain data that describes the actions for its host to perform.

mod withheld;

use core::time::Duration;
use std::collections::VecDeque;

use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, NodeId, ReplicaId};
use crate::base::time::{Instant, LogTime};
use crate::control::record::Ask;
use crate::group::Group;
use crate::machine::answer::AnswerSink;
use crate::protocol::comparison::Window;
use crate::protocol::entry::Entry;
use crate::protocol::message::{
    Ack, Append, Chunk, ChunkAck, Coherent, Fetched, Message, Mismatch, Refused, Renewals, Sealed, Seen, StreamId,
    Touched,
};
use crate::util::sync::pool::{LargeBytes, Pool};

pub(crate) use withheld::Withheld;

/// The host's id for a request, returned with the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[doc(hidden)]
pub struct Token(pub u64);

/// An action for the host to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Output<'a> {
    /// Send a message to a replica. If it cannot be sent, drop it: the protocol repeats what matters.
    Send {
        /// The receiver.
        to: ReplicaId,
        /// The group it is about.
        group: GroupId,
        /// The message epoch.
        epoch: Epoch,
        /// The message.
        message: Message<'a>,
    },
    /// Answer a request. Each request is answered exactly once.
    Reply {
        /// Which one.
        token: Token,
        /// How it ended.
        outcome: Outcome<'a>,
    },
    /// Send a request to the consistent core. It may be dropped: the engine retries until a configuration update
    /// resolves it.
    Ask {
        /// The group it is about.
        group: GroupId,
        /// The request.
        ask: Ask,
    },
    /// Publish a message to a channel's subscribers on all nodes. Delivery is best effort.
    Publish {
        /// Its name.
        channel: &'a [u8],
        /// The payload.
        message: &'a [u8],
    },
    /// Report an event to the operator.
    Notify(Event),
}

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Outcome<'a> {
    /// It was executed; a write is held by W replicas, a read saw everything acknowledged before it began.
    Done {
        /// The entry of the write, or the last entry the read has seen.
        id: EntryId,
        /// An [answer](crate::machine::answer), in bytes.
        answer: &'a [u8],
    },
    /// The leader has appended it and promises nothing.
    Accepted {
        /// Its entry.
        id: EntryId,
    },
    /// It did not happen and never will.
    Refused(Refusal),
    /// It may or may not have happened, or happen later.
    Unknown {
        /// Its entry.
        id: EntryId,
    },
}

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// Too few members are connected.
    #[error(
        "NOQUORUM have {have} need {need}: too few replicas of group {group} are reachable from its leader; see `quorate status`"
    )]
    NoQuorum {
        /// The group.
        group: GroupId,
        /// Members the leader can reach, itself included.
        have: usize,
        /// The write quorum.
        need: usize,
    },
    /// This node does not lead the group.
    #[error("NOTLEADER node {leader} leads group {group}")]
    NotLeader {
        /// The group.
        group: GroupId,
        /// The node that leads it.
        leader: NodeId,
    },
    /// The group does not live on this CPU.
    #[error("NOTLEADER group {group} has no replica on this node")]
    NotHere {
        /// The group.
        group: GroupId,
    },
    /// A queue, the log or a window is full.
    #[error("OVERLOAD {micros} {what} is full; retry in {micros} us", micros = retry_after.as_micros())]
    Overload {
        /// What is full.
        what: Bottleneck,
        /// When to try again.
        retry_after: Duration,
    },
    /// Memory for keys and values is full.
    #[error("{}", describe_full(*.used, *.max))]
    OutOfMemory {
        /// Bytes in use or reserved.
        used: usize,
        /// The limit; 0 if the write is within it, but a replica is near the limit on its resident memory.
        max: usize,
    },
    /// A key is too long.
    #[error("ERR key of {len} bytes is longer than the limit of {max} (limits.key_max)")]
    KeyTooLong {
        /// Its length.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// A value is too large.
    #[error("ERR value of {len} bytes is larger than the limit of {max} (limits.value_max)")]
    ValueTooLarge {
        /// Its length.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// A command, such as one that sets many keys at once, is larger than an entry can be.
    #[error(
        "ERR command of {len} bytes is larger than the limit of {max} for one log entry (about four times limits.value_max, \
         or 32 MiB for a request that writes at most 900000 keys or elements); split it"
    )]
    CommandTooLarge {
        /// Its length.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// The leader could not confirm its read lease in time.
    #[error("NOQUORUM have {have} need {need}: the leader of group {group} could not confirm its read lease in time")]
    NoLease {
        /// The group.
        group: GroupId,
        /// Members whose grants run.
        have: usize,
        /// The write quorum.
        need: usize,
    },
    /// This replica is or may be corrupt, and cannot be repaired automatically.
    #[error("DIVERGED group {group} is not served here: {why}; see `quorate status`")]
    Diverged {
        /// The group.
        group: GroupId,
        /// What prevents the repair.
        why: Stuck,
    },
    /// The leader has no state machine of that name.
    #[error("NOMACHINE the leader's program has no state machine of this name; see MACHINE STATUS")]
    NoMachine,
    /// The state machine has no active version.
    #[error("NOMACHINE this state machine is retired, or not every node has started with it yet; see MACHINE STATUS")]
    MachineInactive,
}

impl Refusal {
    pub(crate) fn out_of_memory(used: usize, growth: usize, max: usize) -> Self {
        Self::OutOfMemory { used, max: if used + growth > max { max } else { 0 } }
    }
}

fn describe_full(used: usize, max: usize) -> String {
    if max == 0 {
        return "OOM a replica is near node.resident_max, see `quorate status`; delete keys or add memory, or split a \
                large request"
            .to_owned();
    }
    format!(
        "OOM command not allowed when used memory > 'memory_max': {used} of {max} bytes in use on this CPU; delete keys or raise \
         memory_max"
    )
}

/// Why a diverged replica needs an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Stuck {
    /// Repair is switched off.
    #[error(
        "this replica is corrupt and replication.repair is false; restart this node to copy the group from the \
         other replicas"
    )]
    RepairIsOff,
    /// No other replica can lead, because there is no consistent core.
    #[error("the only replica that can lead is corrupt; export the data from another replica and recreate the cluster")]
    NobodyElse,
    /// Members differ, and too few agree on what is right.
    #[error(
        "its replicas differ and no majority agrees; compare them, then kill -9 the corrupt node, delete its saved data and \
         restart it to copy the group from the others"
    )]
    Undecided,
    /// The replica has panicked again and again without progress.
    #[error(
        "this replica keeps panicking, which is a bug; do not kill any node; stop and start this one with a release that fixes it"
    )]
    KeepsPanicking,
    /// A panic has interrupted a change to the state of a group's only member.
    #[error(
        "a panic has damaged the only replica, which is a bug; a restart recovers it from the write-ahead log, if there is one"
    )]
    OnlyCopyTorn,
}

/// The resource that an overloaded engine has run out of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bottleneck {
    /// The memory of the log.
    Log,
    /// What one group may have uncommitted.
    Uncommitted,
    /// The waiting list.
    Waiters,
}

impl core::fmt::Display for Bottleneck {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::Log => "the log",
            Self::Uncommitted => "the group's share of uncommitted entries",
            Self::Waiters => "the waiting list",
        })
    }
}

/// Something an operator may want to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub enum Event {
    /// This replica leads the first configuration: the group exists from now on.
    Founded {
        /// The group.
        group: GroupId,
    },
    /// The leader serves reads and writes.
    Serving {
        /// The group.
        group: GroupId,
        /// In this epoch.
        epoch: Epoch,
    },
    /// This replica has started a takeover.
    TakingOver {
        /// The group.
        group: GroupId,
        /// To this epoch.
        epoch: Epoch,
    },
    /// The candidate has adopted the best log and is replicating it to the members.
    Adopted {
        /// The group.
        group: GroupId,
        /// To lead it in this epoch.
        epoch: Epoch,
    },
    /// A leader has promised a later epoch: it neither answers nor acknowledges any more.
    Deposed {
        /// The group.
        group: GroupId,
        /// The epoch it led.
        epoch: Epoch,
    },
    /// A replica discarded data that the new leader lacks, after an operator accepted the loss.
    Forgotten {
        /// The group.
        group: GroupId,
        /// The last entry it knew to be committed.
        commit: LogIndex,
    },
    /// A member came back without its memory: it copies the log and is not counted.
    Learner {
        /// The group.
        group: GroupId,
        /// The new learner.
        replica: ReplicaId,
    },
    /// A replica fell behind the start of the log and gets a snapshot.
    SnapshotStarted {
        /// The group.
        group: GroupId,
        /// The receiver.
        to: ReplicaId,
    },
    /// A replica has installed its snapshot.
    SnapshotInstalled {
        /// The group.
        group: GroupId,
        /// The receiver.
        to: ReplicaId,
    },
    /// This replica failed an integrity check or differs from the majority, or its code has panicked. It no longer takes part in quorums or
    /// reads.
    Diverged {
        /// The group.
        group: GroupId,
        /// The indexes between which it diverged.
        window: Window,
    },
    /// A diverged replica has copied its leader's state and is back in service. After a panic it may have kept its own instead.
    Resynchronised {
        /// The group.
        group: GroupId,
        /// The last entry applied.
        at: LogIndex,
    },
    /// A divergence cannot be repaired automatically. The group is not served here until an operator acts.
    ManualInterventionRequired {
        /// The group.
        group: GroupId,
        /// Why.
        why: Stuck,
    },
    /// A peer sent something that breaks the protocol; it was dropped.
    Malformed {
        /// The group.
        group: GroupId,
        /// The sender.
        from: ReplicaId,
        /// What was wrong.
        what: &'static str,
    },
}

/// Outputs not taken yet, and the bytes that belong to them.
#[derive(Debug, Default)]
pub(crate) struct OutputQueue {
    queue: VecDeque<Queued>,
    /// What each [`Queued::Answers`] stands for. They are most outputs, and a third the size.
    answers: VecDeque<Answered>,
    /// Answers and chunks; cleared when the queue is empty.
    arena: Vec<u8>,
    /// Set if some messages wait for the write-ahead log.
    withheld: Option<VecDeque<Withheld>>,
}

/// A queued [`Outcome::Done`].
#[derive(Clone, Copy, Debug)]
struct Answered {
    token: Token,
    id: EntryId,
    answer: Span,
}

/// A range of the arena.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    start: usize,
    end: usize,
}

#[derive(Clone, Copy, Debug)]
enum Queued {
    Append { to: ReplicaId, position: usize, epoch: Epoch, stream: StreamId, frame: AppendFrame },
    Chunk { to: ReplicaId, position: usize, epoch: Epoch, head: ChunkHead, body: Span },
    Small { to: ReplicaId, group: GroupId, epoch: Epoch, message: SmallMessage },
    Fetched { to: ReplicaId, position: usize, epoch: Epoch, prev: EntryId, last: LogIndex },
    Renewals { to: ReplicaId, group: GroupId, epoch: Epoch, after: u64, through: u64, told: Span },
    Touched { to: ReplicaId, group: GroupId, epoch: Epoch, after: LogIndex, through: LogIndex, told: Span },
    Sealed { to: ReplicaId, group: GroupId, epoch: Epoch, sealed: Sealed<'static>, renewals: Span },
    Ask { group: GroupId, ask: Ask },
    Answers { count: usize },
    Reply { token: Token, ended: Ended },
    Publish { channel: Span, message: Span },
    Notify(Event),
}

/// An append whose entries are looked up when it is taken.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppendFrame {
    pub(crate) prev: EntryId,
    pub(crate) commit: LogIndex,
    pub(crate) sent: Instant,
    /// The last entry to send; `prev.index` for none.
    pub(crate) last: LogIndex,
}

/// A chunk without its body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkHead {
    pub(crate) stream: StreamId,
    pub(crate) sequence: u32,
    pub(crate) is_last: bool,
    pub(crate) base: EntryId,
    pub(crate) at: EntryId,
    pub(crate) time: LogTime,
}

/// A message that borrows nothing.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SmallMessage {
    Ack(Ack),
    Refused(Refused),
    Mismatch(Mismatch),
    ChunkAck(ChunkAck),
    Renewed { through: u64 },
    WantsLease { asked: Instant },
    Coherent(Coherent),
    Seen(Seen),
    Seal,
    Fetch { after: LogIndex },
    Unfetchable,
    Diverged(Window),
}

impl From<SmallMessage> for Message<'_> {
    fn from(message: SmallMessage) -> Self {
        match message {
            SmallMessage::Ack(ack) => Self::Ack(ack),
            SmallMessage::Refused(refused) => Self::Refused(refused),
            SmallMessage::Mismatch(mismatch) => Self::Mismatch(mismatch),
            SmallMessage::ChunkAck(ack) => Self::ChunkAck(ack),
            SmallMessage::Renewed { through } => Self::Renewed { through },
            SmallMessage::WantsLease { asked } => Self::WantsLease { asked },
            SmallMessage::Coherent(told) => Self::Coherent(told),
            SmallMessage::Seen(seen) => Self::Seen(seen),
            SmallMessage::Seal => Self::Seal,
            SmallMessage::Fetch { after } => Self::Fetch { after },
            SmallMessage::Unfetchable => Self::Unfetchable,
            SmallMessage::Diverged(window) => Self::Diverged(window),
        }
    }
}

/// An end of a request that carries no answer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ended {
    Accepted { id: EntryId },
    Refused(Refusal),
    Unknown { id: EntryId },
}

impl OutputQueue {
    /// Whether all outputs were taken.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns how many bytes of answers wait to be taken.
    pub(crate) fn answer_bytes(&self) -> usize {
        self.arena.len()
    }

    /// Throws away the bytes of outputs that were taken, once all are.
    pub(crate) fn recycle(&mut self) {
        if self.queue.is_empty() {
            self.arena.clear();
        }
    }

    /// Keeps what `write` appends to the buffer it is given.
    fn write(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Span {
        let start = self.arena.len();
        write(&mut self.arena);
        Span { start, end: self.arena.len() }
    }

    pub(crate) fn append(
        &mut self,
        to: ReplicaId,
        position: usize,
        epoch: Epoch,
        stream: StreamId,
        frame: AppendFrame,
    ) {
        self.queue.push_back(Queued::Append { to, position, epoch, stream, frame });
    }

    pub(crate) fn small(&mut self, to: ReplicaId, group: GroupId, epoch: Epoch, message: SmallMessage) {
        match &mut self.withheld {
            Some(withheld) if Withheld::is_needed(&message) => {
                withheld.push_back(Withheld::small(to, group, epoch, message))
            }
            Some(_) | None => self.queue.push_back(Queued::Small { to, group, epoch, message }),
        }
    }

    /// Sends a candidate the entries behind `prev` through `last`.
    pub(crate) fn fetched(&mut self, to: ReplicaId, position: usize, epoch: Epoch, prev: EntryId, last: LogIndex) {
        self.queue.push_back(Queued::Fetched { to, position, epoch, prev, last });
    }

    pub(crate) fn ask(&mut self, group: GroupId, ask: Ask) {
        self.queue.push_back(Queued::Ask { group, ask });
    }

    pub(crate) fn reply(&mut self, token: Token, ended: Ended) {
        self.queue.push_back(Queued::Reply { token, ended });
    }

    /// Takes back the latest reply to `token`, which the engine has asked for itself.
    pub(crate) fn take_reply(&mut self, token: Token) -> Option<Ended> {
        let at =
            self.queue.iter().rposition(|queued| matches!(queued, Queued::Reply { token: of, .. } if *of == token));
        if let Queued::Reply { ended, .. } = self.queue.remove(at?)? { Some(ended) } else { None }
    }

    /// Publishes a message on the channel whose name are these parts.
    pub(crate) fn publish(&mut self, channel: &[&[u8]], message: &[u8]) {
        let channel = self.write(|out| channel.iter().for_each(|part| out.extend_from_slice(part)));
        let message = self.write(|out| out.extend_from_slice(message));
        self.queue.push_back(Queued::Publish { channel, message });
    }

    pub(crate) fn notify(&mut self, event: Event) {
        self.queue.push_back(Queued::Notify(event));
    }

    /// Answers a request from the state as of the entry `id`.
    #[inline]
    pub(crate) fn answer(&mut self, token: Token, id: EntryId, write: impl FnOnce(&mut AnswerSink<'_>)) {
        self.done(token, |out| {
            write(&mut AnswerSink::into(out));
            id
        });
    }

    /// Answers a request with what `write` appends to the buffer it is given; `write` returns the entry.
    #[inline(always)]
    pub(crate) fn done(&mut self, token: Token, write: impl FnOnce(&mut Vec<u8>) -> EntryId) {
        let start = self.arena.len();
        let id = write(&mut self.arena);
        let answer = Span { start, end: self.arena.len() };
        self.answers.push_back(Answered { token, id, answer });
        match self.queue.back_mut() {
            Some(Queued::Answers { count }) => *count += 1,
            _ => self.queue.push_back(Queued::Answers { count: 1 }),
        }
    }

    /// Queues the response to a seal. `write` encodes the renewals.
    pub(crate) fn sealed(
        &mut self,
        to: ReplicaId,
        group: GroupId,
        epoch: Epoch,
        sealed: Sealed<'static>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        if let Some(withheld) = &mut self.withheld {
            return withheld.push_back(Withheld::sealed(to, group, epoch, sealed, write));
        }
        let renewals = self.write(write);
        self.queue.push_back(Queued::Sealed { to, group, epoch, sealed, renewals });
    }

    /// Queues the renewals that `write` encodes.
    pub(crate) fn renewals(
        &mut self,
        to: ReplicaId,
        group: GroupId,
        epoch: Epoch,
        (after, through): (u64, u64),
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let told = self.write(write);
        self.queue.push_back(Queued::Renewals { to, group, epoch, after, through, told });
    }

    /// Queues the invalidations for `(after, through]` that `write` encodes.
    pub(crate) fn touched(
        &mut self,
        to: ReplicaId,
        group: GroupId,
        epoch: Epoch,
        (after, through): (LogIndex, LogIndex),
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let told = self.write(write);
        self.queue.push_back(Queued::Touched { to, group, epoch, after, through, told });
    }

    /// Queues a chunk whose body `write` appends to the buffer it is given; `write` returns the head.
    ///
    /// # Errors
    /// That of `write`; nothing is queued.
    pub(crate) fn chunk<E>(
        &mut self,
        to: ReplicaId,
        position: usize,
        epoch: Epoch,
        write: impl FnOnce(&mut Vec<u8>) -> Result<ChunkHead, E>,
    ) -> Result<(), E> {
        let start = self.arena.len();
        let head = write(&mut self.arena).inspect_err(|_| self.arena.truncate(start))?;
        let body = Span { start, end: self.arena.len() };
        self.queue.push_back(Queued::Chunk { to, position, epoch, head, body });
        Ok(())
    }
}

/// The outputs of one input, in the order in which they must be performed.
///
/// Borrows the engine, so that no second input can enter while they are taken. Stopping early is safe: what is left
/// stays queued and comes out first next time.
#[must_use = "outputs that are not performed are late"]
#[derive(Debug)]
#[doc(hidden)]
pub struct Outputs<'a> {
    queue: &'a mut VecDeque<Queued>,
    answers: &'a mut VecDeque<Answered>,
    arena: &'a [u8],
    groups: &'a [Group],
    pool: &'a Pool,
}

impl<'a> Outputs<'a> {
    pub(crate) fn new(outputs: &'a mut OutputQueue, groups: &'a [Group], pool: &'a Pool) -> Self {
        Self { queue: &mut outputs.queue, answers: &mut outputs.answers, arena: &outputs.arena, groups, pool }
    }
}

impl<'a> Iterator for Outputs<'a> {
    type Item = Output<'a>;

    #[inline]
    fn next(&mut self) -> Option<Output<'a>> {
        // Most inputs have no output.
        if self.queue.is_empty() { None } else { self.take_any() }
    }
}

impl<'a> Outputs<'a> {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Lends the `entries` of an append, if they are one large entry. Those behind it in its run could be overwritten.
    #[inline]
    pub(crate) fn lend_entry(&self, entries: &[u8]) -> Option<LargeBytes> {
        let is_one =
            self.pool.large_bytes() > 0 && !entries.is_empty() && Entry::stored(entries).raw().len() == entries.len();
        is_one.then(|| self.pool.lend_large(entries)).flatten()
    }

    /// Returns the tokens of the answers that are still to come.
    #[inline]
    pub(crate) fn answered(&self) -> impl Iterator<Item = Token> {
        self.answers.iter().map(|answered| answered.token)
    }

    /// Takes the next output if it is an answer. Cheaper than an [`Output`], which passes through memory.
    #[inline(always)]
    pub(crate) fn take_answer(&mut self) -> Option<(Token, EntryId, &'a [u8])> {
        let Queued::Answers { count } = self.queue.front_mut()? else { return None };
        *count -= 1;
        if *count == 0 {
            self.queue.pop_front();
        }
        let Answered { token, id, answer } = self.answers.pop_front().expect("each answer is counted once");
        Some((token, id, &self.arena[answer.start..answer.end]))
    }

    fn take_any(&mut self) -> Option<Output<'a>> {
        loop {
            if let Some((token, id, answer)) = self.take_answer() {
                return Some(Output::Reply { token, outcome: Outcome::Done { id, answer } });
            }
            return Some(match self.queue.pop_front()? {
                Queued::Append { to, position, epoch, stream, frame } => {
                    let group = &self.groups[position];
                    let AppendFrame { prev, commit, sent, last } = frame;
                    let Some(entries) = group.entries(self.pool, prev.index.next(), last) else {
                        // They left the log between the turn and now: the next turn sends what is right.
                        continue;
                    };
                    let message = Message::Append(Append { stream, prev, commit, sent, entries });
                    Output::Send { to, group: group.id(), epoch, message }
                }
                Queued::Chunk { to, position, epoch, head, body } => {
                    let ChunkHead { stream, sequence, is_last, base, at, time } = head;
                    let body = &self.arena[body.start..body.end];
                    let message = Message::Chunk(Chunk { stream, sequence, is_last, base, at, time, body });
                    Output::Send { to, group: self.groups[position].id(), epoch, message }
                }
                Queued::Small { to, group, epoch, message } => {
                    Output::Send { to, group, epoch, message: message.into() }
                }
                Queued::Fetched { to, position, epoch, prev, last } => {
                    let group = &self.groups[position];
                    let Some(entries) = group.entries(self.pool, prev.index.next(), last) else { continue };
                    Output::Send { to, group: group.id(), epoch, message: Message::Fetched(Fetched { prev, entries }) }
                }
                Queued::Renewals { to, group, epoch, after, through, told } => {
                    let told = &self.arena[told.start..told.end];
                    Output::Send { to, group, epoch, message: Message::Renewals(Renewals { after, through, told }) }
                }
                Queued::Touched { to, group, epoch, after, through, told } => {
                    let told = &self.arena[told.start..told.end];
                    Output::Send { to, group, epoch, message: Message::Touched(Touched { after, through, told }) }
                }
                Queued::Sealed { to, group, epoch, sealed, renewals } => {
                    let renewals = &self.arena[renewals.start..renewals.end];
                    Output::Send { to, group, epoch, message: Message::Sealed(Sealed { renewals, ..sealed }) }
                }
                Queued::Ask { group, ask } => Output::Ask { group, ask },
                Queued::Answers { .. } => unreachable!("taken above"),
                Queued::Reply { token, ended } => {
                    let outcome = match ended {
                        Ended::Accepted { id } => Outcome::Accepted { id },
                        Ended::Refused(refusal) => Outcome::Refused(refusal),
                        Ended::Unknown { id } => Outcome::Unknown { id },
                    };
                    Output::Reply { token, outcome }
                }
                Queued::Publish { channel, message } => Output::Publish {
                    channel: &self.arena[channel.start..channel.end],
                    message: &self.arena[message.start..message.end],
                },
                Queued::Notify(event) => Output::Notify(event),
            });
        }
    }
}
