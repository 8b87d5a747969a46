//! How a leader appends an entry, and reserves memory for it until it is applied.

use crate::base::ids::{EntryId, Slot};
use crate::base::time::Instant;
use crate::group::output::Token;
use crate::group::{Leading, Shared};
use crate::machine::command::{Command, Op};
use crate::protocol::entry::EntryKind;
use crate::protocol::serial::Serial;
use crate::storage::log::{EntryStamp, LogFull};
use crate::util::inline_queue::InlineQueue;

/// What was appended and is not committed.
#[derive(Debug, Hash, Default)]
pub(in crate::group) struct Uncommitted {
    /// Bytes of the entries.
    pub(in crate::group) bytes: usize,
    /// How many bytes are reserved for each of them, in their order.
    reserved: InlineQueue<usize>,
}

impl Uncommitted {
    /// Notes an entry of `bytes` in the log that may make the state grow by `growth`.
    #[inline(always)]
    pub(in crate::group) fn add(&mut self, bytes: usize, growth: usize) {
        self.bytes += bytes;
        self.reserved.push_back(growth);
    }

    /// Moves reserved bytes to the last entry, from the one that is `distance` before it.
    pub(super) fn move_to_last(&mut self, distance: u64, bytes: usize) {
        let last = self.reserved.len() - 1;
        let from = usize::try_from(distance).ok().and_then(|distance| last.checked_sub(distance));
        *from.and_then(|from| self.reserved.get_mut(from)).expect("it is not applied") -= bytes;
        *self.reserved.get_mut(last).expect("within the length") += bytes;
    }

    /// Starts loading what [`Uncommitted::take`] reads next.
    #[inline]
    pub(in crate::group) fn prefetch(&self) {
        self.reserved.prefetch();
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.reserved.iter().sum()
    }

    /// Forgets the oldest entry, as it is applied; returns what was reserved for it.
    pub(in crate::group) fn take(&mut self, bytes: usize) -> usize {
        self.bytes -= bytes;
        self.reserved.pop_front().expect("noted when it was appended")
    }
}

/// An entry to be appended.
pub(in crate::group) struct NewEntry<'a> {
    pub(in crate::group) kind: EntryKind,
    pub(in crate::group) slot: Slot,
    /// In parts.
    pub(in crate::group) body: &'a [&'a [u8]],
    /// The most bytes by which applying it can raise the used bytes, less the [padding](super::padding) that is reserved already.
    pub(in crate::group) growth: usize,
}

impl<'a> NewEntry<'a> {
    #[inline(always)]
    pub(in crate::group) const fn command(slot: Slot, body: &'a [&'a [u8]], growth: usize) -> Self {
        Self { kind: EntryKind::Command, slot, body, growth }
    }
}

impl Leading<'_> {
    #[inline(always)]
    pub(in crate::group) fn append(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        entry: &NewEntry<'_>,
    ) -> Result<EntryId, LogFull> {
        self.append_with(shared, now, entry, None)
    }

    /// Appends the entry of a request, with its serial if it has one.
    #[inline(always)]
    pub(in crate::group) fn append_for(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        token: Token,
        entry: &NewEntry<'_>,
    ) -> Result<EntryId, LogFull> {
        let serial = shared.serials.of(token);
        if serial.is_some() { self.append_serial(shared, now, entry, serial) } else { self.append(shared, now, entry) }
    }

    /// The entry of an inquiry holds a command without effect, so that feeds and sinks need to know nothing of serials.
    #[inline(never)]
    fn append_serial(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        entry: &NewEntry<'_>,
        serial: Serial,
    ) -> Result<EntryId, LogFull> {
        let tick = serial.is_inquiry().then(|| Command::new(Op::Tick, b"").head());
        let tick = tick.as_ref().map(|tick| [&tick[..]]);
        let entry = NewEntry { body: tick.as_ref().map_or(entry.body, |body| &body[..]), ..*entry };
        self.append_with(shared, now, &entry, Some(&serial.to_bytes()))
    }

    #[inline(always)]
    fn append_with(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        entry: &NewEntry<'_>,
        serial: Option<&[u8]>,
    ) -> Result<EntryId, LogFull> {
        if self.leader.outages.is_due(now) {
            self.log_outage_before(shared, now, entry)?;
        }
        let NewEntry { kind, slot, body, growth } = *entry;
        self.replica.prefetch_table(slot);
        let time = self.leader.log_time(now);
        let stamp = EntryStamp { epoch: self.epoch(), time, kind, slot };
        let id = self.replica.log.append_with(&mut shared.pool, stamp, body, serial)?;
        self.leader.stamped = time;
        let body_len = body.iter().map(|part| part.len()).sum::<usize>() + serial.map_or(0, <[u8]>::len);
        let bytes = crate::protocol::entry::padded_len(body_len);
        self.leader.uncommitted.add(bytes, growth);
        shared.reserved_bytes += growth;
        Ok(id)
    }

    /// Appends the first entry of an epoch. That of a new leader counts the [downtime](crate::group::leader::downtime), and
    /// that of a change skips an [outage](super::outages).
    pub(in crate::group) fn append_view(&mut self, shared: &mut Shared, now: Instant) -> Result<EntryId, LogFull> {
        if self.leader.outages.is_due(now)
            && let Some(view) = self.skip_outage(shared, now, EntryKind::View)?
        {
            return Ok(view);
        }
        let clock = self.resumed_key_clock(shared, now).filter(|_| self.leader.replication.change().is_none());
        let body = clock.map(|clock| clock.tick(self.key_clock())).unwrap_or_default();
        let view = NewEntry { kind: EntryKind::View, slot: self.config.slots.first, body: &[&body], growth: 0 };
        let id = self.append(shared, now, &view)?;
        if let Some(clock) = clock {
            self.leader.expiry.record_key_clock(clock);
        }
        Ok(id)
    }
}
