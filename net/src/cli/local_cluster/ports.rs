//! Assigns ports to the nodes of a local cluster.
//!
//! Each listener has a base port, followed by its per-CPU ports. Listeners are 100 ports apart and nodes 20, as in a
//! typical configuration file.

use std::net::Ipv4Addr;
use std::path::Path;
use std::str::FromStr;

use quorate_server::io::reservation::{self, Ports, address, random_number};

use super::{Growth, LocalError, LocalOptions, Member, NodeFile};

/// The RESP port of the first node, if it is free.
pub const BASE_DEFAULT: u16 = 7400;
/// Maximum number of nodes. A sixth would collide with the first node's next listener.
pub const NODES_MAX: u16 = 5;
/// Most CPUs of a node: with more, the largest value would not fit a CPU's share of the log.
pub const CPUS_MAX: u16 = 7;

/// How many consecutive ports the nodes of a cluster are spread over.
pub const CLUSTER_PORTS: u16 = 4 * LISTENER_DISTANCE;

const LISTENERS: [&str; 4] = ["listen.resp", "listen.native", "listen.peer", "listen.admin"];
const NODE_DISTANCE: u16 = 20;
const LISTENER_DISTANCE: u16 = 100;
/// From a node's RESP port to its standalone port.
const STANDALONE_DISTANCE: u16 = 10;
const _: () = assert!(NODES_MAX * NODE_DISTANCE <= LISTENER_DISTANCE, "nodes must not reach the next listener");
const _: () = assert!(CPUS_MAX < NODE_DISTANCE, "CPUs must not reach the next node");
const _: () = assert!(CPUS_MAX < STANDALONE_DISTANCE, "CPUs must not reach the standalone port");

/// How the RESP port of the first node is chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PortBase {
    /// [`BASE_DEFAULT`] if it is free, else any.
    #[default]
    Usual,
    /// Any that is free.
    Any,
    /// This one.
    Fixed(u16),
}

impl FromStr for PortBase {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "any" => Ok(Self::Any),
            _ => text.parse().map(Self::Fixed).map_err(|_| "expected a port from 1 to 65535, or any".to_owned()),
        }
    }
}

impl Member {
    /// Returns node `id` of a loopback cluster whose ports begin at `base`.
    #[must_use]
    pub fn local(base: u16, id: u16) -> Self {
        let ports = [0, 1, 2, 3].map(|listener| base + (id - 1) * NODE_DISTANCE + listener * LISTENER_DISTANCE);
        Self { id, host: Ipv4Addr::LOCALHOST.to_string(), ports, core: None, unix: None }
    }

    /// Returns the port that is kept for its standalone listener.
    #[must_use]
    pub fn standalone_port(&self) -> u16 {
        self.ports[0] + STANDALONE_DISTANCE
    }
}

/// The ports of all nodes.
#[derive(Debug)]
pub(super) struct PortPlan {
    base: u16,
    nodes: u16,
    cpus: u16,
    /// Unless this is empty, each node has an HTTP listener above its admin port.
    origins: Vec<String>,
    has_standalone: bool,
    _reservation: Option<Ports>,
}

impl PortPlan {
    /// Plans attempt `attempt`, from 0.
    pub(super) fn new(base: PortBase, attempt: u32, nodes: u16, cpus: u16) -> Result<Self, LocalError> {
        match base {
            PortBase::Fixed(base) => Self::at(base, nodes, cpus),
            PortBase::Usual if attempt == 0 => Self::at(BASE_DEFAULT, nodes, cpus),
            PortBase::Usual | PortBase::Any => {
                let reserved = Ports::reserve(CLUSTER_PORTS);
                // About fifty clusters can have a reservation. Any more use the gaps between their ports.
                let offset = random_number() % u64::from(reservation::END - reservation::FIRST - CLUSTER_PORTS);
                let random = reservation::FIRST + u16::try_from(offset).expect("below a 16-bit number");
                let plan = Self::at(reserved.as_ref().map_or(random, Ports::first), nodes, cpus)?;
                Ok(Self { _reservation: reserved, ..plan })
            }
        }
    }

    fn at(base: u16, nodes: u16, cpus: u16) -> Result<Self, LocalError> {
        for node in 1..=nodes {
            for (key, offset) in LISTENERS.into_iter().zip(Member::local(0, node).ports) {
                let port = u32::from(base) + u32::from(offset);
                if base == 0 || port + u32::from(cpus) > u32::from(u16::MAX) {
                    return Err(LocalError::PortRange { base, node, port, key });
                }
            }
        }
        Ok(Self { base, nodes, cpus, origins: Vec::new(), has_standalone: false, _reservation: None })
    }

    /// Adds the HTTP listeners, unless `origins` is empty.
    pub(super) fn with_http(self, origins: &[String]) -> Self {
        Self { origins: origins.to_vec(), ..self }
    }

    pub(super) fn with_standalone(self, has_standalone: bool) -> Self {
        Self { has_standalone, ..self }
    }

    pub(super) fn node_count(&self) -> u16 {
        self.nodes
    }

    pub(super) fn cpu_count(&self) -> u16 {
        self.cpus
    }

    /// Returns the base ports of a node's RESP, native, peer and admin listeners.
    pub(super) fn ports(&self, id: u16) -> [u16; 4] {
        Member::local(self.base, id).ports
    }

    pub(super) fn http_port(&self, id: u16) -> Option<u16> {
        (!self.origins.is_empty()).then_some(self.ports(id)[3] + 1)
    }

    pub(super) fn standalone_port(&self, id: u16) -> Option<u16> {
        self.has_standalone.then(|| Member::local(self.base, id).standalone_port())
    }

    /// Fails at the first port for which `is_taken` holds.
    pub(super) fn check(&self, is_taken: impl Fn(u16) -> bool) -> Result<(), LocalError> {
        for node in 1..=self.nodes {
            let listeners = LISTENERS.into_iter().zip(self.ports(node)).zip([self.cpus, self.cpus, self.cpus, 0]);
            let ports = listeners.flat_map(|((key, base), cpus)| (base..=base + cpus).map(move |port| (key, port)));
            let http = self.http_port(node).map(|port| ("listen.http", port));
            let standalone = self.standalone_port(node).map(|port| ("listen.standalone", port));
            if let Some((key, port)) = ports.chain(http).chain(standalone).find(|(_, port)| is_taken(*port)) {
                return Err(LocalError::PortTaken { port, key, node });
            }
        }
        Ok(())
    }

    /// Fails if a node's log says that one of the ports is taken.
    pub(super) fn check_log(&self, log: &str) -> Result<(), LocalError> {
        self.check(|port| log.contains(&format!("{} is taken by another process", address(port))))
    }

    /// Writes the configuration of one node, which keeps its part of the core in `folder`.
    pub(super) fn config(
        &self,
        cluster: &str,
        id: u16,
        folder: &Path,
        options: &LocalOptions,
        growth: Option<Growth>,
    ) -> NodeFile {
        let all = self.nodes - u16::from(!options.cache.is_empty());
        let founders = growth.map_or(all, |growth| growth.founders);
        let member = |id| Member { core: (id > founders).then_some(false), ..Member::local(self.base, id) };
        // The other nodes are learned of from the core.
        let peers = (1..=founders.min(self.nodes)).map(member);
        let mut file = NodeFile::new(cluster, &member(id), &folder.join(format!("node-{id}")), peers);
        let list = |items: &[String]| (!items.is_empty()).then(|| toml::Value::from(items.to_vec()));
        let listener = |port: u16| toml::Value::from(address(port).to_string());
        file.set("cluster", "replicas", founders)
            .set_some("cluster", "partitions", growth.map(|growth| growth.partitions))
            // A growing cluster shows how leaders spread, though its demo sends through the first nodes.
            .set_some("balance", "follow_clients", growth.map(|_| false))
            .set("node", "cpus", self.cpus)
            .set_text("node", "io", &options.io)
            .set_text("node", "poll", "adaptive")
            .set_some("node", "cache", list(&options.cache).filter(|_| id > all))
            .set_some("listen", "http", self.http_port(id).map(listener))
            .set_some("listen", "standalone", self.standalone_port(id).map(listener))
            .set_some("http", "anonymous", self.http_port(id).map(|_| true))
            .set_some("http", "origins", list(&self.origins))
            .set_some("reads", "any", list(&options.reads_any))
            .set_some("security", "debug_commands", options.has_debug_commands.then_some(true))
            .set_some("security", "requirepass", options.password.as_deref().map(toml::Value::from))
            .set_some("sink", "database", options.database.as_deref().map(toml::Value::from));
        if let Some(percent) = growth.and_then(|growth| growth.split_at_percent) {
            file.set("balance", "split", true).set("balance", "capacity", percent);
        }
        file
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn ports_lie_as_in_the_manual() {
        let plan = PortPlan::at(7400, 3, 1).expect("the default");
        assert_eq!(plan.ports(3), [7440, 7540, 7640, 7740]);
    }

    #[test]
    fn bases_that_cannot_work_say_why() {
        let error = |base, nodes, cpus| PortPlan::at(base, nodes, cpus).expect_err("it cannot work").to_string();
        assert!(error(65_400, 3, 1).contains("node 1 would need port 65600 for listen.peer, outside 1"));
        assert!(error(65_300, 1, 1).contains("node 1 would need port 65600 for listen.admin, outside 1"));
        assert!(error(0, 1, 1).starts_with("--port-base 0 is out of range"));
    }

    #[test]
    fn every_plan_is_a_correct_configuration() {
        for (nodes, cpus) in [(1, 1), (3, 1), (NODES_MAX, CPUS_MAX)] {
            let plan = PortPlan::at(BASE_DEFAULT, nodes, cpus).expect("the default");
            for id in 1..=nodes {
                let password = Some("with \"quotes\"".to_owned());
                let database = Some("postgresql://postgres@127.0.0.1/\"quoted\"".to_owned());
                let cache = if nodes == 3 { vec!["px:*".to_owned()] } else { Vec::new() };
                let reads_any = cache.clone();
                let options = LocalOptions {
                    has_debug_commands: true,
                    password,
                    database,
                    cache,
                    reads_any,
                    ..LocalOptions::default()
                };
                let text = plan.config("local-1", id, Path::new("/nowhere"), &options, None).to_string();
                let built = quorate_server::config::Config::from_text("node.toml", &text).build();
                assert!(built.is_ok(), "{nodes} nodes with {cpus} CPUs: {:?}\n{text}", built.err());
            }
        }
    }

    #[test]
    fn a_taken_port_is_found_before_and_after() {
        let plan = PortPlan::new(PortBase::Any, 0, 3, 1).expect("any ports");
        let port = plan.ports(2)[1] + 1;
        let _listener = TcpListener::bind(address(port)).expect("a reserved port");
        let log = format!("error: cannot listen: 127.0.0.1:{port} is taken by another process; stop");
        for checked in [plan.check(|port| !reservation::is_free(port)), plan.check_log(&log)] {
            let error = checked.expect_err("it is taken").to_string();
            assert!(error.starts_with(&format!("port {port} (listen.native of node 2) is taken")), "{error}");
        }
        assert!(plan.check_log("error: out of memory").is_ok());
    }
}
