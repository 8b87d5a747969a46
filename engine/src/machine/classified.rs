//! Decides once what kind of request a command is, so that the shard and the leader need not ask its bytes again.

use super::command::{Command, Module, Op, Opcode};
use super::extension::transaction;
use super::{collections, custom, watches};

/// A valid command, with its kind and the write in its envelope.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Classified<'a> {
    pub(crate) command: &'a Command<'a>,
    pub(crate) kind: RequestKind,
    /// The write that it carries or settles.
    wrapped: Option<Command<'a>>,
}

/// What a leader does with a request. A request id, fencing token or position does not change the kind of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Read,
    /// A read that registers watches.
    Watch,
    /// A write to strings or hashes that is logged as it is.
    Keys,
    /// A write to keys for which the leader fills in a limit or a mark, or shares a padding.
    Amended,
    /// A read that takes a place in the log.
    LoggedRead,
    /// An input or upgrade of a machine, which the leader stamps with the active version.
    Call,
    /// Any other write to an instance of a machine.
    Maintenance,
    Transaction,
    /// A write with a quorum of its own.
    Quorum,
    /// A write that releases watches.
    Release,
    /// A write that opens a session.
    Session,
    /// Any other write, such as a script or a lease request.
    Other,
}

impl<'a> Classified<'a> {
    #[inline(always)]
    pub(crate) fn of(command: &'a Command<'a>) -> Self {
        if is_plain_write(command) {
            Self { command, kind: RequestKind::Keys, wrapped: None }
        } else if command.op.is_write() {
            Self::of_write(command)
        } else {
            let kind = if watches::is_request(command) { RequestKind::Watch } else { RequestKind::Read };
            Self { command, kind, wrapped: None }
        }
    }

    #[inline(never)]
    fn of_write(command: &'a Command<'a>) -> Self {
        let wrapped = command.inner();
        Self { command, kind: kind_of_write(command, wrapped.as_ref().unwrap_or(command)), wrapped }
    }

    /// Classifies a copy of the command that differs only in its time, which never changes the kind.
    #[inline]
    pub(crate) fn with_stamp<'b>(&self, stamped: &'b Command<'b>) -> Classified<'b> {
        debug_assert_eq!(Classified::of(stamped).kind, self.kind);
        Classified { command: stamped, kind: self.kind, wrapped: stamped.inner() }
    }

    /// Returns the command to execute, without its envelope.
    #[inline(always)]
    pub(crate) fn inner(&self) -> &Command<'a> {
        self.wrapped.as_ref().unwrap_or(self.command)
    }

    /// Returns the write in its envelope, if that is of [`RequestKind::Keys`].
    #[inline(always)]
    pub(crate) fn carried_keys(&self) -> Option<&Command<'a>> {
        self.wrapped.as_ref().filter(|_| self.kind == RequestKind::Keys)
    }
}

impl RequestKind {
    /// Whether its entry can be submitted in place of the request, because the next leader overwrites all that this one has
    /// filled in. Such a write needs no serial if its own CPU appends it at once.
    #[inline(always)]
    pub(crate) fn is_resendable(self) -> bool {
        match self {
            Self::Keys | Self::Amended | Self::LoggedRead | Self::Call => true,
            Self::Read
            | Self::Watch
            | Self::Maintenance
            | Self::Transaction
            | Self::Quorum
            | Self::Release
            | Self::Session
            | Self::Other => false,
        }
    }
}

/// Whether a command is of [`RequestKind::Keys`], and has no envelope.
#[inline(always)]
pub(crate) fn is_plain_write(command: &Command<'_>) -> bool {
    command.op.writes_keys() && !matches!(command.op, Op::Append | Op::SetRange)
}

#[inline(always)]
fn kind_of_write(command: &Command<'_>, inner: &Command<'_>) -> RequestKind {
    let opcode = inner.opcode();
    if command.op == Op::Settle {
        // Its write was prepared when it was proposed, and has only its copies to wait for.
        let has_quorum = matches!(opcode, Opcode::Extension(Module::Quorum, _));
        return if has_quorum { RequestKind::Quorum } else { RequestKind::Other };
    }
    match opcode {
        Opcode::Basic(_) if is_plain_write(inner) => RequestKind::Keys,
        Opcode::Basic(op) if op.writes_keys() => RequestKind::Amended,
        Opcode::Basic(_) if command.op == Op::SessionTime => RequestKind::Session,
        Opcode::Extension(Module::Instances, _) if custom::takes_version(inner) => RequestKind::Call,
        Opcode::Extension(Module::Instances, _) => RequestKind::Maintenance,
        Opcode::Extension(Module::Transaction, _) if transaction::is_logged_read(command) => RequestKind::LoggedRead,
        Opcode::Extension(Module::Transaction, _) => RequestKind::Transaction,
        Opcode::Extension(Module::Quorum, _) => RequestKind::Quorum,
        Opcode::Extension(..) if watches::is_bookkeeping(command) => RequestKind::Release,
        Opcode::Extension(..) if collections::is_write(inner) && !inner.descriptor().is_evaluated => {
            RequestKind::Amended
        }
        Opcode::Basic(_) | Opcode::Extension(..) => RequestKind::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::carried::Carried;
    use crate::machine::custom::{Call, Maintenance};
    use crate::machine::extension::transaction::Transaction;

    #[test]
    fn a_request_id_does_not_change_the_kind_of_a_write() {
        let (set, mut transaction) = (Command::new(Op::Set, b"k"), Transaction::default());
        transaction.push(&set);
        let (transaction, call) = (transaction.build(), Call::new(b"k", "book", b"buy").encode());
        let deletion = Maintenance::Delete.encode(b"k");
        for (write, kind) in [
            (set, RequestKind::Keys),
            (Command::new(Op::Append, b"k"), RequestKind::Amended),
            (call.command(), RequestKind::Call),
            (deletion.command(), RequestKind::Maintenance),
            (transaction.command(), RequestKind::Transaction),
            (Command::new(Op::Pending, b"k"), RequestKind::Other),
        ] {
            let mut bytes = Vec::new();
            write.encode_into(&mut bytes);
            let carried = Carried { fence: None, request: Some(b"1-2-x") }.around(&bytes);
            for classified in [Classified::of(&write), Classified::of(&carried)] {
                assert_eq!((classified.kind, classified.inner()), (kind, &write));
            }
        }
    }
}
