//! Changes of leader, members and slots, as the consistent core decides them.

pub(super) mod candidate;
pub(super) mod change;
pub(super) mod config_update;
pub(super) mod cutover;
pub(super) mod deposed_writes;
pub(super) mod handover;
pub(super) mod release;
