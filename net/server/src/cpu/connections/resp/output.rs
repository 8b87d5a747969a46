//! Turns responses into the bytes of replies, in request order, and decides when those bytes are flushed.

use quorate_engine::router::Effect;
use quorate_engine::serving::Response;
use quorate_engine::time::Instant;
use quorate_resp::Encoder;

use super::Resp;
use super::corks::{Appended, Cork};
use super::finish::Finish;
use super::plain::Form;
use super::replies::{Format, Read};

/// How many of a connection's latest writes are remembered, to suppress their invalidations.
const OWN_WRITES_MAX: usize = 64;

/// Where a reply goes that is known as soon as its request is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Immediate {
    /// Nowhere, because the client wants no reply.
    Muted,
    /// To [`Resp::hold_immediate`], behind the outstanding replies.
    Held,
    /// To the output, which [`Resp::end_batch`] flushes.
    Corked,
    /// To the output, which is flushed in this turn.
    Flushed,
}

/// What the caller does with a connection after a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterReply {
    Nothing,
    /// Handle its stalled request again.
    Resume,
    Close,
}

impl Resp {
    /// Records the log position of the response to one part of a request. Returns how the reply is made.
    #[inline(always)]
    pub(crate) fn record(
        &mut self,
        sequence: u64,
        part: u32,
        response: &Response<'_>,
        count_lookup: impl FnOnce(&[u8]),
    ) -> Option<Finish> {
        let waiting = self.replies.waiting(sequence)?;
        let (finish, effect) = (waiting.finish, waiting.effect);
        waiting.meta.note(response);
        // Only data commands are timed or block.
        if let Response::Failed(failed) = response
            && (waiting.started.is_some() || self.gates.is_blocked)
        {
            self.parting.record_failure(failed.code);
        }
        if waiting.is_lookup
            && let Response::Done(_, answer) = response
        {
            count_lookup(answer);
        }
        if waiting.is_spared
            && let Some(at) = response.position()
        {
            self.own_writes.truncate(OWN_WRITES_MAX - 1);
            self.own_writes.push_front((at.group, at.id.index));
        }
        if let Some(kept) = waiting.kept.iter().position(|(of, _)| *of == part) {
            let (_, keys) = waiting.kept.swap_remove(kept);
            let at = match response {
                // A transaction may have overwritten what it read.
                Response::Done(at, _) if effect == Effect::Write => Some((at.group, at.id.index.previous())),
                Response::Done(at, _) => Some((at.group, at.id.index)),
                Response::Accepted(_) | Response::Failed(_) => None,
            };
            self.replies.note_read(sequence, Read { keys, at });
        }
        self.gates.record(sequence, response);
        response.record(self.replies.session_mut(), sequence, effect);
        if self.transaction.is_watch_in_flight() {
            self.transaction.finish_watch(response);
        }
        Some(finish)
    }

    /// Decides where the immediate reply to the current request goes.
    #[inline]
    pub(crate) fn route_immediate(&mut self) -> Immediate {
        if self.replies.is_muted {
            return Immediate::Muted;
        } else if !self.replies.is_empty() {
            return Immediate::Held;
        }
        let expects_exec = self.input.is_pipelined() && self.transaction.is_open();
        if expects_exec && !self.is_tracking && self.cork.try_defer_queued() {
            Immediate::Corked
        } else {
            Immediate::Flushed
        }
    }

    pub(crate) fn hold_immediate(&mut self, write: impl FnOnce(&mut Encoder<'_, Vec<u8>>)) {
        let mut buffer = self.replies.buffer();
        write(&mut self.format().encoder(&mut buffer));
        self.replies.add_ready(buffer);
    }

    /// Holds the reply to a request until the earlier replies have been written.
    #[inline]
    pub(crate) fn hold_reply(&mut self, sequence: u64, response: &Response<'_>) {
        let (format, mut buffer) = (self.format(), self.replies.buffer());
        if let Some(waiting) = self.replies.waiting(sequence) {
            waiting.write_reply(response, format, &mut buffer);
            self.replies.set_ready(sequence, buffer);
        }
    }

    /// Appends the reply to the oldest request, and the held replies behind it, to `out`, of which `unsent` bytes are still to be
    /// sent. Returns whether to flush it. `hold` is [`Corks::hold`](super::corks::Corks::hold).
    #[inline]
    pub(crate) fn write_replies(
        &mut self,
        response: &Response<'_>,
        unsent: usize,
        out: &mut Vec<u8>,
        hold: impl FnOnce(&mut Cork, Appended) -> bool,
    ) -> bool {
        let (format, oldest, sent) = (self.format(), self.replies.first(), out.len() - unsent);
        let Some(waiting) = self.replies.waiting(oldest) else { return false };
        waiting.write_reply(response, format, out);
        self.write_held((sent, unsent), out, hold)
    }

    /// As [`Resp::hold_reply`], for a plain request.
    #[inline]
    pub(crate) fn hold_plain(&mut self, sequence: u64, form: Form, answers: &[u8]) {
        if let Some(short) = form.shorten(answers) {
            return self.replies.set_short(sequence, short);
        }
        let mut buffer = self.replies.buffer();
        self.format().write_plain(form, answers, &mut buffer);
        self.replies.set_ready(sequence, buffer);
    }

    /// As [`Resp::write_replies`], for a plain request.
    #[inline]
    pub(crate) fn write_plain(
        &mut self,
        (form, answers): (Form, &[u8]),
        unsent: usize,
        out: &mut Vec<u8>,
        hold: impl FnOnce(&mut Cork, Appended) -> bool,
    ) -> bool {
        let sent = out.len() - unsent;
        self.format().write_plain(form, answers, out);
        self.write_held((sent, unsent), out, hold)
    }

    /// Follows the reply to the oldest request. `sent` and `unsent` are the bytes that `out` had before that.
    #[inline]
    fn write_held(
        &mut self,
        (sent, unsent): (usize, usize),
        out: &mut Vec<u8>,
        hold: impl FnOnce(&mut Cork, Appended) -> bool,
    ) -> bool {
        let oldest = self.replies.first();
        self.replies.pop_first(out);
        let (next, owed) = (self.replies.first(), self.replies.len() as u64);
        let appended =
            Appended { count: next - oldest, is_first: unsent == 0, output_bytes: out.len() - sent, owed, next };
        // The delay of an invalidation counts from now, and assumes that the reply leaves in this turn.
        self.is_tracking || !(self.cork.try_defer(appended.count) || hold(&mut self.cork, appended))
    }

    /// Must follow [`Resp::hold_reply`] and [`Resp::write_replies`].
    #[inline]
    pub(crate) fn end_reply(&mut self) -> AfterReply {
        (self.gates.is_blocked, self.gates.is_changing_users) = (false, false);
        if self.replies.is_empty() && self.has_ended {
            AfterReply::Close
        } else if self.input.is_stalled() {
            AfterReply::Resume
        } else {
            AfterReply::Nothing
        }
    }

    /// Returns whether to flush the replies that were written while the last input was handled.
    #[inline]
    pub(crate) fn end_batch(
        &mut self,
        output_bytes: impl FnOnce() -> usize,
        hold: impl FnOnce(&mut Cork, Appended) -> bool,
    ) -> bool {
        let (next, owed, is_first) = (self.replies.first(), self.replies.len() as u64, !self.cork.is_corked());
        let count = self.cork.end_input(next..next + owed);
        count > 0 && !hold(&mut self.cork, Appended { count, is_first, output_bytes: output_bytes(), owed, next })
    }

    /// Returns whether to flush the output, because it has been corked for long enough.
    pub(crate) fn expire_cork(&mut self, now: Instant) -> bool {
        self.cork.expire(now)
    }

    #[inline]
    pub(crate) fn format(&self) -> Format {
        Format { protocol: self.protocol, codes: self.session.error_codes(), clock: self.wall_clock }
    }
}
