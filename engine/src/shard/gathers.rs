//! The open commands about every key of a partition that has been split; see [`Gather`].
//!
//! # Bounds
//! As many as requests may wait; one more is refused.

use core::ops::ControlFlow;

use super::router::{Effect, Gather, RoutingTable, StoredTask, Task};
use super::{Code, Failed, Position, Response};
use crate::base::ids::GroupId;
use crate::group::Level;
use crate::machine::command::Op;
use crate::util::id_map::IdMap;

/// `R` names a requester.
#[derive(Debug)]
pub(super) struct Gathers<R> {
    open: IdMap<u64, Open<R>>,
    len_max: usize,
    last_number: u64,
    /// Those of which a part has ended.
    due: Vec<u64>,
}

#[derive(Debug)]
struct Open<R> {
    requester: R,
    partition: GroupId,
    is_accepted: bool,
    gather: Gather,
}

impl<R: Copy> Gathers<R> {
    pub(super) fn new(len_max: usize) -> Self {
        Self { open: IdMap::new(), len_max, last_number: 0, due: Vec::new() }
    }

    pub(super) fn begin(&mut self, requester: R, table: &RoutingTable, task: &Task<'_>) -> Result<u64, Failed> {
        if task.command.op == Op::Touched {
            let text = format!("ERR group {} has been split or merged; its changes cannot be followed", task.group);
            return Err(Failed::refused(Code::NotBuilt, text));
        } else if self.open.len() >= self.len_max {
            return Err(Failed::overload("the table of in-flight requests"));
        }
        let is_accepted = task.level == Level::Accepted && task.effect() == Effect::Write;
        let (partition, gather) = (table.first_group(task.group), Gather::new(table, task));
        self.last_number += 1;
        self.open.insert(self.last_number, Open { requester, partition, is_accepted, gather });
        Ok(self.last_number)
    }

    /// Returns the parts to submit next, or ends the gather.
    pub(super) fn advance<'a>(
        &mut self,
        number: u64,
        table: &RoutingTable,
        answer: &'a mut Vec<u8>,
    ) -> ControlFlow<(R, Response<'a>), Vec<StoredTask>> {
        let Some(open) = self.open.get_mut(&number) else { return ControlFlow::Continue(Vec::new()) };
        let response = match (open.gather.next_parts(table), open.gather.answer()) {
            (None, _) => partly_flushed().into(),
            (Some(parts), None) => return ControlFlow::Continue(parts),
            (Some(_), Some((id, combined))) => {
                let loss_gen = table.groups_of(open.partition).map(|(live, _)| table.loss_gen(live)).max();
                let at = Position { group: open.partition, loss_gen: loss_gen.unwrap_or(0), id };
                *answer = combined;
                if open.is_accepted { Response::Accepted(at) } else { Response::Done(at, answer) }
            }
        };
        let requester = open.requester;
        self.open.remove(&number);
        ControlFlow::Break((requester, response))
    }

    /// Takes back a part that was not executed, because its group has been retired.
    pub(super) fn forget_part(&mut self, number: u64, group: GroupId) {
        self.open.entry(number).and_modify(|open| open.gather.forget(group));
    }

    /// Records the outcome of one part. A failure ends the gather, and is returned.
    pub(super) fn record(&mut self, number: u64, group: GroupId, response: &Response<'_>) -> Option<(R, Failed)> {
        let gather = &mut self.open.get_mut(&number)?.gather;
        match response {
            Response::Done(at, answer) => gather.record(group, at.id, answer),
            Response::Accepted(at) => gather.record(group, at.id, &[]),
            Response::Failed(failed) => {
                gather.forget(group);
                let is_partial = !failed.may_have_run && gather.may_have_written();
                let failed = if is_partial { partly_flushed() } else { failed.clone() };
                return self.open.remove(&number).map(|open| (open.requester, failed));
            }
        }
        self.due.push(number);
        None
    }

    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn take_due(&mut self) -> Vec<u64> {
        core::mem::take(&mut self.due)
    }
}

fn partly_flushed() -> Failed {
    Failed::unknown(Code::Timeout, "UNKNOWN the flush was interrupted and some keys may remain; repeat it")
}
