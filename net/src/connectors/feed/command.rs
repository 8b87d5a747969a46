//! Command templates, such as `HINCRBY match:{id} {team} {goals}`.
//!
//! A template is split into words before fields are filled in, so a field never adds or removes an argument. Nor can it name a
//! command or an option: a template is accepted only if it is a valid write with a number in every field, and no keyword is a
//! number.

mod planned;

use std::fmt;

pub(crate) use planned::{Planned, Words};

use quorate_resp::Args;
use quorate_resp::parse::split_quoted;
use quorate_resp::plan::PlanError;
use quorate_resp::table::{CommandRow, Group, Reject};
use quorate_server::cpu::commands::CATALOG;

use super::error::{TemplateProblem, shown};
use super::template::{Part, Template};
use planned::PlanProblem;

/// A template of one logged write to one slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandTemplate {
    words: Vec<Template>,
    /// Indexes into `words`.
    keys: Vec<usize>,
    may_spell_ack: bool,
    is_idempotent: bool,
    has_own_id: bool,
}

impl CommandTemplate {
    /// Parses a template, which is quoted as in redis-cli.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let words = split(text)?;
        if words.first().is_none_or(has_field) {
            return Err(
                "expected a command name first, as in 'INCRBY goals:{id} {n}'; it cannot come from a field".into()
            );
        }
        let mut template =
            Self { words, keys: Vec::new(), may_spell_ack: false, is_idempotent: true, has_own_id: false };
        let sample = template.sample(|_| 1);
        // Only the template can be meant as an option. Rows that spell one are data.
        if let Err(Reject::Misplaced(misplaced)) = sample.with_args(|args| CATALOG.resolve_request(args)) {
            return Err(misplaced.to_string().trim_start_matches("MISPLACED ").to_owned());
        }
        if let Some(planned) = template.check(&sample).map_err(|problem| template.explain(&sample, &problem))? {
            (template.is_idempotent, template.has_own_id) = (planned.is_idempotent, planned.own_id.is_some());
        }
        if template.has_own_id && !template.has_field_after("ID") {
            return Err("every message would have the same ID; take it from a field, as in ID {order}".into());
        }
        sample.with_args(|args| {
            for (start, spec) in commands_in(args) {
                template.keys.extend(spec.keys(args.skip(start)).map(|(index, _)| start + index));
                template.may_spell_ack |= spec.has_trailing_ack && template.words.iter().rev().take(2).all(has_field);
            }
        });
        Ok(template)
    }

    /// Whether sending a write twice in a row has the effect of sending it once.
    pub(crate) fn is_idempotent(&self) -> bool {
        self.is_idempotent
    }

    /// Whether it is a `REQUEST.RUN` with an `ID`.
    pub(crate) fn has_own_id(&self) -> bool {
        self.has_own_id
    }

    /// Iterates over the names of the fields, with repeats.
    pub(crate) fn fields(&self) -> impl Iterator<Item = &str> {
        let parts = self.words.iter().flat_map(Template::parts);
        parts.filter_map(|part| if let Part::Column { name, .. } = part { Some(name.as_str()) } else { None })
    }

    /// Iterates over the words as written, without their quotes.
    pub(crate) fn texts(&self) -> impl Iterator<Item = &str> {
        self.words.iter().map(Template::text)
    }

    /// Iterates over the words, and whether each is a key.
    pub(super) fn words(&self) -> impl Iterator<Item = (&Template, bool)> {
        self.words.iter().enumerate().map(|(index, word)| (word, self.keys.contains(&index)))
    }

    /// Whether the last two keys come from fields, and would be taken for an option if they were `ACK` and a level.
    pub(super) fn may_spell_ack(&self) -> bool {
        self.may_spell_ack
    }

    /// Plans a sample. Returns `None` for a definition or a submission, both idempotent, that only real values make valid.
    fn check(&self, sample: &Words) -> Result<Option<Planned>, PlanProblem> {
        // Equal numbers keep keys in one slot, but some arguments must differ, such as an event's id and its dependency.
        let distinct = || self.sample(|name| 1 + self.fields().take_while(|other| *other != name).count());
        let is_waitlist = sample.spec().is_ok_and(|spec| spec.group == Group::Waitlist);
        let has_terms = ["NEED", "OF", "MUST", "MATCH"].iter().any(|option| self.has_field_after(option));
        match sample.plan().or_else(|problem| distinct().plan().map_err(|_| problem)) {
            Ok(planned) => Ok(Some(planned)),
            // These are checked after all options have been recognised.
            Err(PlanProblem::Arguments(PlanError::Table { .. })) if self.words.last().is_some_and(has_field) => {
                Ok(None)
            }
            Err(PlanProblem::Arguments(PlanError::Terms { .. })) if is_waitlist && has_terms => Ok(None),
            Err(problem) => Err(problem),
        }
    }

    fn sample(&self, number_of: impl Fn(&str) -> usize) -> Words {
        let fill = |(index, word): (usize, &Template)| {
            if has_field(word) && self.words[index - 1].text().eq_ignore_ascii_case("FENCE") {
                return b"1-1".to_vec();
            }
            let parts = word.parts().iter().map(|part| match part {
                Part::Literal(text) => text.clone(),
                Part::Column { name, .. } => number_of(name).to_string(),
            });
            parts.collect::<String>().into_bytes()
        };
        Words(self.words.iter().enumerate().map(fill).collect())
    }

    fn has_field_after(&self, option: &str) -> bool {
        self.words.windows(2).any(|pair| pair[0].text().eq_ignore_ascii_case(option) && has_field(&pair[1]))
    }

    fn explain(&self, sample: &Words, problem: &PlanProblem) -> String {
        match (problem, sample.spec()) {
            (PlanProblem::Arguments(PlanError::CrossSlot), _) => {
                "its keys are in different slots; use one command per key, or a hash tag, as in {{{id}}}:name".into()
            }
            (PlanProblem::Arguments(_), Ok(spec)) if self.fields().next().is_some() => format!(
                "{problem} (tried as `{sample}`); a field gives one value, never a command or an option; the syntax is {}",
                spec.syntax()
            ),
            _ => problem.to_string(),
        }
    }
}

impl fmt::Display for CommandTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Words(self.texts().map(|text| text.as_bytes().to_vec()).collect()).fmt(f)
    }
}

fn split(text: &str) -> Result<Vec<Template>, String> {
    let (mut bytes, mut ranges) = (Vec::new(), Vec::new());
    split_quoted(text.as_bytes(), &mut bytes, &mut ranges)
        .map_err(|_| "unbalanced quotes; close each quote at the end of its word")?;
    if ranges.len() > WORDS_MAX {
        return Err(format!("{} words; the limit is {WORDS_MAX}", ranges.len()));
    }
    let parse = |word| {
        let word = str::from_utf8(word).map_err(|_| "an escape gives text that is not UTF-8")?;
        Template::parse_word(word).map_err(|(_, problem)| {
            let advice = if problem == TemplateProblem::Unclosed { ", or quote a word that has spaces" } else { "" };
            format!("in `{}`: {problem}{advice}", shown(word))
        })
    };
    Args::new(&bytes, &ranges).iter().map(parse).collect()
}

/// Iterates over the command in `args` and those behind a `DO`, each with the index of its name.
fn commands_in(args: Args<'_>) -> impl Iterator<Item = (usize, &'static CommandRow)> {
    let nests = move |spec: &CommandRow| spec.arguments.iter().any(|argument| argument.token == Some("DO"));
    let resolve = move |start| Some((start, CATALOG.resolve(args.skip(start)).ok()?));
    std::iter::successors(resolve(0), move |&(start, spec)| {
        (start + 1..args.len()).filter(|at| nests(spec) && args[at - 1].eq_ignore_ascii_case(b"DO")).find_map(resolve)
    })
}

fn has_field(word: &Template) -> bool {
    word.parts().iter().any(|part| matches!(part, Part::Column { .. }))
}

/// With [`ROW_BYTES_MAX`](super::ROW_BYTES_MAX) for each word, offsets into a command fit 32 bits.
const WORDS_MAX: usize = 1024;

#[cfg(test)]
mod tests;
