//! A group's records in the write-ahead log and in backups.

pub(super) mod backup;
mod backup_cut;
pub(super) mod backup_senders;
pub(super) mod disk;
pub(super) mod saving;
