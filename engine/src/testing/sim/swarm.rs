//! Draws which workloads and faults a seed has. The [plan](super::plan) then draws their sizes.
//!
//! A seed first draws how dense its subset is. Sparse seeds let one feature go deep; dense ones let many interfere.
//!
//! Where a fault voids a promise, only the check of that promise is relaxed:
//! - After an accepted loss, clients that model their keys go on with new ones, and relays of the group are not compared.
//! - Nor are relays of the entries that a resumed process has read from its log, or a replica has applied during a copy.
//! - Under wild clocks, the duration of leases, the age of instances and reads from a deposed leader are not judged.
//!
//! # Source
//! Groce and others, "Swarm testing", ISSTA 2012.

use core::ops::Range;

use fastrand::Rng;

use super::Mode;

/// Seeds that force no workload on.
pub const SWARM_SEEDS: Range<u64> = 100_000_000..u64::MAX;
/// [`SWARM_SEEDS`] that are this far apart have the same plan, and differ in the timing of its requests and faults.
pub const PLAN_PERIOD: u64 = 10_000_000_000;

const FORCED: [(Range<u64>, Feature); 13] = [
    (super::TRANSACTION_SEEDS, Feature::Transactions),
    (super::EVENT_SEEDS, Feature::Events),
    (super::VERSION_SEEDS, Feature::Versions),
    (super::QUORUM_SEEDS, Feature::Quorums),
    (super::ROUTER_SEEDS, Feature::Pipelines),
    (super::MOVE_SEEDS, Feature::Moves),
    (super::CUTOVER_SEEDS, Feature::Cutovers),
    (super::STOP_SEEDS, Feature::Stops),
    (super::WAL_SEEDS, Feature::Wal),
    (super::RELAY_SEEDS, Feature::Relays),
    (super::MACHINE_SEEDS, Feature::Machines),
    (super::COLLECTION_SEEDS, Feature::Collections),
    (super::ORDER_SEEDS, Feature::OrderedConnections),
];

macro_rules! features {
    ($($(#[$doc:meta])* $feature:ident $name:literal $odds:ident $(($percent:literal))?
        $(, needs [$($needed:ident),*])? $(, excludes [$($excluded:ident),*])?;)*) => {
        /// A workload, fault or setting that a seed may draw. `docs/testing.md` describes each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum Feature {
            $($(#[$doc])* $feature,)*
        }

        const ROWS: &[Row] = &[$(Row {
            feature: Feature::$feature,
            name: $name,
            odds: Odds::$odds $(($percent))?,
            needs: &[$($(Feature::$needed),*)?],
            excludes: &[$($(Feature::$excluded),*)?],
        },)*];
    };
}

// Drawn in this order, so of two that exclude each other the earlier one wins.
features! {
    /// No consistent core, and no shard between a client and the engine.
    FixedLeaders "fixed leaders" Percent(0), needs [Sparse], excludes [Forwarding, LazyFollowers, Upgrade, Joins,
        Crashes, Losses, LeaseRaces];
    Strings "strings" Percent(88);
    /// A long run of only the common workloads and faults.
    Sparse "sparse" Percent(12), needs [Strings], excludes [Quorums, Transactions, Events, Machines, Versions,
        Pipelines, Collections, Relays, Flushes, Eviction, ReadThrough, Moves, Stops, Panics, FullNodes, Distances,
        PartialPartitions, Consensus];
    Quorums "quorums" Dense, needs [Strings];
    Transactions "transactions" Dense;
    Events "delay buffers" Dense;
    Machines "machines" Dense;
    Versions "version vectors" Dense;
    Pipelines "pipelines" Dense;
    Collections "collections" Dense;
    Relays "relays" Dense;
    Moves "moves" Percent(42);
    Cutovers "cutovers" Percent(60), needs [Moves];
    /// Moves alone must fail no request.
    NoFaults "no faults" Percent(30), needs [Pipelines, Moves], excludes [Disconnects, Cuts, Pauses, Crashes,
        Backpressure, Partitions, Takeovers, Drains, CoreOutages, Stops, Flips, Losses, Panics, WildClocks, LeaseRaces,
        FullNodes, Distances, PartialPartitions, Consensus, Upgrade, DatabaseFirst, ReadThrough];
    /// Local reads promise nothing under them.
    WildClocks "wild clocks" Percent(33), needs [Quorums], excludes [LocalReads];
    LocalReads "local reads" Percent(38), needs [Strings];
    Caches "caches" Percent(50), needs [LocalReads];
    PublishedValues "published values" Percent(50), needs [LocalReads];
    Leases "leases" Percent(33);
    /// The holders of leases stage their writes.
    StagedWrites "staged writes" Percent(50), needs [Leases];
    Database "database" Percent(36);
    /// A write takes effect only once the database has accepted it.
    DatabaseFirst "database first" Percent(50), needs [Database, Strings];
    /// After a loss a copy may be older than its row, mirrors would miss the loads, and the last two rely on short timeouts.
    ReadThrough "read-through" Percent(30), needs [Database, Strings], excludes [Losses, Changes, WildClocks,
        LeaseRaces];
    EvictedCopies "evicted copies" Percent(50), needs [ReadThrough];
    Changes "change streams" Percent(50);
    Feed "feed" Percent(50);
    Eviction "eviction" Percent(20), excludes [Database];
    Bitmaps "bitmaps" Percent(25), needs [Collections];
    Flushes "flushes" Percent(12);
    /// Five keys crowd a slot.
    BusySlots "busy slots" Percent(33);
    /// The router relies on connections that keep their order, as real ones do.
    Reordering "reordering" Percent(50), excludes [Pipelines, Collections, Relays, Forwarding];
    Forwarding "forwarding" Percent(67);
    LazyFollowers "lazy followers" Percent(92);
    /// Lazy followers get their entries at another interval than the daemon's.
    BatchIntervals "batch intervals" Percent(15), needs [LazyFollowers];
    Upgrade "upgrade" Percent(20);
    FiveNodes "five nodes" Percent(33);
    Joins "joins" Percent(33);
    Disconnects "disconnects" Percent(67);
    Cuts "cuts" Percent(67);
    Pauses "pauses" Percent(67);
    Crashes "crashes" Percent(67);
    Backpressure "backpressure" Percent(67);
    Partitions "partitions" Percent(67);
    Takeovers "takeovers" Percent(67);
    MemberChanges "member changes" Percent(67);
    CoreOutages "core outages" Percent(67);
    Drains "drains" Percent(33);
    /// The duration of leases is not judged where losses are accepted.
    LeaseRaces "lease races" Percent(12), needs [Strings], excludes [Flips, Losses];
    Distances "distances" Percent(15), excludes [WildClocks, LeaseRaces, Flips];
    PartialPartitions "partial partitions" IfLight(20), excludes [WildClocks, LeaseRaces, Flips];
    /// Changes of W and accepted losses need a core that decides at once: a crash that is bearable now may not be later.
    Consensus "consensus" Percent(30), excludes [Quorums, Losses, LeaseRaces, Flips];
    Flips "flips" Percent(40);
    Losses "losses" Percent(33);
    Panics "panics" Percent(17);
    Stops "stops" Percent(34);
    Wal "write-ahead log" Percent(55), needs [Stops];
    /// The daemon's default.
    AsyncLog "async log" Percent(70), needs [Wal];
    /// The checks of collections rely on having room.
    FullNodes "full nodes" Percent(20), excludes [Collections];
    /// Their checkpoints take most of a run.
    TinyLogFiles "tiny log files" IfLight(25), needs [Wal];
    /// Enough groups that their commit notices leave together.
    ManyGroups "many groups" IfLight(15), needs [LazyFollowers], excludes [Moves, LeaseRaces, TinyLogFiles];
    /// Its reports would evict every cached key.
    StaleReplicas "stale replicas" Percent(40), excludes [Sparse, NoFaults, LeaseRaces, Collections, Machines, Eviction,
        EvictedCopies];
    SlowCoreDisks "slow core disks" Percent(60), needs [Consensus];
    WrongMtu "wrong MTU" Percent(15), excludes [Sparse, NoFaults, WildClocks, LeaseRaces, Flips];
    MachineStreams "machine streams" Percent(75), needs [Machines];
    /// A repair may move a leader, and needs a member beyond the write quorum.
    DeviatingInstances "deviating instances" Percent(40), needs [MachineStreams], excludes [NoFaults, Quorums];
    /// The cluster time needs monotonic clocks that keep their rate.
    WrongWallClocks "wrong wall clocks" Percent(30), excludes [FixedLeaders, NoFaults, WildClocks];
    /// The duration of a lease is not judged under these faults.
    Sessions "sessions" Percent(50), excludes [Sparse, WildClocks, Losses];
    LeasedBuffers "leased buffers" Percent(25), needs [Events];
    LeasedMachines "leased machines" Percent(40), needs [MachineStreams];
    SlewedClocks "slewed clocks" Percent(25), needs [LeaseRaces], excludes [WildClocks];
    /// A process that ends tells the others, unless its host ends too.
    ExitNotices "exit notices" Percent(40), excludes [Sparse, Upgrade];
    /// Only its own seeds have it. Its check needs the final value of each key in memory.
    OrderedConnections "ordered connections" Percent(0), needs [Pipelines], excludes [ReadThrough];
}

struct Row {
    feature: Feature,
    name: &'static str,
    odds: Odds,
    needs: &'static [Feature],
    excludes: &'static [Feature],
}

/// How likely a feature is where it is possible.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Odds {
    Percent(u8),
    /// A costly workload, as likely as the seed is dense.
    Dense,
    /// It makes the run long, so it has this percentage only beside at most one costly workload.
    IfLight(u8),
}

impl Feature {
    pub(super) fn name(self) -> &'static str {
        ROWS[self as usize].name
    }
}

/// A set of features.
#[derive(Clone, Copy, Default)]
pub(super) struct Features(u128);

impl Features {
    pub(super) fn of_seed(seed: u64, mode: Mode) -> Self {
        let forced = match mode {
            Mode::Core => FORCED.iter().find(|(range, _)| range.contains(&seed)).map(|(_, feature)| *feature),
            Mode::Static => Some(Feature::FixedLeaders),
        };
        Self::default().with(forced.as_slice()).draw_more(seed, &[])
    }

    /// Adds features, and those that they need.
    pub(super) fn with(self, features: &[Feature]) -> Self {
        features.iter().fold(self, |set, it| Self(set.0 | 1 << *it as u8).with(ROWS[*it as usize].needs))
    }

    /// Adds a random subset of the features that fit these, except the `banned` ones.
    pub(super) fn draw_more(mut self, seed: u64, banned: &[Feature]) -> Self {
        let mut rng = Rng::with_seed(seed % PLAN_PERIOD).fork();
        let density = [15, 15, 15, 25, 25, 50, 50, 88][rng.usize(..8)];
        for row in ROWS {
            if row.feature == Feature::Upgrade {
                // Without this unused draw, the hints in `tests/planted.rs` would have other plans.
                rng.u8(..100);
            }
            let percent = match row.odds {
                Odds::IfLight(_) if self.costly_count() > 1 => 0,
                Odds::Percent(percent) | Odds::IfLight(percent) => percent,
                Odds::Dense => density,
            };
            let mut drawn = rng.u8(..100);
            if row.feature == Feature::AsyncLog {
                // The salt 253 is arbitrary, except that it gives each seed that `tests/planted.rs` lists for a bug the
                // durability mode in which that bug shows. The draw above is kept so that later features do not change.
                drawn = Rng::with_seed((seed % PLAN_PERIOD) ^ (253 << 32)).fork().u8(..100);
            }
            if drawn < percent && !banned.contains(&row.feature) && self.allows(row) {
                self = self.with(&[row.feature]);
            }
        }
        if self.costly_count() == 0 { self.with(&[Feature::Strings]) } else { self }
    }

    pub(super) fn has(self, feature: Feature) -> bool {
        self.0 >> feature as u8 & 1 == 1
    }

    /// Returns the number of costly workloads.
    pub(super) fn costly_count(self) -> usize {
        self.rows().filter(|row| row.odds == Odds::Dense).count()
    }

    fn allows(self, new: &Row) -> bool {
        new.needs.iter().all(|needed| self.has(*needed))
            && !new.excludes.iter().any(|excluded| self.has(*excluded))
            && !self.rows().any(|row| row.excludes.contains(&new.feature))
    }

    fn rows(self) -> impl Iterator<Item = &'static Row> {
        ROWS.iter().filter(move |row| self.has(row.feature))
    }
}

impl core::fmt::Debug for Features {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_set().entries(self.rows().map(|row| row.name)).finish()
    }
}

/// Returns the names of the workloads, faults and settings that a seed draws in [`Mode::Core`], without running it.
#[must_use]
pub fn features(seed: u64) -> Vec<&'static str> {
    Features::of_seed(seed, Mode::Core).rows().map(|row| row.name).collect()
}

/// Iterates over the seeds from `first` on that draw all of these features, and none of those that follow a `!`. It ends if
/// there seem to be no more.
pub fn seeds_with(first: u64, wanted: &[&str]) -> impl Iterator<Item = u64> {
    const GAP_MAX: usize = 100_000;
    let has_all = move |seed: &u64| {
        let drawn = Features::of_seed(*seed, Mode::Core);
        wanted.iter().all(|wanted| {
            let row = ROWS.iter().find(|row| row.name == wanted.strip_prefix('!').unwrap_or(wanted));
            row.is_some_and(|row| drawn.has(row.feature) != wanted.starts_with('!'))
        })
    };
    let next = move |from: u64| (from..u64::MAX).take(GAP_MAX).find(has_all);
    core::iter::successors(next(first), move |seed| next(seed + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_forces_its_workload_on_and_breaks_no_rule() {
        for (range, feature) in FORCED {
            for drawn in range.take(50).map(|seed| Features::of_seed(seed, Mode::Core)) {
                assert!(drawn.has(feature) && drawn.rows().all(|row| drawn.allows(row)), "{drawn:?}");
            }
        }
    }

    #[test]
    fn every_feature_is_drawn_and_left_out() {
        for row in ROWS.iter().filter(|row| row.odds != Odds::Percent(0)) {
            let first_with = |name: &str| features(seeds_with(0, &[name]).next().unwrap());
            assert!(first_with(row.name).contains(&row.name));
            assert!(!first_with(&format!("!{}", row.name)).contains(&row.name));
        }
    }
}
