//! Leases, their renewal, and the writes staged under them.

pub mod lease;
pub mod renewals;
pub mod staged;
