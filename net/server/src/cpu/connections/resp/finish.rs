//! How the answers of a request become its RESP reply.

use std::borrow::Cow;
use std::ops::Range;

use quorate_engine::ids::GroupId;
use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_engine::serving::Response;
use quorate_resp::Encoder;
use quorate_resp::render::large::LargeReply;
use quorate_resp::render::{Shape, write_many, write_one};

/// Returns the nanoseconds since the Unix epoch. Reading the time costs more than most replies, and few need it.
pub(crate) type WallClock = fn() -> u64;

/// Writes a reply from the answers and the request's own bytes.
pub(crate) type Renderer = fn(&[&[u8]], &[u8], &mut Encoder<'_, Vec<u8>>);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Finish {
    /// As the shape says.
    Render(Shape),
    /// The first answer that is not nil, beginning with that of group `first`.
    FirstFound {
        shape: Shape,
        first: GroupId,
    },
    /// The answer is RESP already.
    Encoded,
    With(Renderer),
    /// The same from [replica answers](Finish::replica_answer), so that one failure does not fail the reply.
    PerReplica(Renderer),
    /// The same for a stream reader, which may scan again instead.
    Scan(Renderer),
    /// The answers go to a read of the feed, which encodes the reply.
    Feed,
}

impl Finish {
    #[inline]
    pub(crate) fn write_one(self, answer: &[u8], pattern: &[u8], clock: WallClock, out: &mut Encoder<'_, Vec<u8>>) {
        match self {
            Self::Render(shape) | Self::FirstFound { shape, .. } => {
                write_one(shape, answer, pattern, time_for(shape, clock), out)
            }
            Self::Encoded | Self::Feed => out.encoded(answer),
            Self::With(render) | Self::PerReplica(render) | Self::Scan(render) => render(&[answer], pattern, out),
        }
    }

    pub(crate) fn write_many(
        self,
        answers: &Answers,
        pattern: &[u8],
        clock: WallClock,
        out: &mut Encoder<'_, Vec<u8>>,
    ) {
        match self {
            Self::Render(_) | Self::Encoded | Self::Feed => {
                self.write_joined(&answers.joined(), answers.len(), pattern, clock, out)
            }
            Self::FirstFound { first, .. } => {
                let answers = answers.list();
                let (before, from) = answers.split_at((first.0 as usize).min(answers.len()));
                let is_found = |answer: &&&[u8]| !matches!(Answer::read(answer), Some((Answer::Nil, _)));
                match from.iter().chain(before).find(is_found) {
                    Some(answer) => self.write_one(answer, pattern, clock, out),
                    None => out.null(),
                }
            }
            Self::With(render) | Self::PerReplica(render) | Self::Scan(render) => render(&answers.list(), pattern, out),
        }
    }

    /// Writes the reply from `count` answers behind each other, unless it is made of a list of them.
    pub(crate) fn write_joined(
        self,
        answers: &[u8],
        count: usize,
        pattern: &[u8],
        clock: WallClock,
        out: &mut Encoder<'_, Vec<u8>>,
    ) {
        if let Self::Render(shape) = self {
            write_many(shape, answers, count, pattern, time_for(shape, clock), out);
        } else {
            self.write_one(answers, pattern, clock, out);
        }
    }

    /// Returns the last entry that a replica has applied, followed by its answer; or why it has given none.
    pub(crate) fn replica_answer(response: &Response<'_>) -> Vec<u8> {
        let mut out = Vec::new();
        match response {
            Response::Done(at, answer) => {
                AnswerSink::into(&mut out).bulk(at.id.to_string().as_bytes());
                out.extend_from_slice(answer);
            }
            Response::Accepted(_) => AnswerSink::into(&mut out).nil(),
            Response::Failed(failed) => AnswerSink::into(&mut out).error(&failed.text),
        }
        out
    }
}

/// The answers to the parts of a request, in one buffer.
#[derive(Debug)]
pub(crate) struct Answers {
    /// In the order of their arrival.
    bytes: Vec<u8>,
    /// By part, once there is an answer. Of joined parts, the first has all their bytes.
    ranges: Vec<Range<usize>>,
    count: usize,
}

impl Answers {
    /// What is reserved at most, on the guess that all answers are as long as the first.
    const RESERVED_BYTES_MAX: usize = 4 << 10;

    pub(super) fn new(count: usize) -> Self {
        Self { bytes: Vec::new(), ranges: Vec::new(), count }
    }

    #[inline]
    pub(super) fn set(&mut self, part: usize, answer: &[u8]) {
        let start = self.bytes.len();
        if start == 0 {
            self.ranges.resize(self.count, 0..0);
            self.bytes.reserve(answer.len().saturating_mul(self.len()).min(Self::RESERVED_BYTES_MAX));
        }
        self.bytes.extend_from_slice(answer);
        self.ranges[part] = start..self.bytes.len();
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn list(&self) -> Vec<&[u8]> {
        (0..self.count).map(|part| &self.bytes[self.ranges.get(part).cloned().unwrap_or_default()]).collect()
    }

    /// Moves the answers into the reply that joins their lists.
    pub(super) fn take_lists(&mut self) -> LargeReply {
        self.ranges.resize(self.count, 0..0);
        LargeReply::of_lists(core::mem::take(&mut self.bytes), core::mem::take(&mut self.ranges))
    }

    fn joined(&self) -> Cow<'_, [u8]> {
        if self.ranges.iter().filter(|range| range.start < range.end).is_sorted_by_key(|range| range.start) {
            Cow::Borrowed(&self.bytes)
        } else {
            self.list().concat().into()
        }
    }
}

#[inline]
fn time_for(shape: Shape, clock: WallClock) -> u64 {
    if shape.needs_clock() { clock() } else { 0 }
}
