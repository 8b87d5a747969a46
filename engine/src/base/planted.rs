//! Planted bugs: faults known from similar systems, injected to show that the tests detect them.
//!
//! They exist only in builds with the feature `planted`, where one at a time is enabled by its number.
//!
//! `tests/planted.rs` lists every bug with the seeds or the scenario that finds it.
//!
//! Two common bugs have no place here: granting a lease that expired while its owner waited (a lease runs from the entry
//! that grants it), and trusting a clock that jumps (no wall clock decides anything).
//!
//! Rules of the replication protocol can be taken away in the same way ([`rule`]); those are for the model, whose findings stand
//! in `tests/model/rows.rs`.
//!
//! So can rules of reads at followers ([`coherence`]).
//!
//! Coherent reads also depend on [`rule::WAIT_FOR_LEASES`], [`rule::WHOLE_GRANT`] and [`rule::SEALED_IS_DEPOSED`], which
//! the model covers. Removing the other guards on reader leases across epochs has no visible effect: a reader answers only
//! in an epoch it knows to be active, and new members grant the leader its lease later than any reader got one.
//!
//! # Threads
//! One switch for the process: seeds with different bugs do not run side by side.

pub mod common;

#[cfg(feature = "planted")]
use core::sync::atomic::{AtomicBool, Ordering};

/// The numbers of the first bugs; `planted/common.rs` names them.
pub const ALL: [u32; 33] = [
    1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 13, 14, 15, 16, 17, 20, 23, 24, 25, 26, 28, 29, 31, 32, 36, 37, 41, 42, 43, 44, 45,
    46, 99,
];

/// More bugs. The length of [`ALL`] is part of the public API.
pub const ADDED: &[u32] = &[
    common::IDLE_SOURCE_COUNTED,
    versions::ACTOR_REUSED,
    versions::TOMBSTONE_DROPPED,
    versions::OPERATION_QUEUED,
    FULL_FOLLOWER_IGNORED,
];

/// A leader admits writes although a follower has reported that it is full.
pub const FULL_FOLLOWER_IGNORED: u32 = 717;

/// Bugs in read leases of varying length. The model finds them, and scenarios those about exits.
pub mod read_lease {
    /// A short grant replaces an earlier one that ends later.
    pub const GRANT_LOWERED: u32 = 116;
    /// A leader holds the configured lease, whatever it has asked for.
    pub const HELD_IN_FULL: u32 = 117;
    /// A follower forgets its grant when a connection closes.
    pub const ENDED_BY_CLOSE: u32 = 118;
    /// The exit of a process ends the lease of another one with the same incarnation.
    pub const EXIT_ENDS_INCARNATION: u32 = 138;
    /// The exit of a leader also ends the grants on which reader leases rest.
    pub const READERS_END_WITH_LEADER: u32 = 139;

    /// All of them.
    pub const ALL: &[u32] =
        &[GRANT_LOWERED, HELD_IN_FULL, ENDED_BY_CLOSE, EXIT_ENDS_INCARNATION, READERS_END_WITH_LEADER];
}

/// Bugs in the relay of the messages of committed entries. The simulator finds them.
pub mod messages {
    /// A node asks a new leader for the last entry that it has already had.
    pub const LAST_ENTRY_REPEATED: u32 = 820;
    /// A leader sends the messages that it has, although it lacks earlier ones.
    pub const GAP_NOT_REPORTED: u32 = 821;
    /// A node turns to the successors without the last messages of a retired group.
    pub const RETIRED_GROUP_ABANDONED: u32 = 822;
    /// All of them.
    pub const ALL: &[u32] = &[LAST_ENTRY_REPEATED, GAP_NOT_REPORTED, RETIRED_GROUP_ABANDONED];
}

/// Rules of the replication protocol that can be taken away, as numbers above those of the bugs. `docs/replication.md` says what
/// happens then; the model finds it (`tests/model/rows.rs`).
pub mod rule {
    /// Entries keep the epoch they were born in when another leader inherits them.
    pub const KEEP_STAMPS: u32 = 101;
    /// A new epoch is no reason to cut a log.
    pub const CUT_ON_CONFLICT_ONLY: u32 = 102;
    /// The lease rests on members of the active configuration only.
    pub const LEASE_OF_MEMBERS: u32 = 103;
    /// While it is unknown whether a change is active, the lease of the members before is needed too.
    pub const LEASE_OF_BOTH: u32 = 104;
    /// A candidate acknowledges nothing before its epoch is active.
    pub const ACTIVE_BEFORE_ACK: u32 = 105;
    /// Members of the active configuration are sealed.
    pub const SEAL_THE_ACTIVE: u32 = 106;
    /// The later birth epoch wins over the longer log.
    pub const STAMP_BEFORE_LENGTH: u32 = 107;
    /// What is acknowledged is the prefix known to be equal to the leader's log.
    pub const ACK_WHAT_MATCHES: u32 = 108;
    /// A leader that was sealed leads no more.
    pub const SEALED_IS_DEPOSED: u32 = 109;
    /// A live change starts from the configuration that is active, and its leader leads that one.
    pub const LIVE_FROM_ACTIVE: u32 = 110;
    /// So many are sealed that they meet every write quorum.
    pub const SEAL_QUORUM: u32 = 111;
    /// Acknowledgements of learners do not count.
    pub const MEMBERS_COUNT: u32 = 112;
    /// Leases that were granted are waited for.
    pub const WAIT_FOR_LEASES: u32 = 113;
    /// A sealed replica reports the full remaining time of its grants.
    pub const WHOLE_GRANT: u32 = 114;
    /// That wait comes before the activation.
    pub const WAIT_BEFORE_ACTIVE: u32 = 115;

    /// All of them.
    pub const ALL: [u32; 15] = [
        KEEP_STAMPS,
        CUT_ON_CONFLICT_ONLY,
        LEASE_OF_MEMBERS,
        LEASE_OF_BOTH,
        ACTIVE_BEFORE_ACK,
        SEAL_THE_ACTIVE,
        STAMP_BEFORE_LENGTH,
        ACK_WHAT_MATCHES,
        SEALED_IS_DEPOSED,
        LIVE_FROM_ACTIVE,
        SEAL_QUORUM,
        MEMBERS_COUNT,
        WAIT_FOR_LEASES,
        WHOLE_GRANT,
        WAIT_BEFORE_ACTIVE,
    ];
}

/// Rules of reads at followers that can be taken away. The simulator or a scenario detects each
/// removal (`tests/planted.rs`).
pub mod coherence {
    /// A write is answered only when all readers hold it (`ack_commit`).
    pub const WRITERS_WAIT: u32 = 201;
    /// The leader shows nothing either before that (`leader_commit`).
    pub const LEADER_WAITS: u32 = 202;
    /// A reader does not answer with what is about to change (`pending_old`).
    pub const PENDING_WAITS: u32 = 203;
    /// A lease runs from when it was asked for (`from_receipt`).
    pub const FROM_ASKED: u32 = 204;
    /// It counts only for a reader that holds what was appended before (`no_upto`).
    pub const UPTO: u32 = 205;
    /// It ends before that of the leader (`no_cap`).
    pub const CAPPED: u32 = 206;
    /// A sealed leader reports its reader leases (`no_report`).
    pub const REPORTED: u32 = 207;
    /// It is waited for even when its reader is gone (`forget`).
    pub const KEPT: u32 = 208;
    /// A reader shows nothing before all readers hold it (`valid_commit`).
    pub const READERS_WAIT: u32 = 209;
    /// A lease is waited for to its end (`early_until`).
    pub const TO_THE_END: u32 = 210;
    /// One that follows another one asks for the same (`upto_fresh`).
    pub const UPTO_ALWAYS: u32 = 211;
    /// And for everything that was appended, not only for what is coherent (`dl_upto_low`).
    pub const UPTO_LAST: u32 = 212;
    /// An entry waits for the lease that ran when it was appended, though a later one does not delay it (`dl_skip`).
    pub const EACH_LEASE: u32 = 213;
    /// So does the successor of a leader that has handed over (`solo_nowait`).
    pub const REPORTED_BY_LEADER: u32 = 214;
    /// A leader grants no leases before its epoch is active (`grant_early`).
    pub const ACTIVE_FIRST: u32 = 215;
    /// In a change of members, leases end before what the new ones have granted the leader (`live_cap_old`).
    pub const CAPPED_BY_NEXT: u32 = 216;
    /// What is coherent stays so in a change of members, and nothing else becomes it (`live_coh_view`).
    pub const COHERENT_STAYS: u32 = 217;
    /// Leases outlive it (`table_lost`).
    pub const LEASES_STAY: u32 = 218;
    /// What a reader has acknowledged before does not (`ack_old`).
    pub const ACKNOWLEDGED_ANEW: u32 = 219;
    /// Another thread takes the end of the lease before it copies a line (`end_late`).
    pub const END_FIRST: u32 = 220;
    /// A line is withdrawn before an entry that changes it is acknowledged (`pending_old`, for other threads).
    pub const LINES_MARKED: u32 = 221;

    /// All of them.
    pub const ALL: [u32; 21] = [
        WRITERS_WAIT,
        LEADER_WAITS,
        PENDING_WAITS,
        FROM_ASKED,
        UPTO,
        CAPPED,
        REPORTED,
        KEPT,
        READERS_WAIT,
        TO_THE_END,
        UPTO_ALWAYS,
        UPTO_LAST,
        EACH_LEASE,
        REPORTED_BY_LEADER,
        ACTIVE_FIRST,
        CAPPED_BY_NEXT,
        COHERENT_STAYS,
        LEASES_STAY,
        ACKNOWLEDGED_ANEW,
        END_FIRST,
        LINES_MARKED,
    ];
}

/// Nothing limits the control work of a recovery: no window, retry budget, batches, back-off or priority for heartbeats. The simulator
/// finds the takeover storm (`tests/planted.rs`).
pub const UNDAMPED_RECOVERY: u32 = 1501;

/// A load is logged although its key was written meanwhile. The simulator finds it.
pub const STALE_LOAD: u32 = 722;

/// A read-through key is evicted before the database has it. The simulator finds it.
pub const UNWRITTEN_KEY_EVICTED: u32 = 723;
/// The old voters go on deciding after a change of voters. The model of the core's eras finds it.
pub const OLD_VOTERS_GO_ON: u32 = 1502;
/// A leader continues a watch from its last entry instead of from the watcher's. The simulator finds it.
pub const WATCH_RESUMES_AT_THE_END: u32 = 1503;
/// The feed continues after the first event that did not fit its page. The simulator finds it.
pub const FEED_SKIPS_AN_EVENT: u32 = 1504;

/// Bugs of [version vectors](crate::shard::versions).
pub mod versions {
    /// A restarted node is the same actor, so it reuses dots.
    pub const ACTOR_REUSED: u32 = 39;
    /// A delete leaves no tombstone for a put that arrives after it.
    pub const TOMBSTONE_DROPPED: u32 = 40;
    /// An entry of version vectors queues behind a script that waits, although its caller needs its id at once.
    pub const OPERATION_QUEUED: u32 = 47;
}

/// Bugs of the [router](crate::shard::router). The simulator finds each (`tests/planted.rs`).
pub mod router {
    /// A forwarded write whose answer is lost is sent again.
    pub const WRITE_RESENT: u32 = 701;
    /// A read does not wait for its connection's writes in flight.
    pub const READ_IGNORES_WRITES: u32 = 702;
    /// A follower answers before it has applied the read index.
    pub const READ_INDEX_IGNORED: u32 = 703;

    /// A write to a key that any node may read does not wait for those nodes.
    pub const WRITE_NOT_COHERENT: u32 = 704;
    /// A change does not invalidate the answer of a read that is in flight.
    pub const CHANGE_DURING_READ_IGNORED: u32 = 705;
    /// A lease stays with a client that has left.
    pub const ORPHAN_KEPT: u32 = 706;
    /// A write does not wait for its connection's reads of the same slot.
    pub const WRITE_OVERTAKES_READ: u32 = 707;
    /// An inquiry finds no receipt, so its write runs twice.
    pub const RECEIPT_IGNORED: u32 = 708;
    /// Later requests do not wait for a write in doubt.
    pub const DOUBT_OVERTAKEN: u32 = 709;
    /// A leader appends a write that arrives after the inquiry about it.
    pub const LATE_COPY_TAKEN: u32 = 710;
    /// Writes pass a read that is not logged.
    pub const READ_NOT_LOGGED: u32 = 715;
    /// An attached read sees the later entries that commit together with its own.
    pub const ATTACHED_READ_OVERTAKEN: u32 = 716;
    /// All of them.
    pub const ALL: &[u32] = &[
        WRITE_RESENT,
        READ_IGNORES_WRITES,
        READ_INDEX_IGNORED,
        WRITE_NOT_COHERENT,
        CHANGE_DURING_READ_IGNORED,
        ORPHAN_KEPT,
        WRITE_OVERTAKES_READ,
        RECEIPT_IGNORED,
        DOUBT_OVERTAKEN,
        LATE_COPY_TAKEN,
        READ_NOT_LOGGED,
        ATTACHED_READ_OVERTAKEN,
    ];
}

/// Bugs of moves between nodes. The simulator finds each (`tests/planted.rs`).
pub mod moves {
    /// The old replica is freed when its removal begins, with writes that the new one lacks.
    pub const RELEASED_EARLY: u32 = 19;
    /// A replica that was removed, or whose move was taken back, keeps its keys.
    pub const NEVER_RELEASED: u32 = 21;

    /// A leader takes writes after the last entry of its group.
    pub const CLOSED_GROUP_WRITES: u32 = 901;
    /// A write quorum that holds the last entry is enough for a cutover.
    pub const CUTOVER_BY_QUORUM: u32 = 902;
    /// A merge leaves the deadlines of the group whose clock is behind where they are.
    pub const DEADLINES_NOT_DELAYED: u32 = 903;
    /// Successors know nothing of the read leases that were granted in their sources.
    pub const LEASES_NOT_INHERITED: u32 = 904;

    /// All of them.
    pub const ALL: &[u32] = &[
        RELEASED_EARLY,
        NEVER_RELEASED,
        CLOSED_GROUP_WRITES,
        CUTOVER_BY_QUORUM,
        DEADLINES_NOT_DELAYED,
        LEASES_NOT_INHERITED,
    ];
}

/// Bugs of a clean stop. The simulator or a scenario detects each (`tests/planted.rs`).
pub mod resuming {
    /// The entries that are not known to be committed are not saved.
    pub const TAIL_NOT_SAVED: u32 = 1001;
    /// A process that resumes has forgotten its promise.
    pub const PROMISE_NOT_SAVED: u32 = 1002;
    /// It has forgotten the read leases that it granted.
    pub const GRANTS_NOT_SAVED: u32 = 1003;

    /// All of them.
    pub const ALL: [u32; 3] = [TAIL_NOT_SAVED, PROMISE_NOT_SAVED, GRANTS_NOT_SAVED];
}

/// Bugs of the write-ahead log. The simulator or a scenario detects each (`tests/planted.rs`).
pub mod durability {
    /// A follower acknowledges what it has not synced.
    pub const ACK_BEFORE_SYNC: u32 = 33;
    /// A failed fsync is repeated, and believed when it succeeds.
    pub const FSYNC_RETRIED: u32 = 34;
    /// A leader commits what only its followers have synced.
    pub const LEADER_NOT_SYNCED: u32 = 1101;
    /// A process relies on the last batch that it has read, which a failed fsync may have left in the page cache only.
    pub const PAGE_CACHE_TRUSTED: u32 = 1102;
    /// Damage inside the log is taken for a torn tail.
    pub const DAMAGE_IS_A_TAIL: u32 = 35;
    /// A log that its ring has completed is claimed as that of a clean stop, so the core does not wait for the old process.
    pub const RING_CLAIMS_ALL: u32 = 1103;
    /// A ring vouches for an older copy of its log.
    pub const OLD_LOG_PASSES: u32 = 1104;
    /// What does not fit the ring is acknowledged before it is synced.
    pub const OVERFLOW_ACKNOWLEDGED: u32 = 1105;
    /// The records of a ring are used without their checksum.
    pub const RING_UNCHECKED: u32 = 1106;
    /// A node with a ring takes the long read lease of one that waits for its disk, which slows a failover.
    pub const RING_LENGTHENS_LEASE: u32 = 1107;

    /// All of them.
    pub const ALL: &[u32] = &[
        ACK_BEFORE_SYNC,
        FSYNC_RETRIED,
        LEADER_NOT_SYNCED,
        PAGE_CACHE_TRUSTED,
        DAMAGE_IS_A_TAIL,
        RING_CLAIMS_ALL,
        OLD_LOG_PASSES,
        OVERFLOW_ACKNOWLEDGED,
        RING_UNCHECKED,
        RING_LENGTHENS_LEASE,
    ];
}

/// Rules of confirmed reads that can be taken away. The simulator or a scenario detects each removal (`tests/planted.rs`).
pub mod quorum {
    /// A read lease does not replace the confirmation.
    pub const NO_LEASE: u32 = 601;
    /// Only the echo of an append sent strictly after the read confirms it.
    pub const LATER_ECHO: u32 = 602;
    /// While a change may be active, its members confirm too.
    pub const NEXT_MEMBERS: u32 = 603;
    /// A lease that has ended confirms only the plain reads that arrived before its end.
    pub const ARRIVAL_COVERED: u32 = 604;

    /// All of them.
    pub const ALL: &[u32] = &[NO_LEASE, LATER_ECHO, NEXT_MEMBERS, ARRIVAL_COVERED];
}

/// Bugs of the application's state machines. The simulator finds them.
pub mod machines {
    /// A timer that is set again also fires at its old deadline.
    pub const REPLACED_TIMER_FIRES: u32 = 1601;
    /// A merge ages an instance by the difference between the clocks of the groups.
    pub const CLOCK_JUMPS_AT_MERGE: u32 = 1602;
    /// An input is applied by the newest version of the binary instead of the entry's.
    pub const VERSION_OF_BINARY: u32 = 1603;
    /// A leader forgets its unapplied emit entries, and emits their events again.
    pub const EVENTS_EMITTED_TWICE: u32 = 1604;
    /// A read of an output stream does not wait for pending events.
    pub const READ_OVERTAKES_EVENTS: u32 = 1605;
    /// An instance that was copied or moved is not told of the leases that it watches.
    pub const LEASE_END_LOST: u32 = 1606;

    /// All of them.
    pub const ALL: &[u32] = &[
        REPLACED_TIMER_FIRES,
        CLOCK_JUMPS_AT_MERGE,
        VERSION_OF_BINARY,
        EVENTS_EMITTED_TWICE,
        READ_OVERTAKES_EVENTS,
        LEASE_END_LOST,
    ];
}

/// Bugs of eviction. The simulator finds each (`tests/planted.rs`).
pub mod eviction {
    /// Keys are evicted although they match no pattern.
    pub const ANY_KEY: u32 = 719;

    /// All of them.
    pub const ALL: &[u32] = &[ANY_KEY];
}

/// Bugs of collections, evaluated requests and blocking pops. The simulator or a scenario finds each (`tests/planted.rs`).
pub mod collections {
    /// A claim that finds nothing leaves no receipt.
    pub const EMPTY_CLAIM_FORGOTTEN: u32 = 1702;
    /// An element is not returned when its client has left.
    pub const NOT_GIVEN_BACK: u32 = 1703;
    /// It is returned twice.
    pub const GIVEN_BACK_TWICE: u32 = 1704;
    /// A waiter claims from each key that becomes ready.
    pub const TWO_CLAIMS: u32 = 1705;
    /// A key that an evaluated request fills wakes no waiter.
    pub const EFFECTS_WAKE_NO_ONE: u32 = 1706;
    /// The id of a stream entry follows the leader's clock backwards.
    pub const STREAM_ID_OF_CLOCK: u32 = 1707;
    /// Trimming stops at a page boundary.
    pub const TRIM_BY_PAGES: u32 = 1708;
    /// A request is evaluated although entries of its slot are not applied.
    pub const SLOT_NOT_DRAINED: u32 = 1709;
    /// Later requests overtake a queued one.
    pub const QUEUE_OVERTAKEN: u32 = 1710;
    /// A new leader evaluates before its first entry is applied.
    pub const EVALUATED_BEFORE_VIEW: u32 = 1711;
    /// A result without effects is answered at once.
    pub const ANSWERED_EARLY: u32 = 1712;
    /// A message is published when its entry is appended.
    pub const PUBLISHED_EARLY: u32 = 1713;
    /// The next request sees the writes of an aborted one.
    pub const ABORT_NOT_UNDONE: u32 = 1714;
    /// A retry within the batch of its request runs again.
    pub const EVALUATED_TWICE: u32 = 1715;
    /// The writes of an evaluated request are not checked against leases.
    pub const CALL_NOT_FENCED: u32 = 1716;
    /// A move between two keys is logged as it was sent.
    pub const MOVE_LOGGED_AS_SENT: u32 = 1717;
    /// The descriptor of a write to a collection omits its key.
    pub const KEY_NOT_DESCRIBED: u32 = 1718;
    /// The digest of a list ignores the order of its elements.
    pub const DIGEST_IGNORES_ORDER: u32 = 1719;
    /// A later write is appended between the slices of a script.
    pub const WRITTEN_BETWEEN_SLICES: u32 = 712;
    /// All of them.
    pub const ALL: &[u32] = &[
        EMPTY_CLAIM_FORGOTTEN,
        NOT_GIVEN_BACK,
        GIVEN_BACK_TWICE,
        TWO_CLAIMS,
        EFFECTS_WAKE_NO_ONE,
        STREAM_ID_OF_CLOCK,
        TRIM_BY_PAGES,
        SLOT_NOT_DRAINED,
        QUEUE_OVERTAKEN,
        EVALUATED_BEFORE_VIEW,
        ANSWERED_EARLY,
        PUBLISHED_EARLY,
        ABORT_NOT_UNDONE,
        EVALUATED_TWICE,
        CALL_NOT_FENCED,
        MOVE_LOGGED_AS_SENT,
        KEY_NOT_DESCRIBED,
        DIGEST_IGNORES_ORDER,
        WRITTEN_BETWEEN_SLICES,
    ];
}

/// Orderings of [`lines`](crate::util::sync::lines) that can be weakened by one step: all that are stronger than relaxed. Loom finds each
/// (`tests/loom/lines.rs`).
pub mod ordering {
    /// The fence between an odd sequence and the words.
    pub const WRITER_FENCE: u32 = 301;
    /// The store of the even sequence behind them.
    pub const SEQUENCE_RELEASED: u32 = 302;
    /// The first load of the sequence.
    pub const SEQUENCE_ACQUIRED: u32 = 303;
    /// The fence between the words and the second one.
    pub const READER_FENCE: u32 = 304;

    /// All of them.
    pub const ALL: [u32; 4] = [WRITER_FENCE, SEQUENCE_RELEASED, SEQUENCE_ACQUIRED, READER_FENCE];
}

#[cfg(feature = "planted")]
static CHOSEN: [AtomicBool; 2048] = [const { AtomicBool::new(false) }; 2048];

/// Switches one bug on, or one rule off, and nothing else; 0 for none.
///
/// # Panics
/// If there is no such bug.
#[cfg(feature = "planted")]
pub fn choose(bug: u32) {
    CHOSEN.iter().for_each(|chosen| chosen.store(false, Ordering::Relaxed));
    if bug != 0 {
        add(bug);
    }
}

/// Switches one more on.
///
/// # Panics
/// If there is no such bug.
#[cfg(feature = "planted")]
pub fn add(bug: u32) {
    assert!(is_listed(bug), "{bug} is not listed");
    // Relaxed: seeds run later on this thread, or on threads that it then spawns.
    CHOSEN[bug as usize].store(true, Ordering::Relaxed);
}

/// Whether this bug is switched on, or this rule off.
#[cfg(feature = "planted")]
#[must_use]
pub fn is(bug: u32) -> bool {
    CHOSEN[bug as usize].load(Ordering::Relaxed)
}

/// Whether there is a bug or rule of this number.
#[cfg(feature = "planted")]
#[must_use]
pub fn is_listed(bug: u32) -> bool {
    [
        common::ALL,
        ADDED,
        &[UNDAMPED_RECOVERY, OLD_VOTERS_GO_ON, WATCH_RESUMES_AT_THE_END, FEED_SKIPS_AN_EVENT],
        &[STALE_LOAD, UNWRITTEN_KEY_EVICTED],
        &rule::ALL,
        read_lease::ALL,
        messages::ALL,
        &coherence::ALL,
        &ordering::ALL,
        quorum::ALL,
        router::ALL,
        moves::ALL,
        &resuming::ALL,
        durability::ALL,
        machines::ALL,
        eviction::ALL,
        collections::ALL,
    ]
    .iter()
    .any(|all| all.contains(&bug))
}

/// Whether this bug is switched on: never, in this build.
#[cfg(not(feature = "planted"))]
#[inline(always)]
#[must_use]
pub const fn is(_bug: u32) -> bool {
    false
}
