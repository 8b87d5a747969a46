//! The change feed of a test cluster, as text.

use super::Cluster;
use crate::base::ids::{GroupId, NodeId};
use crate::group::Scope;
use crate::group::changes::{ChangeId, State, Wanted};

impl Cluster {
    /// Reads the changes after `after` at a node, with transitions and waiting-list events, and advances `after`.
    ///
    /// # Panics
    /// If the node cannot serve the group's feed.
    pub fn changes_and_effects(&self, node: NodeId, group: GroupId, after: &mut ChangeId) -> (Vec<String>, State) {
        let mut lines = Vec::new();
        let progress = self.engine(node).read_changes(group, (&Wanted::behind(*after), Scope::All), |_, change| {
            let details = change.details.iter().map(|(name, value)| format!(" {name}={}", value.escape_ascii()));
            let key = change.key.unwrap_or(b"*").escape_ascii();
            lines.push(format!("{} {key}{}", change.event, details.collect::<String>()));
        });
        let progress = progress.expect("the node serves the feed");
        *after = progress.after;
        (lines, progress.state)
    }
}
