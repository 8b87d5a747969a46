//! Requests in flight, from dispatch to the delivery of their outcome.

pub(super) mod coherent;
pub(super) mod completion;
pub(super) mod dispatch;
pub(super) mod failures;
pub(super) mod gathers;
pub(super) mod handles;
pub(super) mod listings;
pub(super) mod origin;
pub(super) mod orphans;
pub(super) mod outcome;
pub(super) mod quorums;
pub(super) mod versions;
