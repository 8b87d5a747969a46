//! Answers the nodes that ask to join through this one.
//!
//! # Bounds
//! One application per inbound connection. Those end with the timeout of a handshake, and the applicant asks again.

use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;

use quorate_client::wire::{Hello, Role};
use quorate_engine::control::directory::Directory;
use quorate_engine::control::operation::{Operation, Outcome};
use quorate_engine::ids::NodeId;

use super::{Application, ClusterMap, Reply, Step};
use crate::config::Endpoint;
use crate::control::env::Env;
use crate::io::transport::ConnId;

const CORE_TIMEOUT: Duration = Duration::from_millis(1500);
const NO_CORE: &str = "it reaches no majority of the consistent core; see `quorate status` there";

/// The applicants that wait for an id from the core.
#[derive(Default)]
pub(in crate::control) struct Applicants(Vec<(ConnId, mpsc::Receiver<Outcome>)>);

/// An applicant does not know the cluster's settings, so it has no fingerprint of them.
pub(in crate::control) fn is_application(hello: &Hello<'_>) -> bool {
    hello.role == Role::Control && hello.fingerprint == 0
}

impl Applicants {
    /// Returns the reply, unless that has to wait for the core.
    pub(in crate::control) fn handle(
        &mut self,
        env: &Env,
        cluster: Option<ClusterMap>,
        (conn, application): (ConnId, &Application),
    ) -> Option<Reply> {
        let Some(cluster) = cluster else {
            return Some(Reply::Later("the cluster is not ready; see `quorate status` there".to_owned()));
        };
        match (identify(env, &cluster.directory, application), application.step) {
            (_, Step::Inquire) => Some(accept(env, cluster, None)),
            (Err(refusal), _) => Some(refusal),
            (Ok(Some(node)), _) => Some(accept(env, cluster, Some(node))),
            (Ok(None), _) if !env.shared.exchange.core().reaches_majority => Some(Reply::Later(NO_CORE.to_owned())),
            (Ok(None), Step::Join(token)) => {
                let deadline = env.now.saturating_add(CORE_TIMEOUT);
                self.forget(conn);
                self.0.push((conn, env.shared.exchange.call_core(Operation::request_id(token), deadline)));
                None
            }
        }
    }

    pub(in crate::control) fn forget(&mut self, conn: ConnId) {
        self.0.retain(|(known, _)| *known != conn);
    }

    /// Takes the replies for which the core has decided.
    pub(in crate::control) fn take_replies(
        &mut self,
        env: &Env,
        cluster: impl Fn() -> Option<ClusterMap>,
    ) -> Vec<(ConnId, Reply)> {
        let mut replies = Vec::new();
        self.0.retain(|(conn, outcome)| {
            let reply = match outcome.try_recv() {
                Err(TryRecvError::Empty) => return true,
                Ok(Outcome::Refused(refusal)) => Reply::Refused(refusal.to_string()),
                Ok(Outcome::Stored { version })
                    if let (Ok(node), Some(cluster)) = (u16::try_from(version), cluster()) =>
                {
                    accept(env, cluster, Some(NodeId(node)))
                }
                _ => Reply::Later(NO_CORE.to_owned()),
            };
            replies.push((*conn, reply));
            false
        });
        replies
    }
}

fn accept(env: &Env, cluster: ClusterMap, node: Option<NodeId>) -> Reply {
    Reply::Accepted { node, settings: env.facts.settings.shared(), cluster: Box::new(cluster), leads: Vec::new() }
}

/// Returns the id that an applicant has already: its own, or that of the member whose host name it has.
#[expect(clippy::result_large_err, reason = "it runs once for each application")]
fn identify(
    env: &Env,
    directory: &Directory,
    Application { node, address, .. }: &Application,
) -> Result<Option<NodeId>, Reply> {
    let holder = directory.nodes.iter().find(|(_, listing)| listing.location.peer == *address).map(|(node, _)| *node);
    let is_name = matches!(Endpoint::parse(address), Some(Endpoint::Name { .. }));
    let is_up =
        |node| node == env.facts.node || env.shared.exchange.nodes().get(&node).is_some_and(|known| known.is_up);
    match (node.or(holder.filter(|_| is_name)), holder) {
        (Some(node), _) if directory.removed.contains(&node) => {
            Err(Reply::Refused(format!("node {node} was removed and its id cannot be reused; choose another node.id")))
        }
        (Some(node), _) if is_up(node) => {
            Err(Reply::Later(format!("node {node} is running; stop it, or give this node another id and address")))
        }
        // An IP address may have passed to another machine, whose earlier holder may return.
        (None, Some(holder)) => Err(Reply::Refused(format!(
            "{address} is the address of node {holder}; pass --node-id {holder} to take its place, or remove that node first"
        ))),
        (node, _) => Ok(node),
    }
}
