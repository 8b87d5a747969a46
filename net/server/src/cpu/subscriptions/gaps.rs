//! Describes the messages that a node may have missed, so that it disconnects only the subscribers concerned.

use quorate_engine::flat::FlatSet;
use quorate_engine::ids::ReplicaId;
use serde::{Deserialize, Serialize};

use crate::cpu::env::Env;

/// A set whose names take more than this stands for all channels.
const BYTES_MAX: usize = 64 << 10;
/// What a name takes beyond its length.
const NAME_BYTES: usize = 32;

/// The notice of a gap. It is part of the protocol between nodes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Gap {
    pub(crate) to: ReplicaId,
    pub(crate) channels: ChannelSet,
    /// The [`Process::start`] of the receiver, if it has introduced itself. It follows the other fields only then.
    #[serde(skip)]
    pub(crate) start: Option<u32>,
}

impl Gap {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = postcard::to_vec(self).expect("plain data");
        bytes.extend(self.start.into_iter().flat_map(u32::to_le_bytes));
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (gap, rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        Some(Self { start: rest.first_chunk::<4>().copied().map(u32::from_le_bytes), ..gap })
    }

    /// Whether this process may be the one that has missed the messages.
    pub(crate) fn concerns(&self, process: Process) -> bool {
        self.to == process.replica && self.start.is_none_or(|start| start >= process.start)
    }
}

/// One process of a node. Subscribers end with it, while its incarnation may go on. It is part of the protocol between nodes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) replica: ReplicaId,
    /// Greater than that of the earlier processes of the incarnation.
    pub(crate) start: u32,
}

impl Process {
    /// Returns this process, once it is registered.
    pub(crate) fn own(env: &Env) -> Option<Self> {
        Some(Self { replica: env.own?, start: env.shared.wal.get()?.heir.map_or(0, |heir| heir.start) })
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        postcard::to_vec(&self).expect("plain data")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

/// A bounded set of channels and shard channels, which errs towards containing too many.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ChannelSet {
    names: FlatSet<Vec<u8>>,
    has_all: bool,
    #[serde(skip)]
    bytes: usize,
}

impl ChannelSet {
    pub(crate) fn all() -> Self {
        Self { has_all: true, ..Self::default() }
    }

    pub(crate) fn insert(&mut self, name: &[u8]) {
        if self.has_all || self.names.contains(name) {
            return;
        }
        self.bytes += NAME_BYTES + name.len();
        if self.bytes > BYTES_MAX {
            *self = Self::all();
        } else {
            self.names.insert(name.to_vec());
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        match other.names() {
            Some(names) => names.iter().for_each(|name| self.insert(name)),
            None => *self = Self::all(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.names().is_some_and(FlatSet::is_empty)
    }

    /// Returns `None` for all channels.
    pub(crate) fn names(&self) -> Option<&FlatSet<Vec<u8>>> {
        (!self.has_all).then_some(&self.names)
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::ids::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn a_set_with_too_many_names_has_all_channels() {
        let (mut set, mut merged) = (ChannelSet::default(), ChannelSet::default());
        (0..10_000).for_each(|_| set.insert(b"goals"));
        merged.merge(&set);
        assert_eq!(merged.names().map(FlatSet::len), Some(1));
        (0..10_000_u16).for_each(|number| set.insert(&number.to_le_bytes()));
        merged.merge(&set);
        assert!(merged.names().is_none() && !merged.is_empty());
    }

    #[test]
    fn a_notice_keeps_its_format() {
        let bytes = b"\x03\x07\x01\x05goals\x00";
        let gap = Gap::decode(bytes).unwrap();
        assert_eq!(gap.to, ReplicaId { node: NodeId(3), incarnation: Incarnation(7) });
        assert_eq!(gap.channels.names(), Some(&[b"goals".to_vec()].into()));
        assert_eq!(gap.encode(), bytes);
        assert!(Gap::decode(&bytes[..5]).is_none());
    }

    #[test]
    fn a_notice_for_an_earlier_process_of_the_incarnation_does_not_concern_a_later_one() {
        let (unnamed, named) = (&b"\x03\x07\x00\x01"[..], &b"\x03\x07\x00\x01\x01\x00\x00\x00"[..]);
        let processes = [b"\x03\x07\x01", b"\x03\x07\x02", b"\x03\x08\x01"].map(|it| Process::decode(it).unwrap());
        for (bytes, concerned) in [(unnamed, [true, true, false]), (named, [true, false, false])] {
            let gap = Gap::decode(bytes).unwrap();
            assert_eq!(processes.map(|process| gap.concerns(process)), concerned);
            assert_eq!(gap.encode(), bytes);
        }
    }
}
