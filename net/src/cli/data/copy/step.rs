//! The operations that a pass applies to the keys of one side.

use super::compare;
use super::fault::Fault;
use super::reply::Bytes;
use super::server::Server;
use super::transfer::{self, Findings, Route, Sides};

/// What to do with a batch of keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Prune,
    Copy,
    Compare,
    FindExtra,
    FindMissing,
}

impl Step {
    pub(super) fn run(self, sides: &mut Sides, route: Route, keys: &[Bytes]) -> Result<Findings, Fault> {
        match self {
            Self::Prune => transfer::prune(sides, route, keys),
            Self::Copy => transfer::copy(sides, route, keys),
            Self::Compare => compare::compare(sides, route, keys),
            Self::FindExtra => compare::find_extra(sides, route, keys),
            Self::FindMissing => compare::find_missing(sides, route, keys),
        }
    }

    pub(super) fn scans_source(self) -> bool {
        matches!(self, Self::Copy | Self::Compare | Self::FindMissing)
    }

    /// Returns the server whose keys the step visits.
    pub(super) fn scanned(self, sides: &mut Sides) -> &mut Server {
        if self.scans_source() { &mut sides.source } else { &mut sides.target }
    }

    pub(super) fn database(self, route: Route) -> i64 {
        if self.scans_source() { route.from } else { route.to }
    }

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Prune => "Deleting extra keys",
            Self::Copy => "Copying",
            Self::Compare => "Comparing",
            Self::FindExtra => "Looking for extra keys",
            Self::FindMissing => "Looking for missing keys",
        }
    }
}
