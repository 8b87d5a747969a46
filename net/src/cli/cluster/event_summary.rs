//! Events of a cluster as a few lines for people.

pub use crate::protocol::report::happenings::{Happenings, Line};
