//! The reply to `EXEC`.

use quorate_engine::machine::answer::{Answer, DEPTH_MAX};
use quorate_engine::machine::command::Command;

use super::walk::split;
use super::{Shape, write_one};
use crate::Encoder;
use crate::database::Names;
use crate::error_codes::Extent;
use crate::plan::Parts;

/// How one element of the reply is made.
#[derive(Clone, Debug)]
pub enum QueuedReply {
    /// From the next answer, with the pattern of the request.
    Answer(Shape, Box<[u8]>),
    /// Likewise, from an answer that may name keys of a database.
    Named(Shape, Box<[u8]>, Names),
    Simple(&'static str),
    Bulk(Box<[u8]>),
}

impl QueuedReply {
    /// Returns the queued reply of a planned command.
    pub fn of(command: &Command<'_>, shape: Shape, parts: &Parts) -> Self {
        match parts.database.and_then(|database| Names::of(database, command)) {
            Some(names) => Self::Named(shape, parts.pattern().into(), names),
            None => Self::Answer(shape, parts.pattern().into()),
        }
    }
}

/// Writes one reply per queued command, a null array if a watched key has changed, or the error that refused them all.
pub fn write_exec(replies: &[QueuedReply], answer: &[u8], wall_now_ns: u64, out: &mut Encoder<'_, Vec<u8>>) {
    let mut rest = match Answer::read(answer) {
        Some((Answer::Array { .. }, rest)) => rest,
        Some((Answer::Nil, _)) => return out.null_array(),
        _ => return write_one(Shape::Reply, answer, b"", wall_now_ns, out),
    };
    out.array(replies.len());
    out.set_extent(Extent::Part);
    for reply in replies {
        rest = write_queued(reply, rest, wall_now_ns, out);
    }
    out.set_extent(Extent::Request);
}

/// Writes one element of the reply. Returns the `answers` that it has not used.
#[inline(always)]
pub(super) fn write_queued<'a>(
    reply: &QueuedReply,
    answers: &'a [u8],
    wall_now_ns: u64,
    out: &mut Encoder<'_, Vec<u8>>,
) -> &'a [u8] {
    // A missing answer is rendered as an error.
    let next = || split(answers, DEPTH_MAX).unwrap_or_default();
    match reply {
        QueuedReply::Answer(shape, pattern) => {
            let (answer, behind) = next();
            write_one(*shape, answer, pattern, wall_now_ns, out);
            return behind;
        }
        QueuedReply::Named(shape, pattern, names) => {
            let (answer, behind) = next();
            write_one(*shape, names.strip(answer).as_deref().unwrap_or(answer), pattern, wall_now_ns, out);
            return behind;
        }
        QueuedReply::Simple(text) => out.simple(text),
        QueuedReply::Bulk(bytes) => out.bulk(bytes),
    }
    answers
}
