//! What a command did to a module's records, for change feeds.

use std::borrow::Cow;

use crate::machine::command::Command;

/// The part of a change event that its log entry does not hold, such as the states of a transition.
///
/// The rest comes from the `records` of the command's descriptor. Many entries have equal effects, and share one copy.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Effect {
    event: &'static str,
    details: Vec<(&'static str, Box<[u8]>)>,
}

/// Named details of a change event.
pub(crate) type Details<'a> = Vec<(&'static str, Cow<'a, [u8]>)>;

impl Effect {
    pub(crate) fn new<'a>(event: &'static str, details: impl IntoIterator<Item = (&'static str, &'a [u8])>) -> Self {
        Self { event, details: details.into_iter().map(|(name, value)| (name, value.into())).collect() }
    }

    /// Returns the name of the event.
    pub(crate) fn event(&self) -> &'static str {
        self.event
    }

    /// Returns all details of the event. `command` is the one that had this effect, without its envelope.
    pub(crate) fn details<'a>(&'a self, command: &Command<'a>) -> Details<'a> {
        let mut all: Details<'a> = self.details.iter().map(|(name, value)| (*name, Cow::Borrowed(&**value))).collect();
        (command.descriptor().records)(command, &mut |_, details| all.extend(details));
        all
    }

    /// Returns about how much memory it takes.
    pub(crate) fn len_bytes(&self) -> usize {
        128 + self.details.iter().map(|(_, value)| 64 + value.len()).sum::<usize>()
    }
}
