//! Passes a client's request to its group.

use super::{Engine, LOG_RETRY_AFTER};
use crate::base::poison;
use crate::base::time::Instant;
use crate::group::output::{Bottleneck, Ended, Outputs, Refusal};
use crate::group::{Request, Submitted, Trigger};
use crate::machine::classified::Classified;
use crate::machine::command::Command;

impl Engine {
    /// Appends a [resendable](crate::machine::classified::RequestKind::is_resendable) write without a serial, or answers it. If
    /// its group would queue or refuse it, returns `None`: the write has had no effect, and is for [`Engine::handle`].
    #[inline(always)]
    pub(crate) fn try_append(
        &mut self,
        now: Instant,
        request: &Request<'_>,
        write: &Classified<'_>,
    ) -> Option<Outputs<'_>> {
        self.shared.outputs.recycle();
        self.shared.serials.clear(request.token);
        if !self.append_in_group(now, request, write) {
            return None;
        }
        Some(Outputs::new(&mut self.shared.outputs, &self.groups, &self.shared.pool))
    }

    /// Returns whether the group has taken the write. One that panics has.
    #[inline(never)]
    fn append_in_group(&mut self, now: Instant, request: &Request<'_>, write: &Classified<'_>) -> bool {
        let Some(position) = self.position(request.group).filter(|at| !self.groups[*at].is_held_up()) else {
            return false;
        };
        let is_taken = loop {
            let submitted = self.guard_routine_for(Trigger::Request, position, |group, shared| {
                poison::check("panic:request", || Command::key_in(request.command).unwrap_or_default());
                group.try_append(shared, now, request, write)
            });
            match submitted {
                Some(Some(Submitted::Taken | Submitted::Answered)) | None => break true,
                Some(Some(Submitted::LogFull)) if self.release_oldest() => {}
                Some(Some(Submitted::LogFull) | None) => break false,
            }
        };
        if is_taken {
            self.meter.record(position, || write.command.routing_key());
        }
        // Expiries or events may have been appended even ahead of a write that is declined.
        self.mark_dirty(position);
        self.review_offers_of(now, position);
        is_taken
    }

    #[inline(never)]
    pub(super) fn handle_request(&mut self, now: Instant, request: &Request<'_>) {
        let Some(position) = self.position(request.group) else {
            let refusal = Refusal::NotHere { group: request.group };
            return self.shared.outputs.reply(request.token, Ended::Refused(refusal));
        };
        self.meter.record(position, || Command::key_in(request.command).unwrap_or_default());
        if self.groups[position].is_held_up() {
            return self.hold_up(now, position, request);
        }
        self.submit_request(now, position, request);
    }

    /// Passes on a request while no leader of the group is in the middle of an entry.
    #[inline(always)]
    pub(super) fn submit_request(&mut self, now: Instant, position: usize, request: &Request<'_>) {
        loop {
            let submitted = self.guard_routine_for(Trigger::Request, position, |group, shared| {
                poison::check("panic:request", || Command::key_in(request.command).unwrap_or_default());
                // A refusal stays inside: copying so large a result would wait for the stores to the log.
                let submitted = group.submit(shared, now, request);
                if let Err(Refusal::Overload { .. }) = submitted {
                    group.record_overload(now, request);
                }
                submitted.map_err(|refusal| shared.outputs.reply(request.token, Ended::Refused(refusal))).ok()
            });
            let Some(submitted) = submitted.flatten() else { return };
            match submitted {
                Submitted::Answered if !self.groups[position].wants_lease() => return,
                Submitted::Taken | Submitted::Answered => return self.mark_dirty(position),
                Submitted::LogFull if self.release_oldest() => {}
                Submitted::LogFull => {
                    self.groups[position].record_overload(now, request);
                    let refusal = Refusal::Overload { what: Bottleneck::Log, retry_after: LOG_RETRY_AFTER };
                    return self.shared.outputs.reply(request.token, Ended::Refused(refusal));
                }
            }
        }
    }
}
