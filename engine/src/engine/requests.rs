//! Passes a client's request to its group.

use super::{Engine, LOG_RETRY_AFTER};
use crate::base::poison;
use crate::base::time::Instant;
use crate::group::output::{Bottleneck, Ended, Refusal};
use crate::group::{Request, Submitted, Trigger};
use crate::machine::command::Command;

impl Engine {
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
