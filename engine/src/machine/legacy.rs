//! The rules of entries that earlier releases have logged.

#[cfg(test)]
mod tests;

use super::command::Command;
use super::descriptor::{Descriptor, Fencing, Keys, Right};

/// The reply to [`Op::Hosted`](super::command::Op::Hosted) and its query. Request ids store it, so it must not change.
pub(super) const NO_HOSTED_MACHINE: &str =
    "ERR this node has no state machine of its host's own: it is given by the program that embeds the engine";

pub(super) fn describe_hosted(command: &Command<'_>) -> Option<&'static Descriptor> {
    const APPLY: Descriptor = Descriptor {
        right: Right::Both,
        fencing: Fencing::Required,
        ..Descriptor::write("sm.apply", Keys::Name, |_| 0)
    };
    Some(if command.op.is_write() { &APPLY } else { &const { Descriptor::read("sm.state", Keys::Name) } })
}
