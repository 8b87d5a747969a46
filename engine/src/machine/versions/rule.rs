//! Rules that choose a key's value among concurrent writes. They run at read time and destroy nothing.

use core::cmp::Reverse;
use core::fmt;
use core::str::FromStr;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::key::Sibling;
use super::vector::ParseError;
use crate::base::ids::NodeId;
use crate::base::limits::NODES_MAX;
use crate::util::flat::FlatSet;

/// How the value of a key is chosen among its siblings. Ties go to the higher node id, then to its later write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Rule {
    /// The only sibling; no value if there are several.
    #[default]
    Siblings,
    /// The sum of all deltas. It applies to every key that has one, and refuses puts.
    Sum,
    /// The greatest integer. Other values lose.
    Max,
    /// The smallest integer. Other values lose.
    Min,
    /// The comma-separated items of all siblings, sorted and distinct.
    Union,
    /// The last write by the wall clocks of the nodes.
    LastWrite,
    /// The sibling written at the first of these nodes. Unlisted nodes come last.
    Priority(Vec<NodeId>),
}

impl Rule {
    pub(crate) fn is_valid(&self) -> bool {
        let Self::Priority(nodes) = self else { return true };
        (1..=NODES_MAX).contains(&nodes.len())
            && nodes.iter().copied().collect::<FlatSet<_>>().len() == nodes.len()
            && !nodes.contains(&NodeId(0))
    }

    pub(crate) fn resolve(&self, siblings: &[Sibling]) -> Option<Vec<u8>> {
        let integer = |sibling: &Sibling| str::from_utf8(&sibling.value).ok()?.parse::<i128>().ok();
        match self {
            Self::Siblings | Self::Sum => {
                siblings.first().filter(|_| siblings.len() == 1).map(|one| one.value.to_vec())
            }
            Self::Max => best(siblings, integer),
            Self::Min => best(siblings, |sibling| integer(sibling).map(Reverse)),
            Self::LastWrite => best(siblings, |sibling| sibling.stamp),
            Self::Priority(nodes) => {
                best(siblings, |sibling| nodes.iter().position(|node| *node == sibling.dot.actor.node).map(Reverse))
            }
            Self::Union => {
                let items = siblings.iter().flat_map(|sibling| sibling.value.split(|byte| *byte == b','));
                let items: BTreeSet<&[u8]> = items.filter(|item| !item.is_empty()).collect();
                (!siblings.is_empty()).then(|| Vec::from_iter(items).join(&b','))
            }
        }
    }
}

fn best<R: Ord>(siblings: &[Sibling], rank: impl Fn(&Sibling) -> R) -> Option<Vec<u8>> {
    siblings.iter().max_by_key(|sibling| (rank(sibling), sibling.dot)).map(|sibling| sibling.value.to_vec())
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Siblings => "siblings",
            Self::Sum => "sum",
            Self::Max => "max",
            Self::Min => "min",
            Self::Union => "union",
            Self::LastWrite => "lww",
            Self::Priority(nodes) => {
                return write!(f, "priority {}", nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(","));
            }
        })
    }
}

impl FromStr for Rule {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let text = text.to_ascii_lowercase();
        let rule = match text.strip_prefix("priority ") {
            Some(list) => {
                let nodes = list.split(',').map(|node| node.trim().parse().ok().map(NodeId));
                nodes.collect::<Option<_>>().map(Self::Priority)
            }
            None => [Self::Siblings, Self::Sum, Self::Max, Self::Min, Self::Union, Self::LastWrite]
                .into_iter()
                .find(|rule| rule.to_string() == text),
        };
        rule.filter(Self::is_valid).ok_or(ParseError::Rule)
    }
}
