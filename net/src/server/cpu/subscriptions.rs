//! What clients wait for or are sent: pub/sub, change streams and invalidations.

pub(super) mod core_events;
pub(super) mod key_events;
pub(super) mod long_polls;
pub(super) mod pubsub;
pub(super) mod streams;
pub(super) mod tracking;
