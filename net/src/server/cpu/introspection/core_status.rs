//! `CORE STATUS`: the consistent core and the nodes of the cluster, as this node knows them.

use quorate_engine::ids::NodeId;
use serde_json::{Value, json};

use crate::io::transport::ConnId;
use crate::protocol::resp::Args;
use crate::server::context::exchange::CorePart;

use crate::server::cpu::front::Front;
use crate::server::cpu::subscriptions::core_events::{SYNTAX, write_value};

impl Front {
    /// Serves `CORE STATUS [JSON]` from the state that the control thread last published, which may be stale.
    pub(crate) fn serve_core_status(&mut self, conn: ConnId, args: Args<'_>) {
        let is_json = match args.get(2) {
            None => false,
            Some(word) if word.eq_ignore_ascii_case(b"json") && args.len() == 3 => true,
            Some(_) => return self.reply_now(conn, |out| out.error(SYNTAX)),
        };
        let status = self.core_status();
        self.reply_now(conn, |out| if is_json { out.text(&status.to_string()) } else { write_value(&status, out) });
    }

    fn core_status(&self) -> Value {
        let exchange = &self.shared.exchange;
        let core = exchange.core();
        let era = match core.part {
            CorePart::Voting(era) => Some(era),
            CorePart::None | CorePart::Meeting | CorePart::Joining | CorePart::Restoring | CorePart::Suspended => None,
        };
        let runs = exchange.nodes();
        // Only a voter knows every registration. Other nodes may have missed those before they joined.
        let unheard = if era.is_some() { "unregistered" } else { "unknown" };
        let node = |node: NodeId| match runs.get(&node) {
            Some(run) => json!({
                "node": node.0,
                "incarnation": run.incarnation.0,
                "state": if run.is_up { "up" } else { "down" },
            }),
            None => json!({ "node": node.0, "incarnation": null, "state": unheard }),
        };
        let nodes: Vec<Value> = self.members.nodes().map(|(id, _)| node(id)).collect();
        let groups = || self.router.table().groups().filter(|group| self.router.table().news(*group).is_some());
        let (first, next) = {
            let journal = exchange.journal();
            (journal.first(), journal.next())
        };
        json!({
            "node": self.facts.node.0,
            "part": core.part.word(),
            "era": era,
            "hears_majority": core.log.map(|log| log.hears_majority),
            "leader": core.leader.map(|leader| leader.0),
            "core_nodes": self.facts.settings.core_nodes().iter().map(|node| node.0).collect::<Vec<u16>>(),
            "nodes": nodes,
            "groups": groups().count(),
            "changing": groups().filter(|group| self.router.table().news(*group).is_some_and(|news| news.pending.is_some())).count(),
            "loss_gen": groups().map(|group| self.router.table().loss_gen(group)).max().unwrap_or(0),
            "first_event": first,
            "last_event": next - 1,
        })
    }
}
