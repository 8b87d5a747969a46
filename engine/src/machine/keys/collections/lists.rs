//! Lists. A record's name is a [`Position`], and its value an element.

mod position;

use super::args::{Args, End, NO_SUCH_KEY, arity, ranks_between};
use super::long_write::Listed;
use super::room::PopLimit;
use super::spec::{Spec, elements_bytes};
use super::{Outcome, Source, Target};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::keys::kv::{Collection, Kind, OwnedCollection, Record, Side, Sorted};
use position::Position;

const KIND: Kind = Kind::List;

pub(super) const SPECS: &[Spec] = &[
    adding(Spec::write("lpush", |target, args, answer| push(target, args, End::First, answer)))
        .in_parts(Listed::Elements),
    adding(Spec::write("rpush", |target, args, answer| push(target, args, End::Last, answer)))
        .in_parts(Listed::Elements),
    adding(Spec::write("lpushx", |target, args, answer| push_to_existing(target, args, End::First, answer)))
        .event("lpush"),
    adding(Spec::write("rpushx", |target, args, answer| push_to_existing(target, args, End::Last, answer)))
        .event("rpush"),
    Spec::write("lpop", |target, args, answer| pop(target, args, End::First, answer))
        .pops()
        .limits_reply()
        .operands(&["count"]),
    Spec::write("rpop", |target, args, answer| pop(target, args, End::Last, answer))
        .pops()
        .limits_reply()
        .operands(&["count"]),
    adding(Spec::write("linsert", insert)).linear().operands(&["where", "pivot", "element"]),
    adding(Spec::write("lset", set)).operands(&["index", "element"]),
    Spec::write("lrem", remove).linear().operands(&["count", "element"]),
    Spec::write("ltrim", trim).operands(&["start", "stop"]),
    Spec::read("llen", |source, _, answer| source.get(KIND).map(|list| answer.count(list.len()))),
    Spec::read("lindex", index),
    Spec::read("lrange", range),
    Spec::read("lpos", positions).linear(),
];

const fn adding(spec: Spec) -> Spec {
    spec.grows(|add: &Command<'_>| elements_bytes(add, position::NUMBER_BYTES_MAX)).operands(&["element"])
}

fn push(target: &mut Target<'_>, args: Args<'_>, end: End, answer: &mut AnswerSink<'_>) -> Outcome {
    target.grow(KIND, |list| {
        let records = list.view().records();
        let outermost = match end {
            End::First => records.leading().next(),
            End::Last => records.at(records.len().saturating_sub(1)),
        };
        let mut number = outermost.map_or(0, |(name, _)| position::first_number(name));
        for element in args {
            number = number.wrapping_add(end.pick(-1, 1));
            let mut name = [0; position::NUMBER_BYTES_MAX];
            list.push_element(end.pick(Side::First, Side::Last), (position::encode_number(number, &mut name), element));
        }
        answer.count(list.view().len());
        Ok(())
    })
}

fn push_to_existing(target: &mut Target<'_>, args: Args<'_>, end: End, answer: &mut AnswerSink<'_>) -> Outcome {
    if target.get(KIND)?.len() > 0 {
        return push(target, args, end, answer);
    }
    answer.count(0);
    Ok(())
}

/// Returns the elements that a pop of `count` takes.
pub(super) fn outermost(list: Collection<'_>, end: End, count: usize, limit: PopLimit) -> Vec<&[u8]> {
    let records = || list.records().directed(end.ranks(count, list.len()), end == End::Last);
    let count = if count == 1 { 1 } else { limit.count(records().map(|(_, element)| element.len())) };
    records().take(count).map(|(_, element)| element).collect()
}

fn pop(target: &mut Target<'_>, mut args: Args<'_>, end: End, answer: &mut AnswerSink<'_>) -> Outcome {
    if args.len() > 1 {
        return Err(arity(end.pick("lpop", "rpop")));
    }
    let (count, limit) = (args.optional_count()?, PopLimit::of(target.command));
    target.edit(KIND, |list| {
        match (count, list.view().len()) {
            (None, 0) => answer.nil(),
            (Some(_), 0) => answer.null_array(),
            (None, len) => list.retain(end.ranks(1, len), |(_, element)| {
                answer.bulk(element);
                false
            }),
            (Some(count), len) => {
                let popped = outermost(list.view(), end, count, limit);
                answer.array(popped.len());
                popped.iter().for_each(|element| answer.bulk(element));
                list.remove_range(end.ranks(popped.len(), len));
            }
        }
        Ok(())
    })
}

fn insert(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (side, pivot, element) = (args.choice(&[("before", 0), ("after", 1)])?, args.value()?, args.value()?);
    target.grow(KIND, |list| {
        let found = list.view().records().iter().position(|(_, element)| element == pivot);
        found.inspect(|rank| insert_at(list, rank + side, element));
        answer.int(match (found, list.view().len()) {
            (None, 1..) => -1,
            (_, len) => i64::try_from(len).unwrap_or(i64::MAX),
        });
        Ok(())
    })
}

fn insert_at(list: &mut OwnedCollection, rank: usize, element: &[u8]) {
    let at = |rank: Option<usize>| Some(Position::decode(list.view().records().at(rank?)?.0));
    let position = Position::between(at(rank.checked_sub(1)), at(Some(rank)));
    list.put(&position.encode(), element);
    if !position.is_crowded() {
        return;
    }
    let ranks = list.view().records().ranks_under(&position.root().encode());
    let elements: Vec<_> = list.view().records().range(ranks.clone()).map(|(_, element)| element.to_vec()).collect();
    list.remove_range(ranks);
    for (position, element) in position.root().spaced().zip(elements) {
        list.put(&position.encode(), &element);
    }
}

fn record_at(records: Sorted<'_>, index: i64) -> Option<Record<'_>> {
    let from_start = if index < 0 { index.saturating_add_unsigned(records.len() as u64) } else { index };
    records.at(usize::try_from(from_start).ok().filter(|rank| *rank < records.len())?)
}

fn set(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    target.grow(KIND, |list| {
        if list.view().len() == 0 {
            return Err(NO_SUCH_KEY.into());
        }
        let name = record_at(list.view().records(), args.integer()?).ok_or("ERR index out of range")?.0.to_vec();
        list.put(&name, args.value()?);
        answer.ok();
        Ok(())
    })
}

/// Iterates over the ranks of an element among the `len` records at one end, from that end on.
fn matches<'a>(records: Sorted<'a>, element: &'a [u8], from: End, len: usize) -> impl Iterator<Item = usize> {
    let found = records.directed(from.ranks(len, records.len()), from == End::Last).enumerate();
    found.filter(move |(_, (_, other))| *other == element).map(move |(at, _)| from.pick(at, records.len() - 1 - at))
}

/// Splits a number whose sign names an end.
fn signed(number: i64) -> (End, usize) {
    (if number < 0 { End::Last } else { End::First }, usize::try_from(number.unsigned_abs()).unwrap_or(usize::MAX))
}

fn or_all(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

fn remove(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let ((from, count), element) = (signed(args.integer()?), args.value()?);
    target.edit(KIND, |list| {
        let (len, mut found) = (list.view().len(), matches(list.view().records(), element, from, usize::MAX));
        let first = found.next();
        let last = found.take(or_all(count) - 1).last().or(first);
        if let Some((first, last)) = first.zip(last) {
            list.retain(first.min(last)..first.max(last) + 1, |(_, other)| other != element);
        }
        answer.count(len - list.view().len());
        Ok(())
    })
}

fn trim(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (first, last) = (args.integer()?, args.integer()?);
    target.edit(KIND, |list| {
        let len = list.view().len();
        let kept = ranks_between(first, last, len);
        list.remove_range(kept.end..len);
        list.remove_range(0..kept.start);
        answer.ok();
        Ok(())
    })
}

fn index(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let records = source.get(KIND)?.records();
    match if records.len() == 0 { None } else { record_at(records, args.integer()?) } {
        Some((_, element)) => answer.bulk(element),
        None => answer.nil(),
    }
    Ok(())
}

fn range(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (first, last, records) = (args.integer()?, args.integer()?, source.get(KIND)?.records());
    let ranks = ranks_between(first, last, records.len());
    answer.array(ranks.len());
    answer.each(records.range(ranks), |answer, (_, element)| answer.bulk(element));
    Ok(())
}

fn positions(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    const RANK_ZERO: &str = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
        negative to start from the end of the list";
    let (element, mut rank, mut count, mut len) = (args.value()?, 1, None, 0);
    while !args.is_empty() {
        if args.option("rank") {
            rank = Some(args.integer()?).filter(|rank| *rank != 0).ok_or(RANK_ZERO)?;
        } else if args.option("count") {
            count = Some(args.at_least(0, "ERR COUNT can't be negative")?);
        } else if args.option("maxlen") {
            len = args.at_least(0, "ERR MAXLEN can't be negative")?;
        } else {
            args.end()?;
        }
    }
    let (from, rank) = signed(rank);
    let found = matches(source.get(KIND)?.records(), element, from, or_all(len)).skip(rank - 1);
    let found: Vec<usize> = found.take(count.map_or(1, or_all)).collect();
    match count {
        Some(_) => answer.array(found.len()),
        None if found.is_empty() => answer.nil(),
        None => {}
    }
    found.into_iter().for_each(|rank| answer.count(rank));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insertions_keep_their_order_and_names_stay_short() {
        let (mut list, mut model, mut rng) = (OwnedCollection::new(KIND), Vec::new(), fastrand::Rng::with_seed(1));
        for number in 0..3000_u16 {
            // Always in the middle is the worst case.
            let rank = if number < 2000 { model.len() / 2 } else { rng.usize(..=model.len()) };
            model.insert(rank, number.to_le_bytes());
            insert_at(&mut list, rank, &number.to_le_bytes());
        }
        assert!(list.view().records().iter().map(|(_, element)| element).eq(model.iter()));
        assert!(list.view().records().iter().all(|(name, _)| name.len() <= 24));
    }
}
