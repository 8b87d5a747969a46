//! Finds voters that have left their listed addresses.
//!
//! A node that has moved dials the voters and announces its address. That takes a majority, which cannot form if most voters have
//! moved too. So a node that misses voters keeps inquiring at `cluster.join`, as an applicant does, and dials a voter where it has
//! answered. An inquiry also gives the inquirer's address. That is a *lead* for the member, which may have no list of its own, and
//! for the next nodes that inquire there. So one address that all can reach is enough.
//!
//! A lead is only a place to inquire at. An address is dialled once a node of this cluster has answered there, and the link's own
//! handshake checks the identity again. Only the core changes the directory, which data connections follow.
//!
//! # Bounds
//! One lead per voter. A voter searches while it misses any other, and the many other nodes only while they miss all.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_engine::control::directory::Directory;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::NodeId;
use quorate_engine::time::Instant;

use super::call::{Accepted, Failure, call};
use super::canvass::{Answer, Canvass};
use super::{Application, ClusterMap, Reply, Step};
use crate::config::Endpoint;
use crate::control::env::Env;
use crate::control::network::Network;

/// Leaves the processor to the failover after a crash.
const BEGIN_AFTER: Duration = Duration::from_millis(250);
const ROUND_EVERY: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long an address that was found replaces the listed one. The next rounds renew it while the voter is missed.
const FOUND_VALID_FOR: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(in crate::control) struct Search {
    leads: FlatMap<NodeId, Endpoint>,
    /// `None` unless voters are missed, and there is a place to inquire at.
    rounds: Option<Rounds>,
}

struct Rounds {
    canvass: Canvass<Accepted>,
    round_at: Instant,
    look_at: Instant,
}

impl Search {
    /// Records the address of a voter that inquires here.
    pub(in crate::control) fn record_lead(&mut self, directory: Option<&Directory>, application: &Application) {
        let (Some(directory), Some(node)) = (directory, application.node) else { return };
        self.leads.extend(Endpoint::parse(&application.address).map(|address| (node, address)));
        self.retain_leads(directory);
    }

    /// Adds the leads to an acceptance, if the cluster is at feature version 7.
    pub(in crate::control) fn add_leads(&self, env: &Env, mut reply: Reply) -> Reply {
        if let Reply::Accepted { leads, .. } = &mut reply
            && env.shared.identity().is_some()
        {
            leads.extend(self.leads.values().map(Endpoint::to_string));
        }
        reply
    }

    pub(in crate::control) fn tick(
        &mut self,
        env: &Env,
        net: &mut Network,
        directory: Option<&Directory>,
        cluster: impl Fn() -> Option<ClusterMap>,
    ) {
        if self.wake_at().is_some_and(|at| env.now < at) {
            return;
        }
        let Some(directory) = directory.filter(|it| is_needed(env.facts.node, &it.voters, |node| net.is_linked(node)))
        else {
            self.rounds = None;
            return;
        };
        self.retain_leads(directory);
        let endpoints: Vec<Endpoint> = env.facts.settings.seeds().chain(self.leads.values().cloned()).collect();
        match &mut self.rounds {
            _ if endpoints.is_empty() => self.rounds = None,
            Some(rounds) => rounds.advance(env, net, endpoints, cluster),
            None => self.rounds = Some(Rounds::new(env)),
        }
    }

    pub(in crate::control) fn wake_at(&self) -> Option<Instant> {
        self.rounds.as_ref().map(|rounds| rounds.look_at)
    }

    /// Keeps the addresses of voters that the directory lacks.
    fn retain_leads(&mut self, directory: &Directory) {
        self.leads.retain(|node, address| {
            let is_listed = directory.nodes.get(node).is_some_and(|it| it.location.peer == address.to_string());
            directory.voters.contains(node) && !is_listed
        });
    }
}

impl Rounds {
    fn new(env: &Env) -> Self {
        let (facts, security) = (Arc::clone(&env.facts), Arc::clone(&env.shared.security));
        let address = facts.location().peer.clone();
        let application = Application { step: Step::Inquire, node: Some(facts.node), address };
        let canvass = Canvass::new(move |address: SocketAddr| {
            if address == facts.settings.listen().peer || address.to_string() == application.address {
                return Err(Failure::Transient("it is this node's own address".to_owned()));
            }
            call(&facts.settings, &security, address, &application)
        });
        let begin_at = env.now.saturating_add(BEGIN_AFTER);
        Self { canvass, round_at: begin_at, look_at: begin_at }
    }

    fn advance(
        &mut self,
        env: &Env,
        net: &mut Network,
        mut endpoints: Vec<Endpoint>,
        cluster: impl Fn() -> Option<ClusterMap>,
    ) {
        self.look_at = env.now.saturating_add(LOOK_EVERY);
        while let Some(Answer { address, outcome, .. }) = self.canvass.take(Duration::ZERO) {
            match outcome {
                Ok(answer) if let Some(own) = cluster().filter(|own| is_of_cluster(env, own, &answer)) => {
                    if let Some(node) = answer.listener {
                        net.redirect(env.now, node, (address, env.now.saturating_add(FOUND_VALID_FOR)));
                    }
                    let is_newer = answer.cluster.directory.version > own.directory.version;
                    let Directory { voters, nodes, .. } = &answer.cluster.directory;
                    let listed = voters.iter().filter(|_| is_newer).filter_map(|node| nodes.get(node));
                    let leads = answer.leads.iter().chain(listed.map(|it| &it.location.peer));
                    endpoints.extend(leads.filter_map(|lead| Endpoint::parse(lead)));
                }
                Ok(_) => tracing::debug!(%address, "searching for voters: a node of another cluster has answered"),
                Err(Failure::Final(why) | Failure::Transient(why)) => {
                    tracing::debug!(%address, why = why.as_str(), "searching for voters: no member has answered");
                }
            }
        }
        if self.round_at <= env.now {
            self.round_at = env.now.saturating_add(ROUND_EVERY);
            self.canvass.begin_round();
        }
        for endpoint in &endpoints {
            // The resolver logs a name that fails.
            let _ = self.canvass.ask(env.facts.resolver(), endpoint);
        }
    }
}

fn is_needed(own: NodeId, voters: &[NodeId], is_linked: impl Fn(NodeId) -> bool) -> bool {
    if voters.contains(&own) {
        voters.iter().any(|voter| *voter != own && !is_linked(*voter))
    } else {
        !voters.iter().any(|voter| is_linked(*voter))
    }
}

fn is_of_cluster(env: &Env, own: &ClusterMap, answer: &Accepted) -> bool {
    answer.settings.cluster_id() == env.facts.settings.shared().cluster_id() && own.accepts(&answer.cluster)
}

#[cfg(test)]
mod tests {
    use quorate_engine::control::directory::Listing;
    use quorate_engine::control::roster::ListenerAddresses;

    use super::*;
    use crate::context::resolver::tests::at;

    #[test]
    fn a_voter_searches_for_any_other_and_another_node_only_for_its_first() {
        let searches = |own, linked: &[u16]| {
            is_needed(NodeId(own), &[NodeId(1), NodeId(2), NodeId(3)], |node| linked.contains(&node.0))
        };
        assert_eq!([searches(1, &[2]), searches(1, &[2, 3])], [true, false]);
        assert_eq!([searches(4, &[]), searches(4, &[2])], [true, false]);
    }

    #[test]
    fn only_the_latest_unlisted_address_of_a_voter_is_a_lead() {
        let listing = Listing::from(&ListenerAddresses { resp: at(1), native: at(1), peer: at(1) });
        let nodes = [(NodeId(1), listing)].into();
        let directory = Directory { voters: vec![NodeId(1)], nodes, ..Directory::default() };
        let mut search = Search::default();
        let mut leads_after = |node: Option<u16>, host: u8| -> Vec<Endpoint> {
            let application =
                Application { step: Step::Inquire, node: node.map(NodeId), address: at(host).to_string() };
            search.record_lead(Some(&directory), &application);
            search.leads.values().cloned().collect()
        };
        assert!(leads_after(None, 2).is_empty());
        assert!(leads_after(Some(4), 2).is_empty());
        assert_eq!(leads_after(Some(1), 2), [Endpoint::Ip(at(2))]);
        assert_eq!(leads_after(Some(1), 3), [Endpoint::Ip(at(3))]);
        assert!(leads_after(Some(1), 1).is_empty());
    }
}
