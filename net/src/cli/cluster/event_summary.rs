//! Events of a cluster as a few lines for people.

pub(crate) use quorate_server::report::happenings::{Happenings, Line};
