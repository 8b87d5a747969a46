//! Consensus on the core's log, using OmniPaxos.
//!
//! OmniPaxos needs at least two nodes, so a single-node core simply treats every durable entry as decided.
//!
//! # Stranded nodes
//! A node is stranded if it promised a later round than the current leader's and then restarted. The leader ignores its
//! requests, and elections compare candidacies, which a restart resets, rather than promises. So a node that hears from
//! a majority but has no leader for `LEADERLESS_ROUNDS` starts a round of its own. That must not interrupt every election
//! among slow disks, so the wait begins after the node's own writes, and doubles with each attempt.

use core::ops::Range;

use omnipaxos::messages::Message;
use omnipaxos::messages::ballot_leader_election::{BLEMessage, HeartbeatMsg};
use omnipaxos::messages::sequence_paxos::{PaxosMessage, PaxosMsg};
use omnipaxos::storage::{Snapshot, Storage, StorageOp, StorageResult};
use omnipaxos::util::LogEntry;
use omnipaxos::{ClusterConfig, OmniPaxos, OmniPaxosConfig, ServerConfig};

use super::clipped::Clipped;
use super::entry::{Entry, Image};
use super::gate::Durable;
use crate::base::ids::NodeId;
use crate::base::time::Instant;
use crate::util::flat::FlatSet;

/// The replicated log of a single-node or multi-node core.
pub(super) enum Consensus<S: Storage<Entry>> {
    Alone(Alone<S>),
    Paxos(Box<Paxos<S>>),
}

/// A part of the log that is decided.
#[derive(Debug)]
pub(super) enum Decided {
    /// All entries before this index, which counts from 0.
    Image(usize, Image),
    /// The next one.
    Entry(Entry),
}

impl<S: Storage<Entry>> Consensus<S> {
    /// Goes on with what is in the store. `nodes` are all core nodes, `me` among them.
    pub(super) fn new(me: NodeId, nodes: &[NodeId], store: S) -> Self {
        if nodes.len() == 1 {
            return Self::Alone(Alone::new(store));
        }
        let node_count = nodes.len();
        let nodes = nodes.iter().map(|node| u64::from(node.0)).collect();
        let cluster_config = ClusterConfig { configuration_id: 1, nodes, flexible_quorum: None };
        let server_config = ServerConfig {
            pid: u64::from(me.0),
            election_tick_timeout: 1,
            resend_message_tick_timeout: RESEND_ROUNDS,
            batch_size: 1,
            // Nothing waits to be one of many, but looking for it would be a write.
            flush_batch_tick_timeout: u64::MAX,
            ..ServerConfig::default()
        };
        let config = OmniPaxosConfig { cluster_config, server_config };
        let node = config.build(Clipped(store)).expect("at least two nodes, this one among them, and no zero");
        Self::Paxos(Box::new(Paxos {
            node,
            node_count,
            round_until: Instant(0),
            leaderless_rounds: 0,
            attempt_count: 0,
            heard: FlatSet::new(),
            election_round: 0,
            replied: FlatSet::new(),
            has_dissent: false,
            withholds_promise: false,
        }))
    }

    /// Proposes an entry. Only the leader may call this.
    pub(super) fn propose(&mut self, entry: Entry) {
        match self {
            Self::Alone(alone) => alone.append(entry),
            Self::Paxos(paxos) => paxos.node.append(entry).expect("the core nodes stay the same"),
        }
    }

    /// Takes a message of another core node.
    pub(super) fn handle(&mut self, message: Message<Entry>) {
        if let Self::Paxos(paxos) = self {
            paxos.heard.insert(message.get_sender());
            if let Message::BLE(BLEMessage { from, msg: HeartbeatMsg::Reply(reply), .. }) = &message
                && reply.round == paxos.election_round
            {
                paxos.replied.insert(*from);
                paxos.has_dissent |= !reply.happy || reply.leader != paxos.node.get_promise();
            }
            paxos.node.handle_incoming(message);
        }
    }

    /// A connection to another core node is new: what was on its way may be lost.
    pub(super) fn on_connected(&mut self, node: NodeId) {
        if let Self::Paxos(paxos) = self {
            paxos.attempt_count = 0;
            paxos.node.reconnected(u64::from(node.0));
        }
    }

    /// Ends a round of the election: a node that was silent in it is checked in the next two. The next round lasts at least
    /// until `next_until`.
    pub(super) fn end_round(&mut self, next_until: Instant) {
        if let Self::Paxos(paxos) = self {
            paxos.round_until = next_until;
            paxos.end_round();
        }
    }

    /// Restarts the wait after which a node without a leader starts a round of its own.
    pub(super) fn postpone_candidacy(&mut self) {
        if let Self::Paxos(paxos) = self {
            paxos.leaderless_rounds = 0;
        }
    }

    /// Keeps the round that has just ended from repeating a recent promise. OmniPaxos repeats one every `RESEND_ROUNDS`, even if its
    /// answer is still in flight. The leader then answers twice, and the follower needs two more round trips to recover from that.
    pub(super) fn withhold_recent_promise(&mut self) {
        if let Self::Paxos(paxos) = self {
            paxos.withholds_promise = paxos.leaderless_rounds < RESEND_ROUNDS;
        }
    }

    /// Whether the current round of the election has had its minimum length.
    pub(super) fn may_end_round(&self, now: Instant) -> bool {
        matches!(self, Self::Paxos(paxos) if now >= paxos.round_until)
    }

    /// Returns the leader or candidate that this node has promised to follow, if it has not replied in this round of the election.
    /// If that is this node, a majority must have replied.
    pub(super) fn unconfirmed_leader(&self) -> Option<NodeId> {
        let Self::Paxos(paxos) = self else { return None };
        let (leader, _) = paxos.node.get_current_leader()?;
        let is_confirmed = if leader == paxos.node.get_pid() {
            2 * (paxos.replied.len() + 1) > paxos.node_count
        } else {
            paxos.replied.contains(&leader)
        };
        u16::try_from(leader).ok().filter(|_| !is_confirmed).map(NodeId)
    }

    /// Whether all other core nodes have confirmed the leader in this round of the election.
    pub(super) fn is_unanimous(&self) -> bool {
        let Self::Paxos(paxos) = self else { return false };
        paxos.replied.len() + 1 == paxos.node_count && !paxos.has_dissent && paxos.leader().is_some()
    }

    /// Tries to replace the leader, even one that has a majority.
    pub(super) fn stand_for_election(&mut self) {
        if let Self::Paxos(paxos) = self {
            paxos.node.try_become_leader();
        }
    }

    /// Compacts the decided entries into a snapshot once there are enough. The first `applied` are known to be decided.
    pub(super) fn compact(&mut self, applied: usize) {
        match self {
            Self::Alone(alone) => alone.compact(applied),
            Self::Paxos(paxos) => {
                if paxos.node.get_decided_idx() - paxos.node.get_compacted_idx() >= COMPACTION_ENTRIES {
                    paxos.node.snapshot(None, true).expect("what is decided can be compacted");
                }
            }
        }
    }

    /// Moves what is to be sent into `messages`.
    pub(super) fn take_messages(&mut self, messages: &mut Vec<Message<Entry>>) {
        if let Self::Paxos(paxos) = self {
            paxos.node.take_outgoing_messages(messages);
            if core::mem::take(&mut paxos.withholds_promise) {
                messages
                    .retain(|it| !matches!(it, Message::SequencePaxos(PaxosMessage { msg: PaxosMsg::Promise(_), .. })));
            }
            for message in messages.iter() {
                if let Message::BLE(BLEMessage { msg: HeartbeatMsg::Request(request), .. }) = message {
                    paxos.election_round = request.round;
                }
            }
        }
    }

    /// Returns what is decided from this index on, which counts from 0; an image first if that part is compacted.
    pub(super) fn decided_from(&self, index: usize, durable: Option<Durable>) -> Vec<Decided> {
        match self {
            Self::Alone(alone) => alone.entries(index..durable.map_or(alone.len, |durable| durable.end)),
            Self::Paxos(paxos) => {
                let entries = paxos.node.read_decided_suffix(index).unwrap_or_default();
                entries.into_iter().map(Decided::from).collect()
            }
        }
    }

    /// Returns the number of the round that this core node leads and can propose in.
    pub(super) fn leads(&self) -> Option<u32> {
        let can_propose = match self {
            Self::Alone(_) => true,
            Self::Paxos(paxos) => paxos.leader() == Some(paxos.node.get_pid()),
        };
        can_propose.then(|| self.round())
    }

    /// Returns the number of the last round that this core node has promised to take part in.
    pub(super) fn round(&self) -> u32 {
        match self {
            Self::Alone(_) => 0,
            Self::Paxos(paxos) => paxos.node.get_promise().n,
        }
    }

    /// Returns who leads, as far as this core node, which is `me`, follows or leads.
    pub(super) fn leader(&self, me: NodeId) -> Option<NodeId> {
        match self {
            Self::Alone(_) => Some(me),
            Self::Paxos(paxos) => u16::try_from(paxos.leader()?).ok().map(NodeId),
        }
    }

    /// Returns the index behind the last entry, decided or not.
    pub(super) fn end(&self) -> usize {
        match self {
            Self::Alone(alone) => alone.len,
            Self::Paxos(paxos) => paxos.node.get_accepted_idx(),
        }
    }
}

impl From<LogEntry<Entry>> for Decided {
    fn from(entry: LogEntry<Entry>) -> Self {
        match entry {
            LogEntry::Decided(entry) => Self::Entry(entry),
            LogEntry::Snapshotted(part) => Self::Image(part.trimmed_idx, part.snapshot),
            LogEntry::Undecided(_) | LogEntry::Trimmed(_) | LogEntry::StopSign(..) => {
                unreachable!(
                    "only what is decided is read, trimmed is only what is in an image, and no core node changes"
                )
            }
        }
    }
}

/// A core node among others.
pub(super) struct Paxos<S: Storage<Entry>> {
    node: OmniPaxos<Entry, Clipped<S>>,
    node_count: usize,
    round_until: Instant,
    /// Consecutive rounds without a leader. `heard` lists the peers heard from in that time.
    leaderless_rounds: u64,
    heard: FlatSet<u64>,
    /// The rounds of its own that it has started since it last had a leader or a new connection.
    attempt_count: u32,
    /// The number of the current round of the election, and the peers that have replied in it.
    election_round: u32,
    replied: FlatSet<u64>,
    /// Whether one of them follows another leader, or doubts this one.
    has_dissent: bool,
    /// Whether a promise among the next outgoing messages is a needless repetition.
    withholds_promise: bool,
}

impl<S: Storage<Entry>> Paxos<S> {
    /// Returns who leads, if it is followed, or is this core node and can propose.
    fn leader(&self) -> Option<u64> {
        self.node.get_current_leader().filter(|(_, is_followed)| *is_followed).map(|(leader, _)| leader)
    }

    fn end_round(&mut self) {
        self.node.tick();
        self.replied.clear();
        self.has_dissent = false;
        self.leaderless_rounds += 1;
        let is_leaderless = self.leader().is_none();
        if is_leaderless && self.leaderless_rounds < (LEADERLESS_ROUNDS << self.attempt_count) {
            return;
        }
        if !is_leaderless {
            self.attempt_count = 0;
        } else if 2 * (self.heard.len() + 1) > self.node_count {
            self.attempt_count = DOUBLINGS_MAX.min(self.attempt_count + 1);
            self.node.try_become_leader();
        }
        self.leaderless_rounds = 0;
        self.heard.clear();
    }
}

/// The log of a single-node core.
pub(super) struct Alone<S> {
    store: S,
    /// How many entries there are, and where those that are no part of an image begin.
    len: usize,
    compacted: usize,
}

impl<S: Storage<Entry>> Alone<S> {
    fn new(store: S) -> Self {
        let compacted = must(store.get_compacted_idx());
        let len = compacted + must(store.get_log_len());
        Self { store, len, compacted }
    }

    fn append(&mut self, entry: Entry) {
        self.len += 1;
        let ops = vec![StorageOp::AppendEntry(entry), StorageOp::SetDecidedIndex(self.len)];
        must(self.store.write_atomically(ops));
    }

    fn entries(&self, Range { start, end }: Range<usize>) -> Vec<Decided> {
        let first = start.max(self.compacted);
        let image = (start < self.compacted).then(|| Decided::Image(self.compacted, self.image()));
        let entries = if first < end { must(self.store.get_entries(first, end)) } else { Vec::new() };
        image.into_iter().chain(entries.into_iter().map(Decided::Entry)).collect()
    }

    fn compact(&mut self, end: usize) {
        if end.saturating_sub(self.compacted) < COMPACTION_ENTRIES {
            return;
        }
        let added = Image::create(&must(self.store.get_entries(self.compacted, end)));
        let image = match self.compacted {
            0 => added,
            _ => {
                let mut image = self.image();
                image.merge(added);
                image
            }
        };
        self.compacted = end;
        let ops = vec![
            StorageOp::Trim(self.compacted),
            StorageOp::SetCompactedIdx(self.compacted),
            StorageOp::SetSnapshot(Some(image)),
        ];
        must(self.store.write_atomically(ops));
    }

    fn image(&self) -> Image {
        must(self.store.get_snapshot()).expect("what is compacted is in an image")
    }
}

/// OmniPaxos panics as well if its store fails: what was promised must be on disk before anything else happens.
pub(super) fn must<T>(result: StorageResult<T>) -> T {
    result.unwrap_or_else(|error| panic!("the store of the consistent core: {error}"))
}

/// So many rounds of the election a core node waits for an answer before it asks again.
const RESEND_ROUNDS: u64 = 5;
/// So many rounds a core node waits for one that it can follow.
const LEADERLESS_ROUNDS: u64 = 25;
/// That wait doubles at most this often, to about half a minute. It must outlast two writes of another node.
const DOUBLINGS_MAX: u32 = 5;
/// So many decided entries are replaced by an image. What a core node is told that is further behind is an image too.
const COMPACTION_ENTRIES: usize = 1_024;
