//! The writes that a node's shard would submit for the instances of state machines.

use super::Cluster;
use crate::base::ids::NodeId;
use crate::engine::Chores;

impl Cluster {
    /// Runs rounds of chores, 50 ms apart, and calls `between` after each. Returns the node of each repair.
    pub fn run_chores(&mut self, nodes: &[NodeId], rounds: u32, mut between: impl FnMut(&mut Self)) -> Vec<NodeId> {
        let mut all: Vec<_> = nodes.iter().map(|node| (*node, Chores::new(self.engine(*node)))).collect();
        let mut repairs = Vec::new();
        for _ in 0..rounds {
            for (node, chores) in &mut all {
                let now = self.now;
                for chore in chores.take(self.engine_mut(*node), now, |_| repairs.push(*node)) {
                    self.submit(chore.write.command());
                }
            }
            self.run_for(50);
            between(self);
        }
        repairs
    }
}
