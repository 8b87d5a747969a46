//! The small forms in which most requests and replies wait in a connection's queue.

use quorate_engine::machine::answer::Answer;
use quorate_engine::router::Effect;
use quorate_engine::time::Instant;
use quorate_resp::Encoder;
use quorate_resp::render::Shape;
use quorate_resp::table::{CommandRow, Property};

use super::finish::{Finish, WallClock};
use super::started::Started;

/// A request in flight that gets one response, and whose reply depends only on that and its shape.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plain {
    pub(crate) started: Started,
    pub(crate) form: Form,
    pub(crate) effect: Effect,
    pub(crate) is_lookup: bool,
}

impl Plain {
    #[inline(always)]
    pub(crate) fn new(now: Instant, (row, key): (&CommandRow, &[u8]), form: Form, effect: Effect) -> Self {
        Self { started: Started::new(now, row, key), form, effect, is_lookup: row.has(Property::Lookup) }
    }
}

/// How a response becomes the reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Form {
    pub(crate) shape: Shape,
    /// How many answers it has, one behind the other.
    pub(crate) part_count: u8,
}

impl Form {
    #[inline]
    pub(super) fn write(self, answers: &[u8], clock: WallClock, out: &mut Encoder<'_, Vec<u8>>) {
        match self.part_count {
            1 => Finish::Render(self.shape).write_one(answers, b"", clock, out),
            count => Finish::Render(self.shape).write_joined(answers, count.into(), b"", clock, out),
        }
    }

    /// Returns the reply if it is short.
    #[inline]
    pub(super) fn shorten(self, answers: &[u8]) -> Option<Short> {
        match (self.shape, Answer::read(answers)?) {
            (Shape::Reply, (Answer::Ok, [])) => Some(Short::Ok),
            (Shape::Reply, (Answer::Int(number), [])) => Some(Short::Integer(number)),
            _ => None,
        }
    }
}

/// A reply that needs no buffer while it waits for earlier ones. It is the same in RESP2 and RESP3.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Short {
    Ok,
    Queued,
    Integer(i64),
}

impl Short {
    #[inline]
    pub(crate) fn write(self, out: &mut Encoder<'_, Vec<u8>>) {
        match self {
            Self::Ok => out.ok(),
            Self::Queued => out.encoded(b"+QUEUED\r\n"),
            Self::Integer(number) => out.integer(number),
        }
    }
}
