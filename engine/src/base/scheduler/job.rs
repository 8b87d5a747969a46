//! The names of all work on a data thread, as metrics and the log of stalls show them.

macro_rules! jobs {
    ($($(#[$doc:meta])* $job:ident = $name:literal,)*) => {
        /// A kind of work on a data thread.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Job {
            $($(#[$doc])* $job,)*
        }

        impl Job {
            /// How many there are.
            pub const COUNT: usize = [$($name),*].len();
            /// All of them, so that `ALL[job as usize] == job`.
            pub const ALL: &[Self] = &[$(Self::$job),*];

            /// Returns its name for users.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$job => $name,)*
                }
            }
        }
    };
}

jobs! {
    /// Requests, replication and socket I/O: whatever belongs to no other job.
    Requests = "requests",
    /// Applying committed entries that were left for later.
    Apply = "apply",
    /// Taking or restoring a backup.
    Backup = "backup",
    /// Waking, retrying and timing out blocking commands.
    Blocking = "blocking",
    /// Following the logs for tracking clients and subscribers.
    Changes = "changes",
    /// Writing a checkpoint into the write-ahead log.
    Checkpoint = "checkpoint",
    /// Moving keys so that freed memory can be returned.
    Compaction = "compaction",
    /// Updates from the consistent core, and queries of other threads.
    Control = "control",
    /// Sending and installing snapshots.
    Copy = "copy",
    /// Splitting and merging groups.
    Cutover = "cutover",
    /// Choosing keys to evict.
    Eviction = "eviction",
    /// Ending keys, leases and timers that are overdue.
    Expiry = "expiry",
    /// Answering readers of the change feed.
    Feeds = "feeds",
    /// Freeing flushed keys and removed collections.
    Freeing = "freeing",
    /// Collecting what scripts have left in their interpreters.
    Interpreters = "interpreters",
    /// `KEYS`.
    Listing = "listing",
    /// Repairs, freezes and upgrades of state machines.
    Machines = "machines",
    /// Dialling peers, closing idle clients and publishing statistics.
    Maintenance = "maintenance",
    /// Building large replies.
    Replies = "replies",
    /// Sending requests again after a change of leader.
    Retries = "retries",
    /// Scripts and other evaluated requests.
    Scripts = "scripts",
    /// Scanning memory for corruption.
    Scrub = "scrub",
    /// Reading changes for the database sink, and loading rows.
    Sink = "sink",
    /// Freeing and evicting the keys of tracking clients.
    Tracking = "tracking",
    /// Releasing the read-through keys that the database has stored.
    Unpinning = "unpinning",
    /// Exchanging version vectors.
    Versions = "versions",
    /// Releasing the keys that ended transactions have watched.
    Watches = "watches",
}

const _: () = assert!(Job::COUNT <= u32::BITS as usize, "a set of jobs is one word");

impl Job {
    pub(super) const fn bit(self) -> u32 {
        1 << self as u32
    }
}
