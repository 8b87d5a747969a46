//! One side of a copy: a standalone server, or the masters of a cluster.
//!
//! The `redis` crate's cluster client would resend a redirected command out of order, and has no numbered databases. So this routes
//! by slot and resends nothing: the caller refreshes the topology and starts the key again.

use quorate_engine::flat::FlatSet;
use quorate_engine::machine::database::Database;
use quorate_engine::slots::{SLOT_COUNT, crc16, hash_tag};
use quorate_resp::table::WriteOption;
use redis::{Arg, Cmd, Connection, ProtocolVersion, ToRedisArgs, Value};

use super::address::{Address, Host};
use super::fault::Fault;
use super::info::Info;
use super::reply;
use super::sink::Sink;

pub(super) struct Server {
    pub(super) address: Address,
    nodes: Vec<Node>,
    /// The first slot of each range, in order, with its master. Empty if one node serves all keys.
    ranges: Vec<(u16, Host)>,
    /// The latest accepted reply to `INFO` of each node. Not empty.
    infos: Vec<Info>,
    /// Those that had keys at the last refresh.
    databases: FlatSet<i64>,
    sink: Sink,
    generation: u64,
    /// The most replicas that it has had.
    replica_count_max: usize,
    /// Whether a possible loss of data is fatal.
    is_pinned: bool,
    /// Whether a connection has failed since the last refresh, so that the next may reach another process.
    is_stale: bool,
}

struct Node {
    host: Host,
    /// With the database that it has selected.
    connection: Option<(Connection, i64)>,
}

/// A command on one key.
pub(super) struct Request {
    slot: u16,
    /// The position of the key in `command`.
    key_at: usize,
    command: Cmd,
}

/// A value, or a [`Fault::Key`].
pub(super) type Reply = Result<Value, Fault>;

impl Server {
    /// Connects to the node in the URL. The others are found by the first refresh.
    pub(super) fn connect(address: Address) -> Result<Self, Fault> {
        let mut server = Self {
            nodes: vec![Node { host: address.host.clone(), connection: None }],
            address,
            ranges: Vec::new(),
            infos: Vec::new(),
            databases: FlatSet::new(),
            sink: Sink::default(),
            generation: 0,
            replica_count_max: 0,
            is_pinned: false,
            is_stale: false,
        };
        server.infos = server.read_infos()?;
        server.sink = server.read_sink()?;
        if server.is_quorate() && server.info("cluster_enabled") == Some("1") {
            let nodes = reply::text(server.ask(0, 0, redis::cmd("CLUSTER").arg("NODES"))?)?;
            if nodes.contains("myself,master") {
                let side = server.address.side;
                return Err(Fault::Usage(format!(
                    "the {side} is a per-CPU port, which lists only some keys; use the node's base port"
                )));
            }
        }
        Ok(server)
    }

    /// Makes every event fatal after which the server may be empty or out of date, while the target has the only good copy.
    pub(super) fn pin(&mut self) {
        self.is_pinned = true;
    }

    /// Reads the topology from the first node that answers, and `INFO` from all.
    pub(super) fn refresh(&mut self) -> Result<(), Fault> {
        if self.is_redis_cluster() {
            let mut node = 0;
            while let Err(fault) = self.read_topology(node) {
                node += 1;
                if node == self.nodes.len() {
                    return Err(fault);
                }
            }
        }
        self.confirm()?;
        if self.is_stale && self.read_sink()? != self.sink {
            let side = self.address.side;
            return Err(Fault::Fatal(format!("the {side} has restarted with other sink settings; copy again")));
        }
        self.is_stale = false;
        self.databases = if self.is_standalone_quorate() {
            // A plain `INFO` omits the databases of which this node has no replica, and may trail the others.
            Info::new(reply::text(self.ask(0, 0, redis::cmd("INFO").arg("keyspace"))?)?).databases().collect()
        } else {
            self.infos.iter().flat_map(Info::databases).collect()
        };
        Ok(())
    }

    /// Checks that the replies so far came from the same data as at the last check. Call it between a read and acting on it.
    pub(super) fn confirm(&mut self) -> Result<(), Fault> {
        let (infos, side, is_cluster) = (self.read_infos()?, self.address.side, self.is_redis_cluster());
        let [found, own] = [&infos, &self.infos].map(|infos| infos[0].field("quorate_cluster_identity"));
        if own.is_some() && found != own {
            let text = format!("the address of the {side} no longer leads to its cluster; check it, and copy again");
            // A node that starts with an empty directory learns the identity in a moment.
            return Err(if found.is_some() { Fault::Fatal(text) } else { Fault::Transient(text) });
        }
        if is_cluster && infos.iter().any(Info::is_replica) {
            return Err(Fault::Transient(format!(
                "a master of the {side} has become a replica; wait for the failover"
            )));
        }
        let event = if is_cluster {
            let is_kept = |old: &Info| infos.iter().any(|new| new.break_since(old).is_none() || new.succeeds(old));
            (!self.infos.iter().all(is_kept)).then_some("has a master that restarted or left no current replica")
        } else {
            infos[0].break_since(&self.infos[0])
        };
        if let Some(event) = event.filter(|_| self.is_pinned) {
            return Err(Fault::Fatal(format!(
                "the {side} {event}, and may have lost data; check it before you copy again"
            )));
        }
        if self.is_pinned && infos[0].field("master_link_status") == Some("down") {
            return Err(Fault::Fatal(format!(
                "the {side} is a replica whose link is down, so it may be out of date; use the URL of its primary, or \
                 promote it with REPLICAOF NO ONE"
            )));
        }
        self.generation += u64::from(event.is_some());
        self.replica_count_max = self.replica_count_max.max(infos[0].replica_count());
        self.infos = infos;
        Ok(())
    }

    /// Fails if a replica has left. After a failover by Sentinel, that is the only sign at the old primary for some seconds.
    pub(super) fn check_replicas(&self) -> Result<(), Fault> {
        if self.is_redis_cluster() || self.infos[0].replica_count() == self.replica_count_max {
            return Ok(());
        }
        Err(Fault::Fatal(format!(
            "the {} has lost a replica, which may be the primary now; find the current primary, and run --verify-only \
             with its URL",
            self.address.side
        )))
    }

    fn read_infos(&mut self) -> Result<Vec<Info>, Fault> {
        let database = self.nodes[0].connection.as_ref().map_or(0, |(_, selected)| *selected);
        let replies = self.ask_all(database, &redis::cmd("INFO"))?.into_iter();
        let text = |reply: Reply| reply::text(reply.map_err(|fault| Fault::Fatal(fault.to_string()))?);
        replies.map(|reply| text(reply).map(Info::new)).collect()
    }

    fn read_sink(&mut self) -> Result<Sink, Fault> {
        if !self.is_quorate() {
            return Ok(Sink::default());
        }
        Sink::query(self.address.side, |command| self.ask(0, 0, command))
    }

    fn read_topology(&mut self, node: usize) -> Result<(), Fault> {
        let mut ranges = Vec::new();
        for range in reply::list(self.ask(node, 0, redis::cmd("CLUSTER").arg("SLOTS"))?)? {
            let [first, _, master] = reply::tuple(range)?;
            let [host, port] = reply::tuple(master)?;
            let host = reply::text(host).ok().filter(|host| !host.is_empty() && host != "?");
            let short = |value: &Value| u16::try_from(reply::integer(value)?).map_err(|_| reply::unexpected());
            ranges.push((short(&first)?, (host.unwrap_or_else(|| self.nodes[node].host.0.clone()), short(&port)?)));
        }
        if ranges.is_empty() {
            return Err(Fault::Transient(format!("the {} is a cluster that serves no slots", self.address.side)));
        }
        ranges.sort();
        if ranges != self.ranges {
            let mut hosts: Vec<Host> = ranges.iter().map(|(_, host)| host.clone()).collect();
            hosts.sort();
            hosts.dedup();
            self.nodes = hosts.into_iter().map(|host| Node { host, connection: None }).collect();
            self.ranges = ranges;
            self.generation += 1;
        }
        Ok(())
    }

    /// Sends requests in pipelines, and returns a reply for each. Those for one key run in order.
    pub(super) fn run(&mut self, database: i64, requests: &[Request]) -> Result<Vec<Reply>, Fault> {
        if self.is_stale {
            self.refresh()?;
        }
        let mut replies = Vec::with_capacity(requests.len());
        let (mut pipelines, mut order) = (vec![Vec::new(); self.nodes.len()], Vec::new());
        for (index, request) in requests.iter().enumerate() {
            let node = self.node_of(request.slot);
            let quoted = self.is_quorate().then(|| request.quoted()).flatten();
            quoted.as_ref().unwrap_or(&request.command).write_packed_command(&mut pipelines[node]);
            order.push(node);
            if pipelines[node].len() >= PIPELINE_BYTES || index + 1 == requests.len() {
                replies.extend(self.exchange(database, &pipelines, &order)?);
                pipelines.iter_mut().for_each(Vec::clear);
                order.clear();
            }
        }
        Ok(replies)
    }

    /// Sends requests that must all succeed.
    pub(super) fn run_all(&mut self, database: i64, requests: &[Request]) -> Result<(), Fault> {
        self.run(database, requests)?.into_iter().try_for_each(|reply| reply.map(drop))
    }

    /// Sends requests, each with the position of its key in `findings`, and records the first refusal of each key there.
    pub(super) fn run_for_keys(
        &mut self,
        database: i64,
        requests: Vec<(usize, Request)>,
        findings: &mut [Option<String>],
    ) -> Result<(), Fault> {
        let (owners, requests): (Vec<usize>, Vec<Request>) = requests.into_iter().unzip();
        for (index, reply) in owners.into_iter().zip(self.run(database, &requests)?) {
            if let Err(fault) = reply {
                findings[index].get_or_insert(fault.of_key()?);
            }
        }
        Ok(())
    }

    /// Sends requests on one key as a transaction. They must all succeed.
    pub(super) fn run_atomically(&mut self, database: i64, requests: &[Request]) -> Result<(), Fault> {
        let bare = |name| Request { slot: requests[0].slot, key_at: 0, command: redis::cmd(name) };
        // By itself, because the others would take effect one by one if it were refused.
        self.call(database, bare("MULTI"))?;
        let executed = self.run_all(database, requests).and_then(|()| self.call(database, bare("EXEC")));
        for reply in reply::list(executed.inspect_err(|_| self.disconnect())?)? {
            if let Value::ServerError(error) = reply {
                return Err(self.address.refused(&error));
            }
        }
        Ok(())
    }

    pub(super) fn call(&mut self, database: i64, request: Request) -> Reply {
        self.run(database, &[request])?.pop().ok_or_else(reply::unexpected)?
    }

    /// Sends a command to every node.
    pub(super) fn ask_all(&mut self, database: i64, command: &Cmd) -> Result<Vec<Reply>, Fault> {
        let order: Vec<usize> = (0..self.nodes.len()).collect();
        self.exchange(database, &vec![command.get_packed_command(); order.len()], &order)
    }

    /// Sends a command to one node.
    pub(super) fn ask(&mut self, node: usize, database: i64, command: &Cmd) -> Reply {
        let mut pipelines = vec![Vec::new(); self.nodes.len()];
        // A scan may outlive its node. It is repeated, because the generation has changed.
        let node = node.min(self.nodes.len() - 1);
        command.write_packed_command(&mut pipelines[node]);
        self.exchange(database, &pipelines, &[node])?.pop().ok_or_else(reply::unexpected)?
    }

    /// Returns whether `SELECT` accepts the database.
    pub(super) fn has_database(&mut self, database: i64) -> Result<bool, Fault> {
        match self.open(0, database).map(drop) {
            Ok(()) => Ok(true),
            Err(fault) => {
                self.disconnect();
                fault.of_key().map(|_| false)
            }
        }
    }

    /// Returns the databases that had keys at the last refresh.
    pub(super) fn used_databases(&self) -> Vec<i64> {
        self.databases.iter().copied().collect()
    }

    /// Returns whether a field of some hash may have an expiry.
    pub(super) fn may_expire_fields(&self) -> bool {
        self.infos.iter().any(Info::has_expiring_fields)
    }

    /// Returns a field of the first node's `INFO`.
    pub(super) fn info(&self, name: &str) -> Option<&str> {
        self.infos[0].field(name)
    }

    /// Sums a counter of `INFO` over the nodes.
    pub(super) fn total(&self, name: &str) -> u64 {
        self.infos.iter().filter_map(|info| info.number(name)).fold(0, u64::saturating_add)
    }

    pub(super) fn sink(&self) -> &Sink {
        &self.sink
    }

    /// Returns what precedes a key of the database in its stored name.
    pub(super) fn prefix(&self, database: i64) -> &'static [u8] {
        Database::new(database).filter(|_| self.is_standalone_quorate()).map_or(&[], Database::prefix)
    }

    pub(super) fn is_quorate(&self) -> bool {
        self.infos[0].is_quorate()
    }

    pub(super) fn is_replica(&self) -> bool {
        self.infos[0].is_replica()
    }

    /// One node of Quorate serves and lists all keys, also across failovers.
    fn is_redis_cluster(&self) -> bool {
        !self.is_quorate() && self.info("cluster_enabled") == Some("1")
    }

    /// Returns whether it is Quorate's `listen.standalone`.
    pub(super) fn is_standalone_quorate(&self) -> bool {
        self.is_quorate() && self.info("cluster_enabled") == Some("0")
    }

    pub(super) fn hosts(&self) -> impl ExactSizeIterator<Item = &Host> {
        self.nodes.iter().map(|node| &node.host)
    }

    /// Returns a number that grows when a refresh finds a restart, a failover or moved slots.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    fn node_of(&self, slot: u16) -> usize {
        let range = self.ranges.get(self.ranges.partition_point(|(first, _)| *first <= slot).saturating_sub(1));
        range.and_then(|(_, master)| self.hosts().position(|host| host == master)).unwrap_or(0)
    }

    /// Sends each node its pipeline, and reads a reply from each node in `order`.
    fn exchange(&mut self, database: i64, pipelines: &[Vec<u8>], order: &[usize]) -> Result<Vec<Reply>, Fault> {
        let mut exchange = || -> Result<Vec<Reply>, Fault> {
            for (node, pipeline) in pipelines.iter().enumerate().filter(|(_, pipeline)| !pipeline.is_empty()) {
                let sent = self.open(node, database)?.send_packed_command(pipeline);
                sent.map_err(|error| self.address.broken(&self.nodes[node].host, &error))?;
            }
            let mut replies = Vec::with_capacity(order.len());
            for &node in order {
                let received = self.open(node, database)?.recv_response();
                replies.push(match received.map_err(|error| self.address.broken(&self.nodes[node].host, &error))? {
                    Value::ServerError(error) => Err(self.address.refused(&error)),
                    value => Ok(value),
                });
            }
            Ok(replies)
        };
        // After a failure, replies may be left unread.
        let replies = exchange().inspect_err(|_| self.disconnect())?;
        // All were read first, so that no write of this attempt is still in flight during the next.
        let sort = |reply: Reply| match reply {
            Ok(value) => Ok(Ok(value)),
            Err(fault) => fault.of_key().map(|reason| Err(Fault::Key(reason))),
        };
        replies.into_iter().map(sort).collect()
    }

    fn disconnect(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.connection = None);
        self.is_stale = true;
    }

    fn open(&mut self, node: usize, database: i64) -> Result<&mut Connection, Fault> {
        let Node { host, connection: kept } = &mut self.nodes[node];
        if kept.as_ref().is_none_or(|(_, selected)| *selected != database) {
            let (mut connection, selected) = match kept.take() {
                Some(open) => open,
                None => (self.address.connect(host, ProtocolVersion::RESP2)?, 0),
            };
            if selected != database {
                let sent = connection.send_packed_command(&redis::cmd("SELECT").arg(database).get_packed_command());
                let answer = sent.and_then(|()| connection.recv_response());
                if let Value::ServerError(error) = answer.map_err(|error| self.address.broken(host, &error))? {
                    return Err(self.address.refused(&error));
                }
            }
            *kept = Some((connection, database));
        }
        kept.as_mut().map(|(connection, _)| connection).ok_or_else(reply::unexpected)
    }
}

impl Request {
    /// `name` is the command, with its subcommand if it has one.
    pub(super) fn new(name: &str, key: &[u8]) -> Self {
        let mut command = Cmd::new();
        for word in name.split(' ') {
            command.arg(word);
        }
        let key_at = command.args_iter().len();
        command.arg(key);
        Self { slot: crc16(hash_tag(key)) % SLOT_COUNT, key_at, command }
    }

    pub(super) fn arg(mut self, argument: impl ToRedisArgs) -> Self {
        self.command.arg(argument);
        self
    }

    /// Returns it within a `REQUEST.RUN` if its data ends like an option. Quorate refuses such a write anywhere else.
    fn quoted(&self) -> Option<Cmd> {
        let words = || self.command.args_iter().map(|arg| if let Arg::Simple(word) = arg { word } else { &[][..] });
        let mut ending = words().skip(words().len().checked_sub(2).filter(|at| *at > self.key_at)?);
        WriteOption::of(ending.next()?, ending.next()?)?;
        let mut quoted = redis::cmd("REQUEST.RUN");
        quoted.arg(words().nth(self.key_at)?).arg("DO");
        words().for_each(|word| _ = quoted.arg(word));
        Some(quoted)
    }
}

/// A server may stop reading from a client that has not read its replies, so a pipeline is bounded.
const PIPELINE_BYTES: usize = 1 << 20;
