//! Invalidates what a tracking client has written itself, ahead of the reply.
//!
//! The log reports those changes too, but perhaps only after the reply, when the client has read its cache again. So the keys are taken
//! from the request, or from the leader's report if it has scripts. A write that turns out to change nothing may invalidate them too.

use quorate_engine::machine::command::Change;
use quorate_engine::machine::extension::evaluation::Report;
use quorate_engine::router::{Effect, Task};
use quorate_engine::serving::{OwnWrite, Response};
use quorate_engine::slots::{SlotRange, slot_of};
use quorate_resp::{Encoder, Protocol};

use super::{Subscriptions, write_invalidations};
use crate::cpu::connections::Connections;
use crate::cpu::connections::resp::Resp;
use crate::cpu::connections::resp::replies::Target;
use crate::cpu::env::Env;
use crate::io::transport::ConnId;

/// Notes what one part of a tracking client's request may change, unless the client wants no invalidations for its own writes.
#[inline(never)]
pub(crate) fn begin_write(env: &Env, resp: &mut Resp, (sequence, part): (u64, u32), task: &Task<'_>) {
    let is_wanted = resp.session.record().tracking.as_ref().is_some_and(|tracking| !tracking.spares_own);
    let Some(waiting) = resp.replies.waiting(sequence).filter(|_| is_wanted && task.effect() == Effect::Write) else {
        return;
    };
    let (targets, map) =
        (waiting.written.get_or_insert_default().parts.entry(part).or_default(), env.facts.placement.slots());
    task.command.changes(|change| {
        targets.push(match change {
            Change::Key(key) => Target::Key(key.to_vec()),
            Change::Slot => Target::Slots(SlotRange { first: task.slot, last: task.slot }),
            Change::Group => Target::Slots(map.slots_of(map.group_of(task.slot))),
        });
    });
}

impl Subscriptions {
    /// Takes the response to one part of a tracking client's request, before the reply is written.
    pub(crate) fn end_write(
        &mut self,
        env: &Env,
        conns: &mut Connections,
        (conn, sequence, part): (ConnId, u64, u32),
        response: &Response<'_>,
    ) {
        let Resp { replies, session, .. } = conns.table.client(conn);
        let is_next = sequence == replies.first();
        let Some(waiting) = replies.waiting(sequence) else { return };
        let Some(written) = waiting.written.as_mut() else { return };
        let Some(mut targets) = written.parts.remove(&part).filter(|_| !response.is_refusal()) else { return };
        let mut at = None;
        if let Response::Done(position, answer) = response {
            let report = waiting.has_script.then(|| Report::of(answer)).flatten();
            if let Some(keys) = report.and_then(|report| report.written_keys()) {
                targets = keys.map(|key| Target::Key(key.to_vec())).collect();
            }
            let may_return_old_values = waiting.has_script || waiting.queued.is_some();
            at = (!may_return_old_values).then_some((position.group, position.id));
        }
        let mut due = Vec::new();
        for target in &targets {
            let (slots, key) = match target {
                Target::Key(key) => (SlotRange { first: slot_of(key), last: slot_of(key) }, Some(key.as_slice())),
                Target::Slots(slots) => (*slots, None),
            };
            self.tracker.record_own_write(env.now, conn, &OwnWrite { slots, key, at, is_next }, &mut due);
        }
        let (position, database) = (response.position().filter(|_| session.record().has_meta), session.database());
        let write = |out: &mut Encoder<'_, Vec<u8>>| {
            let batches = due.chunk_by(|one, next| one.key.is_some() && next.key.is_some());
            batches.for_each(|batch| write_invalidations(batch, position, database, out));
        };
        if !is_next {
            write(&mut Encoder::new(&mut written.pushes, Protocol::V3));
        } else if !due.is_empty() {
            conns.push(conn, Protocol::V3, write);
        }
    }
}
