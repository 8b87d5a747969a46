//! Why a request has no answer.

use crate::group::output::Refusal;

/// Why a request has no answer. Only after [`Error::Unknown`] can it have an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A limit that ordinary commands have too.
    #[error(transparent)]
    Limit(#[from] Refusal),
    /// The bytes are not a request.
    #[error("ERR malformed VV request; build it with the client library")]
    Malformed,
    /// The context was not returned for this key.
    #[error("ERR the context is damaged, or belongs to another key or cluster; read the key again with VV.GET")]
    Context,
    /// The value exceeds the limit for versioned keys.
    #[error("ERR value of {len} bytes is larger than the limit of {max} for VV.PUT; store a smaller value")]
    ValueTooLarge {
        /// Its length.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// `W` is zero, or more than there are replicas.
    #[error("ERR W is out of range; use 1 to {max}, or COMMIT")]
    Copies {
        /// The number of replicas.
        max: usize,
    },
    /// A put to a counter.
    #[error("WRONGTYPE the key is a counter; use VV.DELTA, or delete it and reset its rule first")]
    IsCounter,
    /// A delta to a key with values.
    #[error("WRONGTYPE the key holds values, not a counter; use VV.PUT, or delete it first")]
    IsNotCounter,
    /// A delete of a counter with a context, which could not spare the deltas that the client has not seen.
    #[error("WRONGTYPE the key is a counter, which can only be deleted as a whole; omit CONTEXT to do that")]
    CounterContext,
    /// The put would be acknowledged and then ignored.
    #[error(
        "ERR the key was written with a context of an earlier cluster that hides this node's writes; write at another \
         node, or restart this one"
    )]
    Shadowed,
    /// The put would add a sibling too many.
    #[error("CONFLICT the key already has {max} siblings; read it with VV.GET and write with its CONTEXT")]
    Siblings {
        /// The limit.
        max: usize,
    },
    /// The slot holds as much as a snapshot can carry.
    #[error("OOM the key's slot is full; delete VV keys or spread them over more hash tags")]
    SlotFull,
    /// Pending writes take all the memory they may.
    #[error(
        "OVERLOAD 100000 too many VV writes are waiting for the log; restore the connection to the leader or raise \
         memory_max, and retry in 100000 us"
    )]
    PendingFull,
    /// Too few replicas are connected.
    #[error("NOQUORUM have {have} need {need}: too few replicas are connected; nothing was done; see `quorate status`")]
    NoQuorum {
        /// Connected replicas, including this one.
        have: usize,
        /// How many the request needs.
        need: usize,
    },
    /// A request that needs the leader timed out before it could have an effect.
    #[error("UNAVAILABLE the leader did not confirm the request in time; retry, or see `quorate status`")]
    NoLeader,
    /// The request would wait for writes that this node does not send.
    #[error("ERR synchronization is paused on this node; nothing was done; run VV SYNC RESUME")]
    Paused,
    /// No replica can serve the request.
    #[error("UNAVAILABLE no up-to-date replica of the key's group is reachable; retry, or see `quorate status`")]
    Unavailable,
    /// The write was not acknowledged in time.
    #[error(
        "UNKNOWN the write was not acknowledged in time and may still take effect; a retried delta can count twice"
    )]
    Unknown,
}
