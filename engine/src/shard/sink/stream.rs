//! Streams one group's changes to the database.

use core::ops::ControlFlow;
use std::collections::BTreeSet;

use super::audit::Audit;
use super::changed::Changed;
use super::first_mark::FirstMark;
use super::guard::SOURCES_ROLLED_BACK;
use super::proposals::{Proposals, Settled};
use super::pruning::Pruning;
use super::read_through::{changes_row, is_pinned_for, pin_of};
use super::rewrites::{Rewrite, Rewrites};
use super::rollback::Repair;
use super::round::Round;
use super::set_aside::{LISTED_MAX, SET_ASIDE, SetAside};
use super::writer::Writer;
use super::{
    Answer, Ask, Batch, Claim, Guard, Kept, LargeValues, Mark, Progress, Question, RETRY, Refused, Right, Settings,
    State,
};
use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex};
use crate::base::planted;
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::{Instant, nanos};
use crate::engine::Engine;
use crate::group::Copies;
use crate::machine::command::{Change, Command, Op, changes_of};
use crate::machine::proposed::{ACCEPTED, settled};
use crate::protocol::entry::{Entry, EntryKind};

/// The mark advances after this many entries even without changes, so that it stays within the log.
const MARK_EVERY: u64 = 8192;
/// Bytes of keys whose writes wait for the database.
const PROPOSED_BYTES_MAX: usize = 64 << 20;

/// The claim, dirty keys and request in flight of one group.
#[derive(Debug)]
pub(super) struct Stream {
    group: GroupId,
    right: Right,
    /// Entries through this one were looked at.
    seen: LogIndex,
    /// See the invariants of [`super`].
    since: LogIndex,
    /// Changes through this entry may have left `changed` before a mark covered them.
    written: LogIndex,
    /// The last write to a read-through key, with or without effect. Its pin stays until the mark has passed it, because the
    /// next leader takes an unpinned write after the mark for one that the database has lost.
    pinned_write: LogIndex,
    /// For the batch in flight. Its mark is the database's, as of the last answer.
    guard: Guard,
    /// Of a successor: the mark with which the database has all of its sources, and so everything through this entry.
    inherited: Option<(Mark, LogIndex)>,
    /// The entry after which the log of a successor begins, or 0.
    base: LogIndex,
    pub(super) changed: Changed,
    pub(super) rewrites: Rewrites,
    pruning: Pruning,
    proposals: Proposals,
    /// The pinned or unchecked keys whose latest rows the database has refused.
    refused: BTreeSet<Box<[u8]>>,
    pub(super) set_aside: SetAside,
    /// Whether an answer was lost since the last complete round. It may have set rows aside.
    has_lost_answer: bool,
    first_mark: FirstMark,
    /// Whether the leader has to drop its read-through copies before the next claim.
    has_stale_copies: bool,
    /// After the database has lost commits. The next claim waits for it.
    pub(super) repair: Option<Box<Repair>>,
    audit: Audit,
    /// When the database last stored a batch or accepted a claim.
    answered_at: Instant,
    stage: Stage,
    asked: Option<Asked>,
    /// The current request, while it is held back.
    pub(super) held: Option<(Ask, LargeValues)>,
    /// Collections that batches have left out, until the sink adds them to its count.
    pub(super) skipped_count: u64,
    /// When it is looked after next.
    pub(super) due: Option<Instant>,
}

/// The request in flight.
#[derive(Clone, Copy, Debug)]
struct Asked {
    number: u64,
    row_count: usize,
    /// Through which entry the database has everything with it, if no round says that.
    through: Option<LogIndex>,
    /// The mark of the database once it has written the batch.
    mark: Option<Mark>,
    /// Through which entry it then has all transitions, even if the first mark is withheld.
    audited: Option<LogIndex>,
}

#[derive(Debug)]
enum Stage {
    /// The database's mark is not yet known.
    Unclaimed { may_overwrite: bool },
    /// It has everything through `since`.
    Claimed { term: u64, round: Option<Box<Round>> },
    /// It has what the cluster has not.
    Foreign,
}

/// When a group is looked after next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    AtOnce,
    Later,
    WhenChanged,
}

impl Stream {
    pub(super) fn new(
        engine: &Engine,
        group: GroupId,
        right: Right,
        (applied, inherited, audit): (LogIndex, Option<(Mark, LogIndex)>, Audit),
    ) -> Self {
        Self {
            inherited,
            group,
            right,
            seen: applied,
            since: applied,
            written: applied,
            pinned_write: LogIndex(0),
            guard: Guard::default(),
            changed: Changed::default(),
            rewrites: Rewrites::default(),
            pruning: Pruning::default(),
            proposals: proposals_of(engine, group, right),
            refused: BTreeSet::new(),
            set_aside: SetAside::default(),
            has_lost_answer: false,
            first_mark: FirstMark::default(),
            has_stale_copies: false,
            repair: None,
            audit,
            answered_at: Instant(0),
            base: engine.seeded_at(group).unwrap_or_default(),
            stage: Stage::Unclaimed { may_overwrite: false },
            asked: None,
            held: None,
            skipped_count: 0,
            due: None,
        }
    }

    /// Whether the held batch has changes that some readers have not seen. Writing it now would let a client read a new
    /// value from the database and then the old one from the cluster.
    pub(super) fn is_early(&self, engine: &Engine) -> bool {
        let Some((Ask { what: Question::Write(batch), .. }, _)) = &self.held else { return false };
        engine.told(self.group).is_some_and(|told| told < batch.at)
    }

    pub(super) fn guard(&self) -> Guard {
        self.guard.clone()
    }

    /// Whether the database's record differs from what the last answer left. A batch in flight has its own guard.
    pub(super) fn is_contradicted_by(&self, record: Option<&Kept>) -> bool {
        let (Stage::Claimed { term, .. }, Right { epoch, loss_gen, .. }) = (&self.stage, self.right) else {
            return false;
        };
        self.asked.is_none() && record != Some(&Kept { loss_gen, epoch, term: *term, mark: self.guard.previous })
    }

    pub(super) fn unclaim(&mut self, settings: &Settings) {
        self.put_back(settings);
        self.stage = Stage::Unclaimed { may_overwrite: false };
    }

    pub(super) fn is_by(&self, right: Right) -> bool {
        self.right == right
    }

    pub(super) fn waits_for(&self, number: u64) -> bool {
        self.asked.is_some_and(|asked| asked.number == number)
    }

    /// Returns how many rows the database has been asked to write and has not answered for.
    pub(super) fn rows_in_flight(&self) -> usize {
        self.asked.filter(|_| self.held.is_none()).map_or(0, |asked| asked.row_count)
    }

    /// Whether a retry is needed: a settlement is not yet logged, or unfinished work has no request in flight.
    pub(super) fn is_stuck(&self) -> bool {
        let is_half_written = !matches!(self.stage, Stage::Claimed { round: None, .. } | Stage::Foreign);
        self.proposals.is_settling() || (self.asked.is_none() && is_half_written)
    }

    /// Whether the database can be asked about a write that waits for it.
    pub(super) fn has_proposals(&self) -> bool {
        self.asked.is_none() && matches!(self.stage, Stage::Claimed { .. }) && self.proposals.has_ready()
    }

    /// Whether there is something to write, and nothing under way that leads to more.
    pub(super) fn wants_round(&self) -> bool {
        let is_free = matches!(self.stage, Stage::Claimed { round: None, .. });
        is_free && self.asked.is_none() && self.is_behind()
    }

    /// Whether there is something for a round, if only that the mark has to move.
    fn is_behind(&self) -> bool {
        // The next cutover could not tell from an inherited mark whether transitions are missing.
        let is_inherited = self.guard.previous.is_some_and(|mark| mark.through < self.base);
        let is_mark_due = is_inherited || self.first_mark.is_withheld() || self.seen.0 >= self.since.0 + MARK_EVERY;
        !self.changed.is_empty()
            || self.since < self.pinned_write
            || self.audit.through() < self.seen
            || (is_mark_due && self.first_mark.unpinned().is_empty())
    }

    /// Returns the last entry through which the database has everything.
    pub(super) fn through(&self) -> LogIndex {
        let has_all = matches!(self.stage, Stage::Claimed { round: None, .. }) && self.changed.is_empty();
        match self.stage {
            Stage::Claimed { .. } if has_all => self.seen.min(self.audit.through()),
            Stage::Claimed { .. } => self.since.min(self.audit.through()),
            Stage::Unclaimed { .. } | Stage::Foreign => LogIndex(0),
        }
    }

    /// Whether it is written by the leader of this epoch.
    pub(super) fn leads_in(&self, epoch: Option<Epoch>) -> bool {
        self.right.is_leader && epoch == Some(self.right.epoch)
    }

    /// As [`Stream::through`], but before every write that is not settled, or whose pin waits for the mark.
    pub(super) fn settled_through(&self) -> LogIndex {
        let through = if self.since < self.pinned_write { self.through().min(self.since) } else { self.through() };
        self.proposals.first().map_or(through, |first| first.previous().min(through))
    }

    /// Returns the database's mark under the present claim, or 0 if it has none yet.
    pub(super) fn claimed_mark(&self) -> Option<LogIndex> {
        matches!(self.stage, Stage::Claimed { .. })
            .then(|| self.guard.previous.map_or(LogIndex(0), |mark| mark.through))
    }

    /// Whether the row of a pinned key is still to be written, or was refused.
    pub(super) fn lacks(&self, key: &[u8]) -> bool {
        self.is_dirty(key)
            || self.set_aside.has(key)
            || self.refused.contains(key)
            || self.first_mark.unpinned().contains(key)
    }

    /// Whether the mark may have passed a write to a key without its row.
    pub(super) fn owes(&self, key: &[u8]) -> bool {
        self.set_aside.has(key) || self.proposals.is_doubted(key) || (self.has_lost_answer && self.is_dirty(key))
    }

    fn is_dirty(&self, key: &[u8]) -> bool {
        let round = if let Stage::Claimed { round, .. } = &self.stage { round.as_deref() } else { None };
        self.changed.has(key) || round.is_some_and(|round| round.left.has(key) || round.sent.has(key))
    }

    /// Requeues the blocked writes. Returns whether the database can be asked about one now.
    pub(super) fn resume_proposals(&mut self) -> bool {
        self.proposals.resume();
        self.has_proposals()
    }

    /// A mark says that a full copy was made under the present patterns.
    pub(super) fn copies(&self) -> Copies<'_> {
        match self.stage {
            _ if self.has_stale_copies => Copies::Stale,
            Stage::Claimed { .. } if self.guard.previous.is_some() => Copies::Stored,
            Stage::Claimed { .. } => Copies::Refused(self.first_mark.unpinned()),
            Stage::Unclaimed { .. } | Stage::Foreign => self.repair.as_deref().map_or(Copies::Unknown, Repair::copies),
        }
    }

    /// Records that no key is a copy of a row in the database that has just refused the claim.
    pub(super) fn keep_copies(&mut self) {
        self.has_stale_copies = false;
    }

    /// Records that the stale copies have gone. A database that has only read-through rows then accepts the claim.
    pub(super) fn claim_without_copies(&mut self) {
        self.has_stale_copies = false;
        if let Stage::Foreign = self.stage {
            self.stage = Stage::Unclaimed { may_overwrite: false };
        }
    }

    pub(super) fn claim(&self) -> Claim {
        match self.stage {
            Stage::Claimed { .. } => Claim::Accepted,
            // Without its stale copies, the group claims again.
            Stage::Foreign if !self.has_stale_copies => Claim::Refused,
            Stage::Unclaimed { .. } | Stage::Foreign => Claim::Unanswered,
        }
    }

    pub(super) fn progress(&self) -> Progress {
        let round = if let Stage::Claimed { round, .. } = &self.stage { round.as_deref() } else { None };
        let is_copying = round.is_some_and(|round| round.left.has_slots() || round.sent.has_slots());
        let state = match &self.stage {
            Stage::Unclaimed { .. } => State::Claiming,
            Stage::Claimed { .. } if is_copying || self.first_mark.is_withheld() => State::Copying,
            Stage::Claimed { .. } => State::Following,
            Stage::Foreign => State::Foreign,
        };
        let waiting = self.changed.len() + round.map_or(0, |round| round.left.len() + round.sent.len());
        let waiting = waiting + self.proposals.len() + self.audit.len();
        Progress { group: self.group, state, through: self.through(), seen: self.seen, waiting }
    }

    /// Looks at what has been applied since the last time.
    pub(super) fn look(&mut self, settings: &Settings, engine: &Engine) {
        let Some(applied) = engine.applied(self.group) else {
            // The state may have been corrupt, and will be replaced without a log entry.
            return self.changed.add_range(self.slots(engine));
        };
        if applied.index < self.seen {
            // Entries were lost.
            self.changed.add_range(self.slots(engine));
        } else {
            self.note_changes(settings, engine, self.seen.next(), applied.index);
        }
        self.seen = applied.index;
        self.audit.collect(settings, engine, self.seen);
        self.first_mark.advance(engine, self.group);
    }

    /// Notes what entries from `first` through `last` have changed.
    fn note_changes(&mut self, settings: &Settings, engine: &Engine, first: LogIndex, last: LogIndex) {
        if first > last {
            return;
        }
        let (slots, since, is_leader) = (self.slots(engine), self.since, self.right.is_leader);
        let (changed, proposals) = (&mut self.changed, &mut self.proposals);
        let read = engine.read_log(self.group, first, |entry| {
            if entry.id().index > last {
                return ControlFlow::Break(());
            }
            changed.add_undated(settings, engine, self.group, entry);
            let mut has_changed = engine.may_have_changed(self.group, entry.id().index);
            if engine.has_read_through() {
                changes_of(entry, |change| {
                    if let Change::Key(key) = change
                        && engine.is_read_through(key)
                        && changes_row(engine, entry, key)
                    {
                        self.pinned_write = self.pinned_write.max(entry.id().index);
                        // With a confirmed mark, a repair has pinned the lost writes. Earlier releases unpin a proposed
                        // write before the mark has passed its settlement.
                        if has_changed
                            && engine.confirmed_mark(self.group) == Some(LogIndex(0))
                            && note_proposal(entry).is_none()
                            && !is_pinned_for(engine, self.group, key, entry.id().index)
                        {
                            self.rewrites.record_lost(key, entry.id().index);
                        }
                    }
                });
            }
            let is_changed = move |key: &[u8]| has_changed && changes_row(engine, entry, key);
            match note_proposal(entry) {
                // Those that wait since before are in the state.
                Some(Proposal::Made(write)) if is_leader && entry.id().index > since => {
                    proposals.add(entry.slot(), entry.id(), &write);
                }
                Some(Proposal::Settled(id, outcome)) => {
                    match (proposals.remove(engine, self.group, id, is_changed), outcome) {
                        (Some(keys), _) => {
                            self.written = self.written.max(entry.id().index);
                            let wanted = keys.iter().filter(|key| settings.wanted.has(key));
                            wanted.for_each(|key| changed.add_key(settings, key));
                            return ControlFlow::Continue(());
                        }
                        // A previous leader settled it and wrote it to the database, even if it changed nothing here.
                        (None, Outcome::Accepted) => has_changed = true,
                        (None, Outcome::Refused) => changed.add_slot(entry.slot()),
                    }
                }
                Some(Proposal::Made(_)) | None => {}
            }
            if !has_changed {
                return ControlFlow::Continue(());
            }
            changes_of(entry, |change| match change {
                Change::Key(key) if settings.wanted.has(key) && changes_row(engine, entry, key) => {
                    changed.add_key(settings, key)
                }
                Change::Key(_) => {}
                Change::Slot => changed.add_slot(entry.slot()),
                Change::Group => changed.add_range(slots),
            });
            ControlFlow::Continue(())
        });
        if read.is_err() {
            // They have left the log.
            self.changed.add_range(slots);
            self.proposals = proposals_of(engine, self.group, self.right);
        }
    }

    /// Returns what is to be asked now.
    pub(super) fn ask(
        &mut self,
        settings: &Settings,
        engine: &Engine,
        (number, now): (u64, Instant),
        settled: &mut Vec<Settled>,
    ) -> Option<(Ask, LargeValues)> {
        self.proposals.repeat(self.group, Instant(now.0.saturating_sub(nanos(RETRY))), now, settled);
        if self.asked.is_some()
            || self.has_stale_copies
            || self.repair.is_some()
            || engine.applied(self.group).is_none()
        {
            return None;
        }
        self.begin_guard(engine);
        let is_first_copy = self.guard.previous.is_none() && !self.first_mark.is_withheld();
        let includes_copies = is_first_copy && !self.guard.has_checked_copies;
        let (slots, is_behind) = (self.slots(engine), self.is_behind());
        let (mut through, mut mark_after, mut audited, mut large) = (None, None, None, LargeValues::default());
        let what = match &mut self.stage {
            Stage::Unclaimed { may_overwrite } => Question::Claim { slots, may_overwrite: *may_overwrite },
            Stage::Claimed { term, round } => {
                let (group, large, skipped_count) = (self.group, &mut large, &mut self.skipped_count);
                let mut writer = Writer {
                    settings,
                    engine,
                    group,
                    rows: Vec::new(),
                    large,
                    skipped_count,
                    bytes: 0,
                    is_damaged: false,
                    copies: includes_copies.then(BTreeSet::new),
                    rewrites: &mut self.rewrites,
                    first_mark: &mut self.first_mark,
                    set_aside: &mut self.set_aside,
                };
                self.proposals.fill(&mut writer, now, settled);
                if round.is_none() && is_behind {
                    let left = core::mem::take(&mut self.changed);
                    *round = Some(Box::new(Round::new(self.seen, left)));
                }
                let mark;
                let (mut whole, mut fresh) = (Vec::new(), self.seen);
                if let Some(round) = round {
                    (whole, mark) = round.fill(&mut writer, &mut self.proposals);
                    fresh = round.through;
                    if writer.is_damaged {
                        round.put_back(settings);
                        self.proposals.on_failed();
                        return None;
                    }
                } else if writer.rows.is_empty() {
                    return None;
                } else {
                    // Nothing has changed but what waits for the database.
                    through = Some(self.seen);
                    mark = through;
                }
                let Writer { rows, copies, .. } = writer;
                self.guard.copies = copies.unwrap_or_default();
                audited = mark.and_then(|through| self.audit.fill(settings, through, &mut self.guard.audit));
                let mark = mark.filter(|_| self.first_mark.try_release(&self.guard.copies)).and(audited);
                let batch = Batch { term: *term, at: self.seen, rows, whole, fresh, mark };
                self.forget_refusals(engine, &batch);
                self.fill_guard(engine, &batch);
                mark_after = batch.mark_after(self.guard.previous);
                Question::Write(batch)
            }
            Stage::Foreign => return None,
        };
        let Right { epoch, loss_gen, .. } = self.right;
        let ask = Ask { group: self.group, number, epoch, loss_gen, what };
        self.asked = Some(Asked { number, row_count: ask.row_count(), through, mark: mark_after, audited });
        Some((ask, large))
    }

    /// Tells the database what the leader knows about its read-through keys.
    fn begin_guard(&mut self, engine: &Engine) {
        let checks_sources = matches!(self.stage, Stage::Unclaimed { may_overwrite: false });
        self.guard.inherited_marks = if checks_sources { engine.inherited_marks(self.group) } else { Vec::new() };
        self.guard.has_checked_copies = engine.has_checked_copies(self.group);
        self.guard.upgrade = engine.upgrade();
    }

    /// Forgets the earlier refusals of the rows in a batch. Nothing else keeps an unchecked key, should it be refused again.
    fn forget_refusals(&mut self, engine: &Engine, batch: &Batch) {
        if !self.refused.is_empty() {
            let (group, is_checked) = (self.group, self.guard.has_checked_copies);
            let kept = batch.rows.iter().filter(|row| is_checked || pin_of(engine, group, &row.key).is_some());
            kept.for_each(|row| _ = self.refused.remove(&row.key[..]));
        }
    }

    /// Tells the database how to write the rows of a batch.
    fn fill_guard(&mut self, engine: &Engine, batch: &Batch) {
        let (group, slots, guard) = (self.group, self.slots(engine), &mut self.guard);
        let round = if let Stage::Claimed { round, .. } = &self.stage { round.as_deref() } else { None };
        let spared = || round.into_iter().flat_map(|round| &round.spared);
        guard.spared = if batch.whole.is_empty() { Vec::new() } else { spared().cloned().collect() };
        guard.write_lens = self.proposals.sent_lens();
        self.set_aside.on_sent(&batch.rows, guard.write_lens.iter().sum());
        self.rewrites.fill(guard, &batch.rows);
        // No pin would keep a lost write to a read-through key for the next leader.
        let has_lost = guard.rewrites.iter().any(|(key, it)| it.rewrite == Rewrite::All && engine.is_read_through(key));
        guard.may_set_aside = !has_lost;
        spared().filter(|key| !engine.is_read_through(key)).for_each(|key| self.rewrites.postpone(key, guard.rewrite));
        let Some(pins) = engine.pins(group).filter(|_| engine.has_read_through()) else { return };
        let rows = batch.rows.iter().filter(|row| engine.is_read_through(&row.key));
        guard.write_sets = rows.map(|row| (row.key[..].into(), pins.write_set(row.slot, &row.key).cloned())).collect();
        guard.write_sets.extend(self.proposals.sent_write_sets().filter(|(key, _)| engine.is_read_through(key)));
        guard.live_pins = self.pruning.advance(guard.write_sets.values().flatten().count(), pins, slots);
    }

    /// Takes the answer to the question under way; returns when to go on.
    pub(super) fn hear(
        &mut self,
        settings: &Settings,
        engine: &Engine,
        (answer, refused, now): (Answer, &[Refused], Instant),
        settled: &mut Vec<Settled>,
    ) -> Next {
        let (through, mark, audited) =
            self.asked.take().map_or((None, None, None), |asked| (asked.through, asked.mark, asked.audited));
        self.guard.audit = Vec::new();
        let copies = core::mem::take(&mut self.guard.copies);
        let timeout = engine.settings().request_timeout;
        match answer {
            Answer::Written => self.proposals.on_written(self.group, refused, (now, timeout), settled),
            Answer::Claimed { .. } | Answer::Fenced | Answer::Foreign | Answer::Failed => self.proposals.on_failed(),
        }
        if let Answer::Claimed { .. } | Answer::Written = answer {
            self.answered_at = now;
        }
        if let Answer::Claimed { .. } = answer {
            self.inherit_set_aside(settings, engine, refused);
        }
        match answer {
            Answer::Claimed { mark, .. } if !self.try_accept_mark(engine, mark) => Next::Later,
            Answer::Claimed { term, mark } => self.on_claimed(settings, engine, term, mark),
            Answer::Written => {
                self.set_aside.on_written(refused);
                self.rewrites.on_written(&self.guard, refused);
                self.first_mark.on_written(&self.rewrites, refused);
                self.since = through.unwrap_or(self.since);
                self.guard.previous = mark;
                audited.or(mark.map(|mark| mark.through)).inspect(|through| self.audit.advance(*through));
                // A refused proposal has no effect.
                let is_kept = |key: &&[u8]| {
                    !self.proposals.holds(key) && (pin_of(engine, self.group, key).is_some() || copies.contains(*key))
                };
                self.refused.extend(refused.iter().map(|row| &row.key[..]).filter(is_kept).map(Box::from));
                let unpinned = refused.iter().filter(|row| copies.contains(&row.key[..]));
                for row in unpinned {
                    self.first_mark.record_refused(&row.key);
                    self.rewrites.record_unstored(&row.key);
                }
                self.first_mark.advance(engine, self.group);
                self.on_written(refused)
            }
            Answer::Fenced | Answer::Failed => {
                self.has_lost_answer |= answer == Answer::Failed;
                self.put_back(settings);
                if answer == Answer::Fenced || !planted::is(planted::common::SINK_NOT_RECLAIMED) {
                    self.stage = Stage::Unclaimed { may_overwrite: false };
                }
                if answer == Answer::Failed { Next::AtOnce } else { Next::Later }
            }
            Answer::Foreign => {
                self.put_back(settings);
                self.stage = Stage::Foreign;
                // Only a loss or a restore puts copies behind their rows.
                self.has_stale_copies = self.right.loss_gen > 0 && !engine.has_checked_copies(self.group);
                Next::WhenChanged
            }
        }
    }

    /// Takes over the keys that earlier claims have set aside. Even a write that changes nothing must wait for their rows.
    fn inherit_set_aside(&mut self, settings: &Settings, engine: &Engine, listed: &[Refused]) {
        for Refused { key, .. } in listed.iter().filter(|row| row.why.starts_with(SET_ASIDE)) {
            let is_pinned = engine.pins(self.group).is_some_and(|pins| pins.is_written(slot_of(key), key));
            if is_pinned || !engine.is_read_through(key) {
                self.set_aside.insert(key);
                self.changed.add_key(settings, key);
            }
        }
        if listed.len() >= LISTED_MAX {
            self.changed.add_range(self.slots(engine));
        }
    }

    /// Returns whether the database is known to have the unpinned read-through keys. Begins a repair if it has lost some.
    fn try_accept_mark(&mut self, engine: &Engine, mark: Option<Mark>) -> bool {
        if !engine.has_read_through() {
            return true;
        }
        let Some(confirmed) = engine.confirmed_mark(self.group) else { return false };
        let is_takeover = matches!(self.stage, Stage::Unclaimed { may_overwrite: true });
        let intact = match mark {
            // An earlier leader's repair was applied while the claim was in flight.
            Some(SOURCES_ROLLED_BACK) if engine.inherited_marks(self.group).is_empty() => return false,
            Some(SOURCES_ROLLED_BACK) => None,
            Some(mark) if mark.through < confirmed => Some(mark.through),
            None if confirmed > LogIndex(0) && !is_takeover => None,
            Some(_) | None => return true,
        };
        self.repair = Some(Box::new(Repair::new(self.group, intact, self.seen)));
        false
    }

    fn on_claimed(&mut self, settings: &Settings, engine: &Engine, term: u64, mark: Option<Mark>) -> Next {
        self.guard.previous = mark;
        self.first_mark = FirstMark::default();
        // The database may have lost writes that it agreed to and that are not in the state yet.
        self.proposals.doubt_slots(|_| true);
        let Some(mark) = mark else {
            self.set_aside = SetAside::default();
            self.changed.add_range(self.slots(engine));
            self.audit.resume(settings, engine, Mark { through: LogIndex(0), latest: LogIndex(0) });
            self.since = LogIndex(0);
            self.stage = Stage::Claimed { term, round: None };
            return Next::AtOnce;
        };
        let mark =
            self.inherited.filter(|(known, _)| *known == mark).map_or(mark, |(_, through)| Mark { through, ..mark });
        if mark.latest.max(mark.through) > self.seen {
            // This replica is behind the database, so wait for it to catch up.
            return Next::Later;
        }
        self.rewrites.on_claimed(mark.through);
        // Only what the mark covers is certain to be there.
        self.since = self.since.max(self.written).min(self.seen);
        if mark.through < self.since {
            self.note_changes(settings, engine, mark.through.next(), self.since);
        }
        self.audit.resume(settings, engine, mark);
        self.since = mark.through;
        self.stage = Stage::Claimed { term, round: None };
        if self.changed.is_empty() { Next::WhenChanged } else { Next::AtOnce }
    }

    fn on_written(&mut self, refused: &[Refused]) -> Next {
        let Stage::Claimed { round: round @ Some(_), .. } = &mut self.stage else { return Next::WhenChanged };
        let writing = round.as_mut().expect("just seen");
        writing.sent = Changed::default();
        if writing.left.is_empty() {
            self.since = writing.through;
            self.has_lost_answer = false;
            if !self.changed.has_slots() {
                self.rewrites.order(Rewrite::None);
            }
            *round = None;
            return Next::WhenChanged;
        }
        self.written = self.written.max(writing.through);
        writing.spared.extend(refused.iter().map(|row| row.key.as_slice().into()));
        writing.spared.retain(|key| Some(slot_of(key)) == writing.left.first_slot());
        Next::AtOnce
    }

    /// Abandons the round, and marks its unwritten and unconfirmed keys dirty again.
    fn put_back(&mut self, settings: &Settings) {
        if let Stage::Claimed { round, .. } = &mut self.stage
            && let Some(Round { left, sent, .. }) = round.take().map(|round| *round)
        {
            self.changed.add_all(settings, left);
            self.changed.add_all(settings, sent);
        }
    }

    /// Has the database get everything anew, and lose what only that holds.
    pub(super) fn overwrite(&mut self, engine: &Engine) {
        if let Stage::Foreign = self.stage {
            self.stage = Stage::Unclaimed { may_overwrite: true };
        }
        self.changed.add_range(self.slots(engine));
    }

    /// Whether further writes would push transitions out of the log that a slow database has yet to get.
    pub(super) fn is_outrun(&self, now: Instant, engine: &Engine) -> bool {
        self.audit.is_at_risk(engine, self.seen)
            && matches!(self.stage, Stage::Claimed { .. })
            && now.since(self.answered_at) < engine.settings().request_timeout
    }

    pub(super) fn is_crowded(&self, proposals_max: usize) -> bool {
        self.proposals.len() >= proposals_max || self.proposals.len_bytes() >= PROPOSED_BYTES_MAX
    }

    fn slots(&self, engine: &Engine) -> SlotRange {
        engine.slots(self.group).expect("only groups that live here are written from here")
    }
}

/// Returns the writes that wait for the database, if they are decided on here.
fn proposals_of(engine: &Engine, group: GroupId, right: Right) -> Proposals {
    let mut proposals = Proposals::default();
    let all = engine.proposals(group).filter(|_| right.is_leader);
    all.for_each(|(slot, id, write)| proposals.add(slot, id, &write));
    proposals.adopt();
    proposals
}

/// What an entry says of a write that waits for the database.
enum Proposal<'a> {
    Made(Command<'a>),
    Settled(EntryId, Outcome),
}

enum Outcome {
    Accepted,
    Refused,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "all others are about keys")]
fn note_proposal<'a>(entry: &Entry<'a>) -> Option<Proposal<'a>> {
    let command = Command::decode(entry.body()).ok().filter(|_| entry.kind() == EntryKind::Command)?;
    match command.op {
        Op::Propose => Command::decode(command.value).ok().map(Proposal::Made),
        Op::Settle if command.flags.has(ACCEPTED) => Some(Proposal::Settled(settled(&command), Outcome::Accepted)),
        Op::Settle => Some(Proposal::Settled(settled(&command), Outcome::Refused)),
        _ => None,
    }
}
