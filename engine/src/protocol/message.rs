//! Messages between the replicas of a group, as plain values without an encoding.
//!
//! Each message carries its group and a *message epoch*: the epoch of the leader that sends it or is being answered,
//! not that of an entry. The connection determines both incarnations. The host reports the sender's, and never delivers
//! a message to another incarnation than the one addressed.
//!
//! # Source
//! `docs/replication.md`, "Messages". `Chunk` and `ChunkAck` carry snapshots in the same ordered stream. Appends that
//! belong to a snapshot have a [`StreamId`] other than [`StreamId::LIVE`], which keeps them out of the live log.

use core::time::Duration;

use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, ReplicaId};
use crate::base::time::{Instant, LogTime};
use crate::protocol::comparison::{Note, Window};

/// Which log of the receiver an append extends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct StreamId(pub u64);

impl StreamId {
    /// The replica's own log.
    pub const LIVE: Self = Self(0);
}

/// One message and its envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope<'a> {
    /// The sender, which the host has checked against the connection.
    pub from: ReplicaId,
    /// Which group it is about.
    pub group: GroupId,
    /// The epoch of the leader that sends or is answered.
    pub epoch: Epoch,
    /// The payload.
    pub message: Message<'a>,
}

/// A message of the replication protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Message<'a> {
    /// Leader to replica: entries that follow `prev`, and how far the log is committed.
    Append(Append<'a>),
    /// Replica to leader: the prefix it shares with the leader's log.
    Ack(Ack),
    /// Replica to leader: the append was of an epoch below the one promised, or of a leader that is not the one this
    /// replica knows at that epoch.
    Refused(Refused),
    /// Replica to leader: `prev` of the append is not in the log.
    Mismatch(Mismatch),
    /// Leader to replica: a part of a snapshot.
    Chunk(Chunk<'a>),
    /// Replica to leader: the snapshot is installed up to and with chunk `sequence`.
    ChunkAck(ChunkAck),
    /// Leader to replica: which lease holders have renewed, and when.
    Renewals(Renewals<'a>),
    /// Replica to leader: acknowledges renewals.
    Renewed {
        /// Sequence number of the last one; 0 after a gap, to request the full set.
        through: u64,
    },
    /// Replica to leader: requests a reader lease.
    WantsLease {
        /// The replica's clock when it asked. A time of 0 requests no lease, but every append at once.
        asked: Instant,
    },
    /// Leader to replica or cache: the coherent index, and possibly a reader lease.
    Coherent(Coherent),
    /// Cache to leader: acknowledges invalidations, and may request a reader lease.
    Seen(Seen),
    /// Leader to cache: invalidations.
    Touched(Touched<'a>),
    /// Candidate to replica: promise this epoch, and say what you hold.
    Seal,
    /// Replica to candidate: it has promised, and accepts nothing of lower epochs any more.
    Sealed(Sealed<'a>),
    /// Candidate to replica: requests the entries after an index.
    Fetch {
        /// An entry that both are known to hold.
        after: LogIndex,
    },
    /// Replica to candidate: entries of its log.
    Fetched(Fetched<'a>),
    /// Replica to candidate: those entries have left the log.
    Unfetchable,
    /// Replica to leader or candidate: its state is corrupt, so it needs a snapshot and cannot supply trimmed entries.
    /// Leader to replica: the receiver diverged from the majority between these indexes.
    Diverged(Window),
}

impl Message<'_> {
    /// Returns the payload of a `Coherent` message.
    pub(crate) fn coherent(&self) -> Option<Coherent> {
        if let Self::Coherent(told) = self { Some(*told) } else { None }
    }
}

/// A replica's response to a seal, sent once it has promised the candidate's epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Sealed<'a> {
    /// Its last entry.
    pub tail: EntryId,
    /// How far it knows the log to be committed.
    pub commit: LogIndex,
    /// How long the read leases that it has granted may run on, counted from when it answered.
    pub grant_left: Duration,
    /// What it knows of renewals: as [`Renewals::told`], and checked in the same way.
    pub renewals: &'a [u8],
}

/// Entries that a sealed replica sends to the candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fetched<'a> {
    /// The entry before the first one sent.
    pub prev: EntryId,
    /// As [`Append::entries`], and checked in the same way.
    pub entries: &'a [u8],
}

/// Consecutive entries that directly follow `prev`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Append<'a> {
    /// Which log of the receiver this extends.
    pub stream: StreamId,
    /// The entry before the first one sent; [`EntryId::START`] at the beginning of the log.
    pub prev: EntryId,
    /// The sender's commit index.
    pub commit: LogIndex,
    /// The sender's clock when it sent; the answer echoes it. Between daemons, the top bits may ask for a shorter read lease.
    pub sent: Instant,
    /// Whole entries in log format, including header and padding. May be empty. The host must check on receipt that
    /// they follow `prev` without a gap, that epochs do not decrease, that checksums match, and that commands pass
    /// [`Command::check`](crate::machine::command::Command::check).
    pub entries: &'a [u8],
}

/// A batch of lease [`renewals`](crate::machine::leases::renewals).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Renewals<'a> {
    /// The leader's sequence number that precedes this batch. 0 marks the full set, which replaces the receiver's.
    pub after: u64,
    /// The number of the last one.
    pub through: u64,
    /// Holders and times. The host must check them with [`is_valid`](crate::machine::leases::renewals::is_valid).
    pub told: &'a [u8],
}

/// A cache's acknowledgement of invalidations, with an optional lease request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Seen {
    /// Invalidations are applied through this index; 0 if the cache has not started yet.
    pub through: LogIndex,
    /// The cache's clock when it asked for a lease, if it wants one.
    pub asked: Option<Instant>,
}

/// Invalidations for the entries in `(after, through]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Touched<'a> {
    /// The last entry that is not among them.
    pub after: LogIndex,
    /// The last one.
    pub through: LogIndex,
    /// The encoded invalidations. The host must check them with [`is_valid`](crate::group::cache::touched::is_valid).
    pub told: &'a [u8],
}

/// A leader's update to a replica or cache that serves reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Coherent {
    /// The coherent index: no reader serves older state any more.
    pub through: LogIndex,
    /// A lease, if it wanted one.
    pub lease: Option<ReaderLease>,
}

/// The right to answer reads for a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReaderLease {
    /// The reader's clock when it asked: the lease runs from then.
    pub asked: Instant,
    /// How long it runs.
    pub length: Duration,
    /// It counts only for a replica that holds the log through this index.
    pub upto: LogIndex,
}

/// The answer to an [`Append`] that was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Ack {
    /// The log that was extended.
    pub stream: StreamId,
    /// End of the prefix known to be equal to the leader's log, inclusive; never the replica's own last index.
    pub matched: LogIndex,
    /// `sent` of the append that is answered.
    pub sent: Instant,
    /// The state of the replica at an entry it has applied, to be compared with that of the leader.
    pub state: Note,
}

/// The answer to an [`Append`] from a leader that this replica does not follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Refused {
    /// The highest epoch promised.
    pub promise: Epoch,
    /// The leader this replica follows at that epoch, as far as it knows one.
    pub leader: Option<ReplicaId>,
}

/// The answer to an [`Append`] whose `prev` is not in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Mismatch {
    /// The log that was to be extended.
    pub stream: StreamId,
    /// A position at or below which the logs may match; the leader probes there. Or [`Mismatch::COPY`].
    pub hint: LogIndex,
}

impl Mismatch {
    /// A hint that requests a snapshot. The replica cannot extend its log, but keeps it until the snapshot is
    /// installed.
    pub const COPY: LogIndex = LogIndex(u64::MAX);
}

/// A part of a snapshot: the state of some keys right after entry `at` was applied.
///
/// Chunks come in the order of `sequence` from 0, keys in ascending (slot, key) order. The first chunk starts a new log
/// behind `base`. The receiver applies an entry only to keys that earlier chunks cover; earlier entries of a key are
/// inside its chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Chunk<'a> {
    /// The snapshot this belongs to; appends with the same stream go with it.
    pub stream: StreamId,
    /// Position in the snapshot, from 0.
    pub sequence: u32,
    /// Whether this is the last one: after it every key of the group is covered.
    pub is_last: bool,
    /// The entry behind which the snapshot's log starts; the same in all chunks.
    pub base: EntryId,
    /// The entry right after which the state in `body` was taken; `at.index >= base.index`.
    pub at: EntryId,
    /// Logged time of that entry: in the first chunk that of `base`, which the receiver does not have.
    pub time: LogTime,
    /// Encoded keys and values; the state machine's own format.
    pub body: &'a [u8],
}

/// How far a snapshot has come at the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ChunkAck {
    /// The snapshot.
    pub stream: StreamId,
    /// Whether it is still under way, finished, or to be started anew.
    pub progress: ChunkProgress,
}

/// State of a snapshot at its receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ChunkProgress {
    /// Chunks through this one are installed.
    Received {
        /// The last chunk installed.
        sequence: u32,
    },
    /// All are installed; the new log has replaced the old one and ends, as far as it is known to match, at `matched`.
    Installed {
        /// End of the matching prefix, inclusive.
        matched: LogIndex,
    },
    /// Something was missing or out of order: nothing was installed, the old log still stands.
    Broken,
}
