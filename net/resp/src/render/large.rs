//! Renders a large reply in slices, so that other clients are served in between.
//!
//! The reply is the same as that of [`write_many`] or [`write_exec`](super::write_exec). Answers are checked while they are
//! rendered, so the caller must not send any of it before it is complete.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use quorate_engine::machine::answer::typed::Tokens;
use quorate_engine::machine::answer::{Answer, DEPTH_MAX};
use quorate_engine::scheduler::Budget;

use super::transaction::write_queued;
use super::typed::write_token;
use super::walk::{member_count, write_head, write_members};
use super::{MALFORMED, Malformed, QueuedReply, Shape, Verdict, examine, write_many};
use crate::Encoder;
use crate::error_codes::Extent;

/// A shorter answer is rendered at once, which spares a copy of it.
pub const LARGE_BYTES: usize = 128 << 10;
/// So is a reply of fewer parts or commands.
pub const LARGE_LEN: usize = 2048;
/// An answer whose first nodes are longer than this on average is rendered about as fast as it is copied.
const SPARSE_NODE_BYTES: usize = 512;
const SAMPLED_NODES: usize = 64;
/// About one step of a budget.
const NODES_PER_STEP: usize = 32;

type Out<'a> = Encoder<'a, Vec<u8>>;

/// What is left to render of one reply.
#[derive(Debug)]
pub struct LargeReply {
    answers: Vec<u8>,
    /// How many of those bytes are rendered, unless they are lists.
    at: usize,
    form: Form,
}

#[derive(Debug)]
enum Form {
    /// One answer. `open` has the number of nodes that are missing at each depth.
    Tree {
        open: Vec<u64>,
    },
    /// The tree of a typed answer.
    Typed {
        missing: u64,
    },
    Lists(Lists),
    /// `next` is `None` before the head of the array.
    Exec {
        replies: Arc<[QueuedReply]>,
        next: Option<usize>,
        wall_now_ns: u64,
    },
    Encoded(VecDeque<Vec<u8>>),
}

/// The lists of several parts. Their members are first counted, and then written.
#[derive(Debug)]
struct Lists {
    parts: Vec<Range<usize>>,
    counted_len: usize,
    written_len: usize,
    member_count: usize,
}

/// The outcome of a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The budget is spent.
    Unfinished,
    /// The reply is complete.
    Finished,
    /// This error replaces all that was written.
    Failed(&'static str),
}

impl LargeReply {
    /// Copies the only answer of a request, if rendering it would take much longer than that.
    #[must_use]
    pub fn of_answer(shape: Shape, answer: &[u8]) -> Option<Self> {
        let (tree, form) = match (shape, Answer::read(answer)?.0) {
            (Shape::Reply, _) if let Some(tokens) = Tokens::of(answer) => {
                (Answer::check(answer).then(|| tokens.rest())?, Form::Typed { missing: 1 })
            }
            (Shape::Reply, Answer::Map { .. }) | (Shape::Reply | Shape::List, Answer::Array { .. }) => {
                (answer, Form::Tree { open: vec![1] })
            }
            _ => return None,
        };
        let mut sample = Tokens::resume(tree);
        sample.nth(SAMPLED_NODES)?;
        let is_dense = tree.len() - sample.rest().len() < SAMPLED_NODES * SPARSE_NODE_BYTES;
        is_dense.then(|| Self { answers: tree.to_vec(), at: 0, form })
    }

    /// Takes the answers of a request of [`Shape::List`], and where that of each part lies.
    #[must_use]
    pub fn of_lists(answers: Vec<u8>, parts: Vec<Range<usize>>) -> Self {
        Self { answers, at: 0, form: Form::Lists(Lists { parts, counted_len: 0, written_len: 0, member_count: 0 }) }
    }

    /// Copies the answer to `EXEC`, unless it was aborted or refused.
    #[must_use]
    pub fn of_exec(replies: &Arc<[QueuedReply]>, answer: &[u8], wall_now_ns: u64) -> Option<Self> {
        let (Answer::Array { .. }, answers) = Answer::read(answer)? else { return None };
        let form = Form::Exec { replies: Arc::clone(replies), next: None, wall_now_ns };
        Some(Self { answers: answers.to_vec(), at: 0, form })
    }

    /// Takes the pieces of a reply that only have to be joined.
    #[must_use]
    pub fn of_pieces(pieces: VecDeque<Vec<u8>>) -> Self {
        Self { answers: Vec::new(), at: 0, form: Form::Encoded(pieces) }
    }

    /// Returns how many bytes it holds.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        if let Form::Encoded(pieces) = &self.form { pieces.iter().map(Vec::len).sum() } else { self.answers.len() }
    }

    /// Returns a length that few replies exceed. A buffer that grows is copied in one turn.
    #[must_use]
    pub fn capacity_hint(&self) -> usize {
        let count = if let Form::Exec { replies, .. } = &self.form { replies.len() } else { 0 };
        self.len_bytes() / 2 * 3 + count * b"+OK\r\n".len()
    }

    /// Appends to the reply, for one step and then while `budget` lasts.
    pub fn render(&mut self, out: &mut Encoder<'_, Vec<u8>>, budget: &mut Budget) -> Progress {
        loop {
            let rest = &mut &self.answers[self.at..];
            let step = match &mut self.form {
                Form::Tree { open } => step_tree(rest, open, out),
                Form::Typed { missing } => step_typed(rest, missing, out),
                Form::Lists(lists) => Ok(lists.step(&self.answers, out)),
                Form::Exec { replies, next, wall_now_ns } => Ok(step_exec(rest, (replies, next), *wall_now_ns, out)),
                Form::Encoded(pieces) => Ok(pieces.pop_front().inspect(|piece| out.encoded(piece)).map(|it| it.len())),
            };
            self.at = self.answers.len() - rest.len();
            match step {
                Err(Malformed) => return Progress::Failed(MALFORMED),
                Ok(None) => return Progress::Finished,
                Ok(Some(bytes)) if !budget.spend_bytes(bytes) => return Progress::Unfinished,
                Ok(Some(_)) => {}
            }
        }
    }
}

/// How many bytes a step has read; `None` if it was the last.
type Step = Option<usize>;

fn step_tree(rest: &mut &[u8], open: &mut Vec<u64>, out: &mut Out<'_>) -> Result<Step, Malformed> {
    let mut bytes = *rest;
    for _ in 0..NODES_PER_STEP {
        while open.pop_if(|missing| *missing == 0).is_some() {}
        let Some(missing) = open.last_mut() else { return if bytes.is_empty() { Ok(None) } else { Err(Malformed) } };
        *missing -= 1;
        let (answer, behind) = Answer::read(bytes).ok_or(Malformed)?;
        match (answer, member_count(answer)) {
            (Answer::Word(word), _) if !word.is_ascii() => return Err(Malformed),
            (_, 0) => {}
            _ if open.len() > DEPTH_MAX => return Err(Malformed),
            (_, count) => open.push(count),
        }
        write_head(answer, out);
        bytes = behind;
    }
    Ok(Some(core::mem::replace(rest, bytes).len() - bytes.len()))
}

fn step_typed(rest: &mut &[u8], missing: &mut u64, out: &mut Out<'_>) -> Result<Step, Malformed> {
    let mut tokens = Tokens::resume(rest);
    for _ in 0..NODES_PER_STEP {
        if *missing == 0 {
            return if tokens.rest().is_empty() { Ok(None) } else { Err(Malformed) };
        }
        let token = tokens.next().ok_or(Malformed)?;
        *missing = *missing - 1 + token.member_count();
        write_token(token, out);
    }
    Ok(Some(core::mem::replace(rest, tokens.rest()).len() - tokens.rest().len()))
}

fn step_exec(
    rest: &mut &[u8],
    (replies, next): (&[QueuedReply], &mut Option<usize>),
    wall_now_ns: u64,
    out: &mut Out<'_>,
) -> Step {
    let next = next.get_or_insert_with(|| {
        out.array(replies.len());
        0
    });
    let before = rest.len();
    out.set_extent(Extent::Part);
    for reply in replies[*next..].iter().take(NODES_PER_STEP) {
        *rest = write_queued(reply, rest, wall_now_ns, out);
        *next += 1;
    }
    out.set_extent(Extent::Request);
    (*next < replies.len()).then_some(before - rest.len())
}

impl Lists {
    fn step(&mut self, answers: &[u8], out: &mut Out<'_>) -> Step {
        (0..NODES_PER_STEP / 2).map(|_| self.take_part(answers, out)).sum()
    }

    fn take_part(&mut self, answers: &[u8], out: &mut Out<'_>) -> Step {
        let Some(part) = self.parts.get(self.counted_len) else {
            let list = &answers[self.parts.get(self.written_len)?.clone()];
            self.written_len += 1;
            write_members(list, out);
            return Some(list.len());
        };
        if let Ok(Verdict::Good(list)) = examine(&answers[part.clone()], 1)
            && let Ok(count) = list.member_count
        {
            (self.counted_len, self.member_count) = (self.counted_len + 1, self.member_count + count);
            if self.counted_len == self.parts.len() {
                out.array(self.member_count);
            }
            return Some(0);
        }
        // Such a part is an error, or has the answers of several.
        let all: Vec<&[u8]> = self.parts.iter().map(|part| &answers[part.clone()]).collect();
        write_many(Shape::List, &all.concat(), all.len(), b"", 0, out);
        None
    }
}

#[cfg(test)]
mod tests;
