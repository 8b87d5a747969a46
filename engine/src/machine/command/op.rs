//! Command opcodes and their properties.

use rkyv::bytecheck::CheckBytes;
use rkyv::{Archive, Portable, Serialize};

/// What a command does. The numbers are part of the log and wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Portable, CheckBytes)]
#[rkyv(as = Op)]
#[bytecheck(crate = rkyv::bytecheck)]
#[repr(u8)]
pub enum Op {
    /// Sets `key` to `value`; see the flags.
    Set,
    /// Sets several keys of one slot; items are key, value, key, value.
    SetMany,
    /// Overwrites part of a string from offset `number`.
    SetRange,
    /// Appends `value` to a string, unless that makes it longer than `number` bytes, which the leader puts there.
    Append,
    /// Adds `number` to an integer.
    Increment,
    /// Adds the decimal text `value` to a number.
    IncrementFloat,
    /// Returns and deletes a string.
    GetDelete,
    /// Returns a string and sets or clears its expiry.
    GetExpire,
    /// Deletes the keys given as items.
    Delete,
    /// Sets the expiry of `key`.
    Expire,
    /// Clears the expiry of `key`.
    Persist,
    /// Sets hash fields; items are field, value, field, value.
    HashSet,
    /// Deletes the hash fields given as items.
    HashDelete,
    /// Adds `number` to the hash field `value`.
    HashIncrement,
    /// Adds to a hash field; items are field, decimal text.
    HashIncrementFloat,
    /// Deletes every key of the group.
    Flush,
    /// Deletes `key` because its deadline, logged time `time`, has come; appended by the leader only.
    Expired,
    /// Returns a string.
    Get,
    /// Returns the strings of the keys given as items.
    GetMany,
    /// Counts which of the keys given as items exist, with repetition.
    Exists,
    /// Returns the length of a string.
    Length,
    /// Returns the bytes `number ..= time` of a string; negative positions count from its end.
    GetRange,
    /// Returns the time to live in nanoseconds; -1 without one, -2 without the key.
    TimeToLive,
    /// Returns the type of `key` as text.
    Type,
    /// Returns the hash field `value`.
    HashGet,
    /// Returns the hash fields given as items.
    HashGetMany,
    /// Returns all fields and values.
    HashGetAll,
    /// Returns all fields.
    HashFields,
    /// Returns all values.
    HashValues,
    /// Counts the fields.
    HashLength,
    /// Whether the hash has field `value`.
    HashExists,
    /// Returns the length of the hash field `value`.
    HashFieldLength,
    /// Walks the fields of a hash from cursor `number`, about `time` a step.
    HashScan,
    /// Walks the keys of the group, from one slot on (the low 16 bits of `time`; the rest is the count wanted) and from
    /// cursor `number` within it; `value` names a type, or is empty for all.
    Scan,
    /// Returns all keys of the group.
    Keys,
    /// Counts the keys of the group.
    Count,
    /// Returns some key of the group, chosen by `number`.
    RandomKey,
    /// Returns how many followers hold the entry at index `time`, once `number` of them do.
    WaitAcks,
    /// Returns the time to live and the Unix deadline that the writer stated (or 0), both in nanoseconds. For a key
    /// without an expiry, answers like [`Op::TimeToLive`].
    ExpireTime,
    /// Executes the command in `value` with a fencing token or request id; see
    /// [`Carried`](crate::machine::carried::Carried).
    Carry,
    /// Changes the lease of `key`. The flags are a [`LeaseVerb`](crate::machine::leases::lease::LeaseVerb).
    Lease,
    /// Renews all leases of the group that the holder `value` has.
    LeaseRenew,
    /// Prevents the request with id `value` from executing, unless it already has. Its keys are in the slot of `key`.
    RequestClose,
    /// Forgets answers of requests, in the order in which they are due, through that of the request `value` at logged time `time`;
    /// appended by the leader only.
    RequestForget,
    /// Changes a pending request under `key`. The flags are a [`PendingVerb`](crate::machine::pending::PendingVerb).
    Pending,
    /// Returns the holder and remaining time of the lease of `key`.
    LeaseInfo,
    /// Returns the group's active leases.
    LeaseList,
    /// Returns what became of the request with the id `value`, whose keys are in the slot of `key`.
    RequestInfo,
    /// Returns its own entry's log time in milliseconds and its index, which identify a request session in the slot of
    /// `key`. An unlogged clock reading would not do, because the next leader's clock may be behind it.
    SessionTime,
    /// Returns the status of pending request `value` under `key`. The flags are a
    /// [`PendingQuestion`](crate::machine::pending::PendingQuestion).
    PendingInfo,
    /// Returns the business requests of the group.
    PendingList,
    /// Changes the state machine `key`. The flags are a [`MachineVerb`](crate::machine::automaton::MachineVerb).
    Machine,
    /// Returns in which state the machine `key` is; with flags 1, what it did from the entry at index `number` on.
    MachineInfo,
    /// A no-op that logs the current time for the next leader; appended by the leader only.
    Tick,
    /// Applies the input `value` under `key` to the application's state machine; see
    /// [`hosted`](crate::machine::hosted).
    Hosted,
    /// Runs the query `value` on the application's state machine, for the slot of `key`.
    HostedInfo,
    /// Keeps the write in `value`, whose keys are in the slot of `key`, until it is settled; appended by the leader only: see
    /// [`proposed`](crate::machine::proposed).
    Propose,
    /// Settles the write that was proposed by entry (`number`, `time`): see [`ACCEPTED`](crate::machine::proposed::ACCEPTED). Appended by the leader
    /// only.
    Settle,
    /// Returns the string or hash under `key` from the receiving replica, which may lag behind the leader.
    Held,
    /// Returns what the entries behind the one at index `number` may have changed, as [`touched`](crate::group::cache::touched) writes it. If there is
    /// none yet, the host of the leader may have it wait for one, for `time` nanoseconds.
    Touched,
}

impl Op {
    /// Whether the command goes through the log.
    #[must_use]
    #[inline]
    pub fn is_write(self) -> bool {
        use Op::*;
        match self {
            Set | SetMany | SetRange | Append | Increment | IncrementFloat | GetDelete | GetExpire | Delete
            | Expire | Persist | HashSet | HashDelete | HashIncrement | HashIncrementFloat | Flush | Expired
            | Carry | Lease | LeaseRenew | RequestClose | RequestForget | Pending | SessionTime | Machine | Tick
            | Hosted | Propose | Settle => true,
            Get | GetMany | Exists | Length | GetRange | TimeToLive | Type | HashGet | HashGetMany | HashGetAll
            | HashFields | HashValues | HashLength | HashExists | HashFieldLength | HashScan | Scan | Keys | Count
            | RandomKey | WaitAcks | ExpireTime | LeaseInfo | LeaseList | RequestInfo | PendingInfo | PendingList
            | MachineInfo | HostedInfo | Held | Touched => false,
        }
    }

    /// Whether the command is a write that concerns keys only.
    #[must_use]
    pub fn writes_keys(self) -> bool {
        self as u8 <= Self::Expired as u8
    }

    /// Whether the answer depends on nothing but what is kept under the keys: neither on the time nor on what stands beside them.
    #[inline]
    #[must_use]
    pub fn reads_keys(self) -> bool {
        (Self::Get as u8..=Self::HashFieldLength as u8).contains(&(self as u8)) && self != Self::TimeToLive
    }

    /// Whether the command names no key: it is about its whole group.
    #[must_use]
    pub fn is_keyless(self) -> bool {
        matches!(
            self,
            Self::Flush
                | Self::Count
                | Self::Scan
                | Self::Keys
                | Self::RandomKey
                | Self::WaitAcks
                | Self::LeaseRenew
                | Self::LeaseList
                | Self::PendingList
                | Self::RequestForget
                | Self::Tick
                | Self::Touched
        )
    }

    /// Whether all keys of the command stand in the items, rather than in `key`.
    #[must_use]
    pub fn keys_are_items(self) -> bool {
        matches!(self, Self::SetMany | Self::Delete | Self::GetMany | Self::Exists)
    }
}
