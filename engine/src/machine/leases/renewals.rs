//! Unlogged lease renewals: one heartbeat from a holder renews all its leases without a log entry.
//!
//! The leader records the heartbeat's time, sends it to the members, and confirms it once a write quorum has it. A new
//! leader collects renewals from the members that promise its epoch. These intersect that quorum, so a confirmed
//! renewal survives failover.
//!
//! Renewals are not part of the replicated state, and applying an entry never depends on them. Only the leader uses
//! them, to decide whether to append a lease's expiry.
//!
//! # Time and units
//! Log time. A failed leader's clock may have run past its last entry, by at most the longest interval between logged
//! timestamps. A lease may expire that much later.
//!
//! # Bounds
//! A leader tracks up to [`RENEWALS_MAX`] holders. Further holders renew through the log, as does a holder with an
//! overdue lease. Followers track the same holders, and briefly also some that the leader has dropped.
//!
//! # Source
//! `docs/replication.md`, "Takeover".

use std::collections::BTreeMap;

use super::lease::{HOLDER_BYTES_MAX, LEASE_TTL_MAX};
use crate::base::planted;
use crate::base::time::{LogTime, nanos};
use crate::machine::command::{items, push_item};
use crate::machine::keys::key::Key;

/// The maximum number of holders with unlogged renewals.
pub const RENEWALS_MAX: usize = 1024;
/// If more changes than this wait for the write-ahead log, it gets the whole table instead.
const CHANGES_BYTES_MAX: usize = 32 << 10;

/// The time of each lease holder's latest renewal.
#[derive(Debug, Default, Hash)]
pub(crate) struct Renewals {
    holders: BTreeMap<Key, Heard>,
    /// The last number given.
    last: u64,
    /// The encoded renewals since [`Renewals::take_changes`]. `None` before that, or if merging them would not give this table.
    changes: Option<Vec<u8>>,
}

#[derive(Clone, Copy, Debug, Hash)]
struct Heard {
    at: LogTime,
    /// The renewal's sequence number under the current leader. Renewals received from other replicas have number 1.
    number: u64,
    /// How many leases it has, if that was counted since they last changed.
    count: Option<usize>,
}

impl Renewals {
    /// Returns the time of a holder's latest renewal.
    pub(in crate::machine) fn heard_at(&self, holder: &[u8]) -> Option<LogTime> {
        self.holders.get(holder).map(|heard| heard.at)
    }

    /// Returns the number of the last renewal.
    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.holders.is_empty()
    }

    /// Whether there is no room for another holder.
    pub(crate) fn is_full(&self) -> bool {
        self.holders.len() >= RENEWALS_MAX
    }

    /// Returns how many leases a holder has, if it is known.
    pub(in crate::machine) fn count_of(&self, holder: &[u8]) -> Option<usize> {
        self.holders.get(holder)?.count
    }

    /// Invalidates the cached count after a holder gains or loses a lease.
    pub(in crate::machine) fn forget_count(&mut self, holder: &[u8]) {
        if let Some(heard) = self.holders.get_mut(holder) {
            heard.count = None;
        }
    }

    /// Records a renewal by a holder of `count` leases. Returns its sequence number, or `None` if the table is full.
    pub(in crate::machine) fn note(&mut self, holder: &[u8], at: LogTime, count: usize) -> Option<u64> {
        if self.is_full() && !self.holders.contains_key(holder) {
            return None;
        }
        self.last += 1;
        self.insert(holder, Heard { at, number: self.last, count: Some(count) });
        Some(self.last)
    }

    /// Assigns a sequence number to a renewal by a client without leases.
    pub(in crate::machine) fn record_without_leases(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Drops a holder whose last lease ended at `time`, unless it has renewed since: it may have a lease that is not
    /// yet applied here. An older renewal cannot extend a lease granted at or after `time`.
    pub(in crate::machine) fn forget(&mut self, holder: &[u8], time: LogTime) {
        if self.heard_at(holder).is_some_and(|at| at <= time) {
            self.holders.remove(holder);
            self.changes = None;
        }
    }

    /// Forgets all holders but these.
    pub(in crate::machine) fn retain(&mut self, is_known: impl Fn(&[u8]) -> bool) {
        let len = self.holders.len();
        self.holders.retain(|holder, _| is_known(holder.as_bytes()));
        if self.holders.len() < len {
            self.changes = None;
        }
    }

    /// Starts a leadership. Any known renewal may have been confirmed, so all become number 1. Returns the last number.
    pub(crate) fn lead(&mut self) -> u64 {
        (self.last, self.changes) = (u64::from(!self.is_empty()), None);
        for heard in self.holders.values_mut() {
            let at = if planted::is(planted::common::TAKEOVER_RENEWS_LEASES) {
                heard.at.after(nanos(LEASE_TTL_MAX))
            } else {
                heard.at
            };
            *heard = Heard { at, number: self.last, count: None };
        }
        self.last
    }

    /// Adds what is known in a source of this group, whose clock is `delay_ns` behind.
    pub(in crate::machine) fn inherit(&mut self, source: &Self, delay_ns: u64) {
        for (holder, heard) in &source.holders {
            self.record(holder.as_bytes(), heard.at.after(delay_ns));
        }
    }

    fn record(&mut self, holder: &[u8], at: LogTime) {
        let at = self.heard_at(holder).map_or(at, |known| known.max(at));
        self.insert(holder, Heard { at, number: 1, count: None });
    }

    fn insert(&mut self, holder: &[u8], heard: Heard) {
        let before = self.holders.insert(Key::new(holder), heard).map(|before| before.at);
        let Some(changes) = self.changes.as_mut().filter(|_| before != Some(heard.at)) else { return };
        encode_renewal(changes, holder, heard.at);
        if before > Some(heard.at) || changes.len() > CHANGES_BYTES_MAX {
            self.changes = None;
        }
    }

    /// Returns the renewals that give this table when merged into that of the last call, or `None` if that needs all of them.
    pub(crate) fn take_changes(&mut self) -> Option<Vec<u8>> {
        self.changes.replace(Vec::new())
    }

    /// Encodes all renewals after `number`.
    pub(crate) fn tell(&self, number: u64, out: &mut Vec<u8>) {
        for (holder, heard) in self.holders.iter().filter(|(_, heard)| heard.number > number) {
            encode_renewal(out, holder.as_bytes(), heard.at);
        }
    }

    /// Merges renewals from another replica. With `is_all` they are the leader's full set, and replace the local one.
    pub(crate) fn hear(&mut self, told: &[u8], is_all: bool) {
        if is_all {
            self.retain(|_| false);
        }
        decode_renewals(told).for_each(|(holder, at)| self.record(holder, at));
    }
}

/// Whether untrusted bytes are a valid encoding of renewals.
#[must_use]
pub fn is_valid(told: &[u8]) -> bool {
    let is_holder = |(holder, _): &(&[u8], LogTime)| (1..=HOLDER_BYTES_MAX).contains(&holder.len());
    let pairs = decode_renewals(told).take_while(is_holder);
    pairs.map(|(holder, _)| 4 + holder.len() + 4 + size_of::<LogTime>()).sum::<usize>() == told.len()
}

fn encode_renewal(out: &mut Vec<u8>, holder: &[u8], at: LogTime) {
    push_item(out, holder);
    push_item(out, &at.0.to_le_bytes());
}

fn decode_renewals(told: &[u8]) -> impl Iterator<Item = (&[u8], LogTime)> {
    let mut items = items(told);
    core::iter::from_fn(move || {
        let (holder, at) = (items.next()?, items.next()?);
        Some((holder, LogTime(u64::from_le_bytes(at.try_into().ok()?))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(renewals: &Renewals, number: u64) -> Vec<u8> {
        let mut out = Vec::new();
        renewals.tell(number, &mut out);
        out
    }

    #[test]
    fn what_is_told_is_known_elsewhere() {
        let mut leader = Renewals::default();
        assert_eq!(leader.note(b"A", LogTime(5), 1), Some(1));
        assert_eq!(leader.note(b"B", LogTime(7), 1), Some(2));
        let (mut member, mut all) = (Renewals::default(), Renewals::default());
        member.hear(&told(&leader, 1), false);
        assert_eq!((member.heard_at(b"A"), member.heard_at(b"B")), (None, Some(LogTime(7))));
        all.note(b"gone", LogTime(9), 1);
        all.hear(&told(&leader, 0), true);
        assert_eq!((all.heard_at(b"A"), all.heard_at(b"gone")), (Some(LogTime(5)), None));
        // A candidate hears of several, and the latest counts.
        assert_eq!(told(&all, 0), told(&leader, 0), "a member tells what it was told");
        member.hear(&told(&all, 0), false);
        member.note(b"A", LogTime(9), 1);
        member.hear(&told(&all, 0), false);
        assert_eq!(member.heard_at(b"A"), Some(LogTime(9)));
        assert_eq!(member.lead(), 1);
        assert_eq!((member.heard_at(b"A"), member.heard_at(b"B")), (Some(LogTime(9)), Some(LogTime(7))));
        assert_eq!(member.last(), 1);
    }

    #[test]
    fn only_new_renewals_are_added_unless_a_holder_is_gone() {
        let mut renewals = Renewals::default();
        renewals.note(b"A", LogTime(5), 1);
        renewals.note(b"C", LogTime(5), 1);
        assert_eq!(renewals.take_changes(), None);
        renewals.note(b"B", LogTime(6), 1);
        renewals.note(b"C", LogTime(7), 1);
        renewals.hear(&told(&renewals, 0), false);
        let mut expected = Vec::new();
        encode_renewal(&mut expected, b"B", LogTime(6));
        encode_renewal(&mut expected, b"C", LogTime(7));
        assert_eq!(renewals.take_changes(), Some(expected));
        let needs_all: [fn(&mut Renewals); 5] = [
            |it| it.forget(b"A", LogTime(9)),
            |it| it.retain(|holder| holder != b"B"),
            |it| _ = it.note(b"C", LogTime(6), 1),
            |it| it.hear(&[], true),
            |it| (0..CHANGES_BYTES_MAX as u64 / 8).for_each(|at| _ = it.note(b"D", LogTime(at), 1)),
        ];
        for change in needs_all {
            change(&mut renewals);
            assert_eq!(renewals.take_changes(), None);
            assert_eq!(renewals.take_changes(), Some(Vec::new()));
        }
    }

    #[test]
    fn a_holder_is_forgotten_unless_it_was_heard_of_since() {
        let mut renewals = Renewals::default();
        renewals.note(b"A", LogTime(5), 1);
        renewals.forget(b"A", LogTime(4));
        assert!(!renewals.is_empty());
        renewals.forget(b"A", LogTime(5));
        assert!(renewals.is_empty());
    }

    #[test]
    fn there_is_room_for_so_many_and_for_who_is_known() {
        let mut renewals = Renewals::default();
        for number in 0..RENEWALS_MAX {
            assert!(renewals.note(&number.to_le_bytes(), LogTime(1), 1).is_some());
        }
        assert_eq!(renewals.note(b"one more", LogTime(1), 1), None);
        assert!(renewals.note(&7_usize.to_le_bytes(), LogTime(2), 1).is_some());
        assert!(is_valid(&told(&renewals, 0)));
        renewals.retain(|holder| holder != 8_usize.to_le_bytes());
        assert_eq!(renewals.note(b"one more", LogTime(1), 1), Some(renewals.last()));
    }

    #[test]
    fn hostile_bytes_are_no_renewals() {
        let mut renewals = Renewals::default();
        renewals.note(b"A", LogTime(5), 1);
        let whole = told(&renewals, 0);
        assert!(is_valid(&whole) && is_valid(&[]));
        for len in 1..whole.len() {
            assert!(!is_valid(&whole[..len]), "{len}");
        }
        let mut nobody = Vec::new();
        push_item(&mut nobody, b"");
        push_item(&mut nobody, &[0; 8]);
        assert!(!is_valid(&nobody));
    }
}
