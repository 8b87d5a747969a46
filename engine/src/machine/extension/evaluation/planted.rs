//! Planted bug: each replica evaluates a move between two keys by itself.

use crate::base::ids::Slot;
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::collections::{self, Outcome, Steps};
use crate::machine::command::Command;
use crate::machine::keys::kv::{Kv, Moment};

pub(super) fn evaluate_at_apply(keys: &mut Kv, at: (Slot, Moment), write: &Command<'_>) {
    collections::evaluate(&mut Applied(keys, at), write, &mut AnswerSink::discard());
}

struct Applied<'a>(&'a mut Kv, (Slot, Moment));

impl Steps for Applied<'_> {
    fn keys(&self) -> &Kv {
        self.0
    }

    fn room_bytes(&self) -> usize {
        usize::MAX
    }

    fn remaining_ns(&self, deadline: LogTime) -> i64 {
        deadline.0.cast_signed() - self.1.1.time.0.cast_signed()
    }

    fn write(&mut self, write: &Command<'_>) -> Outcome<Vec<u8>> {
        self.0.apply_in(self.1.0, self.1.1, write, &mut AnswerSink::discard());
        Ok(Vec::new())
    }
}
