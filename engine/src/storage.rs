//! A replica's data: its in-memory log, its applied state and its write-ahead log.

pub mod archive;
pub mod log;
pub(crate) mod replica;
pub(crate) mod wal;
