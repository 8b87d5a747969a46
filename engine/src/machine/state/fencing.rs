//! Which writes around a [state machine](crate::machine::custom) need no fencing token.
//!
//! A lease on an instance fences its inputs. It does not shut out those who consume what the machine has written: consumer groups
//! on its streams, and the archiver that trims its journal. A replica that is installing a snapshot may not know whose a stream is,
//! so the leader decides, and [marks](crate::machine::legacy) the entry.

use super::State;
use crate::base::feature::UpgradeStage;
use crate::base::ids::Slot;
use crate::machine::carried::Carried;
use crate::machine::collections::output::{is_consumption, is_trim};
use crate::machine::command::{Command, Op};
use crate::machine::custom::{Instances, is_supervision};
use crate::machine::extension::with_optional_tokens;
use crate::machine::table::AnyTable;

impl State {
    /// Encodes a write, carried or not, with the marks that say how leases apply to it; `None` if it needs none.
    #[inline]
    pub(crate) fn with_fencing_marks(&self, slot: Slot, upgrade: UpgradeStage, write: &Command<'_>) -> Option<Vec<u8>> {
        let instances = self.module::<Instances>();
        if upgrade == UpgradeStage::Pending || !instances.has(slot) {
            return None;
        } else if write.op == Op::Carry && Carried::read(write).is_some_and(|(carried, _)| carried.fence.is_some()) {
            // Without the mark, these would not look at the token.
            return with_optional_tokens(write, is_supervision);
        }
        // The grant of a lease may be in flight, so this looks at streams that have none yet, if that is cheap.
        let is_searched = |stream: &[u8]| !instances.is_crowded(slot) || self.is_fenced(slot, stream);
        with_optional_tokens(write, |it| is_consumption(it) && is_searched(it.key) && self.consumes_output(slot, it))
    }

    /// Whether a write is that of a consumer group on a stream of an instance, or trims a journal.
    pub(in crate::machine) fn consumes_output(&self, slot: Slot, write: &Command<'_>) -> bool {
        let instances = self.module::<Instances>();
        if is_trim(write) {
            instances.is_journal(&self.kv, slot, write.key)
        } else {
            is_consumption(write) && instances.writes_to(slot, write.key)
        }
    }
}
