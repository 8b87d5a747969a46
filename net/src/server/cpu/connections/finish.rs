//! How the answers of a request become its RESP reply.

use quorate_engine::ids::GroupId;
use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_engine::serving::Response;

use crate::io::clock;
use crate::protocol::resp::Encoder;
use crate::protocol::resp::render::{Shape, write_many, write_one};

/// Writes a reply from the answers and the request's own bytes.
pub(crate) type Renderer = fn(&[Vec<u8>], &[u8], &mut Encoder<'_, Vec<u8>>);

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
}

impl Finish {
    #[inline]
    pub(crate) fn write_one(self, answer: &[u8], pattern: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
        match self {
            Self::Render(shape) | Self::FirstFound { shape, .. } => {
                write_one(shape, answer, pattern, wall_clock_for(shape), out)
            }
            Self::Encoded => out.encoded(answer),
            Self::With(_) | Self::PerReplica(_) | Self::Scan(_) => self.write_many(&[answer.to_vec()], pattern, out),
        }
    }

    pub(crate) fn write_many(self, answers: &[Vec<u8>], pattern: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
        match self {
            Self::Render(shape) => {
                write_many(shape, &answers.concat(), answers.len(), pattern, wall_clock_for(shape), out)
            }
            Self::FirstFound { first, .. } => {
                let (before, from) = answers.split_at((first.0 as usize).min(answers.len()));
                let is_found = |answer: &&Vec<u8>| !matches!(Answer::read(answer), Some((Answer::Nil, _)));
                match from.iter().chain(before).find(is_found) {
                    Some(answer) => self.write_one(answer, pattern, out),
                    None => out.null(),
                }
            }
            Self::Encoded => answers.iter().for_each(|answer| out.encoded(answer)),
            Self::With(render) | Self::PerReplica(render) | Self::Scan(render) => render(answers, pattern, out),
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

/// Reading the wall clock costs more than most replies, and few need it.
#[inline]
fn wall_clock_for(shape: Shape) -> u64 {
    if shape.needs_clock() { clock::wall_clock_ns() } else { 0 }
}
