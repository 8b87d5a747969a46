//! Which commands must follow the pending events of [state machines](crate::machine::custom).

use super::State;
use crate::base::ids::{EntryId, Slot};
use crate::base::planted;
use crate::machine::collections::output::is_of_consumer_group;
use crate::machine::command::{Change, Command, Op};
use crate::machine::custom::{Instances, may_add_events, wants_positions};
use crate::machine::database;
use crate::machine::events::Streams;
use crate::machine::extension::evaluation::has_script;
use crate::machine::table::AnyTable;

impl State {
    /// Whether an instance has events that are not in their stream yet.
    #[inline(always)]
    pub(crate) fn has_events(&self) -> bool {
        self.modules.totals().has_events
    }

    /// Whether a command may access a stream that lacks events.
    #[inline(always)]
    pub(crate) fn misses_events(&self, slot: Slot, command: &Command<'_>) -> bool {
        self.has_events()
            && !planted::is(planted::machines::READ_OVERTAKES_EVENTS)
            && self.may_access(slot, command, &|key| self.module::<Instances>().has_events_for(slot, key))
    }

    /// Whether a slot may get a write that does not wait for pending events: from a delay buffer, one that the database decides,
    /// or a staged one, whose release may have been logged while it was unapplied.
    pub(crate) fn holds_writes(&self, slot: Slot) -> bool {
        AnyTable::has(self.module::<Streams>(), slot)
            || self.proposals_in(slot).next().is_some()
            || self.leases.staged.has(slot)
    }

    /// Keeps other threads from finding a stream missing once an applied input has events for it. They ask the leader instead.
    pub(super) fn publish_new_streams(&mut self, (id, slot): (EntryId, Slot), input: &Command<'_>) {
        if self.has_events()
            && may_add_events(input)
            && let Some(lines) = &mut self.lines
        {
            let streams = self.modules.get::<Instances>().pending_streams(slot, input.routing_key());
            streams.filter(|stream| self.kv.item(stream).is_none()).for_each(|stream| lines.put(id, stream, Err(())));
        }
    }

    /// Calls `visit` for each key that a logged write may give another type or, as a stream, a greater last id.
    pub(crate) fn visit_contested_keys(&self, slot: Slot, write: &Command<'_>, mut visit: impl FnMut(&[u8])) {
        // Its settlement waits for no events.
        let proposed = (write.op == Op::Propose).then(|| Command::decode(write.value).ok()).flatten();
        proposed.unwrap_or(*write).executed().for_each_leaf(&mut |leaf| {
            leaf.changes(|change| match change {
                Change::Key(_) if is_of_consumer_group(leaf) => {}
                Change::Key(key) => visit(key),
                // A flush only deletes, but the release of a lease applies its staged writes.
                Change::Slot | Change::Group => self.visit_keys(slot, leaf, &mut visit),
            });
        });
    }

    /// Whether a command accesses a key that `is_wanted`, or keys that it does not name.
    #[inline(never)]
    pub(crate) fn may_access(&self, slot: Slot, command: &Command<'_>, is_wanted: &dyn Fn(&[u8]) -> bool) -> bool {
        let command = command.executed();
        let is_unnamed = |it: Command<'_>| {
            matches!(it.op, Op::Scan | Op::Keys | Op::Count | Op::RandomKey | Op::Flush) || database::is_flush(&it)
        };
        let mut found = is_unnamed(command)
            || command.nested().any(is_unnamed)
            || has_script(&command)
            || wants_positions(&command);
        self.visit_keys(slot, &command, |key| found = found || is_wanted(key));
        found
    }
}
