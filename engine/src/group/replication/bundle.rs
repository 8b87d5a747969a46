//! One message for the new entries of many groups, and one reply.
//!
//! A leader that [batches](super::batching) sends small entries in a *bundle* to the followers that its quorum needs. They keep the bytes
//! as [witnesses](super::witness), and get the entries again with the batch, in an ordinary append.
//!
//! # Format
//! A bundle is a [`Chunk`] of a stream that no snapshot has, in epoch 0. Its body is a sequence of records, in little endian:
//!
//! ```text
//! | group: 32 | bytes: 16 | count: 16 | epoch: 64 | last index: 64 | `count` entries in `bytes` bytes |
//! ```
//!
//! The reply repeats each record without its entries, and with a count of 0 if they were declined. Both may be lost, repeated or late.

use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, NodeId, ReplicaId};
use crate::base::time::LogTime;
use crate::group::output::{ChunkHead, OutputQueue};
use crate::machine::command::Command;
use crate::protocol::entry::{Entries, EntryKind, StoredEntries};
use crate::protocol::message::{Chunk, Message, StreamId};

const STREAM: StreamId = StreamId(u64::MAX);
const HEAD_BYTES: usize = 24;
/// Sending more than this twice costs more than an append of its own.
pub(crate) const ENTRY_BYTES_MAX: usize = 512;
/// A bundle of this size leaves before the turn ends.
const BUNDLE_BYTES_MAX: usize = 32 << 10;

/// The sequence number of the chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Entries = 1,
    Reply = 2,
    /// A reply of a follower that is never a witness.
    Refusal = 3,
}

impl Kind {
    pub(crate) fn of(chunk: &Chunk<'_>) -> Option<Self> {
        [Self::Entries, Self::Reply, Self::Refusal].into_iter().find(|kind| *kind as u32 == chunk.sequence)
    }

    /// Queues a message whose records `write` appends. It travels on the connection of the group at `position`.
    pub(crate) fn send(self, outputs: &mut OutputQueue, (to, position): Route, write: impl FnOnce(&mut Vec<u8>)) {
        let Ok(()) = outputs.chunk(to, position, Epoch(0), |out| {
            write(out);
            let (none, time) = (EntryId::default(), LogTime(0));
            let head = ChunkHead { stream: STREAM, sequence: self as u32, is_last: false, base: none, at: none, time };
            Ok::<_, core::convert::Infallible>(head)
        });
    }
}

impl Message<'_> {
    /// Whether this carries entries or acknowledgements of many groups. If so, it is no part of a snapshot.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_bundle(&self) -> bool {
        matches!(self, Self::Chunk(chunk) if chunk.stream == STREAM)
    }
}

/// Consecutive entries of one group, all stamped with the epoch of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record<'a> {
    pub(crate) group: GroupId,
    pub(crate) last: EntryId,
    pub(crate) count: u16,
    /// Not checked: see [`Record::is_intact`].
    pub(crate) entries: &'a [u8],
}

impl<'a> Record<'a> {
    /// Returns the records of a body, up to the first one that is cut off.
    #[inline]
    pub(crate) fn all_in(mut body: &'a [u8]) -> impl Iterator<Item = Self> {
        core::iter::from_fn(move || {
            let group = GroupId(u32::from_le_bytes(take(&mut body)?));
            let (len, count) = (u16::from_le_bytes(take(&mut body)?), u16::from_le_bytes(take(&mut body)?));
            let epoch = Epoch(u64::from_le_bytes(take(&mut body)?));
            let index = LogIndex(u64::from_le_bytes(take(&mut body)?));
            Some(Self { group, last: EntryId { epoch, index }, count, entries: body.split_off(..len.into())? })
        })
    }

    #[inline]
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        let len = u16::try_from(self.entries.len()).expect("a record is small");
        let sizes = u64::from(self.group.0) | u64::from(len) << 32 | u64::from(self.count) << 48;
        let head: [[u8; 8]; HEAD_BYTES / 8] = [sizes, self.last.epoch.0, self.last.index.0].map(u64::to_le_bytes);
        out.extend_from_slice(head.as_flattened());
        out.extend_from_slice(self.entries);
    }

    /// Returns the entry before the first one.
    #[inline]
    pub(crate) fn prev(&self) -> Option<EntryId> {
        let index = self.last.index.0.checked_sub(self.count.into())?;
        Some(EntryId { index: LogIndex(index), ..self.last })
    }

    /// Returns what stands for this record in the reply.
    #[inline]
    pub(crate) fn reply(&self, is_held: bool) -> Self {
        Self { count: if is_held { self.count } else { 0 }, entries: &[], ..*self }
    }

    /// Whether the entries are undamaged, and those that the head announces.
    #[inline]
    pub(crate) fn is_intact(&self) -> bool {
        let Some(mut id) = self.prev() else { return false };
        let are_intact = Entries::new(self.entries).all(|entry| {
            id.index.0 = id.index.0.wrapping_add(1);
            entry.is_ok_and(|entry| entry.id() == id && entry.verify().is_ok())
        });
        are_intact && id == self.last
    }

    /// Whether the commands of an intact record may enter a log. Those of a correct leader may.
    pub(crate) fn has_valid_commands(&self) -> bool {
        let mut commands = StoredEntries::new(self.entries).filter(|entry| entry.kind() == EntryKind::Command);
        commands.all(|entry| Command::check(entry.body()).is_ok_and(|command| command.lies_in(entry.slot())))
    }
}

#[inline]
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

/// A receiver, and the position of any group that shares the connection to it.
type Route = (ReplicaId, usize);

/// The bundles that the leaders of one CPU fill during a turn.
#[derive(Debug, Default)]
pub(crate) struct Bundles {
    /// For each peer that takes bundles, one for each of its CPUs; none once it has refused.
    peers: Vec<(NodeId, Vec<Bundle>)>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Bundle {
    /// `None` while it is empty.
    route: Option<Route>,
    body: Vec<u8>,
}

impl Bundles {
    /// Lets leaders send bundles to a node, unless it has refused them since it was last forgotten.
    pub(crate) fn allow(&mut self, node: NodeId, cpu_count: u16) {
        if self.peers.iter().all(|(known, _)| *known != node) {
            self.peers.push((node, vec![Bundle::default(); cpu_count.into()]));
        }
    }

    pub(crate) fn record_refusal(&mut self, node: NodeId) {
        self.peers.iter_mut().filter(|(known, _)| *known == node).for_each(|(_, bundles)| bundles.clear());
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.peers.retain(|(known, _)| *known != node);
    }

    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.peers.iter().any(|(_, bundles)| !bundles.is_empty())
    }

    /// Returns the bundle for the CPU of `node` that holds `group`, which must not be a successor: the id of one does not tell its CPU.
    #[inline]
    pub(crate) fn to(&mut self, node: NodeId, group: GroupId) -> Option<&mut Bundle> {
        let (_, bundles) = self.peers.iter_mut().find(|(known, _)| *known == node)?;
        let cpu = (group.0 as usize).checked_rem(bundles.len())?;
        bundles.get_mut(cpu)
    }

    /// Whether one has records to send.
    #[inline]
    pub(crate) fn has_records(&self) -> bool {
        self.peers.iter().flat_map(|(_, bundles)| bundles).any(|bundle| bundle.route.is_some())
    }

    #[inline]
    pub(crate) fn send_all(&mut self, outputs: &mut OutputQueue) {
        self.peers.iter_mut().flat_map(|(_, bundles)| bundles).for_each(|bundle| bundle.send(outputs));
    }
}

impl Bundle {
    #[inline]
    pub(crate) fn add(&mut self, outputs: &mut OutputQueue, route: Route, record: &Record<'_>) {
        self.route = Some(route);
        record.write(&mut self.body);
        if self.body.len() >= BUNDLE_BYTES_MAX {
            self.send(outputs);
        }
    }

    fn send(&mut self, outputs: &mut OutputQueue) {
        if let Some(route) = self.route.take() {
            Kind::Entries.send(outputs, route, |out| out.append(&mut self.body));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_read_back_up_to_one_that_is_cut_off() {
        let last = EntryId { epoch: Epoch(3), index: LogIndex(4) };
        let record = Record { group: GroupId(1), last, count: 2, entries: b"entries" };
        let mut body = Vec::new();
        [record, record.reply(false)].iter().for_each(|record| record.write(&mut body));
        assert_eq!(body[..HEAD_BYTES], [1, 0, 0, 0, 7, 0, 2, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]);
        assert!(Record::all_in(&body).eq([record, record.reply(false)]));
        for len in 0..body.len() {
            assert_eq!(Record::all_in(&body[..len]).count(), usize::from(len >= HEAD_BYTES + 7), "{len}");
        }
        assert!(!record.is_intact());
    }
}
