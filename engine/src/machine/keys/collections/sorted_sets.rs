//! Sorted sets. A record's name is a member behind its [`Score`].

mod range;

use super::args::{Args, End, SYNTAX};
use super::long_write::{Listed, Resumable};
use super::room::PopLimit;
use super::sets::{pick, picks_cost, scan};
use super::spec::{Spec, elements_bytes};
use super::{Outcome, Score, Source, Target};
use crate::machine::answer::AnswerSink;
use crate::machine::answer::typed::Token;
use crate::machine::command::Command;
use crate::machine::descriptor::Emit;
use crate::machine::keys::kv::{Collection, Kind, OwnedCollection, Record, Removal};
use crate::machine::keys::strings::NOT_FLOAT;
pub(super) use range::Selection;
use range::{Bounds, By};

const KIND: Kind = Kind::SortedSet;

pub(super) const SPECS: &[Spec] = &[
    Spec::write("zadd", |target, args, answer| add(target, args, Options::default(), answer))
        .grows(growth)
        .records(emit_added)
        .in_parts(Listed::ScoredMembers),
    Spec::write("zincrby", |target, args, answer| add(target, args, Options::INCREMENT, answer))
        .grows(growth)
        .reveals()
        .event("zincr")
        .operands(&["by", "member"]),
    Spec::write("zrem", remove).operands(&["member"]).in_parts(Listed::Members),
    Spec::write("zpopmin", |target, args, answer| pop(target, args, End::First, answer))
        .pops()
        .limits_reply()
        .operands(&["count"]),
    Spec::write("zpopmax", |target, args, answer| pop(target, args, End::Last, answer))
        .pops()
        .limits_reply()
        .operands(&["count"]),
    Spec::write("zremrangebyrank", |target, args, answer| remove_range(target, args, By::Rank, answer))
        .sliced(|source, steps_max| plan_removal(source, By::Rank, steps_max))
        .operands(&["start", "stop"]),
    Spec::write("zremrangebyscore", |target, args, answer| remove_range(target, args, By::Score, answer))
        .sliced(|source, steps_max| plan_removal(source, By::Score, steps_max))
        .operands(&["min", "max"]),
    Spec::write("zremrangebylex", |target, args, answer| remove_range(target, args, By::Member, answer))
        .sliced(|source, steps_max| plan_removal(source, By::Member, steps_max))
        .operands(&["min", "max"]),
    Spec::read("zcard", |source, _, answer| source.get(KIND).map(|set| answer.count(set.len()))),
    Spec::read("zscore", score),
    Spec::read("zmscore", scores),
    Spec::read("zrank", |source, args, answer| rank(source, args, End::First, answer)),
    Spec::read("zrevrank", |source, args, answer| rank(source, args, End::Last, answer)),
    Spec::read("zcount", |source, args, answer| count(source, args, By::Score, answer)),
    Spec::read("zlexcount", |source, args, answer| count(source, args, By::Member, answer)),
    Spec::read("zrange", |source, args, answer| range(source, args, None, answer)),
    Spec::read("zrevrange", |source, args, answer| range(source, args, Some((By::Rank, End::Last)), answer)),
    Spec::read("zrangebyscore", |source, args, answer| range(source, args, Some((By::Score, End::First)), answer)),
    Spec::read("zrevrangebyscore", |source, args, answer| range(source, args, Some((By::Score, End::Last)), answer)),
    Spec::read("zrangebylex", |source, args, answer| range(source, args, Some((By::Member, End::First)), answer)),
    Spec::read("zrevrangebylex", |source, args, answer| range(source, args, Some((By::Member, End::Last)), answer)),
    Spec::read("zrandmember", random_members).random().costs(picks_cost),
    Spec::read("zscan", |source, args, answer| scan(source.get(KIND)?, args, answer)),
];

fn growth(add: &Command<'_>) -> usize {
    // What is counted for the argument with the score covers its bytes.
    KIND.copies() * elements_bytes(add, 0)
}

pub(super) type Scored<'a> = (&'a [u8], Score);

pub(super) fn scored((name, _): Record<'_>) -> Scored<'_> {
    Score::split(name)
}

pub(super) fn score_of(set: Collection<'_>, member: &[u8]) -> Option<Score> {
    set.score_of(member).map(Score::from_bytes)
}

/// Answers `count` members, with their scores or without.
pub(super) fn write_members<'a>(
    (count, members): (usize, impl Iterator<Item = Scored<'a>>),
    has_scores: bool,
    answer: &mut AnswerSink<'_>,
) {
    if !has_scores {
        answer.array(count);
        return answer.each(members, |answer, (member, _)| answer.bulk(member));
    }
    answer.typed(|answer| {
        answer.counted(Token::Pairs, count);
        answer.each(members, |answer, member| {
            answer.token(Token::Pair);
            write_scored(member, answer);
        });
    });
}

pub(super) fn write_scored((member, score): Scored<'_>, answer: &mut AnswerSink<'_>) {
    answer.bulk(member);
    score.write(answer);
}

fn write_score(score: Option<Score>, answer: &mut AnswerSink<'_>) {
    match score {
        Some(score) => score.write(answer),
        None => answer.nil(),
    }
}

/// The options of `ZADD`, as bits in the order of [`Options::WORDS`].
#[derive(Clone, Copy, Default)]
struct Options(u8);

impl Options {
    const WORDS: [&str; 6] = ["NX", "XX", "GT", "LT", "CH", "INCR"];
    const IF_ABSENT: Self = Self(1);
    const IF_PRESENT: Self = Self(1 << 1);
    const IF_GREATER: Self = Self(1 << 2);
    const IF_LESS: Self = Self(1 << 3);
    const COUNT_CHANGED: Self = Self(1 << 4);
    const INCREMENT: Self = Self(1 << 5);

    fn read(mut self, args: &mut Args<'_>) -> Self {
        while args.peek().and_then(<[u8]>::first).is_some_and(u8::is_ascii_alphabetic)
            && let Some(bit) = Self::WORDS.iter().position(|word| args.flag(word))
        {
            self.0 |= 1 << bit;
        }
        self
    }

    fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    fn check(self, arg_count: usize) -> Outcome {
        let conditions = [Self::IF_ABSENT, Self::IF_GREATER, Self::IF_LESS].into_iter().filter(|it| self.has(*it));
        Err(Into::into(if arg_count == 0 || !arg_count.is_multiple_of(2) {
            SYNTAX
        } else if self.has(Self::IF_ABSENT) && self.has(Self::IF_PRESENT) {
            "ERR XX and NX options at the same time are not compatible"
        } else if conditions.count() > 1 {
            "ERR GT, LT, and/or NX options at the same time are not compatible"
        } else if self.has(Self::INCREMENT) && arg_count > 2 {
            "ERR INCR option supports a single increment-element pair"
        } else {
            return Ok(());
        }))
    }

    /// Adds or updates a member. Returns its old and its new score, unless a condition fails.
    fn put(self, set: &mut OwnedCollection, (member, score): Scored<'_>) -> Outcome<Option<(Option<Score>, Score)>> {
        let mut outcome = Ok(None);
        set.update_score(member, |old| {
            let old = old.map(Score::from_bytes);
            outcome = self.decide(old, score).map(|new| new.map(|new| (old, new)));
            if let Ok(Some((_, new))) = outcome { Some(new.to_bytes()) } else { None }
        });
        outcome
    }

    /// Returns the new score of a member, unless a condition fails.
    fn decide(self, old: Option<Score>, score: Score) -> Outcome<Option<Score>> {
        let Some(old) = old else { return Ok((!self.has(Self::IF_PRESENT)).then_some(score)) };
        if self.has(Self::IF_ABSENT) {
            return Ok(None);
        }
        let new = if self.has(Self::INCREMENT) { Score::new(old.number() + score.number()) } else { Some(score) };
        let new = new.ok_or("ERR resulting score is not a number (NaN)")?;
        let is_refused = (self.has(Self::IF_GREATER) && new <= old) || (self.has(Self::IF_LESS) && new >= old);
        Ok((!is_refused).then_some(new))
    }
}

fn add(target: &mut Target<'_>, mut args: Args<'_>, options: Options, answer: &mut AnswerSink<'_>) -> Outcome {
    let options = options.read(&mut args);
    options.check(args.len())?;
    let pairs = itertools::Itertools::tuples(args).map(|(score, member)| Some((member, Score::parse(score)?)));
    let members: Vec<Scored<'_>> = pairs.collect::<Option<_>>().ok_or(NOT_FLOAT)?;
    let (mut count, mut last) = (0, None);
    target.grow(KIND, |set| {
        for member in members {
            last = options.put(set, member)?;
            let counts = |(old, new): (Option<Score>, Score)| {
                old.is_none_or(|old| old != new && options.has(Options::COUNT_CHANGED))
            };
            count += usize::from(last.is_some_and(counts));
        }
        Ok(())
    })?;
    if options.has(Options::INCREMENT) {
        answer.typed(|answer| write_score(last.map(|(_, new)| new), answer));
    } else {
        answer.count(count);
    }
    Ok(())
}

/// Whether a `ZADD` has the option `INCR`.
pub(super) fn is_increment(add: &Command<'_>) -> bool {
    Options::default().read(&mut Args::of(add)).has(Options::INCREMENT)
}

fn emit_added<'a>(add: &Command<'a>, emit: &mut Emit<'a, '_>) {
    let mut args = Args::of(add);
    let options = Options::default().read(&mut args);
    let conditions = (0..4).filter(|bit| options.has(Options(1 << bit))).map(|bit| Options::WORDS[bit]);
    let conditions = conditions.collect::<Vec<_>>().join(" ").into_bytes();
    let operand = if options.has(Options::INCREMENT) { "by" } else { "score" };
    for (score, member) in itertools::Itertools::tuples(args) {
        let conditions = (!conditions.is_empty()).then(|| ("if", conditions.clone().into()));
        emit(
            Some(add.key),
            [(operand, score.into()), ("member", member.into())].into_iter().chain(conditions).collect(),
        );
    }
}

fn remove(target: &mut Target<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    answer.count(target.edit(KIND, |set| {
        let is_removed =
            |member: &&[u8]| score_of(set.view(), member).is_some_and(|score| set.remove(&score.name(member)));
        Ok(args.filter(is_removed).count())
    })?);
    Ok(())
}

/// Returns the members that a pop of `count` takes.
pub(super) fn outermost(set: Collection<'_>, end: End, count: usize, limit: PopLimit) -> Vec<Scored<'_>> {
    let members = || set.records().directed(end.ranks(count, set.len()), end == End::Last).map(scored);
    members().take(limit.count(members().map(|(member, _)| member.len()))).collect()
}

fn pop(target: &mut Target<'_>, mut args: Args<'_>, end: End, answer: &mut AnswerSink<'_>) -> Outcome {
    if args.len() > 1 {
        return Err(SYNTAX.into());
    }
    let (count, limit) = (args.optional_count()?, PopLimit::of(target.command));
    target.edit(KIND, |set| {
        let popped = outermost(set.view(), end, count.unwrap_or(1), limit);
        let ranks = end.ranks(popped.len(), set.view().len());
        if let (None, &[member]) = (count, &popped[..]) {
            answer.typed(|answer| {
                answer.array(2);
                write_scored(member, answer);
            });
        } else {
            write_members((popped.len(), popped.into_iter()), true, answer);
        }
        set.remove_range(ranks);
        Ok(())
    })
}

fn remove_range(target: &mut Target<'_>, mut args: Args<'_>, by: By, answer: &mut AnswerSink<'_>) -> Outcome {
    let bounds = Bounds::parse(by, args.value()?, args.value()?)?;
    target.edit(KIND, |set| {
        let ranks = bounds.ranks(set.view().records());
        answer.count(ranks.len());
        set.remove_range(ranks);
        Ok(())
    })
}

fn plan_removal(source: Source<'_>, by: By, steps_max: usize) -> Option<Box<dyn Resumable>> {
    let (set, mut args) = (source.get(KIND).ok().filter(|set| set.len() > steps_max)?, Args::of(source.command));
    let ranks = Bounds::parse(by, args.next()?, args.next()?).ok()?.ranks(set.records());
    Some(Box::new(RangeRemoval { count: ranks.len(), removal: Removal::plan(set, ranks, steps_max)? }))
}

#[derive(Debug)]
struct RangeRemoval {
    count: usize,
    removal: Removal,
}

impl Resumable for RangeRemoval {
    fn resume(&mut self, target: &mut Target<'_>, steps: usize, answer: &mut AnswerSink<'_>) -> Outcome<bool> {
        let has_ended = target.edit(KIND, |set| Ok(self.removal.advance(set, steps)))?;
        if has_ended {
            answer.count(self.count);
        }
        Ok(has_ended)
    }
}

fn score(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let score = score_of(source.get(KIND)?, args.value()?);
    answer.typed(|answer| write_score(score, answer));
    Ok(())
}

fn scores(source: Source<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let set = source.get(KIND)?;
    answer.typed(|answer| {
        answer.array(args.len());
        args.for_each(|member| write_score(score_of(set, member), answer));
    });
    Ok(())
}

fn rank(source: Source<'_>, mut args: Args<'_>, from: End, answer: &mut AnswerSink<'_>) -> Outcome {
    if args.len() > 2 {
        return Err(super::args::arity(from.pick("zrank", "zrevrank")));
    }
    let (member, has_score) = (args.value()?, args.flag("withscore"));
    args.end()?;
    let set = source.get(KIND)?;
    let rank = |score: Score| {
        let rank = set.records().rank(&score.name(member));
        from.pick(rank, set.len().saturating_sub(rank + 1))
    };
    match (score_of(set, member), has_score) {
        (None, false) => answer.nil(),
        (None, true) => answer.null_array(),
        (Some(score), false) => answer.count(rank(score)),
        (Some(score), true) => answer.typed(|answer| {
            answer.array(2);
            answer.count(rank(score));
            score.write(answer);
        }),
    }
    Ok(())
}

fn count(source: Source<'_>, mut args: Args<'_>, by: By, answer: &mut AnswerSink<'_>) -> Outcome {
    let bounds = Bounds::parse(by, args.value()?, args.value()?)?;
    answer.count(bounds.ranks(source.get(KIND)?.records()).len());
    Ok(())
}

fn range(source: Source<'_>, args: Args<'_>, fixed: Option<(By, End)>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (selection, records) = (Selection::parse(args, fixed)?, source.get(KIND)?.records());
    let ranks = selection.ranks(records);
    let members = records.directed(ranks.clone(), selection.from == End::Last).map(scored);
    write_members((ranks.len(), members), selection.has_scores, answer);
    Ok(())
}

fn random_members(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (count, has_scores) = ((!args.is_empty()).then(|| args.integer()).transpose()?, args.flag("withscores"));
    args.end()?;
    let mut picked = pick(source.get(KIND)?, count.unwrap_or(1), source.command.time)?.into_iter().map(scored);
    match count {
        Some(_) => write_members((picked.len(), picked), has_scores, answer),
        None if let Some((member, _)) = picked.next() => answer.bulk(member),
        None => answer.nil(),
    }
    Ok(())
}
