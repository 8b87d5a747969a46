//! Tracks the reads of requests with scripts, whose keys are known only from the leader's report.

use quorate_engine::ids::Slot;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::evaluation::{Report, declared_reads};
use quorate_engine::serving::Response;

use super::Subscriptions;
use crate::cpu::connections::Connections;
use crate::cpu::connections::resp::replies::{Read, TrackedScript};
use crate::io::transport::ConnId;

impl Subscriptions {
    /// Begins to watch the slot of a request that has scripts, and whose reads are tracked.
    pub(crate) fn begin_script(
        &mut self,
        conns: &mut Connections,
        (conn, sequence): (ConnId, u64),
        (slot, command): (Slot, &Command<'_>),
    ) {
        if let Some(waiting) = conns.table.client(conn).replies.waiting(sequence) {
            let (since, declared) = (self.tracker.watch_slot(conn, slot), declared_reads(command));
            waiting.script = Some(Box::new(TrackedScript { slot, since, declared }));
        }
    }

    /// Takes a response for a tracking client. Returns the one to reply with, if it has a report.
    pub(crate) fn end_script<'a>(
        &mut self,
        conns: &mut Connections,
        (conn, sequence): (ConnId, u64),
        response: &Response<'a>,
    ) -> Option<Response<'a>> {
        let resp = conns.resp_mut(conn)?;
        let spares_own = resp.session.record().tracking.as_ref().is_some_and(|tracking| tracking.spares_own);
        let waiting = resp.replies.waiting(sequence).filter(|waiting| waiting.has_script)?;
        let done = if let Response::Done(at, answer) = *response { Some((at, Report::of(answer))) } else { None };
        let report = done.and_then(|(_, report)| report);
        let has_written = report.is_none_or(|report| report.has_written());
        waiting.is_spared = spares_own && report.is_some() && has_written;
        let may_have_overwritten = has_written && !waiting.is_spared;
        if let Some(script) = waiting.script.take() {
            let TrackedScript { slot, since, declared } = *script;
            if let Some((at, _)) = done {
                let keys = report.map_or(declared, |report| report.keys().map(<[u8]>::to_vec).collect());
                let seen = if may_have_overwritten { at.id.index.previous() } else { at.id.index };
                keys.iter().for_each(|key| self.tracker.begin_read(conn, key, |other| conns.resp(other).is_some()));
                self.tracker.replay_changes(conn, (slot, since), (at.group, seen), &keys);
                conns.table.client(conn).replies.note_read(sequence, Read { keys, at: Some((at.group, seen)) });
            }
            self.tracker.unwatch_slot(slot, since);
        }
        Some(Response::Done(done?.0, report?.reply()))
    }
}
