//! The outstanding replies of a RESP connection, in request order.
//!
//! Requests go to different groups and nodes, and complete in any order. Each has a sequence number. The
//! reply at the front is written straight to the connection; the others are buffered until they reach the front.
//!
//! # Bounds
//! `gates` limits the number of outstanding replies. If the answers of a multi-part reply exceed their size limit, they
//! are dropped and the reply is an error. Buffered bytes also count toward a limit for the whole CPU; see `budget`.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use quorate_engine::ids::{GroupId, LogIndex, Slot};
use quorate_engine::router::{Effect, Session};
use quorate_engine::serving::Response;
use quorate_engine::slots::SlotRange;
use quorate_resp::database::Names;
use quorate_resp::error_codes::ErrorCodes;
use quorate_resp::render::{QueuedReply, write_exec};
use quorate_resp::{Encoder, Protocol};

use super::finish::{Answers, Finish, WallClock};
use super::meta::Meta;
use super::plain::{Form, Plain, Short};
use super::started::Started;

/// The reply queue of one connection.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    /// The sequence number of the front.
    first: u64,
    queue: VecDeque<Reply>,
    session: Session,
    /// Bytes of the replies that are ready, and of the answers that wait for others.
    held: Held,
    spare: Vec<Vec<u8>>,
    /// The boxes of requests that have ended; at most as many as were in flight together.
    #[expect(clippy::vec_box, reason = "the allocations are what is kept")]
    boxes: Vec<Box<Waiting>>,
    /// Tracked reads that are answered but perhaps not sent, by sequence number.
    read: Vec<(u64, Read)>,
    /// The sequence number after the last request that reads keys.
    behind_reads: u64,
    /// Whether the client wants no reply to the request that is being handled.
    pub(crate) is_muted: bool,
}

/// The keys of a tracked read, and its position in the log.
#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) keys: Vec<Vec<u8>>,
    /// The last entry that the answer has seen, if there is one.
    pub(crate) at: Option<(GroupId, LogIndex)>,
}

/// A request with scripts whose reads are tracked.
#[derive(Debug)]
pub(crate) struct TrackedScript {
    pub(crate) slot: Slot,
    /// Names the watch of its slot.
    pub(crate) since: u64,
    /// The keys that count as read if the leader sends no report.
    pub(crate) declared: Vec<Vec<u8>>,
}

/// A write of a tracking client.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// What each unanswered part may change.
    pub(crate) parts: BTreeMap<u32, Vec<Target>>,
    /// Encoded invalidations, which go ahead of the reply.
    pub(crate) pushes: Vec<u8>,
}

#[derive(Debug)]
pub(crate) enum Target {
    Key(Vec<u8>),
    /// Any key of these slots.
    Slots(SlotRange),
}

/// One reply.
#[derive(Debug)]
enum Reply {
    /// It can leave as soon as it is the first.
    Ready(Vec<u8>),
    Short(Short),
    /// Its request is in flight.
    Waiting(Box<Waiting>),
    /// The same, until [`Replies::waiting`] needs the full form.
    Plain(Plain),
}

/// A request in flight.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// How the answers become the reply.
    pub(crate) finish: Finish,
    pub(crate) effect: Effect,
    /// Whether it may change keys, and the client wants no invalidations for its own writes.
    pub(crate) is_spared: bool,
    /// Whether the client wants the reply.
    pub(crate) is_wanted: bool,
    /// Whether its answers count as keyspace hits and misses.
    pub(crate) is_lookup: bool,
    /// For scans: which names are wanted. Empty for all.
    pub(crate) pattern: Box<[u8]>,
    /// On a standalone connection: where the answer names keys.
    pub(crate) names: Option<Names>,
    /// For `EXEC`: how each element of the reply is made.
    pub(crate) queued: Option<Arc<[QueuedReply]>>,
    pub(crate) parts: Parts,
    /// Its log position, if the client has asked for it.
    pub(crate) meta: Meta,

    /// The tracked keys that each part reads.
    pub(crate) kept: Vec<(u32, Vec<Vec<u8>>)>,
    /// Whether it has a script of a tracking client, so that its answer may be a report.
    pub(crate) has_script: bool,
    pub(crate) script: Option<Box<TrackedScript>>,
    pub(crate) written: Option<Box<Written>>,
    /// `None` if it may block or is not about data, so that its latency is not measured.
    pub(crate) started: Option<Started>,
}

impl Waiting {
    /// Writes the reply once all answers are there.
    #[inline(always)]
    pub(crate) fn write_reply(&mut self, response: &Response<'_>, format: Format, buffer: &mut Vec<u8>) {
        if let Some(written) = &mut self.written {
            buffer.append(&mut written.pushes);
        }
        if !self.is_wanted {
            return;
        } else if let Parts::Rendered(reply) = &mut self.parts {
            return if buffer.is_empty() { core::mem::swap(buffer, reply) } else { buffer.append(reply) };
        } else if let Response::Done(_, answer) = response {
            reserve_for(answer, buffer);
        }
        let (out, clock) = (&mut format.encoder(buffer), format.clock);
        self.meta.write(out);
        match (&self.parts, response) {
            (Parts::Rendered(_), _) => {}
            (Parts::Many { error: Some(text), .. }, _) => out.error(text),
            (_, Response::Accepted(..)) => out.simple("ACCEPTED"),
            (Parts::Many { answers, .. }, _) => self.finish.write_many(answers, &self.pattern, clock, out),
            (Parts::One, Response::Done(_, answer)) => match &self.queued {
                None if let Some(stripped) = self.names.and_then(|names| names.strip(answer)) => {
                    self.finish.write_one(&stripped, &self.pattern, clock, out)
                }
                None => self.finish.write_one(answer, &self.pattern, clock, out),
                Some(replies) => {
                    let needs_clock =
                        |reply: &QueuedReply| matches!(reply, QueuedReply::Answer(shape, _) if shape.needs_clock());
                    let wall_now_ns = if replies.iter().any(needs_clock) { clock() } else { 0 };
                    write_exec(replies, answer, wall_now_ns, out);
                }
            },
            (Parts::Joined(count), Response::Done(_, answers)) => {
                self.finish.write_joined(answers, *count, &self.pattern, clock, out)
            }
            (Parts::One | Parts::Joined(_), Response::Failed(failed)) => out.error(&failed.text),
        }
    }

    /// A request for something that the node itself answers, and that changes nothing.
    #[inline(always)]
    pub(crate) fn new(finish: Finish, parts: Parts) -> Self {
        Self {
            finish,
            effect: Effect::None,
            is_spared: false,
            is_wanted: true,
            is_lookup: false,
            pattern: Box::default(),
            names: None,
            queued: None,
            parts,
            meta: Meta::Unwanted,

            kept: Vec::new(),
            has_script: false,
            script: None,
            written: None,
            started: None,
        }
    }
}

impl From<Plain> for Waiting {
    fn from(Plain { started, form, effect, is_lookup }: Plain) -> Self {
        let parts = if form.part_count == 1 { Parts::One } else { Parts::Joined(form.part_count.into()) };
        Self { effect, is_lookup, started: Some(started), ..Self::new(Finish::Render(form.shape), parts) }
    }
}

/// How a connection's replies are written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Format {
    pub(super) protocol: Protocol,
    pub(super) codes: ErrorCodes,
    pub(super) clock: WallClock,
}

impl Format {
    #[inline]
    pub(crate) fn encoder(self, buffer: &mut Vec<u8>) -> Encoder<'_, Vec<u8>> {
        Encoder::new(buffer, self.protocol).with_error_codes(self.codes)
    }

    #[inline]
    pub(super) fn write_plain(self, form: Form, answers: &[u8], buffer: &mut Vec<u8>) {
        reserve_for(answers, buffer);
        form.write(answers, self.clock, &mut self.encoder(buffer));
    }
}

/// Growing by doubling would copy a large reply several times. RESP is a little longer than the answer.
#[inline]
fn reserve_for(answer: &[u8], buffer: &mut Vec<u8>) {
    buffer.reserve(answer.len() + answer.len() / 4);
}

/// How many answers a reply is made of.
#[derive(Debug)]
pub(crate) enum Parts {
    /// One.
    One,
    /// This many, all in one response.
    Joined(usize),
    /// Several: those that have come, in their order.
    Many {
        /// How many are still to come.
        missing: usize,
        /// The answers.
        answers: Answers,
        /// Their length, including those that were dropped.
        answered_bytes: usize,
        /// The first error among them; then the answers are dropped.
        error: Option<String>,
        /// Whether some of it has happened, or may have.
        is_begun: bool,
    },
    /// The reply that was made of them [in slices](super::rendering).
    Rendered(Vec<u8>),
}

/// Bytes that one connection holds back, counted in what all connections of the CPU do.
#[derive(Debug, Default)]
struct Held {
    bytes: usize,
    all: Rc<Cell<usize>>,
}

impl Held {
    fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.all.set(self.all.get() + bytes);
    }

    fn remove(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.all.set(self.all.get() - bytes);
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.remove(self.bytes);
    }
}

impl Parts {
    /// Returns the parts of a request with `count` of them, none of which has been answered.
    #[inline]
    pub(crate) fn of(count: usize) -> Self {
        if count == 1 { Self::One } else { Self::all_of(count) }
    }

    /// As [`Parts::of`], for answers that are looked at together even if there is one.
    pub(crate) fn all_of(count: usize) -> Self {
        Self::Many { missing: count, answers: Answers::new(count), answered_bytes: 0, error: None, is_begun: false }
    }

    /// Returns how many bytes of answers wait for others.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::One | Self::Joined(_) | Self::Rendered(_) => 0,
            Self::Many { answers, .. } => answers.len_bytes(),
        }
    }
}

/// Most buffers kept for reuse by one connection, and the largest one worth keeping.
const SPARE_MAX: usize = 128;
const SPARE_BYTES_MAX: usize = 1024;

impl Replies {
    /// Creates the replies of a new connection; `all` counts what all connections hold back.
    pub(crate) fn new(all: Rc<Cell<usize>>) -> Self {
        Self { held: Held { bytes: 0, all }, ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Returns how many bytes wait for earlier replies, or for other answers, except those of the request at `sequence`.
    #[inline]
    pub(crate) fn held_beside(&mut self, sequence: u64) -> usize {
        let own = if let Some(Reply::Waiting(waiting)) = self.get_mut(sequence) { waiting.parts.bytes() } else { 0 };
        self.held.bytes - own
    }

    /// Returns how many bytes wait for earlier replies or for other answers.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held.bytes
    }

    /// Counts bytes that are kept elsewhere as held, until [`Replies::release`].
    pub(super) fn hold(&mut self, bytes: usize) {
        self.held.add(bytes);
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.held.remove(bytes);
    }

    /// Returns the order of the requests, which counts those that wait here.
    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    pub(crate) fn session_mut(&mut self) -> &mut Session {
        &mut self.session
    }

    /// Adds a request in flight and returns its sequence number.
    #[inline(always)]
    pub(crate) fn add(&mut self, waiting: Waiting) -> u64 {
        self.session.begin(waiting.effect);
        let mut waiting = self.boxed(waiting);
        waiting.is_wanted &= !self.is_muted;
        self.queue.push_back(Reply::Waiting(waiting));
        self.next_sequence() - 1
    }

    /// As [`Replies::add`], for a request whose reply is wanted.
    #[inline(always)]
    pub(crate) fn add_plain(&mut self, plain: Plain) -> u64 {
        debug_assert!(!self.is_muted);
        self.session.begin(plain.effect);
        self.queue.push_back(Reply::Plain(plain));
        self.next_sequence() - 1
    }

    #[inline(always)]
    fn boxed(&mut self, waiting: Waiting) -> Box<Waiting> {
        let Some(mut spare) = self.boxes.pop() else { return Box::new(waiting) };
        *spare = waiting;
        spare
    }

    /// Returns the sequence number of the next reply that is added.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.first + self.queue.len() as u64
    }

    /// Returns a buffer for a reply that has to wait for others.
    pub(crate) fn buffer(&mut self) -> Vec<u8> {
        self.spare.pop().unwrap_or_default()
    }

    /// Adds a reply that only waits for those before it.
    pub(crate) fn add_ready(&mut self, reply: Vec<u8>) {
        self.held.add(reply.len());
        self.queue.push_back(Reply::Ready(reply));
    }

    #[inline]
    pub(crate) fn add_short(&mut self, reply: Short) {
        self.queue.push_back(Reply::Short(reply));
    }

    /// Returns the request at `sequence`, if it is in flight. It is no longer plain then.
    #[inline]
    pub(crate) fn waiting(&mut self, sequence: u64) -> Option<&mut Waiting> {
        if self.plain(sequence).is_some() {
            self.expand(sequence)?;
        }
        if let Reply::Waiting(waiting) = self.get_mut(sequence)? { Some(waiting) } else { None }
    }

    #[cold]
    fn expand(&mut self, sequence: u64) -> Option<()> {
        let waiting = Waiting::from(*self.plain(sequence)?);
        let waiting = self.boxed(waiting);
        *self.get_mut(sequence)? = Reply::Waiting(waiting);
        Some(())
    }

    /// Returns the request at `sequence`, if it is in flight and plain.
    #[inline]
    pub(crate) fn plain(&self, sequence: u64) -> Option<&Plain> {
        if let Reply::Plain(plain) = self.queue.get(self.position(sequence)?)? { Some(plain) } else { None }
    }

    #[inline]
    fn get_mut(&mut self, sequence: u64) -> Option<&mut Reply> {
        let position = self.position(sequence)?;
        self.queue.get_mut(position)
    }

    #[inline]
    fn position(&self, sequence: u64) -> Option<usize> {
        usize::try_from(sequence.checked_sub(self.first)?).ok()
    }

    /// Takes the answer to part `part` of the request at `sequence`. Returns whether that was the last one; `None` if there is
    /// no such request. Of answers that come to more than `bytes_max` none is kept.
    #[inline(always)]
    pub(crate) fn record(
        &mut self,
        sequence: u64,
        part: u32,
        response: &Response<'_>,
        bytes_max: usize,
    ) -> Option<bool> {
        let position = self.position(sequence)?;
        let waiting = match self.queue.get_mut(position)? {
            Reply::Waiting(waiting) => &mut **waiting,
            Reply::Plain(_) => return Some(true),
            Reply::Ready(_) | Reply::Short(_) => return None,
        };
        let Parts::Many { missing, answers, answered_bytes, error, is_begun } = &mut waiting.parts else {
            return Some(true);
        };
        *missing -= 1;
        *is_begun |= !response.is_refusal();
        if let Response::Done(_, answer) = response {
            *answered_bytes += answer.len();
        }
        // A retry would not help a read that is too long.
        let is_open = |text: &String| waiting.effect == Effect::None && is_overload(text);
        match response {
            Response::Accepted(..) => {}
            Response::Done(..) if *answered_bytes > bytes_max && error.as_ref().is_none_or(is_open) => {
                *error = Some(too_long(bytes_max));
            }
            Response::Done(..) if error.is_some() => {}
            Response::Done(_, answer) => {
                answers.set(part as usize, answer);
                self.held.add(answer.len());
            }
            Response::Failed(failed) => {
                error.get_or_insert_with(|| failed.text.clone());
            }
        }
        if error.is_some() && answers.len_bytes() > 0 {
            self.held.remove(answers.len_bytes());
            *answers = Answers::new(answers.len());
        }
        // A refusal promises the client that no part took effect.
        if *missing == 0
            && *is_begun
            && waiting.effect == Effect::Write
            && let Some(text) = error.as_mut().filter(|text| !text.starts_with("UNKNOWN"))
        {
            *text = format!("UNKNOWN the command may have been partly applied; one part failed with: {text}");
        }
        Some(*missing == 0)
    }

    /// Whether the request at `sequence` only reads, and its reply will be the same error whatever its other parts answer.
    pub(crate) fn has_failed_read(&mut self, sequence: u64) -> bool {
        matches!(
            self.waiting(sequence),
            Some(Waiting { effect: Effect::None, parts: Parts::Many { error: Some(text), .. }, .. }) if !is_overload(text)
        )
    }

    /// Whether the log position of each answer to the request at `sequence` is needed.
    #[inline]
    pub(crate) fn wants_positions(&mut self, sequence: u64) -> bool {
        self.session.has_token() || self.waiting(sequence).is_some_and(|waiting| waiting.meta != Meta::Unwanted)
    }

    /// Has the next response to the request at `sequence` stand for `count` parts, from its own on. If those are all, and it `fits`
    /// the limit of a reply, the reply is written from it without a copy.
    #[inline]
    pub(crate) fn join(&mut self, sequence: u64, count: usize, fits: bool) {
        let Some(Waiting { parts, .. }) = self.waiting(sequence) else { return };
        match parts {
            Parts::Many { answers, .. } if answers.len() == count && fits => *parts = Parts::Joined(count),
            Parts::Many { missing, .. } => *missing -= count - 1,
            Parts::One | Parts::Joined(_) | Parts::Rendered(_) => {}
        }
    }

    /// Has the request at `sequence` wait for all its answers once more.
    pub(crate) fn ask_again(&mut self, sequence: u64) {
        let Some(waiting) = self.waiting(sequence) else { return };
        let Parts::Many { answers, .. } = &waiting.parts else { return };
        let bytes = waiting.parts.bytes();
        waiting.parts = Parts::all_of(answers.len());
        self.held.remove(bytes);
    }

    /// Records that a tracked read was answered.
    pub(crate) fn note_read(&mut self, sequence: u64, read: Read) {
        self.read.push((sequence, read));
    }

    /// Takes a tracked read whose reply has been written.
    pub(crate) fn take_read(&mut self) -> Option<Read> {
        let position = self.read.iter().position(|(sequence, _)| *sequence < self.first)?;
        Some(self.read.remove(position).1)
    }

    /// Returns the sequence number of the next reply to leave.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// Notes that the last request reads keys.
    pub(crate) fn note_keys(&mut self) {
        self.behind_reads = self.next_sequence();
    }

    /// Returns the sequence number after the last reply that may contain a key's old value.
    pub(crate) fn behind_reads(&self) -> u64 {
        self.behind_reads
    }

    /// Removes the first request, whose reply has just been written to `out`, and appends the replies that waited for it.
    #[inline]
    pub(crate) fn pop_first(&mut self, out: &mut Vec<u8>) {
        let Some(request) = self.queue.pop_front() else { return };
        self.end(request);
        self.first += 1;
        while let Some(reply) = self.queue.pop_front_if(|reply| matches!(reply, Reply::Ready(_) | Reply::Short(_))) {
            self.first += 1;
            if let Reply::Short(short) = reply {
                short.write(&mut Encoder::new(out, Protocol::V2));
            } else if let Reply::Ready(bytes) = reply {
                out.extend_from_slice(&bytes);
                self.held.remove(bytes.len());
                self.recycle(bytes);
            }
        }
    }

    /// Keeps the reply to a request in flight that is not the first.
    #[inline]
    pub(crate) fn set_ready(&mut self, sequence: u64, bytes: Vec<u8>) {
        let (len, Some(reply)) = (bytes.len(), self.get_mut(sequence)) else { return };
        let request = core::mem::replace(reply, Reply::Ready(bytes));
        self.held.add(len);
        self.end(request);
    }

    /// As [`Replies::set_ready`].
    #[inline]
    pub(crate) fn set_short(&mut self, sequence: u64, short: Short) {
        let Some(reply) = self.get_mut(sequence) else { return };
        let request = core::mem::replace(reply, Reply::Short(short));
        self.end(request);
    }

    #[inline(always)]
    fn end(&mut self, request: Reply) {
        match request {
            Reply::Plain(plain) => self.session.end(plain.effect),
            Reply::Waiting(waiting) => self.end_waiting(waiting),
            Reply::Ready(_) | Reply::Short(_) => debug_assert!(false, "a request ends once"),
        }
    }

    #[inline(never)]
    fn end_waiting(&mut self, mut waiting: Box<Waiting>) {
        self.held.remove(waiting.parts.bytes());
        self.session.end(waiting.effect);
        // Frees what it owns.
        *waiting = Waiting::new(Finish::Encoded, Parts::One);
        self.boxes.push(waiting);
    }

    /// Frees the spare buffers, and the capacity of a pipeline that has ended.
    pub(crate) fn release_buffers(&mut self) {
        (self.spare, self.boxes) = (Vec::new(), Vec::new());
        self.read.shrink_to_fit();
        if self.queue.capacity() > 4 * self.queue.len().max(1) {
            self.queue.shrink_to_fit();
        }
    }

    /// Gives back the buffer of a reply that has left.
    #[inline]
    fn recycle(&mut self, mut buffer: Vec<u8>) {
        if self.spare.len() < SPARE_MAX && buffer.capacity() <= SPARE_BYTES_MAX {
            buffer.clear();
            self.spare.push(buffer);
        }
    }
}

fn is_overload(text: &str) -> bool {
    text.starts_with("OVERLOAD")
}

pub(crate) fn too_long(bytes_max: usize) -> String {
    format!(
        "ERR the reply is longer than {bytes_max} bytes (limits.output_max): ask for fewer keys at a time, or walk them \
         with SCAN"
    )
}

#[cfg(test)]
mod tests {

    use super::*;
    use quorate_engine::machine::answer::AnswerSink;
    use quorate_engine::serving::{Code, Failed};
    use quorate_resp::render::Shape;

    fn waiting(effect: Effect) -> Waiting {
        Waiting { effect, ..Waiting::new(Finish::Render(Shape::Reply), Parts::One) }
    }

    #[test]
    fn replies_leave_in_the_order_of_their_requests() {
        let mut replies = Replies::default();
        let (one, two) = (replies.add(waiting(Effect::Write)), replies.add(waiting(Effect::None)));
        replies.add_ready(b"three".to_vec());
        assert!(replies.first() == one && one != two);
        replies.set_ready(two, b"two".to_vec());
        assert_eq!(replies.held.bytes, 8);
        assert!(!replies.session.has_reads() && replies.session.has_writes());
        let mut out = b"one".to_vec();
        replies.pop_first(&mut out);
        assert_eq!(out, b"onetwothree");
        assert!(replies.is_empty() && !replies.session.has_writes());
        assert_eq!(replies.held.bytes, 0);
        assert!(replies.waiting(one).is_none());
    }

    #[test]
    fn plain_requests_take_no_buffer_and_expand_on_demand() {
        let (mut replies, mut out) = (Replies::default(), Vec::new());
        let started = Started { at_us: 0, row: None, name: "incr", key: Default::default() };
        let form = Form { shape: Shape::Reply, part_count: 1 };
        let plain = Plain { started, form, effect: Effect::Write, is_lookup: false };
        let [_, second, third] = [plain; 3].map(|plain| replies.add_plain(plain));
        replies.add_short(Short::Queued);
        replies.set_short(second, Short::Integer(-7));
        replies.pop_first(&mut out);
        assert_eq!((replies.first(), replies.held_beside(third), replies.spare.len()), (third, 0, 0));
        assert!(replies.plain(third).is_some() && replies.boxes.is_empty());
        assert_eq!(replies.waiting(third).unwrap().effect, Effect::Write);
        assert!(replies.plain(third).is_none() && replies.session.has_writes());
        replies.pop_first(&mut out);
        assert_eq!(out, b":-7\r\n+QUEUED\r\n");
        assert!(replies.is_empty() && !replies.session.has_writes() && replies.boxes.len() == 1);
    }

    #[test]
    fn joined_parts_make_the_same_reply_as_single_ones() {
        // The first part and the number of parts of each response, in the order of arrival.
        for responses in [&[(0, 4)][..], &[(0, 3), (3, 1)], &[(1, 2), (3, 1), (0, 1)], &[(2, 2), (0, 2)]] {
            let (mut replies, mut reply) = (Replies::default(), Vec::new());
            let sequence = replies.add(Waiting::new(Finish::Render(Shape::List), Parts::of(4)));
            for &(part, count) in responses {
                let mut answers = Vec::new();
                for key in (part..).take(count) {
                    let mut sink = AnswerSink::into(&mut answers);
                    sink.array(1);
                    sink.int(i64::from(key));
                }
                let response = Response::of_node(&answers);
                replies.join(sequence, count, true);
                if replies.record(sequence, part, &response, 100) == Some(true) {
                    replies.waiting(sequence).unwrap().write_reply(
                        &response,
                        Format { protocol: Protocol::V2, codes: ErrorCodes::Quorate, clock: || 0 },
                        &mut reply,
                    );
                }
            }
            assert_eq!(reply, b"*4\r\n:0\r\n:1\r\n:2\r\n:3\r\n", "{responses:?}");
            replies.pop_first(&mut Vec::new());
            assert_eq!(replies.held_bytes(), 0);
        }
    }

    /// A refusal says that nothing has happened.
    #[test]
    fn a_write_that_has_happened_in_part_is_not_refused() {
        let mut replies = Replies::default();
        let done = || Response::of_node(b"");
        let refused = |code| Response::Failed(Failed::refused(code, "NOQUORUM 1/2"));
        for (effect, first, text) in [
            (
                Effect::Write,
                done(),
                "UNKNOWN the command may have been partly applied; one part failed with: NOQUORUM 1/2",
            ),
            (Effect::Write, refused(Code::NoQuorum), "NOQUORUM 1/2"),
            (Effect::None, done(), "NOQUORUM 1/2"),
        ] {
            let sequence = replies.add(Waiting { parts: Parts::of(2), ..waiting(effect) });
            assert_eq!(replies.record(sequence, 0, &first, 8), Some(false));
            assert_eq!(replies.record(sequence, 1, &refused(Code::NoQuorum), 8), Some(true));
            let Some(Waiting { parts: Parts::Many { error, .. }, .. }) = replies.waiting(sequence) else {
                panic!("it waits")
            };
            assert_eq!(error.as_deref(), Some(text));
        }
    }

    #[test]
    fn answers_that_come_to_more_than_there_is_room_for_are_dropped() {
        let all = Rc::new(Cell::new(0));
        let (mut replies, mut others) = (Replies::new(Rc::clone(&all)), Replies::new(Rc::clone(&all)));
        others.add_ready(b"12345".to_vec());
        let many = |count| Waiting { parts: Parts::of(count), ..waiting(Effect::None) };
        let (short, long) = (replies.add(many(2)), replies.add(many(4)));
        let done = Response::of_node;
        assert_eq!(replies.record(short, 1, &done(b"123"), 8), Some(false));
        assert_eq!(replies.record(long, 0, &done(b"12345"), 8), Some(false));
        assert_eq!((replies.held_beside(short), replies.held_beside(long), all.get()), (5, 3, 13));
        // Together they come to more than 8 bytes, whatever comes then.
        assert_eq!(replies.record(long, 1, &done(b"1234"), 8), Some(false));
        assert_eq!((replies.held_beside(short), all.get()), (0, 8));
        assert!(replies.has_failed_read(long) && !replies.has_failed_read(short));
        assert_eq!(replies.record(long, 3, &done(b"1"), 8), Some(false));
        assert_eq!(replies.record(long, 2, &done(b""), 8), Some(true));
        let Some(Waiting { parts: Parts::Many { error, .. }, .. }) = replies.waiting(long) else { panic!("it waits") };
        let text = "ERR the reply is longer than 8 bytes (limits.output_max): ask for fewer keys at a time";
        assert!(error.as_ref().is_some_and(|error| error.starts_with(text)), "{error:?}");
        assert_eq!(replies.record(short, 0, &done(b"12345"), 8), Some(true));
        replies.pop_first(&mut Vec::new());
        assert_eq!(all.get(), 5);
        drop(others);
        assert_eq!(all.get(), 0);
        assert_eq!(replies.record(short, 0, &done(b"late"), 8), None);
    }

    #[test]
    fn a_read_that_is_too_long_is_not_told_to_retry() {
        let mut replies = Replies::default();
        let sequence = replies.add(Waiting { parts: Parts::of(3), ..waiting(Effect::None) });
        replies.record(sequence, 0, &Response::of_node(b"12345"), 8);
        replies.record(sequence, 1, &Failed::refused(Code::Overload, "OVERLOAD 1000 full").into(), 8);
        assert!(!replies.has_failed_read(sequence));
        assert_eq!(replies.record(sequence, 2, &Response::of_node(b"12345"), 8), Some(true));
        assert!(replies.has_failed_read(sequence));
    }
}
