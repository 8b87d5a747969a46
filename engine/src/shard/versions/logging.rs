//! The leader appends the pending writes that it holds, its own and those of other replicas.
//!
//! Each epoch starts again from the oldest pending write of a stream. Entries of one epoch commit in order, so the log
//! gets a stream without gaps, and applying skips what an earlier leader had already appended.

use core::time::Duration;

use super::Node;
use super::group::Group;
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::group::output::Refusal;
use crate::machine::versions::codec;
use crate::machine::versions::write::Operation;

/// How long to wait after a refusal that names no time itself, such as a missing quorum.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(20);

impl Group {
    pub(super) fn append_writes(&mut self, node: &Node, engine: &mut Engine, now: Instant) {
        let pacing = &node.pacing;
        let Some(site) = engine.site(self.id) else { return };
        let Some(epoch) = site.serving else { return self.unlogged.clear() };
        let (own, bytes_max) = (site.actor(), site.entry_bytes_max().min(pacing.bytes()));
        let mut appended_bytes = 0;
        for _ in 0..pacing.streams() {
            if now < self.append_at || appended_bytes >= pacing.bytes() {
                break;
            }
            let Some(id) = self.unlogged.pop() else { break };
            // A later loss generation means that this log is being replaced.
            let is_withheld = id.actor.loss_gen > own.loss_gen || (self.is_paused() && id.actor == own);
            let Some(stream) = self.pending.stream_mut(id).filter(|_| !is_withheld) else { continue };
            let writes = stream.unappended(epoch, bytes_max, node.visible_through());
            let Some(last) = writes.last().map(|write| write.n) else { continue };
            let operation = Operation::Writes { actor: id.actor, writes };
            let has_more = match self.retirement.append(engine, now, (self.id, codec::key_in(id.slot)), &operation) {
                Ok(_) => {
                    appended_bytes += codec::encoded_len(&operation);
                    stream.record_appended(epoch, last)
                }
                Err(refusal) => {
                    let wait =
                        if let Refusal::Overload { retry_after, .. } = refusal { retry_after } else { RETRY_AFTER };
                    self.append_at = now.saturating_add(wait);
                    true
                }
            };
            if has_more {
                self.unlogged.push(id);
            }
        }
    }
}
