//! The observed history of one key, and its sequential model.
//!
//! After an accepted loss, a key holds whatever survived. Each loss generation is therefore checked separately. All but
//! the first start from an unknown value ([`Held::Found`]), which the first replies reveal.

use super::LossGen;
use crate::base::ids::LogIndex;
use crate::testing::history::{Model, Operation};
use crate::util::flat::FlatMap;

/// A request on a key, and its reply if known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyOp {
    /// The request.
    pub asked: Asked,
    /// The reply.
    pub seen: Option<Seen>,
}

/// A request on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Asked {
    /// Reads the value.
    Get,
    /// Sets the value.
    Set(Vec<u8>),
    /// Appends to the value.
    Append(Vec<u8>),
    /// Adds one to the value.
    Increment,
    /// Deletes the key.
    Delete,
}

/// An observed reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen {
    /// Success.
    Ok,
    /// The key is absent.
    Nil,
    /// A value.
    Text(Vec<u8>),
    /// A number.
    Number(i64),
}

/// The modelled value of a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Held {
    /// Absent, or this string.
    Known(Option<Vec<u8>>),
    /// An unknown value that survived a loss and has not been read yet.
    Found,
    /// An unknown value with a known suffix.
    Longer {
        /// The appended suffix.
        end: Vec<u8>,
        /// The total length.
        len: usize,
    },
}

/// One key of the key-value module.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyModel {
    /// Whether the key starts with an unknown value after a loss, instead of absent.
    pub is_found: bool,
}

impl Model for KeyModel {
    type State = Held;
    type Op = KeyOp;

    fn initial(&self) -> Held {
        if self.is_found { Held::Found } else { Held::Known(None) }
    }

    fn is_read(&self, state: &Held, op: &KeyOp) -> bool {
        matches!(state, Held::Known(_)) && op.asked == Asked::Get
    }

    fn step(&self, state: &Held, op: &KeyOp) -> Option<Held> {
        match state {
            Held::Known(text) => step_known(text.as_deref(), op),
            Held::Found => step_found(op),
            Held::Longer { end, len } => step_longer(end, *len, op),
        }
    }
}

fn step_known(held: Option<&[u8]>, op: &KeyOp) -> Option<Held> {
    let (next, seen) = match &op.asked {
        Asked::Get => (held.map(<[u8]>::to_vec), held.map_or(Seen::Nil, |text| Seen::Text(text.to_vec()))),
        Asked::Set(text) => (Some(text.clone()), Seen::Ok),
        Asked::Append(text) => {
            let next = [held.unwrap_or_default(), text].concat();
            let len = i64::try_from(next.len()).expect("short");
            (Some(next), Seen::Number(len))
        }
        Asked::Increment => {
            let number: i64 = str::from_utf8(held.unwrap_or(b"0")).ok()?.parse().ok()?;
            (Some((number + 1).to_string().into_bytes()), Seen::Number(number + 1))
        }
        Asked::Delete => (None, Seen::Number(i64::from(held.is_some()))),
    };
    op.seen.as_ref().is_none_or(|answered| *answered == seen).then_some(Held::Known(next))
}

/// An operation with an unknown outcome is not a step: its effect is part of the unknown value.
fn step_found(op: &KeyOp) -> Option<Held> {
    Some(match (&op.asked, op.seen.as_ref()?) {
        (Asked::Get, Seen::Nil) => Held::Known(None),
        (Asked::Get, Seen::Text(text)) => Held::Known(Some(text.clone())),
        (Asked::Set(text), Seen::Ok) => Held::Known(Some(text.clone())),
        (Asked::Append(text), Seen::Number(number)) => {
            let len = usize::try_from(*number).ok().filter(|len| *len >= text.len())?;
            Held::Longer { end: text.clone(), len }
        }
        (Asked::Increment, Seen::Number(number)) => Held::Known(Some(number.to_string().into_bytes())),
        (Asked::Delete, Seen::Number(0 | 1)) => Held::Known(None),
        (Asked::Get | Asked::Set(_) | Asked::Append(_) | Asked::Increment | Asked::Delete, _) => return None,
    })
}

fn step_longer(end: &[u8], len: usize, op: &KeyOp) -> Option<Held> {
    match (&op.asked, &op.seen) {
        (Asked::Get, Some(Seen::Text(text))) => {
            (text.len() == len && text.ends_with(end)).then(|| Held::Known(Some(text.clone())))
        }
        (Asked::Set(text), None | Some(Seen::Ok)) => Some(Held::Known(Some(text.clone()))),
        (Asked::Append(text), seen) => {
            let next = Held::Longer { end: [end, text].concat(), len: len + text.len() };
            let told = Seen::Number(i64::try_from(len + text.len()).expect("short"));
            seen.as_ref().is_none_or(|seen| *seen == told).then_some(next)
        }
        (Asked::Delete, None | Some(Seen::Number(1))) => Some(Held::Known(None)),
        (Asked::Get | Asked::Set(_) | Asked::Increment | Asked::Delete, _) => None,
    }
}

/// What all clients saw of one key.
#[derive(Debug, Default)]
pub(super) struct KeyHistory {
    /// Completed operations by loss generation, each with the log index in its reply.
    answered: FlatMap<LossGen, Vec<(LogIndex, Operation<KeyOp>)>>,
    /// Open operations, each with the last generation in which it may take effect. In later ones, an appended write can
    /// only be part of the unknown initial value.
    open: Vec<(LossGen, Open)>,
    /// Writes that completed before a loss, and were waiting for the database again in this generation.
    revived: FlatMap<LossGen, Vec<Open>>,
}

/// An operation with an unknown outcome.
#[derive(Clone, Debug)]
pub(super) struct Open {
    pub(super) operation: Operation<KeyOp>,
    /// The index at which it took effect if at all, where that is known.
    pub(super) index: Option<LogIndex>,
}

/// What all clients saw of one key in one loss generation.
#[derive(Debug)]
pub(super) struct Generation {
    /// The key's sequential model.
    pub(super) model: KeyModel,
    /// Completed operations: a write at its entry, a read after the last entry that it saw.
    pub(super) answered: Vec<(LogIndex, Operation<KeyOp>)>,
    /// Operations with unknown outcomes.
    pub(super) open: Vec<Open>,
}

impl KeyHistory {
    pub(super) fn answer(&mut self, loss_gen: LossGen, index: LogIndex, operation: Operation<KeyOp>) {
        self.answered.entry(loss_gen).or_default().push((index, operation));
    }

    pub(super) fn leave_open(&mut self, latest: LossGen, index: Option<LogIndex>, operation: Operation<KeyOp>) {
        self.open.push((latest, Open { operation, index }));
    }

    /// Records that the database decided in `loss_gen` on the write invoked at `called`. If that write completed in an
    /// earlier generation, the entry that settled it was lost but its proposal survived, so it may take effect once
    /// more.
    pub(super) fn revive(&mut self, loss_gen: LossGen, called: u64) {
        let mut earlier = self.answered.range(..loss_gen).flat_map(|(_, answered)| answered);
        if let Some((_, write)) = earlier.find(|(_, operation)| operation.called == called) {
            let operation = Operation { op: KeyOp { seen: None, ..write.op.clone() }, called, returned: None };
            self.revived.entry(loss_gen).or_default().push(Open { operation, index: None });
        }
    }

    pub(super) fn generations(&self) -> impl Iterator<Item = Generation> {
        self.answered.iter().map(|(loss_gen, answered)| {
            let end = answered.iter().filter_map(|(_, operation)| operation.returned).max();
            // An operation called after the last reply cannot have affected any reply.
            let is_open = |(latest, open): &&(LossGen, Open)| latest >= loss_gen && Some(open.operation.called) < end;
            let open = self.open.iter().filter(is_open).map(|(_, open)| open);
            let open = open.chain(self.revived.get(loss_gen).into_iter().flatten()).cloned().collect();
            Generation { model: KeyModel { is_found: *loss_gen > 0 }, answered: answered.clone(), open }
        })
    }
}

impl Generation {
    /// Returns all operations, with their call and return times.
    pub(super) fn history(&self) -> Vec<Operation<KeyOp>> {
        let open = self.open.iter().map(|open| &open.operation);
        self.answered.iter().map(|(_, operation)| operation).chain(open).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::history::is_linearizable;

    const FOUND: KeyModel = KeyModel { is_found: true };

    /// Whether these sequential operations are linearizable.
    fn is_possible(ops: &[(Asked, Option<Seen>)]) -> bool {
        let operation = |(moment, (asked, seen)): (u64, &(Asked, Option<Seen>))| {
            let op = KeyOp { asked: asked.clone(), seen: seen.clone() };
            Operation { op, called: 2 * moment, returned: seen.is_some().then_some(2 * moment + 1) }
        };
        let history: Vec<_> = (0..).zip(ops).map(operation).collect();
        is_linearizable(&FOUND, &history, 1_000).expect("a short history")
    }

    fn text(text: &str) -> Option<Seen> {
        Some(Seen::Text(text.into()))
    }

    fn append(text: &str) -> Asked {
        Asked::Append(text.into())
    }

    #[test]
    fn whatever_was_found_stays() {
        let number = |number| Some(Seen::Number(number));
        assert!(is_possible(&[(Asked::Get, text("ab")), (Asked::Get, text("ab"))]));
        assert!(!is_possible(&[(Asked::Get, text("ab")), (Asked::Get, text("a"))]));
        assert!(is_possible(&[(append("c"), number(3)), (Asked::Get, text("abc"))]));
        assert!(!is_possible(&[(append("c"), number(3)), (Asked::Get, text("bc"))]), "another length");
        assert!(!is_possible(&[(append("c"), number(3)), (Asked::Get, text("abd"))]), "it was lost");
        assert!(!is_possible(&[(append("c"), number(3)), (append("d"), number(1))]), "it was lost");
        assert!(!is_possible(&[(append("c"), number(3)), (Asked::Get, Some(Seen::Nil))]));
        assert!(is_possible(&[(Asked::Increment, number(8)), (Asked::Increment, number(9))]));
        assert!(!is_possible(&[(Asked::Increment, number(8)), (Asked::Increment, number(8))]));
        assert!(!is_possible(&[(Asked::Get, Some(Seen::Nil)), (Asked::Delete, number(1))]));
    }

    #[test]
    fn an_operation_with_an_unknown_outcome_may_have_been_done_before_the_first_read() {
        assert!(is_possible(&[(append("c"), None), (Asked::Get, text("ab")), (Asked::Get, text("abc"))]));
        assert!(is_possible(&[(append("c"), None), (append("d"), Some(Seen::Number(4))), (Asked::Get, text("abcd"))]));
        assert!(is_possible(&[(Asked::Increment, None), (Asked::Get, text("1")), (Asked::Get, text("1"))]));
        assert!(!is_possible(&[(Asked::Delete, None), (Asked::Get, text("a")), (Asked::Get, text("b"))]));
    }
}
