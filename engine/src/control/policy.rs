//! Decides what the leader of the core proposes. None of it is replicated, so builds that decide differently still agree.

pub mod balance;
pub mod detector;
pub mod long_turns;
mod network;
pub mod planner;
pub mod rates;
pub mod retries;
pub mod timing;
pub mod tolerance;
