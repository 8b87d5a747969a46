//! Unions, intersections and differences of sets and sorted sets.
//!
//! # Bounds
//! A command looks at [`WORK_MAX`] members, of which a long one counts as several. It is refused if it would need more.

use super::args::{Args, SYNTAX};
use super::moves::{building_bytes, check_room, check_stored, store};
use super::sets::{contains, member_of, write_set};
use super::sorted_sets::{Scored, score_of, scored, write_members};
use super::spec::Spec;
use super::{ELEMENTS_MAX, Outcome, Score, Source, Steps, collection_of};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::descriptor::{Layout, Right};
use crate::machine::keys::kv::{Collection, Kind, Kv, hash_of, hashed, push_record};

pub(super) const SPECS: &[Spec] = &[
    Spec::read("sunion", read).keys(Layout::All).costs(cost),
    Spec::read("sinter", read).keys(Layout::All).costs(cost),
    Spec::read("sdiff", read).keys(Layout::All).costs(cost),
    Spec::read("sintercard", read).keys(Layout::Counted(0)).costs(cost),
    Spec::evaluated("sunionstore", STORES, write).keys(Layout::All).costs(cost),
    Spec::evaluated("sinterstore", STORES, write).keys(Layout::All).costs(cost),
    Spec::evaluated("sdiffstore", STORES, write).keys(Layout::All).costs(cost),
    Spec::read("zunion", read).keys(Layout::Counted(0)).costs(cost),
    Spec::read("zinter", read).keys(Layout::Counted(0)).costs(cost),
    Spec::read("zdiff", read).keys(Layout::Counted(0)).costs(cost),
    Spec::read("zintercard", read).keys(Layout::Counted(0)).costs(cost),
    Spec::evaluated("zunionstore", STORES, write).keys(Layout::OneAndCounted).costs(cost),
    Spec::evaluated("zinterstore", STORES, write).keys(Layout::OneAndCounted).costs(cost),
    Spec::evaluated("zdiffstore", STORES, write).keys(Layout::OneAndCounted).costs(cost),
];

pub(super) const STORES: [Right; 2] = [Right::Write, Right::Read];
/// The time to combine one member, and to store it.
pub(super) const MEMBER_NS: usize = 300;
/// A command runs in one turn, and other requests wait for it. This many members take a few seconds.
const WORK_MAX: usize = 1 << 22;
const TOO_MANY: &str = "ERR the command would look at more than 4194304 members; use fewer or smaller keys, or combine \
    them with SSCAN or ZSCAN";
/// Replicas store the reply of a logged transaction, so its limit must be the same in all releases. A leader evaluates a
/// transaction instead if it foresees the cost.
const TOO_MANY_LOGGED: &str = "ERR the command would look at more than 131072 members; use fewer or smaller keys, or combine \
    them with SSCAN or ZSCAN";

const NEGATIVE_LIMIT: &str = "ERR LIMIT can't be negative";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

type Aggregate = fn(f64, f64) -> f64;
const AGGREGATES: [(&str, Aggregate); 3] = [("sum", |one, other| one + other), ("min", f64::min), ("max", f64::max)];

/// A set or sorted set with its weight.
#[derive(Clone, Copy)]
struct Operand<'a>(Collection<'a>, f64);

impl<'a> Operand<'a> {
    /// Iterates in the order of hashes, except over a small sorted set. Look-ups in other operands then stay in the cache.
    fn members(self) -> impl Iterator<Item = Scored<'a>> {
        let index = self.0.index();
        index.unwrap_or(self.0.records()).iter().map(move |record| {
            let (member, score) = match index {
                Some(_) => (member_of(record), Some(Score::split(record.1).1)),
                None if self.0.kind() == Kind::Set => (member_of(record), None),
                None => (scored(record).0, Some(scored(record).1)),
            };
            (member, self.weighted(score))
        })
    }

    fn score_of(self, member: &[u8]) -> Option<Score> {
        if self.0.kind() == Kind::Set {
            return contains(self.0, member).then(|| self.weighted(None));
        }
        score_of(self.0, member).map(|score| self.weighted(Some(score)))
    }

    fn weighted(self, score: Option<Score>) -> Score {
        Score::new(score.map_or(1.0, Score::number) * self.1).unwrap_or(Score::ZERO)
    }

    fn work(self) -> usize {
        const BYTES_PER_MEMBER: usize = 512;
        self.0.len() + self.0.records().totals().bytes / BYTES_PER_MEMBER
    }
}

/// A parsed command. Its name says what it does, such as `z` `inter` `card`.
struct Combination<'a> {
    kind: Kind,
    operation: Operation,
    operands: Vec<Operand<'a>>,
    aggregate: Aggregate,
    has_scores: bool,
    /// Set if only the members are counted, up to so many.
    limit: Option<usize>,
}

impl<'a> Combination<'a> {
    fn parse(keys: &'a Kv, command: &Command<'_>) -> Outcome<Self> {
        let (name, mut args) = (command.descriptor().name, Args::of(command));
        let kind = if name.starts_with('s') { Kind::Set } else { Kind::SortedSet };
        let (stores, counts) = (name.ends_with("store"), name.ends_with("card"));
        let operation = match &name[1..5] {
            "unio" => Operation::Union,
            "diff" => Operation::Difference,
            _ => Operation::Intersection,
        };
        args.list(stores.into())?;
        let count = match kind {
            Kind::Set if !counts => args.len(),
            Kind::Set => Some(args.at_least(1, "ERR numkeys should be greater than 0")?)
                .filter(|count| *count <= args.len())
                .ok_or("ERR Number of keys can't be greater than number of args")?,
            Kind::SortedSet | Kind::List | Kind::Stream => (usize::try_from(args.integer()?).ok())
                .filter(|count| *count > 0)
                .ok_or_else(|| format!("ERR at least 1 input key is needed for '{name}' command"))?,
        };
        let operand = |key| collection_of(keys, key, kind).or_else(|_| collection_of(keys, key, Kind::Set));
        let operands = args.list(count)?.into_iter().map(|key| operand(key).map(|it| Operand(it, 1.0)));
        if kind == Kind::Set {
            // Here Redis looks at the options before the keys.
            let mut options = args.clone();
            while options.option("limit") {
                options.at_least(0, NEGATIVE_LIMIT)?;
            }
            options.end()?;
        }
        let (operands, limit) = (operands.collect::<Outcome<_>>()?, counts.then_some(usize::MAX));
        let mut parsed = Self { kind, operation, operands, aggregate: AGGREGATES[0].1, has_scores: false, limit };
        while !args.is_empty() {
            parsed.read_option(&mut args, stores)?;
        }
        if operation != Operation::Difference {
            parsed.operands.sort_by_key(|operand| operand.0.len());
        }
        Ok(parsed)
    }

    fn read_option(&mut self, args: &mut Args<'_>, stores: bool) -> Outcome {
        let is_weighted = self.limit.is_none() && self.operation != Operation::Difference;
        if is_weighted && args.clone().nth(self.operands.len()).is_some() && args.flag("weights") {
            for (Operand(_, weight), text) in self.operands.iter_mut().zip(args) {
                *weight = Score::parse(text).ok_or("ERR weight value is not a float")?.number();
            }
        } else if is_weighted && args.option("aggregate") {
            self.aggregate = args.choice(&AGGREGATES)?;
        } else if self.limit.is_none() && !stores && args.flag("withscores") {
            self.has_scores = true;
        } else if self.limit.is_some() && args.option("limit") {
            let limit = args.at_least(0, NEGATIVE_LIMIT)?;
            self.limit = Some(if limit == 0 { usize::MAX } else { limit });
        } else {
            return Err(SYNTAX.into());
        }
        Ok(())
    }

    fn work(&self) -> usize {
        let mut work = self.operands.iter().map(|operand| operand.work());
        match self.operation {
            Operation::Union => work.sum(),
            Operation::Intersection | Operation::Difference => work.next().unwrap_or(0) * work.len().max(1),
        }
    }

    /// Returns the result in the order of its records, in which it loads quickest. What is only counted has no order.
    fn members(&self) -> Outcome<Vec<Scored<'a>>> {
        let Some((first, others)) = self.operands.split_first() else { return Err(SYNTAX.into()) };
        if self.work() > WORK_MAX {
            return Err(TOO_MANY.into());
        }
        let combined = |one: Score, other: Score| {
            Score::new((self.aggregate)(one.number(), other.number())).unwrap_or(Score::ZERO)
        };
        let mut members: Vec<Scored<'a>> = match self.operation {
            Operation::Union => {
                let mut all = Vec::with_capacity(self.operands.iter().map(|operand| operand.0.len()).sum());
                let members = self.operands.iter().flat_map(|operand| operand.members());
                all.extend(members.map(|(member, score)| ((hash_of(member), member), score)));
                // A stable sort merges the operands' runs, and keeps the order in which scores are combined.
                all.sort_by_key(|(name, _)| *name);
                all.dedup_by(|(name, score), (kept, sum)| {
                    (name == kept).then(|| *sum = combined(*sum, *score)).is_some()
                });
                all.into_iter().map(|((_, member), score)| (member, score)).collect()
            }
            Operation::Intersection => (first.members())
                .filter_map(|(member, score)| {
                    let score =
                        others.iter().try_fold(score, |sum, other| Some(combined(sum, other.score_of(member)?)));
                    Some((member, score?))
                })
                .take(self.limit.unwrap_or(usize::MAX))
                .collect(),
            Operation::Difference => first
                .members()
                .filter(|(member, _)| others.iter().all(|other| other.score_of(member).is_none()))
                .collect(),
        };
        if self.kind == Kind::SortedSet && self.limit.is_none() {
            members.sort_unstable_by_key(|(member, score)| (*score, *member));
        }
        Ok(members)
    }
}

fn cost(source: Source<'_>) -> usize {
    let work = Combination::parse(source.keys, source.command).map(|combination| combination.work());
    work.ok().filter(|work| *work <= WORK_MAX).unwrap_or(0) * MEMBER_NS
}

/// Estimates the memory that a combination of more than [`ELEMENTS_MAX`] members takes. Returns 0 for any other command.
pub(in crate::machine) fn combining_bytes(keys: &Kv, command: &Command<'_>) -> usize {
    // The list of members, and the room to grow and sort it.
    const MEMBER_BYTES: usize = 2 * size_of::<Scored<'static>>();
    let name = command.descriptor().name;
    let parsed = SPECS.iter().find(|spec| spec.name == name).and_then(|_| Combination::parse(keys, command).ok());
    let Some(combination) = parsed.filter(|combination| combination.work() > ELEMENTS_MAX) else { return 0 };
    let mut counts = combination.operands.iter().map(|operand| operand.0.len());
    if combination.operation != Operation::Union {
        return counts.next().unwrap_or(0) * MEMBER_BYTES;
    }
    // Finding the duplicates would take most of the command's time.
    let count: usize = counts.sum();
    count * MEMBER_BYTES + if name.ends_with("store") { building_bytes(count) } else { 0 }
}

fn read(source: Source<'_>, _: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let combination = Combination::parse(source.keys, source.command)?;
    if source.keys.is_in_batch() && combination.work() > ELEMENTS_MAX {
        return Err(TOO_MANY_LOGGED.into());
    }
    let mut members = combination.members()?;
    if (combination.kind, combination.operation) == (Kind::Set, Operation::Union) {
        // Replicas store the reply of a logged transaction, so its order must be the same in all releases.
        members.sort_unstable();
    }
    let members = members.into_iter();
    if combination.limit.is_some() {
        answer.count(members.len());
    } else if combination.kind == Kind::Set {
        write_set(members.len(), members.map(|(member, _)| member), answer);
    } else {
        write_members((members.len(), members), combination.has_scores, answer);
    }
    Ok(())
}

fn write(steps: &mut dyn Steps, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let combination = Combination::parse(steps.keys(), command)?;
    if combination.operation == Operation::Union {
        combination.operands.iter().try_for_each(|operand| check_stored(operand.0.len()))?;
    }
    let (kind, members) = (combination.kind, combination.members()?);
    check_room(&*steps, members.len(), members.iter().map(|(member, _)| member.len()).sum())?;
    let name = |(member, score): Scored<'_>| if kind == Kind::Set { hashed(member) } else { score.name(member) };
    let (count, mut encoded) = (members.len(), vec![kind as u8]);
    members.into_iter().for_each(|member| push_record(&mut encoded, (&name(member), b"")));
    store(steps, command.key, &encoded)?;
    answer.count(count);
    Ok(())
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::*;
    use crate::machine::keys::collections::tests::{encode, run, store};

    #[test]
    fn results_come_in_the_order_of_their_records_and_sunion_replies_by_member() {
        let mut keys = store();
        for (key, numbers) in [("a", 0..400), ("b", 300..600), ("c", 395..405)] {
            run(&mut keys, &format!("sadd {{s}}{key} {}", numbers.clone().join(" "))).unwrap();
            let pairs = numbers.map(|number| format!("{} {number}", number % 7)).join(" ");
            run(&mut keys, &format!("zadd {{s}}z{key} {pairs}")).unwrap();
        }
        for (operation, numbers) in [("union", 0..600), ("inter", 395..400), ("diff", 0..300)] {
            let names = |line: String, name: fn(Scored<'_>) -> Vec<u8>| {
                let request = encode(&line);
                let members = Combination::parse(&keys, &request.command()).and_then(|parsed| parsed.members());
                members.ok().unwrap().into_iter().map(name).collect_vec()
            };
            let expected = numbers.clone().map(|number: i32| hashed(number.to_string().as_bytes()));
            let line = format!("s{operation} {{s}}a {{s}}b {{s}}c");
            assert_eq!(names(line, |(member, _)| hashed(member)), expected.sorted().collect_vec());

            let expected = numbers.map(|number| {
                let scores =
                    [0..400, 300..600, 395..405].map(|held| if held.contains(&number) { number % 7 } else { 0 });
                Score::new(scores.iter().sum::<i32>().into()).unwrap().name(number.to_string().as_bytes())
            });
            let line = format!("z{operation} 3 {{s}}za {{s}}zb {{s}}zc");
            assert_eq!(names(line, |(member, score)| score.name(member)), expected.sorted().collect_vec());
        }
        let reply = run(&mut keys, "sunion {s}c {s}c").unwrap();
        let position = |number: i32| reply.windows(3).position(|text| text == number.to_string().as_bytes()).unwrap();
        assert!((395..405).map(position).is_sorted());
    }
}
