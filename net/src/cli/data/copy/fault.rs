//! What can go wrong in a copy, by what to do about it.

use thiserror::Error;

use crate::cli::{Exit, Failure};

/// Each text is safe to print: it has no password and no control character.
#[derive(Debug, Error)]
pub(super) enum Fault {
    /// A connection failed. Try again.
    #[error("{0}")]
    Disconnected(String),
    /// A server is busy or failing over, or a key changed while it was read. Try again.
    #[error("{0}")]
    Transient(String),
    /// One key cannot be carried. Go on with the others.
    #[error("{0}")]
    Key(String),
    /// The copy cannot go on.
    #[error("{0}")]
    Fatal(String),
    /// The arguments are wrong.
    #[error("{0}")]
    Usage(String),
}

impl Fault {
    pub(super) fn changed() -> Self {
        Self::Transient("a key keeps changing while it is read; stop all writes".to_owned())
    }

    /// A key that is evicted between two writes exists again after the second, so only its length shows the loss.
    pub(super) fn truncated() -> Self {
        Self::Key(
            "the target lost a part of it while it was written; give the target more memory, and stop other writes to it"
                .to_owned(),
        )
    }

    /// Returns whether Quorate has refused a read for the size of its reply.
    pub(super) fn is_too_long(&self) -> bool {
        matches!(self, Self::Key(reason) if reason.contains("limits.output_max"))
    }

    /// Returns the reason if only one key is concerned, and the fault otherwise.
    pub(super) fn of_key(self) -> Result<String, Self> {
        if let Self::Key(reason) = self { Ok(reason) } else { Err(self) }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        let exit = match fault {
            Fault::Disconnected(_) => Exit::Unreachable,
            Fault::Usage(_) => Exit::Usage,
            Fault::Transient(_) | Fault::Key(_) | Fault::Fatal(_) => Exit::Failed,
        };
        Self::new(exit, fault)
    }
}
