//! The vectors that users see: how often each node has written a key. They decide nothing.

use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::base::ids::NodeId;

/// The writes to one key by each node of the cluster, in the order of node ids.
///
/// ```
/// use quorate_engine::versions::{Causality, VersionVector};
///
/// let (left, right): (VersionVector, VersionVector) = ("2,0,0".parse()?, "[1,1,0]".parse()?);
/// assert_eq!(left.compare(&right), Causality::Concurrent);
/// # Ok::<(), quorate_engine::versions::ParseError>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionVector(Vec<u64>);

/// How one [`VersionVector`] relates to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Causality {
    /// Both have seen the same writes.
    Equal,
    /// The other has seen all of its writes, and more.
    Before,
    /// It has seen all of the other's writes, and more.
    After,
    /// Each has seen a write that the other has not.
    Concurrent,
}

/// Why text is not a [`VersionVector`] or a [`Rule`](super::rule::Rule).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseError {
    /// Not a list of counts.
    #[error("invalid vector; give one count per node, separated by commas, as in 2,1,0")]
    Vector,
    /// Not the name of a rule, or not a list of nodes.
    #[error("invalid rule; use siblings, sum, max, min, union, lww, or priority with distinct node ids as in 1,2,3")]
    Rule,
}

impl VersionVector {
    /// Returns the counts.
    #[must_use]
    pub fn counts(&self) -> &[u64] {
        &self.0
    }

    /// Compares two vectors of one key. Missing counts are zero.
    #[must_use]
    pub fn compare(&self, other: &Self) -> Causality {
        let exceeds = |one: &Self, two: &Self| {
            one.0.iter().enumerate().any(|(at, count)| *count > two.0.get(at).copied().unwrap_or(0))
        };
        match (exceeds(self, other), exceeds(other, self)) {
            (false, false) => Causality::Equal,
            (false, true) => Causality::Before,
            (true, false) => Causality::After,
            (true, true) => Causality::Concurrent,
        }
    }
}

impl FromIterator<u64> for VersionVector {
    fn from_iter<I: IntoIterator<Item = u64>>(counts: I) -> Self {
        Self(counts.into_iter().collect())
    }
}

impl FromStr for VersionVector {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let list = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        list.split(',').map(|count| count.trim().parse::<u64>().map_err(|_| ParseError::Vector)).collect()
    }
}

impl fmt::Display for VersionVector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(u64::to_string).collect::<Vec<_>>().join(","))
    }
}

impl fmt::Display for Causality {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Equal => "EQUAL",
            Self::Before => "BEFORE",
            Self::After => "AFTER",
            Self::Concurrent => "CONCURRENT",
        })
    }
}

/// Write counts by node id, sorted. Unlike a [`VersionVector`], they stay valid when nodes join or leave.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counts(Vec<(NodeId, u64)>);

impl Counts {
    pub(crate) fn zeros(nodes: impl Iterator<Item = NodeId>) -> Self {
        let mut counts = Self(Vec::with_capacity(nodes.size_hint().0));
        nodes.for_each(|node| counts.add(node, 0));
        counts
    }

    pub(crate) fn add(&mut self, node: NodeId, count: u64) {
        match self.0.binary_search_by_key(&node, |(known, _)| *known) {
            Ok(at) => self.0[at].1 = self.0[at].1.saturating_add(count),
            Err(at) => self.0.insert(at, (node, count)),
        }
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        other.0.iter().for_each(|(node, count)| self.add(*node, *count));
    }

    pub(crate) fn decrement(&mut self, node: NodeId) {
        for (_, count) in self.0.iter_mut().filter(|(known, _)| *known == node) {
            *count = count.saturating_sub(1);
        }
        self.0.retain(|(_, count)| *count > 0);
    }

    pub(crate) fn nodes(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.0.iter().map(|(node, _)| *node)
    }

    /// Returns the vector, with zeros for the nodes that only `other` has.
    pub(super) fn aligned_with(&self, other: &Self) -> VersionVector {
        let mut counts = Self::zeros(other.nodes());
        counts.add_all(self);
        counts.vector()
    }

    pub(crate) fn vector(&self) -> VersionVector {
        self.0.iter().map(|(_, count)| *count).collect()
    }
}
