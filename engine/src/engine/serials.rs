//! What a shard needs of the engine to resend writes.

use super::Engine;
use crate::base::ids::GroupId;
use crate::group::Superseded;
use crate::group::output::{Ended, Outputs, Refusal, Token};
use crate::protocol::serial::Serial;

impl Engine {
    /// Has the request that is submitted next under `token` logged with a serial.
    ///
    /// # Errors
    /// It is a late copy, and must not be submitted.
    #[inline]
    pub(crate) fn admit_serial(&mut self, token: Token, group: GroupId, serial: Serial) -> Result<(), Refusal> {
        // This node's own writes are submitted at once or never.
        if !serial.sender().is_on(self.shared.me.node)
            && let Some(position) = self.position(group)
        {
            self.groups[position].admit_serial(&mut self.shared, serial)?;
        }
        self.shared.serials.record(token, serial);
        Ok(())
    }

    /// Has the write that is submitted next under `token` logged without a serial, even if that token has had one before.
    #[inline]
    pub(crate) fn clear_serial(&mut self, token: Token) {
        self.shared.serials.clear(token);
    }

    /// Whether any group of this CPU may keep a write in a queue, where it has no entry yet.
    #[inline]
    pub(crate) fn may_queue_writes(&self) -> bool {
        self.shared.evaluations.has_groups()
            || self.shared.applying.has_held_up()
            || self.shared.read_through.is_enabled()
    }

    #[inline]
    pub(crate) fn has_superseded(&self) -> bool {
        !self.shared.serials.superseded.is_empty()
    }

    /// Takes the writes whose entries were replaced. The caller resends each, or [gives it up](Engine::give_up).
    pub(crate) fn take_superseded(&mut self) -> Vec<Superseded> {
        core::mem::take(&mut self.shared.serials.superseded)
    }

    /// Ends the writes of a deposed leader whose entries were replaced, as having an unknown outcome. A host with a core calls
    /// this after each turn, unless it has a shard, which resends them.
    pub fn give_up_superseded(&mut self) -> Outputs<'_> {
        for write in self.take_superseded() {
            let _ = self.give_up(&write);
        }
        Outputs::new(&mut self.shared.outputs, &self.groups, &self.shared.pool)
    }

    pub(crate) fn give_up(&mut self, write: &Superseded) -> Outputs<'_> {
        self.shared.outputs.reply(write.token, Ended::Unknown { id: write.id });
        Outputs::new(&mut self.shared.outputs, &self.groups, &self.shared.pool)
    }
}

#[cfg(test)]
mod tests {
    use crate::base::ids::NodeId;
    use crate::config::Config;
    use crate::testing::cluster::Cluster;
    use crate::testing::collections::{Counting, suspend_scripts};

    /// Otherwise the shard would answer reads at once, beside the script.
    #[test]
    fn a_write_may_be_queued_for_as_long_as_a_script_is_suspended() {
        let (mut cluster, leader) = (Cluster::start(3, 1, 3, 2, Config::default()), NodeId(1));
        cluster.run_for(5);
        suspend_scripts(cluster.engine_mut(leader), 100);
        let script = cluster.submit(Counting::Add.of("n").command());
        for _ in 0..10 {
            cluster.end_turn(leader);
            assert!(cluster.engine(leader).may_queue_writes());
        }
        cluster.run_for(300);
        assert_eq!(cluster.told(script), "1");
        assert!(!cluster.engine(leader).may_queue_writes());
    }
}
