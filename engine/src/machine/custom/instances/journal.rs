//! The journals of all instances of a group.

use super::Instances;
use crate::machine::answer::AnswerSink;
use crate::machine::custom::journal::Switch;
use crate::machine::leases::lease::At;

impl Instances {
    pub(super) fn switch_journal(&mut self, (at, key): (At, &[u8]), switch: Switch<'_>, answer: &mut AnswerSink<'_>) {
        match self.change(at.slot, key, |instance, _| instance.switch_journal(at, switch)) {
            Some(Ok(())) => answer.ok(),
            Some(Err(rejection)) => answer.error_with(|| rejection.to_string()),
            None => answer.error("ERR the key holds no instance; its first MACHINE.CALL creates one"),
        }
    }
}
