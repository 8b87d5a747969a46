//! Describes machines to operators and to the database sink.

use core::ops::RangeInclusive;

use super::shared::Definitions;
use super::{Automata, Automaton, Chart, Source, Step};
use crate::base::ids::{LogIndex, Slot};
use crate::machine::answer::AnswerSink;
use crate::machine::state::State;

impl Automaton {
    /// Answers the row of a listing.
    pub(in crate::machine) fn answer_summary(&self, name: &[u8], answer: &mut AnswerSink<'_>) {
        answer.map(3);
        self.answer_fields(name, answer);
    }

    /// Answers the same, and the rules.
    pub(in crate::machine) fn answer_info(
        &self,
        (slot, name): (Slot, &[u8]),
        definitions: &Definitions,
        answer: &mut AnswerSink<'_>,
    ) {
        answer.map(4);
        self.answer_fields(name, answer);
        answer.word("definition");
        let chart = match &self.source {
            Source::Own(chart) => Chart::read(chart),
            Source::Shared { name, .. } => definitions.get(slot, name).map(|definition| definition.chart()),
        };
        match chart {
            Some(chart) => answer.bulk(chart.to_toml().as_bytes()),
            None => answer.nil(),
        }
    }

    fn answer_fields(&self, name: &[u8], answer: &mut AnswerSink<'_>) {
        answer.word("name");
        answer.bulk(name);
        answer.word("state");
        answer.bulk(&self.state);
        answer.word("using");
        match &self.source {
            Source::Own(_) => answer.nil(),
            Source::Shared { name, .. } => answer.bulk(name),
        }
    }

    /// Whether its history shows a transition in these entries, or does not reach back to them.
    fn may_have_moved_in(&self, entries: &RangeInclusive<LogIndex>) -> bool {
        let indexes = self.steps.iter().rev().filter_map(|step| Step::read(step)).map(|step| step.id.index);
        let latest = { indexes }.find(|index| index <= entries.end());
        latest.map_or(self.steps.len() >= self.source.steps_max(), |index| index >= *entries.start())
    }
}

impl State {
    /// Whether an existing machine whose name `is_wanted` may have made a transition in these entries.
    ///
    /// Cost: O(machines).
    pub(crate) fn may_have_moved_in(
        &self,
        entries: &RangeInclusive<LogIndex>,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> bool {
        let mut machines = self.module::<Automata>().iter();
        machines.any(|(_, name, machine)| machine.may_have_moved_in(entries) && is_wanted(name))
    }
}
