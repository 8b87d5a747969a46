//! Delivers the outcome of a request to its origin.

use std::sync::atomic::Ordering;

use quorate_engine::ids::{EntryId, GroupId};
use quorate_engine::output::Token;
use quorate_engine::router::{Effect, Executor};

use super::origin::{InFlight, Origin};
use super::outcome::{Ending, Failed};
use crate::protocol::wire::{About, RefusalCode};
use crate::server::cpu::front::Front;
use crate::server::cpu::peers::links::RecordKind;

/// Answers up to this size are delivered even if output buffers are crowded.
const REPLY_SMALL_BYTES: usize = 4096;
/// Answers up to this size are always delivered, since a refusal would be as large.
const REFUSAL_BYTES: usize = 256;

impl Front {
    /// Ends the request that `key` names.
    pub(crate) fn complete(&mut self, key: Token, ending: &Ending<'_>) {
        if let Some(in_flight) = self.router.complete(key) {
            self.finish_request(&in_flight, ending);
        }
    }

    /// Answers a read that has no entry in the table of requests. `id` is the last entry that it has seen.
    pub(crate) fn finish_read(&mut self, origin: Origin, group: GroupId, id: EntryId, answer: &[u8]) {
        let (about, loss_gen) = (About { group, epoch: id.epoch }, self.router.table().loss_gen(group));
        let in_flight = InFlight { origin, executor: Executor::Here, effect: Effect::None, group };
        self.finish_request(&in_flight, &Ending::Done { about, loss_gen, index: id.index, answer });
    }

    /// Delivers an outcome, replacing a large answer with an error if there is no buffer space. Requests are small, so
    /// many are accepted before the size of their answers is known. They must not block the connection's other traffic,
    /// which between nodes includes the log.
    pub(crate) fn finish_request(&mut self, in_flight: &InFlight, ending: &Ending<'_>) {
        let len = if let Ending::Done { answer, .. } = ending { answer.len() } else { 0 };
        if len > REPLY_SMALL_BYTES && self.backlog.charge_reply(len) {
            self.shared.counters(self.id).large_replies.fetch_add(1, Ordering::Relaxed);
        }
        let is_refused = (len > REPLY_SMALL_BYTES && self.is_crowded(in_flight.origin))
            || (len > REFUSAL_BYTES && self.is_nearly_full(in_flight.origin));
        if is_refused {
            let failed = match in_flight.effect {
                Effect::None => Failed::never(
                    RefusalCode::Overload,
                    [1000, 0],
                    "OVERLOAD 1000 output buffer full; read pending replies and retry in 1000 us",
                ),
                Effect::Write => Failed::unknown(
                    RefusalCode::Overload,
                    "UNKNOWN the write has taken effect, but its reply was dropped because the output buffer is \
                     full; read pending replies",
                ),
            };
            return self.finish(in_flight.origin, &Ending::Failed(failed));
        }
        self.finish(in_flight.origin, ending);
    }

    /// Whether the output queued for `origin`, or for all connections, leaves space only for small answers. Partial
    /// answers to the same request have their own limit.
    fn is_crowded(&mut self, origin: Origin) -> bool {
        let (conn, held) = match origin {
            Origin::Resp { conn, place, .. } => {
                (conn, self.conns.resp_mut(conn).map_or(0, |resp| resp.replies.held_beside(place)))
            }
            Origin::Native { conn, .. } => (conn, 0),
            Origin::Cpu { cpu, .. } => return self.budget.is_link_crowded(self.mailboxes.large_bytes(cpu)),
            // Checked later, for the original requester.
            Origin::Settled { .. } | Origin::Loaded { .. } | Origin::Poll { .. } | Origin::Gather { .. } => {
                return false;
            }
            // One reply at a time.
            Origin::Handle { .. } | Origin::Listing => return false,
        };
        self.budget.is_crowded(self.outbox.queued_bytes(conn) + held, self.outbox.queued_bytes_total())
    }

    /// Whether the output queued for a requesting peer is near the limit at which its connection is closed. Unlike
    /// clients, congested peers are still read from.
    fn is_nearly_full(&mut self, origin: Origin) -> bool {
        let Origin::Native { conn, .. } = origin else { return false };
        let is_node = self.conns.native_mut(conn).is_some_and(|native| native.peer().is_some());
        is_node && self.budget.is_nearly_full(self.outbox.queued_bytes(conn))
    }

    /// Delivers an outcome to `origin`, whatever its size.
    pub(crate) fn finish(&mut self, origin: Origin, ending: &Ending<'_>) {
        match origin {
            Origin::Resp { conn, place, part } => self.finish_resp(conn, place, part, ending),
            Origin::Handle { number } => self.callers.finish(number, ending),
            Origin::Gather { number, group } => self.record_gathered((number, group), ending),
            Origin::Listing => self.record_listing_step(ending),
            Origin::Settled { group, index } => self.answer_settled(group, index, ending),
            Origin::Loaded { group } => self.loading.note(group, ending),
            Origin::Poll { number } => self.record_poll_answer(number, ending),
            Origin::Native { conn, number, .. } if self.conns.get(conn).is_none() => {
                self.orphans.note(conn, number, ending);
            }
            Origin::Native { conn, number, stamp } => {
                self.conns.record_native_reply(conn);
                self.time_native(conn, stamp);
                self.orphans.forget(conn, number);
                self.send_frame(conn, |out| ending.encode(number, out));
            }
            Origin::Cpu { cpu, key } => self.mailboxes.send(cpu, RecordKind::Frame, |out| ending.encode(key, out)),
        }
    }
}
