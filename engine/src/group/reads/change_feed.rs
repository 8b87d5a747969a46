//! Reads the [change feed](crate::group::changes) from a group's log.

use core::ops::ControlFlow;

use crate::base::ids::LogIndex;
use crate::base::planted;
use crate::group::Group;
use crate::group::changes::{
    COUNT_MAX, Change, ChangeId, Progress, State, Untold, Wanted, split_by_change, visit_changes,
};
use crate::machine::command::{Command, Op};
use crate::machine::module::Effect;
use crate::protocol::entry::Entry;
use crate::util::sync::pool::Pool;

const BYTES_MAX: u64 = 256 << 10;
const ENTRIES_MAX: u64 = 4096;
/// A request for up to this many groups gets the full limits for each.
const SHARED_BY: u64 = 8;

/// Which changes a reader gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Keys,
    /// Also those of state machines and pending requests.
    All,
}

/// Calls `visit` for each matching change of a group, in order.
pub(crate) fn read_changes(
    group: &Group,
    pool: &Pool,
    (wanted, scope): (&Wanted, Scope),
    visit: impl FnMut(ChangeId, &Change<'_>),
) -> Result<Progress, Untold> {
    let copying = Untold::Copying { group: group.id() };
    let is_whole = group.whole_state().is_some() || group.has_complete_log();
    let last = group.last_change(pool).filter(|_| is_whole).ok_or(copying)?;
    let journal = (scope == Scope::All).then(|| group.journal());
    let known = group.changes_known_from().max(journal.map_or(LogIndex(0), |journal| journal.lost_through().next()));
    let (applied, after) = (group.visible_index(), wanted.after);
    if after != ChangeId::END && after.seen() > applied {
        return Err(Untold::Ahead { group: group.id(), after, applied });
    }
    if after == ChangeId::END {
        return Ok(Progress { after: last, state: State::AtEnd });
    }
    // Planted bug 43: any id will do.
    if !(wanted.takes_what_is_left
        || group.continues(pool, after, known)
        || planted::is(planted::common::CHANGE_GAP_IGNORED))
    {
        return Ok(Progress { after: last, state: State::Lost });
    }
    let mut scan = Scan { wanted, after, state: State::AtEnd, scanned: 0, count: 0, bytes: 0, visit };
    // `known` is never before the start of the log.
    let from = after.index.max(known);
    let mut effects = journal.into_iter().flat_map(|journal| journal.starting_at(from)).peekable();
    let read = group.read_log(pool, from, |entry| {
        if entry.id().index > applied {
            return ControlFlow::Break(());
        }
        let effect = effects.next_if(|(index, _)| *index == entry.id().index);
        scan.visit_entry(entry, group, effect.map(|(_, effect)| effect))
    });
    read.expect("whatever is known stands in the log");
    Ok(Progress { after: scan.after, state: scan.state })
}

struct Scan<'a, V> {
    wanted: &'a Wanted,
    after: ChangeId,
    state: State,
    scanned: u64,
    count: u64,
    bytes: u64,
    visit: V,
}

impl<V: FnMut(ChangeId, &Change<'_>)> Scan<'_, V> {
    fn visit_entry(&mut self, entry: &Entry<'_>, group: &Group, effect: Option<&Effect>) -> ControlFlow<()> {
        if entry.id().index > self.wanted.through.index {
            return ControlFlow::Break(());
        }
        if self.scanned >= self.share_of(ENTRIES_MAX) || self.is_full() {
            self.state = State::BrokenOff;
            return ControlFlow::Break(());
        }
        self.scanned += 1;
        let (after, start) = (self.wanted.after, ChangeId::new(entry, 0));
        if after >= ChangeId::behind(entry) {
            return ControlFlow::Continue(());
        }
        let seen = if after > start { after.rest - start.rest } else { 0 };
        let mut number = 0;
        let mut ids = (0..).map_while(|earlier_count| group.journal().generated_id(entry.id().index, earlier_count));
        group.visit_writes_while(entry, |write| self.visit_write((entry, &mut ids), write, seen, &mut number));
        if let Some(effect) = effect {
            let command = Command::decode(entry.body()).expect("entries hold checked commands").executed();
            let change = Change { event: effect.event(), key: Some(command.key), details: effect.details(&command) };
            self.visit_change(entry, &change, &mut number);
        }
        if self.state == State::BrokenOff {
            return ControlFlow::Break(());
        }
        self.after = self.after.max(ChangeId::behind(entry));
        ControlFlow::Continue(())
    }

    /// Returns whether the scan goes on. The reader has the first `seen` changes of the entry. A large entry takes many pages, so
    /// those are only counted where possible. `ids` are the stream ids that this write and the later ones have generated.
    fn visit_write(
        &mut self,
        (entry, ids): (&Entry<'_>, &mut impl Iterator<Item = [u64; 2]>),
        write: &Command<'_>,
        seen: u64,
        number: &mut u64,
    ) -> bool {
        let mut generated = None;
        let parts = split_by_change(write);
        let is_single = parts.is_some() || write.op == Op::Set;
        let mut visit_part = |part: &Command<'_>| {
            if is_single && *number < seen {
                *number += 1;
            } else {
                visit_changes(part, |mut change| {
                    if let ("xadd", [("entry", id), ..]) = (change.event, &mut change.details[..])
                        && id.ends_with(b"*")
                        && let Some([ms, sequence]) = *generated.get_or_insert_with(|| ids.next())
                    {
                        *id = format!("{ms}-{sequence}").into_bytes().into();
                    }
                    self.visit_change(entry, &change, number);
                });
            }
            self.state != State::BrokenOff
        };
        match parts {
            Some(mut parts) => parts.all(|part| visit_part(&part)),
            None => visit_part(write),
        }
    }

    fn is_full(&self) -> bool {
        self.count >= self.wanted.count.min(self.share_of(COUNT_MAX)) || self.bytes > self.share_of(BYTES_MAX)
    }

    fn share_of(&self, all: u64) -> u64 {
        (all * SHARED_BY / self.wanted.groups.max(SHARED_BY)).max(1)
    }

    /// `number` counts the changes of the entry.
    fn visit_change(&mut self, entry: &Entry<'_>, change: &Change<'_>, number: &mut u64) {
        *number += 1;
        let id = ChangeId::new(entry, *number);
        let is_meant = change.key.is_none_or(|key| key.starts_with(&self.wanted.prefix));
        if id <= self.wanted.after || id > self.wanted.through || !is_meant {
            return;
        }
        if self.is_full() {
            // Planted bug 44: a reader that resumes here misses the rest of the entry.
            self.after =
                if planted::is(planted::common::REST_OF_ENTRY_SKIPPED) { ChangeId::behind(entry) } else { self.after };
            self.state = State::BrokenOff;
            return;
        }
        self.count += 1;
        self.bytes += change.len_bytes() as u64;
        self.after = id;
        (self.visit)(id, change);
    }
}
