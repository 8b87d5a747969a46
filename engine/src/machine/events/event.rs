//! One stored event, and why it was delayed.

use super::DEPENDENCIES_MAX;
use super::command::is_releasable;
use super::ledger::{Fields, Item};
use crate::base::time::LogTime;
use crate::machine::command::{Command, count_items, items, push_item};

/// An event's struct, map entry and arrival index.
const EVENT_OVERHEAD_BYTES: usize = 192;
/// One entry in an index of ids.
pub(super) const INDEX_OVERHEAD_BYTES: usize = 112;
/// The id, the payload and the write come before the dependencies.
const FIXED_ITEMS: usize = 3;

#[derive(Debug)]
pub(super) struct Event {
    pub(super) ts: u64,
    pub(super) arrived: LogTime,
    /// Bit n is set while dependency n has no position.
    unmet: u16,
    /// Whether its write was checked against the leases when it was added. Otherwise the release checks it, without a token.
    pub(super) is_authorized: bool,
    reason: Reason,
    /// Items: id, payload, encoded write, dependencies; an absent one is empty. A gap notice has none.
    body: Box<[u8]>,
}

const _: () = assert!(DEPENDENCIES_MAX <= u16::BITS as usize, "`unmet` has a bit for each dependency");

/// In ascending precedence. Dependencies are named by their index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Watermark,
    Gap(Gap),
    Dependency(u8),
    Late,
    Missing(u8),
}

/// Sequence numbers that a source has not delivered, inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Gap {
    pub(super) source: u8,
    pub(super) first: u64,
    pub(super) last: u64,
}

impl Event {
    pub(super) fn new<'a>(
        (ts, arrived): (u64, LogTime),
        fixed: [&'a [u8]; FIXED_ITEMS],
        dependencies: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> Box<Self> {
        let parts = fixed.into_iter().chain(dependencies);
        let mut body = Vec::with_capacity(parts.clone().map(|part| 4 + part.len()).sum());
        parts.for_each(|part| push_item(&mut body, part));
        Box::new(Self { ts, arrived, unmet: 0, is_authorized: false, reason: Reason::Watermark, body: body.into() })
    }

    /// Creates the side list's notice of a skipped gap.
    pub(super) fn notice(gap: Gap, arrived: LogTime) -> Self {
        Self { ts: 0, arrived, unmet: 0, is_authorized: false, reason: Reason::Gap(gap), body: Box::default() }
    }

    pub(super) fn id(&self) -> Option<&[u8]> {
        items(&self.body).next().filter(|id| !id.is_empty())
    }

    /// `None` for a gap notice.
    pub(super) fn payload(&self) -> Option<&[u8]> {
        items(&self.body).nth(1)
    }

    pub(super) fn write(&self) -> Option<Command<'_>> {
        Command::decode(items(&self.body).nth(2)?).ok()
    }

    pub(super) fn dependencies(&self) -> impl Iterator<Item = (u8, &[u8])> {
        (0..).zip(items(&self.body).skip(FIXED_ITEMS))
    }

    pub(super) fn unmet(&self) -> impl Iterator<Item = (u8, &[u8])> {
        let dependencies = if self.is_blocked() { DEPENDENCIES_MAX } else { 0 };
        self.dependencies().take(dependencies).filter(|(index, _)| self.unmet & (1 << index) != 0)
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.unmet != 0
    }

    /// Makes it wait for the dependencies that `is_met` rejects.
    pub(super) fn await_dependencies(&mut self, mut is_met: impl FnMut(&[u8]) -> bool) {
        self.unmet = self.dependencies().filter(|(_, id)| !is_met(id)).fold(0, |bits, (index, _)| bits | 1 << index);
        self.blame_first_unmet(Reason::Dependency);
    }

    /// Records that the event `id` has a position.
    pub(super) fn meet(&mut self, id: &[u8]) {
        self.unmet = self.unmet().filter(|(_, other)| *other != id).fold(0, |bits, (index, _)| bits | 1 << index);
        self.blame_first_unmet(Reason::Dependency);
    }

    /// Stops waiting for dependencies.
    pub(super) fn give_up(&mut self) {
        self.blame_first_unmet(Reason::Missing);
        self.unmet = 0;
    }

    fn blame_first_unmet(&mut self, reason: fn(u8) -> Reason) {
        let first = self.unmet().next().map(|(index, _)| index);
        if let Some(index) = first {
            self.blame(reason(index));
        }
    }

    /// Records a reason unless one of higher precedence has applied.
    pub(super) fn blame(&mut self, reason: Reason) {
        if reason.parts().0 >= self.reason.parts().0 {
            self.reason = reason;
        }
    }

    pub(super) fn reason(&self) -> Reason {
        self.reason
    }

    /// Returns the memory it takes outside any index of ids. The allocator rounds up by at most an eighth.
    pub(super) fn own_size(&self) -> usize {
        EVENT_OVERHEAD_BYTES + self.body.len() + self.body.len() / 8
    }

    /// Fills the first five numbers and the first byte string.
    pub(super) fn to_fields(&self) -> Fields<'_> {
        let (kind, index, first, last) = self.reason.parts();
        let [low, high] = self.unmet.to_le_bytes();
        let packed = u64::from_le_bytes([low, high, kind, index, self.is_authorized.into(), 0, 0, 0]);
        Fields { numbers: [self.ts, self.arrived.0, packed, first, last, 0, 0], bytes: [&self.body, &[]] }
    }

    pub(super) fn parse(fields: Fields<'_>) -> Option<Self> {
        let Fields { numbers: [ts, arrived, packed, first, last, ..], bytes: [body, _] } = fields;
        let [low, high, kind, index, authorized, ..] = packed.to_le_bytes();
        let gap = Gap { source: index, first, last };
        let reasons =
            [Reason::Watermark, Reason::Gap(gap), Reason::Dependency(index), Reason::Late, Reason::Missing(index)];
        let (unmet, reason) = (u16::from_le_bytes([low, high]), *reasons.get(usize::from(kind))?);
        let dependencies = count_items(body)?.saturating_sub(FIXED_ITEMS);
        let write = items(body).nth(2).filter(|write| !write.is_empty());
        let is_valid = dependencies <= DEPENDENCIES_MAX
            && u32::from(unmet) >> dependencies == 0
            && write.is_none_or(|write| Command::check(write).is_ok_and(|write| is_releasable(&write)));
        let is_authorized = authorized == 1;
        is_valid.then(|| Self { ts, arrived: LogTime(arrived), unmet, is_authorized, reason, body: body.into() })
    }
}

impl Reason {
    /// Returns its precedence, which is also its stored tag, and its values.
    fn parts(self) -> (u8, u8, u64, u64) {
        match self {
            Self::Watermark => (0, 0, 0, 0),
            Self::Gap(Gap { source, first, last }) => (1, source, first, last),
            Self::Dependency(index) => (2, index, 0, 0),
            Self::Late => (3, 0, 0, 0),
            Self::Missing(index) => (4, index, 0, 0),
        }
    }
}

/// A held event.
impl Item for Box<Event> {
    fn fields(&self) -> Fields<'_> {
        self.to_fields()
    }

    fn from_fields(fields: Fields<'_>) -> Option<Self> {
        Event::parse(fields).map(Box::new)
    }

    fn size(&self) -> usize {
        let indexed = self.id().into_iter().chain(self.dependencies().map(|(_, id)| id));
        self.own_size() + indexed.map(|id| INDEX_OVERHEAD_BYTES + id.len()).sum::<usize>()
    }
}
