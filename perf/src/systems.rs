//! The systems under test, and the processes that they run in.

pub(crate) mod certificates;
pub mod floor;
pub mod nodes;
pub mod peers;
pub mod process;
pub mod quorum;
pub mod system;
