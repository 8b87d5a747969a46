//! Checks client histories for linearizability.
//!
//! A history lists operations with their call and return times. It is *linearizable* if each operation can be assigned
//! a point between the two such that executing them sequentially in that order gives the observed replies. An operation
//! with an unknown outcome stays open: it may take effect at any time after its call, or never.
//!
//! A history is linearizable if and only if each key's subhistory is. Checking key by key makes long histories
//! feasible.
//!
//! # Time and units
//! Times are positions in a total order of all calls and returns.
//!
//! # Source
//! M. Herlihy, J. Wing, "Linearizability: a correctness condition for concurrent objects", 1990, sections 2 and 3 (the
//! definition, and locality).

mod formats;
mod models;
mod wgl;

pub use formats::{FormatError, Recorded, parse};
pub use models::{AppendOp, AppendStore, CasOp, CasRegister};
pub use wgl::{Undecided, is_linearizable};

use core::fmt::Debug;
use core::hash::Hash;

/// What a single copy does.
pub trait Model {
    /// What it keeps.
    type State: Hash + Debug;
    /// What is asked of it, together with what was answered, as far as that is known.
    type Op: Debug;

    /// Returns what it keeps at first.
    fn initial(&self) -> Self::State;

    /// Whether the operation cannot change what is kept, nor what is known of it, when that is `state`.
    fn is_read(&self, state: &Self::State, op: &Self::Op) -> bool;

    /// Executes an operation; `None` if a copy in this state would have answered something else.
    fn step(&self, state: &Self::State, op: &Self::Op) -> Option<Self::State>;
}

/// One operation of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<O> {
    /// What was asked and answered.
    pub op: O,
    /// When it was called.
    pub called: u64,
    /// When it returned; `None` if its outcome is not known: it stays open for ever.
    pub returned: Option<u64>,
}

#[cfg(test)]
mod tests;
