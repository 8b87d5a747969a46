//! The types that configured the first kind of application state machine. Use a [`Machine`](super::custom::Machine).

use crate::base::ids::Slot;

/// A state machine that no replica runs.
pub trait StateMachine: Send + Sync {
    /// Applies an input.
    fn apply(&mut self, at: &Applied<'_>, input: &[u8], reply: &mut Vec<u8>);

    /// Answers a query.
    fn ask(&self, slot: Slot, question: &[u8], reply: &mut Vec<u8>);

    /// Serializes the state of a slot.
    fn snapshot(&self, slot: Slot, out: &mut Vec<u8>);

    /// Replaces the state of a slot.
    fn restore(&mut self, slot: Slot, snapshot: &[u8]) -> bool;
}

/// The context of an input.
#[derive(Clone, Copy, Debug)]
pub struct Applied<'a> {
    /// The key under which it was sent.
    pub key: &'a [u8],
    /// The key's slot.
    pub slot: Slot,
}

/// A setting without effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Maker;

impl Maker {
    /// Ignores the factory.
    pub fn new<M: StateMachine>(_make: impl Fn() -> M) -> Self {
        Self
    }
}
