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
    Set = 0,
    /// Sets several keys of one slot; items are key, value, key, value.
    SetMany = 1,
    /// Overwrites part of a string from offset `number`.
    SetRange = 2,
    /// Appends `value` to a string, unless that makes it longer than `number` bytes, which the leader puts there.
    Append = 3,
    /// Adds `number` to an integer.
    Increment = 4,
    /// Adds the decimal text `value` to a number.
    IncrementFloat = 5,
    /// Returns and deletes a string.
    GetDelete = 6,
    /// Returns a string and sets or clears its expiry.
    GetExpire = 7,
    /// Deletes the keys given as items.
    Delete = 8,
    /// Sets the expiry of `key`.
    Expire = 9,
    /// Clears the expiry of `key`.
    Persist = 10,
    /// Sets hash fields; items are field, value, field, value.
    HashSet = 11,
    /// Deletes the hash fields given as items.
    HashDelete = 12,
    /// Adds `number` to the hash field `value`.
    HashIncrement = 13,
    /// Adds to a hash field; items are field, decimal text.
    HashIncrementFloat = 14,
    /// Deletes every key of the group.
    Flush = 15,
    /// Deletes `key` because its deadline, logged time `time`, has come; appended by the leader only.
    Expired = 16,
    /// Returns a string.
    Get = 17,
    /// Returns the strings of the keys given as items.
    GetMany = 18,
    /// Counts which of the keys given as items exist, with repetition.
    Exists = 19,
    /// Returns the length of a string.
    Length = 20,
    /// Returns the bytes `number ..= time` of a string; negative positions count from its end.
    GetRange = 21,
    /// Returns the time to live in nanoseconds; -1 without one, -2 without the key.
    TimeToLive = 22,
    /// Returns the type of `key` as text.
    Type = 23,
    /// Returns the hash field `value`.
    HashGet = 24,
    /// Returns the hash fields given as items.
    HashGetMany = 25,
    /// Returns all fields and values.
    HashGetAll = 26,
    /// Returns all fields.
    HashFields = 27,
    /// Returns all values.
    HashValues = 28,
    /// Counts the fields.
    HashLength = 29,
    /// Whether the hash has field `value`.
    HashExists = 30,
    /// Returns the length of the hash field `value`.
    HashFieldLength = 31,
    /// Walks the fields of a hash from cursor `number`, about `time` a step.
    HashScan = 32,
    /// Walks the keys of the group, from one slot on (the low 16 bits of `time`; the rest is the count wanted) and from
    /// cursor `number` within it; `value` names a type, or is empty for all.
    Scan = 33,
    /// Returns all keys of the group.
    Keys = 34,
    /// Counts the keys of the group.
    Count = 35,
    /// Returns some key of the group, chosen by `number`.
    RandomKey = 36,
    /// Returns how many followers hold the entry at index `time`, once `number` of them do.
    WaitAcks = 37,
    /// Returns the time to live and the Unix deadline that the writer stated (or 0), both in nanoseconds. For a key
    /// without an expiry, answers like [`Op::TimeToLive`].
    ExpireTime = 38,
    /// Executes the command in `value` with a fencing token or request id; see
    /// `Carried`.
    Carry = 39,
    /// Changes the lease of `key`. The flags are a `LeaseVerb`.
    Lease = 40,
    /// Renews all leases of the group that the holder `value` has.
    LeaseRenew = 41,
    /// Prevents the request with id `value` from executing, unless it already has. Its keys are in the slot of `key`.
    RequestClose = 42,
    /// Forgets answers of requests, in the order in which they are due, through that of the request `value` at logged time `time`;
    /// appended by the leader only.
    RequestForget = 43,
    /// Changes a pending request under `key`. The flags are a `PendingVerb`.
    Pending = 44,
    /// Returns the holder and remaining time of the lease of `key`.
    LeaseInfo = 45,
    /// Returns the group's active leases.
    LeaseList = 46,
    /// Returns what became of the request with the id `value`, whose keys are in the slot of `key`.
    RequestInfo = 47,
    /// Returns its own entry's log time in milliseconds and its index, which identify a request session in the slot of
    /// `key`. An unlogged clock reading would not do, because the next leader's clock may be behind it.
    SessionTime = 48,
    /// Returns the status of pending request `value` under `key`. The flags are a
    /// `PendingQuestion`.
    PendingInfo = 49,
    /// Returns the business requests of the group.
    PendingList = 50,
    /// Changes the state machine `key`. The flags are a `MachineVerb`.
    Machine = 51,
    /// Returns in which state the machine `key` is; with flags 1, what it did from the entry at index `number` on.
    MachineInfo = 52,
    /// A no-op that logs the current time for the next leader; appended by the leader only.
    Tick = 53,
    /// An input for a kind of state machine that no node runs. Logs may hold it, and it is answered with an error.
    Hosted = 54,
    /// A query for such a machine, which gets the same error.
    HostedInfo = 55,
    /// Keeps the write in `value`, whose keys are in the slot of `key`, until it is settled; appended by the leader only: see
    /// `proposed`.
    Propose = 56,
    /// Settles the write that was proposed by entry (`number`, `time`): see `ACCEPTED`. Appended by the leader
    /// only.
    Settle = 57,
    /// Returns the string or hash under `key` from the receiving replica, which may lag behind the leader.
    Held = 58,
    /// Returns what the entries behind the one at index `number` may have changed, as `touched` writes it. If there is
    /// none yet, the host of the leader may have it wait for one, for `time` nanoseconds.
    Touched = 59,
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
