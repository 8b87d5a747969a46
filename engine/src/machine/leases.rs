//! Leases, their renewal, and the writes staged under them.

pub mod lease;
pub mod renewals;
pub mod staged;

use super::answer::{Answer, AnswerSink};
use super::command::{Command, Flags, Op};
use super::descriptor::{Access, Descriptor, Fencing, INTERNAL, Keys, RecordChange};
use super::growth::record_bytes;
use super::keys::key::Key;
use super::keys::kv::{Kv, Moment};
use super::table::Table;
use crate::base::ids::{EntryId, Slot};
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::util::lazy_box::LazyBox;

use lease::{At, HOLDER_BYTES_MAX, Lease, LeaseChange, LeaseEvent, LeaseVerb};
use renewals::Renewals;
use staged::Staged;

pub(super) const OPS: &[Op] = &[Op::Lease, Op::LeaseRenew, Op::LeaseInfo, Op::LeaseList];

#[expect(clippy::wildcard_enum_match_arm, reason = "the others belong to other families")]
pub(super) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    Some(match command.op {
        Op::LeaseInfo => &const { Descriptor::read("lease.ttl", Keys::Name) },
        Op::LeaseList => &const { Descriptor::read("lease|list", Keys::All) },
        Op::LeaseRenew => &RENEW,
        _ if command.flags == lease::GRANT_SESSION => &GRANT,
        _ => match LeaseVerb::of(command)? {
            LeaseVerb::Grant | LeaseVerb::Stage => &GRANT,
            LeaseVerb::KeepAlive => {
                &Descriptor { name: "lease.keepalive", record_change: RecordChange::Never, ..RELEASE }
            }
            LeaseVerb::Release | LeaseVerb::Discard => &RELEASE,
            LeaseVerb::Transfer => &TRANSFER,
            LeaseVerb::Protect => &PROTECT,
            LeaseVerb::Unprotect => &Descriptor { name: "lease.protect", ..RELEASE },
            LeaseVerb::End => &Descriptor { name: INTERNAL, access: Access::Internal, ..RELEASE },
        },
    })
}

/// Lease commands check their tokens themselves. Leases can be renewed and released even when memory is full.
const RELEASE: Descriptor = Descriptor {
    fencing: Fencing::Exempt,
    is_valid: Some(lease::is_valid),
    event: Some(|_| "released"),
    records: |release, emit| emit(None, vec![("tag", release.key.into())]),
    ..Descriptor::write("lease.release", Keys::Name, |_| 0)
};
const PROTECT: Descriptor = Descriptor { name: "lease.protect", growth: record_bytes, ..RELEASE };
const GRANT: Descriptor = Descriptor { name: "lease.grant", blocks: true, ..PROTECT };
const TRANSFER: Descriptor = Descriptor { name: "lease.transfer", growth: |transfer| transfer.value.len(), ..RELEASE };
const RENEW: Descriptor = Descriptor {
    is_valid: Some(|renew| (1..=HOLDER_BYTES_MAX).contains(&renew.value.len())),
    ..Descriptor::write("lease|keepalive", Keys::All, |_| 0)
};

/// The leases of one group. Every write consults them, so they are no [module](super::module).
#[derive(Debug, Default, Hash)]
pub(super) struct Leases {
    pub(super) table: LazyBox<Table<Lease>>,
    pub(super) renewals: Renewals,
    pub(super) staged: LazyBox<Table<Staged>>,
}

impl Leases {
    /// Applies a write, and returns the notification to publish.
    pub(super) fn apply(
        &mut self,
        kv: &mut Kv,
        (at, fence): (At, Option<EntryId>),
        command: &Command<'_>,
        answer: &mut AnswerSink<'_>,
    ) -> Option<LeaseEvent> {
        if command.op == Op::LeaseRenew {
            lease::renew(&mut self.table, at.time, command.value, answer);
            return None;
        }
        let before = if self.renewals.is_empty() { None } else { self.table.owner_of(at.slot, command.key) };
        let mut event = lease::apply(&mut self.table, at, fence, command, answer);
        if let Some(event) = &mut event {
            self.end_staging(kv, command, event, answer);
        }
        if !self.renewals.is_empty() {
            self.note_owners(at, command.key, before);
        }
        event
    }

    pub(super) fn read(&self, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if command.op == Op::LeaseList {
            return lease::list(&self.table, &self.renewals, time, answer);
        }
        lease::read((&self.table, &self.renewals), slot_of(command.key), time, command.key, answer);
    }

    /// Checks up to `max` leases that are due at `time`, and calls `end` for those that were not renewed.
    pub(super) fn ends_due(&mut self, time: LogTime, max: usize, mut end: impl FnMut(Slot, &Command<'_>)) {
        let due = self.table.due(time).take(max).map(|(_, slot, name)| (slot, Key::new(name)));
        for (slot, name) in due.collect::<Vec<_>>() {
            let due = (slot, name.as_bytes());
            if let Some(until) = lease::check_expiry(&mut self.table, &self.renewals, time, due) {
                end(slot, &lease_end(name.as_bytes(), until));
            }
        }
    }

    /// Updates the renewals after a change to a lease whose holder was `before`.
    fn note_owners(&mut self, At { slot, time, .. }: At, resource: &[u8], before: Option<Vec<u8>>) {
        let now = self.table.owner_of(slot, resource);
        [&before, &now].into_iter().flatten().for_each(|holder| self.renewals.forget_count(holder));
        if let Some(holder) = before.filter(|holder| self.table.owned_by(holder).next().is_none()) {
            self.renewals.forget(&holder, time);
        }
    }

    /// Applies a lease's staged writes on release, or drops them if it ended otherwise. Answers a release or discard.
    fn end_staging(&mut self, kv: &mut Kv, command: &Command<'_>, event: &mut LeaseEvent, answer: &mut AnswerSink<'_>) {
        let (slot, what) = (event.slot, &mut event.what);
        if let LeaseChange::Transferred(_) = what {
            return;
        }
        let writes = staged::take(&mut self.staged, slot, command.key);
        match what {
            LeaseChange::Released { written, .. } if LeaseVerb::of(command) == Some(LeaseVerb::Release) => {
                let refused = write_staged(kv, slot, &writes);
                *written = writes.len() - refused.as_ref().map_or(0, |(count, _)| *count);
                match refused {
                    // As for a lease under which nothing is staged.
                    _ if writes.is_empty() => answer.int(1),
                    None => answer.count(*written),
                    Some((count, first)) => answer.error_with(|| {
                        let (all, first) = (writes.len(), String::from_utf8_lossy(&first));
                        format!("ERR {count} of {all} staged writes were refused, all others have taken effect; the first of them: {first}")
                    }),
                }
            }
            LeaseChange::Released { .. } => answer.count(writes.len()),
            LeaseChange::Expired { dropped, .. } => *dropped = writes.len(),
            LeaseChange::Granted(_) | LeaseChange::Transferred(_) => {}
        }
    }
}

/// Executes staged writes; returns how many were refused, and why the first of them was.
fn write_staged(kv: &mut Kv, slot: Slot, writes: &[Staged]) -> Option<(usize, Vec<u8>)> {
    let (mut refused, mut given) = (None, Vec::new());
    for write in writes {
        given.clear();
        let moment = Moment { time: write.time };
        kv.apply_in(slot, moment, &write.command(), &mut AnswerSink::into(&mut given));
        if let Some((Answer::Error(text), _)) = Answer::read(&given) {
            refused.get_or_insert_with(|| (0, text.to_vec())).0 += 1;
        }
    }
    refused
}

/// Returns the command that expires a lease unless its deadline has moved past `due`.
pub(super) fn lease_end(resource: &[u8], due: LogTime) -> Command<'_> {
    let time = i64::try_from(due.0).unwrap_or(i64::MAX);
    Command { flags: Flags(LeaseVerb::End as u8), time, ..Command::new(Op::Lease, resource) }
}
