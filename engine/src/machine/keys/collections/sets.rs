//! Sets. A record's name is a member behind its hash.

use std::collections::BTreeSet;

use super::args::{Args, SYNTAX};
use super::long_write::Listed;
use super::room::PopLimit;
use super::spec::{Spec, elements_bytes};
use super::{Outcome, Score, Source, Steps, Target, build, collection_of};
use crate::machine::answer::AnswerSink;
use crate::machine::answer::typed::Token;
use crate::machine::command::Command;
use crate::machine::descriptor::Right;
use crate::machine::keys::kv::{Collection, HASH_BYTES, Kind, Record, digest_of_record, hashed};

pub(super) const SPECS: &[Spec] = &[
    Spec::write("sadd", add)
        .grows(|add| elements_bytes(add, HASH_BYTES))
        .operands(&["member"])
        .in_parts(Listed::Members),
    Spec::write("srem", remove).operands(&["member"]).in_parts(Listed::Members),
    Spec::read("scard", |source, _, answer| source.get(Kind::Set).map(|set| answer.count(set.len()))),
    Spec::read("sismember", is_member),
    Spec::read("smismember", are_members),
    Spec::read("smembers", members),
    Spec::read("srandmember", random_members).random().costs(picks_cost),
    Spec::read("sscan", |source, args, answer| scan(source.get(Kind::Set)?, args, answer)),
    Spec::evaluated("spop", [Right::Both; 2], pop).random().costs(picks_cost),
];

const PICKS_MAX: usize = 100_000;
const TOO_MANY_PICKS: &str = "ERR value is out of range, at most 100000 members can be picked at random";

pub(super) fn member_of<'a>((name, _): Record<'a>) -> &'a [u8] {
    name.get(HASH_BYTES..).unwrap_or_default()
}

pub(super) fn contains(set: Collection<'_>, member: &[u8]) -> bool {
    set.records().get(&hashed(member)).is_some()
}

pub(super) fn write_set<'a>(count: usize, members: impl Iterator<Item = &'a [u8]>, answer: &mut AnswerSink<'_>) {
    answer.typed(|answer| {
        answer.counted(Token::Set, count);
        answer.each(members, |answer, member| answer.bulk(member));
    });
}

fn add(target: &mut Target<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    answer.count(target.grow(Kind::Set, |set| Ok(args.filter(|member| set.put(&hashed(member), b"")).count()))?);
    Ok(())
}

fn remove(target: &mut Target<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    answer.count(target.edit(Kind::Set, |set| Ok(args.filter(|member| set.remove(&hashed(member))).count()))?);
    Ok(())
}

fn is_member(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    answer.int(contains(source.get(Kind::Set)?, args.value()?).into());
    Ok(())
}

fn are_members(source: Source<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let set = source.get(Kind::Set)?;
    answer.array(args.len());
    args.for_each(|member| answer.int(contains(set, member).into()));
    Ok(())
}

fn members(source: Source<'_>, _: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let set = source.get(Kind::Set)?;
    write_set(set.len(), set.records().iter().map(member_of), answer);
    Ok(())
}

fn random_members(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    if args.len() > 1 {
        return Err(SYNTAX.into());
    }
    let count = (!args.is_empty()).then(|| args.integer()).transpose()?;
    let picked = pick(source.get(Kind::Set)?, count.unwrap_or(1), source.command.time)?;
    match count {
        Some(_) => answer.array(picked.len()),
        None if picked.is_empty() => answer.nil(),
        None => {}
    }
    picked.into_iter().for_each(|record| answer.bulk(member_of(record)));
    Ok(())
}

fn pop(steps: &mut dyn Steps, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let mut args = Args::of(command);
    if args.len() > 1 {
        return Err(SYNTAX.into());
    }
    let count = args.optional_count()?;
    let wanted = i64::try_from(count.unwrap_or(1).min(PICKS_MAX)).unwrap_or(0);
    let mut picked = pick(collection_of(steps.keys(), command.key, Kind::Set)?, wanted, command.time)?;
    // The entry holds them twice, with the reply. A node that lacks the memory for a large entry must still drain the set.
    let bytes_max = steps.popped_bytes_max(answer);
    let room_bytes = if steps.affords(bytes_max, 0) { steps.room_bytes() } else { steps.reply_room_bytes() };
    let limit = PopLimit::bytes(bytes_max.min(room_bytes / 3));
    picked.truncate(limit.count(picked.iter().map(|(name, _)| name.len())));
    let picked = picked.into_iter().map(member_of);
    let removal = (picked.len() > 0).then(|| build("srem", [command.key].into_iter().chain(picked.clone())));
    match (count, picked.clone().next()) {
        (Some(_), _) => write_set(picked.len(), picked, answer),
        (None, Some(member)) => answer.bulk(member),
        (None, None) => answer.nil(),
    }
    // It cannot fail unless the whole request is aborted.
    removal.inspect(|removal| _ = steps.write(&removal.command()));
    Ok(())
}

pub(super) fn picks_cost(source: Source<'_>) -> usize {
    const PICK_NS: usize = 200;
    let count = Args::of(source.command).integer().map_or(1, i64::unsigned_abs);
    usize::try_from(count).map_or(PICKS_MAX, |count| count.min(PICKS_MAX)) * PICK_NS
}

/// Picks `count` different records, or with repetition if it is negative.
pub(super) fn pick(collection: Collection<'_>, count: i64, seed: i64) -> Outcome<Vec<Record<'_>>> {
    let records = collection.records();
    let ranks = draw_ranks(records.len(), count, seed)?;
    if count >= 0 && ranks.len() == records.len() {
        return Ok(records.iter().collect());
    }
    Ok(ranks.into_iter().filter_map(|rank| records.at(rank)).collect())
}

/// Draws `count` different ranks below `len`, or with repetition if it is negative.
pub(super) fn draw_ranks(len: usize, count: i64, seed: i64) -> Outcome<Vec<usize>> {
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let wanted = if count < 0 { wanted } else { wanted.min(len) };
    if wanted > PICKS_MAX {
        return Err(TOO_MANY_PICKS.into());
    } else if len == 0 || (count >= 0 && wanted == len) {
        return Ok((0..len).collect());
    }
    // Replicas repeat the draws within a transaction.
    let draw = |number: usize, end: usize| {
        let bits = digest_of_record(0, &seed.to_le_bytes(), &(number as u64).to_le_bytes());
        usize::try_from(bits % end as u64).unwrap_or(0)
    };
    if count < 0 {
        return Ok((0..wanted).map(|number| draw(number, len)).collect());
    }
    // Floyd's sampling.
    let mut ranks = BTreeSet::new();
    for last in len - wanted..len {
        if !ranks.insert(draw(last, last + 1)) {
            ranks.insert(last);
        }
    }
    Ok(ranks.into_iter().collect())
}

/// Answers the next cursor and some members, each with its score or nothing.
pub(super) fn scan(collection: Collection<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    const COUNT_MAX: usize = 1 << 16;
    let (next, found) = collection.scan(args.integer()?, args.at_least(1, SYNTAX)?.min(COUNT_MAX));
    answer.array(2);
    answer.int(next);
    answer.array(2 * found.len());
    for (member, score) in found {
        answer.bulk(member);
        match score {
            Some(score) => Score::from_bytes(score).with_text(|text| answer.bulk(text)),
            None => answer.bulk(b""),
        }
    }
    Ok(())
}
