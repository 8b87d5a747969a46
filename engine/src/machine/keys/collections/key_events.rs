//! Names the changes of an entry as Redis's keyspace notifications do.
//!
//! A write has up to two events for a key, of which the second may depend on its [`SideEffect`]. The steps of an evaluated command
//! would have their own names, so the leader logs a *label* behind those of `SPOP`, `RENAME` and the like.
//! It holds the command's name and its number of steps, and changes nothing.

use super::args::Args;
use super::spec::Spec;
use super::{build, id_of, is_write, sorted_sets, spec_of};
use crate::machine::command::{Change, Command, Flags, Op};
use crate::machine::descriptor::Keys;
use crate::machine::extension::{Encoded, evaluation};
use crate::machine::keys::history::SideEffect;

pub(super) const LABEL: Spec = {
    let mut spec = Spec::write("label", |_, _, _| Ok(())).internal();
    spec.descriptor.keys = Keys::None;
    spec
};

/// The events of one change, in order. Those that it lacks are empty.
pub(crate) type Events = [&'static str; 2];

const NONE: Events = [""; 2];

/// Returns the label for the steps that an evaluated command has made, if it needs one.
pub(in crate::machine) fn label(command: &Command<'_>, step_count: usize) -> Option<Encoded> {
    let name = spec_of(command)?.name;
    let is_named = matches!(name, "spop" | "smove" | "rename" | "renamenx" | "copy") || name.ends_with("store");
    (is_named && step_count > 0)
        .then(|| build(LABEL.name, [command.key, name.as_bytes(), step_count.to_string().as_bytes()]))
}

fn read_label(step: &Command<'_>) -> Option<(&'static str, usize)> {
    spec_of(step).filter(|spec| spec.name == LABEL.name)?;
    let mut args = Args::of(step);
    let name = id_of(str::from_utf8(args.next()?).ok()?)?.spec().name;
    Some((name, args.at_least(1, "").ok()?))
}

/// Names the changes of one entry.
pub(crate) struct KeyEvents<'a, S, R> {
    entry: Command<'a>,
    side_effect_of: S,
    report: R,
    edit_count: usize,
    /// The changes so far, if the entry has labels.
    held: Option<Vec<(Change<'a>, Events)>>,
}

impl<'a, S: Fn(usize) -> Option<SideEffect>, R: FnMut(Change<'a>, Events)> KeyEvents<'a, S, R> {
    /// `side_effect_of` takes the number of an [edit](crate::machine::keys::history::Details).
    pub(crate) fn new(entry: &Command<'a>, side_effect_of: S, report: R) -> Self {
        let entry = entry.executed();
        let has_labels = evaluation::is_effects(&entry) && entry.nested().any(|step| read_label(&step).is_some());
        Self { entry, side_effect_of, report, edit_count: 0, held: has_labels.then(Vec::new) }
    }

    /// Takes the next write that has changed something, with its `event` in change streams.
    pub(crate) fn add(&mut self, write: &Command<'a>, event: &'static str) {
        let is_edit = matches!(write.op, Op::Delete | Op::HashDelete) || is_write(write);
        write.changes(|change| {
            let side_effect = is_edit.then(|| (self.side_effect_of)(self.edit_count)).flatten();
            self.edit_count += usize::from(is_edit);
            let events = events_of(write, event, side_effect);
            match &mut self.held {
                Some(held) => held.push((change, events)),
                None => (self.report)(change, events),
            }
        });
    }

    /// Reports what waits for the labels.
    pub(crate) fn finish(mut self) {
        let (Some(mut held), mut end) = (self.held, 0_usize) else { return };
        for step in self.entry.nested() {
            let Some((name, step_count)) = read_label(&step) else {
                step.changes(|_| end += 1);
                continue;
            };
            if let Some(steps) = end.checked_sub(step_count).and_then(|start| held.get_mut(start..end)) {
                rename_steps(name, steps);
            }
        }
        held.into_iter().for_each(|(change, events)| (self.report)(change, events));
    }
}

fn events_of(write: &Command<'_>, event: &'static str, side_effect: Option<SideEffect>) -> Events {
    let event = if event == "zadd" && sorted_sets::is_increment(write) { "zincr" } else { event };
    match (side_effect, event) {
        (Some(SideEffect::Missing), _) | (None, "xack" | "xclaim" | "xautoclaim" | "xreadgroup") => NONE,
        (Some(SideEffect::NewConsumer), _) => ["xgroup-createconsumer", ""],
        (Some(SideEffect::Emptied), _) => [event, "del"],
        (Some(SideEffect::Trimmed), _) => [event, "xtrim"],
        (None, "set" | "hset") if write.flags.has(Flags::TTL) => [event, "expire"],
        (None, _) => [event, ""],
    }
}

/// Gives the steps of a command, each of which has changed one key, the events of the command.
fn rename_steps(name: &'static str, steps: &mut [(Change<'_>, Events)]) {
    let own: &[&'static str] = match name {
        "smove" => return steps.reverse(),
        "rename" | "renamenx" => {
            // The source is deleted last.
            steps.rotate_right(1);
            &["rename_from", "rename_to"]
        }
        "copy" => &["copy_to"],
        // An empty result stays a `del`.
        _ => {
            return steps.iter_mut().filter(|(_, [first, _])| *first != "del").for_each(|(_, events)| events[0] = name);
        }
    };
    for (at, (_, events)) in steps.iter_mut().enumerate() {
        *events = own.get(at).map_or(NONE, |event| [*event, ""]);
    }
}
