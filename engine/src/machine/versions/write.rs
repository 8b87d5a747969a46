//! Writes, and the log entries that carry them.

use serde::{Deserialize, Serialize};

use super::Kind;
use super::clock::{Actor, Clock};
use super::codec::{self, Bytes};
use super::rule::Rule;
use super::vector::Counts;
use crate::base::ids::Slot;
use crate::base::limits::NODES_MAX;
use crate::base::slots::slot_of;
use crate::machine::command::Command;

/// The longest value, in bytes.
pub(crate) const VALUE_BYTES_MAX: usize = 64 << 10;
/// Most dots in a context, and most nodes in a vector: far more than a cluster produces between retirements.
pub(crate) const CONTEXT_LEN_MAX: usize = 32 * NODES_MAX;
/// No actor counts this far, so arithmetic on counters cannot overflow.
const COUNTER_MAX: u64 = 1 << 62;

/// One write. Its actor and slot are those of the batch it travels in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Write {
    pub(crate) n: u64,
    pub(crate) key: Bytes,
    pub(crate) change: Change,
    /// What the writer had seen.
    pub(crate) context: Clock,
    /// The key's vector at the origin after this write, for conflict notices.
    pub(crate) counts: Counts,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// `stamp` orders siblings under [`Rule::LastWrite`].
    Put {
        value: Bytes,
        stamp: u64,
    },
    Delete,
    Delta(i64),
}

impl Write {
    pub(crate) fn is_valid(&self, slot: Slot) -> bool {
        (1..COUNTER_MAX).contains(&self.n)
            && slot_of(&self.key) == slot
            && self.value_len() <= VALUE_BYTES_MAX
            && self.context.dots().len().max(self.counts.nodes().len()) <= CONTEXT_LEN_MAX
    }

    pub(crate) fn value_len(&self) -> usize {
        if let Change::Put { value, .. } = &self.change { value.len() } else { 0 }
    }
}

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Operation {
    /// Sets the rule of the entry's key.
    SetRule(Rule),
    /// Consecutive writes of one actor to the entry's slot.
    Writes { actor: Actor, writes: Vec<Write> },
    /// Retires the actors that precede this one, in the entry's slot.
    Retire(Actor),
    /// Deletes the counter under the entry's key, and the siblings that this context covers.
    Reset(Clock),
    /// Does nothing. A replica that has applied it has everything that was committed before it was requested.
    Barrier,
}

impl Operation {
    pub(crate) fn of(command: &Command<'_>) -> Option<Self> {
        Kind::of(command).filter(|(kind, _)| *kind == Kind::Operation).and_then(|(_, bytes)| codec::decode(bytes))
    }

    /// Whether these bytes begin like an [`Operation::SetRule`].
    pub(super) fn sets_rule(encoded: &[u8]) -> bool {
        encoded.first() == Some(&0)
    }

    pub(crate) fn is_valid(&self, slot: Slot) -> bool {
        match self {
            Self::SetRule(rule) => rule.is_valid(),
            Self::Writes { writes, .. } => writes.iter().all(|write| write.is_valid(slot)),
            Self::Reset(context) => context.dots().len() <= CONTEXT_LEN_MAX,
            Self::Retire(_) | Self::Barrier => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::clock::Dot;
    use super::*;
    use crate::base::ids::{Incarnation, NodeId};

    #[test]
    fn the_bytes_of_entries_are_fixed() {
        let actor = Actor { node: NodeId(2), incarnation: Incarnation(7), loss_gen: 1 };
        let (key, context) = (Bytes::from(&b"k"[..]), Clock::from(vec![Dot { actor, n: 4 }]));
        let counts = Counts::zeros([NodeId(3)].into_iter());
        let write = Write { n: 300, key, change: Change::Delta(-3), context: context.clone(), counts };
        let writes = [1, 2, 7, 1, 1, 0xAC, 2, 1, b'k', 2, 5, 1, 2, 7, 1, 4, 1, 3, 0];
        for (operation, bytes) in [
            (Operation::SetRule(Rule::Priority(vec![NodeId(9)])), &[0, 6, 1, 9][..]),
            (Operation::Writes { actor, writes: vec![write] }, &writes),
            (Operation::Retire(actor), &[2, 2, 7, 1]),
            (Operation::Reset(context), &[3, 1, 2, 7, 1, 4]),
            (Operation::Barrier, &[4]),
        ] {
            assert_eq!(codec::encode(&operation), bytes);
            assert_eq!(Operation::sets_rule(bytes), matches!(operation, Operation::SetRule(_)));
        }
    }
}
