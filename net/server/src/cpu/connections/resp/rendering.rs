//! A large reply on its way from the answers to the output.
//!
//! Its request stays in flight until the reply is complete, and its answers count as held bytes. The reply has a buffer of its
//! own, because messages may be pushed to the connection meanwhile.

use std::collections::VecDeque;

use quorate_engine::scheduler::Budget;
use quorate_engine::serving::Response;
use quorate_resp::render::Shape;
use quorate_resp::render::large::{LARGE_BYTES, LARGE_LEN, LargeReply, Progress};

use super::Resp;
use super::finish::{Finish, WallClock};
use super::replies::{Format, Parts, Waiting};

/// The reply to one request, as far as it is rendered.
#[derive(Debug)]
pub(crate) struct Rendering {
    sequence: u64,
    format: Format,
    rest: LargeReply,
    reply: Vec<u8>,
    held_bytes: usize,
}

impl Rendering {
    /// Takes the answers of a request whose last `response` has come, if they are better rendered in slices.
    #[inline]
    pub(crate) fn begin(resp: &mut Resp, sequence: u64, response: &Response<'_>) -> Option<Self> {
        let (Response::Done(_, answer), waiting) = (response, resp.replies.waiting(sequence)?) else { return None };
        let (bytes, len) = match &waiting.parts {
            Parts::One => (answer.len(), waiting.queued.as_ref().map_or(0, |replies| replies.len())),
            Parts::Many { answers, error: None, .. } => (0, answers.len()),
            Parts::Many { .. } | Parts::Joined(_) | Parts::Rendered(_) => return None,
        };
        if bytes < LARGE_BYTES && len < LARGE_LEN {
            return None;
        }
        let held_bytes = waiting.parts.bytes();
        let rest = take_answers(waiting, answer, resp.wall_clock)?;
        resp.replies.release(held_bytes);
        Some(Self::new(resp, sequence, rest))
    }

    /// Takes the pieces of a reply that is encoded already.
    pub(crate) fn of_pieces(resp: &mut Resp, sequence: u64, pieces: VecDeque<Vec<u8>>) -> Self {
        let rest = LargeReply::of_pieces(pieces);
        resp.record(sequence, 0, &Response::of_node(&[]), |_| {});
        resp.replies.session_mut().record_read(rest.len_bytes());
        Self::new(resp, sequence, rest)
    }

    #[cold]
    fn new(resp: &mut Resp, sequence: u64, rest: LargeReply) -> Self {
        let (format, held_bytes, mut reply) = (resp.format(), rest.len_bytes(), Vec::new());
        if let Some(waiting) = resp.replies.waiting(sequence) {
            waiting.meta.write(&mut format.encoder(&mut reply));
        }
        resp.replies.hold(held_bytes);
        resp.sliced_len += 1;
        Self { sequence, format, rest, reply, held_bytes }
    }

    /// Renders one slice. Returns whether the reply is complete.
    pub(crate) fn advance(&mut self, budget: &mut Budget) -> bool {
        if self.reply.capacity() < self.held_bytes {
            self.reply.reserve(self.rest.capacity_hint());
        }
        let progress = self.rest.render(&mut self.format.encoder(&mut self.reply), budget);
        if let Progress::Failed(text) = progress {
            self.reply.clear();
            self.format.encoder(&mut self.reply).error(text);
        }
        progress != Progress::Unfinished
    }

    /// Hands the complete reply to its request, which the caller then ends. Returns its sequence number.
    pub(crate) fn end(self, resp: &mut Resp) -> u64 {
        resp.replies.release(self.held_bytes);
        resp.sliced_len -= 1;
        if let Some(waiting) = resp.replies.waiting(self.sequence) {
            waiting.parts = Parts::Rendered(self.reply);
        }
        self.sequence
    }
}

#[cold]
fn take_answers(waiting: &mut Waiting, answer: &[u8], clock: WallClock) -> Option<LargeReply> {
    let (Finish::Render(shape), true) = (waiting.finish, waiting.is_wanted) else { return None };
    match (&mut waiting.parts, &waiting.queued) {
        (Parts::Many { answers, .. }, _) => (shape == Shape::List).then(|| answers.take_lists()),
        (_, Some(replies)) if replies.len() < LARGE_LEN => None,
        (_, Some(replies)) => LargeReply::of_exec(replies, answer, clock()),
        (_, None) => {
            let stripped = waiting.names.and_then(|names| names.strip(answer));
            LargeReply::of_answer(shape, stripped.as_deref().unwrap_or(answer))
        }
    }
}
