//! Commands about every key of a partition that has been split; see [`Gather`].
//!
//! # Bounds
//! As many as requests may wait; one more is refused.

use std::collections::BTreeMap;

use quorate_engine::Level;
use quorate_engine::ids::{EntryId, GroupId};
use quorate_engine::machine::command::Op;
use quorate_engine::router::{Effect, Executor, Gather, Task};

use super::failures::overload;
use super::origin::{InFlight, Origin};
use super::outcome::{Ending, Failed};
use crate::protocol::wire::{About, Certainty, RefusalCode};
use crate::server::cpu::Cpu;
use crate::server::cpu::front::Front;

const FLUSHED_PARTLY: &str = "UNKNOWN the flush was interrupted and some keys may remain; repeat it";

#[derive(Debug, Default)]
pub(crate) struct Gathers {
    open: BTreeMap<u64, Open>,
    last_number: u64,
    /// Those of which a part has ended.
    due: Vec<u64>,
}

#[derive(Debug)]
struct Open {
    request: InFlight,
    is_accepted: bool,
    gather: Gather,
}

impl Gathers {
    #[inline]
    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }
}

impl Cpu {
    /// Executes a task whose group is not live in the groups that have replaced it.
    pub(crate) fn gather(&mut self, origin: Origin, task: &Task<'_>) {
        let Front { gathers, router, facts, .. } = &mut self.front;
        if let Origin::Gather { number, group } = origin {
            gathers.open.get_mut(&number).into_iter().for_each(|open| open.gather.forget(group));
            return self.continue_gather(number);
        }
        let failed = if task.command.op == Op::Touched {
            let text = format!("ERR group {} has been split or merged; its changes cannot be followed", task.group);
            Failed::never(RefusalCode::NotBuilt, [0; 2], text)
        } else if gathers.open.len() >= facts.settings.limits().waiters_len_max {
            overload("the table of in-flight requests")
        } else {
            let (group, effect) = (router.table().first_group(task.group), task.effect());
            let request = InFlight { origin, executor: Executor::Here, effect, group };
            let is_accepted = task.level == Level::Accepted && effect == Effect::Write;
            gathers.last_number += 1;
            let number = gathers.last_number;
            gathers.open.insert(number, Open { request, is_accepted, gather: Gather::new(router.table(), task) });
            return self.continue_gather(number);
        };
        self.front.finish(origin, &Ending::Failed(failed));
    }

    /// Returns `true`: there was work.
    #[cold]
    pub(crate) fn continue_gathers(&mut self) -> bool {
        core::mem::take(&mut self.front.gathers.due).into_iter().for_each(|number| self.continue_gather(number));
        true
    }

    fn continue_gather(&mut self, number: u64) {
        let Front { gathers, router, .. } = &mut self.front;
        let Some(open) = gathers.open.get_mut(&number) else { return };
        let Some(parts) = open.gather.next_parts(router.table()) else {
            return self
                .front
                .end_gather(number, &Ending::Failed(Failed::unknown(RefusalCode::Timeout, FLUSHED_PARTLY)));
        };
        if let Some((EntryId { epoch, index }, answer)) = open.gather.answer() {
            let (group, answer) = (open.request.group, &answer);
            let about = About { group, epoch };
            let loss_gen =
                router.table().groups_of(group).map(|(live, _)| router.table().loss_gen(live)).max().unwrap_or(0);
            let ending = if open.is_accepted {
                Ending::Accepted { about, loss_gen, index }
            } else {
                Ending::Done { about, loss_gen, index, answer }
            };
            return self.front.end_gather(number, &ending);
        }
        for part in &parts {
            let task = part.task();
            self.execute(Origin::Gather { number, group: task.group }, &task);
        }
    }
}

impl Front {
    pub(crate) fn record_gathered(&mut self, (number, group): (u64, GroupId), ending: &Ending<'_>) {
        let Some(Open { gather, .. }) = self.gathers.open.get_mut(&number) else { return };
        match *ending {
            Ending::Done { about, index, answer, .. } => {
                gather.record(group, EntryId { epoch: about.epoch, index }, answer)
            }
            Ending::Accepted { about, index, .. } => gather.record(group, EntryId { epoch: about.epoch, index }, &[]),
            Ending::Failed(ref failed) => {
                gather.forget(group);
                let is_partial = failed.certainty == Certainty::Never && gather.may_have_written();
                let partial = Ending::Failed(Failed::unknown(RefusalCode::Timeout, FLUSHED_PARTLY));
                return self.end_gather(number, if is_partial { &partial } else { ending });
            }
        }
        self.gathers.due.push(number);
    }

    fn end_gather(&mut self, number: u64, ending: &Ending<'_>) {
        if let Some(open) = self.gathers.open.remove(&number) {
            self.finish_request(&open.request, ending);
        }
    }
}
