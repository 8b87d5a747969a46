//! What runs beside the engine on each CPU: request routing, database sinks and version vectors.

#[doc(hidden)]
pub mod router;
pub mod sink;
pub mod versions;
#[doc(hidden)]
pub mod wal;
