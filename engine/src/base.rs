//! Identifiers, time, hash slots and feature versions, which every other layer uses.

pub mod feature;
pub mod ids;
pub(crate) mod limits;
#[doc(hidden)]
pub mod planted;
#[cfg_attr(not(feature = "testing"), expect(unreachable_pub, reason = "exported only for tests"))]
pub mod poison;
#[doc(hidden)]
pub mod scheduler;
pub mod slots;
pub mod time;
