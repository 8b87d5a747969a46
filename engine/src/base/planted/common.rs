//! The table of the bugs that belong to no module of their own. `tests/planted.rs` says what finds each.

macro_rules! bugs {
    ($($number:literal $name:ident $doc:literal)*) => {
        $(#[doc = $doc] pub const $name: u32 = $number;)*

        /// All of them.
        pub const ALL: &[u32] = &[$($name),*];
    };
}

bugs! {
      1 READ_WITHOUT_LEASE        "A leader answers reads without a read lease."
      2 LEASE_FROM_RECEIPT        "A read lease runs from the receipt of an acknowledgement, not from the time that it echoes."
      3 READ_BEFORE_VIEW          "A new leader answers reads before its first entry is committed."
      4 UNCOMMITTED_READ          "A read sees a write that is only appended."
      5 LOWER_EPOCH_PROMISED      "A replica promises a lower epoch after a higher one."
      6 INCARNATION_REUSED        "A node that restarts without its memory keeps its incarnation."
      7 EPOCH_REUSED              "A change that supersedes another one gets its epoch."
      8 LOST_QUORUM_UNREPORTED    "A leader without a quorum does not report that, and is never replaced."
     10 QUORUM_TOO_SMALL          "W − 1 replicas commit an entry."
     11 CONFIRMED_BY_INDEX        "Another entry at the same index confirms a write."
     13 ACTIVATED_EARLY           "A change is activated before W of the new members hold the log."
     14 LEARNER_COUNTED           "A learner's acknowledgements count for a commit."
     15 GAP_AFTER_SNAPSHOT        "The log after a snapshot starts one entry late."
     16 PARTIAL_SNAPSHOT_SEALED   "A seal replaces the log by an unfinished snapshot."
     17 SNAPSHOTS_MIXED           "The chunks of one snapshot continue another."
     20 OLD_LEADER_FOLLOWED       "A replica acknowledges a leader after it has promised a later epoch."
     23 STALE_TOKEN_ACCEPTED      "Any fencing token is accepted."
     24 RENEWED_LEASE_EXPIRED     "An expiry ends a lease that was renewed meanwhile."
     25 TAKEOVER_RENEWS_LEASES    "A takeover dates every renewal a day later."
     26 CLOCK_JUMPS_AT_TAKEOVER   "The group's clock jumps at a takeover, which ends leases early."
     28 APPLIED_BY_OWN_CLOCK      "The leader applies an entry at another time than its followers."
     29 TIMER_FIRES_EARLY         "All timers in one list of the wheel fire together, whatever their round."
     30 IDLE_SOURCE_COUNTED       "An idle source holds back the watermark."
     31 REQUEST_ID_IGNORED        "A retried request runs twice."
     32 TIMEOUT_AS_REFUSAL        "A write that times out is reported as refused."
     36 SINK_MARK_EARLY           "The database's mark advances with the first batch of a round."
     37 SINK_NOT_RECLAIMED        "After a failed batch, the sink goes on without a new claim."
     41 OVERTAKEN_ANSWER_CACHED   "A cache keeps an answer that an invalidation has overtaken."
     42 CACHE_WITHOUT_LEASE       "A cache answers without a lease."
     43 CHANGE_GAP_IGNORED        "A reader of changes resumes from any id, also across a gap."
     44 REST_OF_ENTRY_SKIPPED     "A reader whose page ends within an entry resumes after that entry."
     45 OUTBOX_UNBOUNDED          "The output buffer of a client that never reads has no limit."
     46 TORN_VALUE_READ           "A reader of a published value does not check its sequence number again."
     99 DIVERGENCE_IGNORED        "The findings of the scrub and of comparisons are ignored."
    840 REPAIR_IGNORES_OWN_COMMIT "A replica refuses the snapshot of a leader that knows less to be committed than it does."
    841 LOADED_VERSIONS_UNSENT    "Versioned writes that were loaded before their group's configuration are never sent."
    842 VERSIONED_ANSWERED_TWICE  "A panic ends the requests that the version vectors still answer."
    843 FEATURE_GATE_DROPPED      "A leader marks an event's entry as revised before the upgrade is finalized."
}
