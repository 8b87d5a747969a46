//! What the write-ahead log has of one group, and the messages that wait until it has more.

use crate::base::ids::GroupId;
use crate::base::time::Instant;
use crate::group::output::Withheld;
use crate::group::{Group, Marks, Shared};
use crate::machine::custom::Instances;
use crate::machine::snapshot::SnapshotSender;
use crate::storage::wal::Batch;

#[derive(Debug)]
pub(super) struct Track {
    id: GroupId,
    replica: Recorded,
    /// Whether a [list of groups](crate::storage::wal::record::Head::Groups) names it. Until then a recovery takes its sources instead.
    is_listed: bool,
    /// The checkpoint in progress.
    cursor: Option<SnapshotSender>,
    /// An instance that the replica has, but the log lacks, because its snapshot failed in the replica's first checkpoint.
    omitted: Option<String>,
    /// The group as it was recorded last, by this process.
    marks: Option<Marks>,
    /// What waits for the next batch, if that has a change that others rely on.
    next: Option<Vec<Withheld>>,
    /// The same for what has been recorded, and is neither in the ring nor synced.
    in_flight: Option<(Marks, Vec<Withheld>)>,
}

/// Which replica of the group the log has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recorded {
    None,
    /// One that has been replaced since. It holds all that the group has acknowledged.
    Earlier,
    Current,
}

/// What has happened to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    None,
    /// Its commit index has advanced.
    Commit,
    /// A request or peer may be waiting for the next batch to be synced.
    Urgent,
    /// Its replica is new, and needs a checkpoint.
    Replaced,
}

impl Track {
    pub(super) fn new(group: &Group) -> Self {
        let (is_listed, (cursor, marks, next, in_flight)) = (group.is_recorded(), Default::default());
        let replica = if is_listed { Recorded::Current } else { Recorded::None };
        Self { id: group.id(), replica, is_listed, cursor, omitted: None, marks, next, in_flight }
    }

    pub(super) fn id(&self) -> GroupId {
        self.id
    }

    pub(super) fn has_checkpoint(&self) -> bool {
        self.replica != Recorded::None
    }

    pub(super) fn set_listed(&mut self) {
        self.is_listed = true;
    }

    /// Whether a batch that is sealed now has all of the group.
    pub(super) fn is_complete(&self) -> bool {
        self.is_listed && self.replica == Recorded::Current
    }

    /// Whether an earlier review has found a change that waits for the next batch.
    pub(super) fn awaits_batch(&self) -> bool {
        self.next.is_some()
    }

    /// To be called after each change of the group, before anything is recorded.
    pub(super) fn review(&mut self, group: &Group) -> Change {
        let marks = group.marks();
        let change = match self.marks {
            _ if !group.is_recorded() => {
                self.replica = if self.has_checkpoint() { Recorded::Earlier } else { Recorded::None };
                (self.cursor, self.omitted, self.marks) = (None, None, None);
                Change::Replaced
            }
            Some(saved) if !marks.is_ahead_of(saved) && !group.has_unrecorded_entries() => {
                return if marks == saved { Change::None } else { Change::Commit };
            }
            Some(_) | None => Change::Urgent,
        };
        self.next.get_or_insert_default();
        change
    }

    /// Keeps a message until the log has all that it states; returns it if the log has. It replaces an earlier one of its kind.
    pub(super) fn withhold(&mut self, message: Withheld) -> Option<Withheld> {
        let Some(waiting) = self.next.as_mut().or(self.in_flight.as_mut().map(|(_, waiting)| waiting)) else {
            return Some(message);
        };
        waiting.retain(|earlier| !message.supersedes(earlier));
        waiting.push(message);
        None
    }

    /// Records what has changed. While the log has an earlier replica, only the entries of a checkpoint in progress are recorded.
    pub(super) fn record(&mut self, group: &mut Group, shared: &Shared, now: Instant, batch: &mut Batch) {
        if !group.is_recorded() {
            return;
        }
        let marks = group.marks();
        let saved = self.marks.replace(marks);
        if group.has_unrecorded_entries() || saved.is_none_or(|saved| marks.has_other_log_than(saved)) {
            group.record_entries(&shared.pool, usize::MAX, batch);
        }
        let has_other_terms = saved.is_none_or(|saved| marks.has_other_terms_than(saved));
        if self.replica == Recorded::Current && has_other_terms {
            group.record_description(shared, now, batch);
            group.record_renewals(true, batch);
        } else if self.replica == Recorded::Current && saved.is_some_and(|saved| marks.has_other_renewals_than(saved)) {
            group.record_renewals(false, batch);
        }
    }

    /// Returns the bytes of its new entries, if a batch may get them in parts. Should the replica be replaced between two parts, the
    /// log keeps the earlier ones with the terms that it has. So those must be the terms under which they were appended.
    pub(super) fn divisible_bytes(&self, group: &Group, shared: &Shared) -> usize {
        let has_same_terms = || self.marks.is_some_and(|saved| !group.marks().has_other_terms_than(saved));
        if group.has_unrecorded_entries() && has_same_terms() { group.unrecorded_bytes(&shared.pool) } else { 0 }
    }

    /// Whether a checkpoint would replace the last sound state of the group, or the last snapshot of an instance.
    pub(super) fn must_keep_checkpoint(&self, group: &Group) -> bool {
        self.replica == Recorded::Current
            && (group.needs_last_checkpoint() || group.instances().first_unsaved().is_some())
    }

    /// Describes an instance that the log lacks until the next checkpoint, if there is one.
    pub(super) fn omitted(&self) -> Option<&str> {
        self.omitted.as_deref()
    }

    /// Records about `bytes` of a checkpoint, right after [`Track::record`]. Returns whether that completes it.
    pub(super) fn continue_checkpoint(
        &mut self,
        (group, shared): (&mut Group, &mut Shared),
        (now, bytes, log_bytes_max): (Instant, usize, usize),
        batch: &mut Batch,
    ) -> bool {
        let cursor = self.cursor.get_or_insert_with(|| {
            group.begin_checkpoint(&shared.pool, (self.replica == Recorded::Current, log_bytes_max), batch);
            group.report_checkpoint(Instances::on_checkpoint_begun);
            SnapshotSender::start()
        });
        let (recorded_bytes, failed_count) = (batch.records().len(), group.instances().failed_snapshot_count());
        let is_done = group.record_chunk(shared, (cursor, bytes), batch) == Ok(true);
        let has_failed = group.instances().failed_snapshot_count() > failed_count;
        match (has_failed, self.replica) {
            // A recovery ignores a checkpoint without an end, and runs the entries on the previous one.
            (true, Recorded::Current) => {
                batch.truncate(recorded_bytes);
                self.cursor = None;
                return false;
            }
            // There is no previous one, and the rest of the group must be saved.
            (true, Recorded::None | Recorded::Earlier) => self.omitted = group.instances().first_unsaved(),
            (false, Recorded::Current) if is_done => self.omitted = None,
            (false, _) => {}
        }
        if is_done {
            group.report_checkpoint(Instances::on_checkpoint_complete);
            (self.replica, self.cursor, self.marks) = (Recorded::Current, None, None);
            self.record(group, shared, now, batch);
        }
        is_done
    }

    /// The batch has all of the group, because [`Track::record`] has just been called.
    #[inline]
    pub(super) fn seal(&mut self) {
        let Some((marks, mut waiting)) = self.marks.and_then(|marks| Some((marks, self.next.take()?))) else { return };
        // The ring had no room for an earlier part of this batch.
        if let Some((_, earlier)) = self.in_flight.take() {
            waiting.splice(..0, earlier);
        }
        self.in_flight = Some((marks, waiting));
    }

    /// Sends what has waited for the sealed part of the batch. Returns whether the group needs a turn.
    #[inline]
    pub(super) fn release(&mut self, group: &mut Group, shared: &mut Shared, now: Instant) -> bool {
        let Some((marks, waiting)) = self.in_flight.take() else { return false };
        waiting.into_iter().for_each(|message| shared.outputs.release(message));
        group.on_synced(shared, now, marks)
    }
}
