//! What a handler may do while it serves a request. It gets neither the engine nor the connection.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::wire::Publish;
use quorate_engine::control::operation::Operation;
use quorate_engine::feed::{self, Read};
use quorate_engine::ids::{CpuId, EntryId, GroupId, LogIndex, NodeId, Slot};
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::extension::quorum::QuorumCommand;
use quorate_engine::machine::kv::Damage;
use quorate_engine::router::{RoutingTable, Task};
use quorate_engine::slots::slot_of;
use quorate_engine::wal::Batch;
use quorate_resp::render::Shape;
use quorate_resp::{Args, Encoder};

use crate::context::pubsub::Kind;
use crate::cpu::connections::Connections;
use crate::cpu::connections::resp::finish::{Finish, Renderer};
use crate::cpu::connections::resp::meta::Meta;
use crate::cpu::connections::resp::replies::{Parts, Waiting};
use crate::cpu::connections::resp::write_options::WriteOptions;
use crate::cpu::connections::resp::{Resp, Scope, Topology};
use crate::cpu::env::Env;
use crate::cpu::front::Front;
use crate::cpu::introspection::CpuView;
use crate::cpu::origin::{Origin, Shard};
use crate::cpu::peers::links::RecordKind;
use crate::cpu::queries::{self, unblock::Reason};
use crate::cpu::sources;
use crate::cpu::subscriptions::feeds::{Client, Reading};
use crate::cpu::subscriptions::{counts, streams};
use crate::io::transport::ConnId;

/// The text of an error is the reply.
pub(crate) type Served<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// One request of a RESP connection. It gets one reply: by [`Context::reply`], by one call that passes the request on, or as an error.
pub(crate) struct Context<'a> {
    shard: &'a mut Shard,
    front: &'a mut Front,
    conn: ConnId,
}

impl<'a> Context<'a> {
    pub(crate) fn new(shard: &'a mut Shard, front: &'a mut Front, conn: ConnId) -> Self {
        Self { shard, front, conn }
    }

    pub(crate) fn env(&self) -> &Env {
        &self.front.env
    }

    pub(crate) fn view(&self) -> CpuView<'_> {
        self.front.view(self.shard)
    }

    pub(crate) fn table(&self) -> &RoutingTable {
        self.shard.table()
    }

    /// Returns which keys the connection's listener enumerates.
    pub(crate) fn scope(&mut self) -> Scope {
        self.client().scope
    }

    /// Returns the name of the client's user, unless it is `default`.
    pub(crate) fn user_name(&mut self) -> Option<String> {
        self.client().user.as_ref().map(|user| user.name().to_owned())
    }

    pub(crate) fn set_ordered(&mut self, is_ordered: bool) {
        self.client().is_ordered = is_ordered;
    }

    /// Returns the fencing tokens and the request id for the connection's later writes.
    pub(crate) fn write_options(&mut self) -> &mut WriteOptions {
        &mut self.client().write_options
    }

    /// Returns the latest entry that the client has seen of each group, and keeps track of them from now on.
    pub(crate) fn token(&mut self) -> &BTreeMap<GroupId, EntryId> {
        self.client().replies.session_mut().token()
    }

    pub(crate) fn record_seen(&mut self, group: GroupId, id: EntryId) {
        self.client().replies.session_mut().record_seen(group, id);
    }

    pub(crate) fn last_write(&mut self) -> Option<(GroupId, LogIndex)> {
        self.client().replies.session().last_write()
    }

    /// Brings the latency histograms and the slow log up to date.
    pub(crate) fn record_timings(&mut self) {
        self.front.conns.record_timings(&self.front.env);
    }

    pub(crate) fn reply(&mut self, write: impl FnOnce(&mut Encoder<'_, Vec<u8>>)) {
        let mut write = Some(write);
        self.reply_dyn(&mut |out| {
            if let Some(write) = write.take() {
                write(out);
            }
        });
    }

    /// Is compiled once for all commands.
    #[inline(never)]
    fn reply_dyn(&mut self, write: &mut dyn FnMut(&mut Encoder<'_, Vec<u8>>)) {
        self.front.conns.reply_now(self.conn, write);
    }

    /// Executes commands, and replies with their answers. `finish` gets `pattern` too.
    pub(crate) fn submit(&mut self, finish: Finish, pattern: &[u8], commands: &[(GroupId, Slot, Command<'_>)]) {
        let origin = self.expect(finish, pattern, commands.len());
        for (part, (group, slot, command)) in (0..).zip(commands) {
            let mut bytes = Vec::new();
            command.encode_into(&mut bytes);
            self.shard.submit(self.front, origin(part), &Task::new(*group, *slot, &bytes));
        }
    }

    pub(crate) fn submit_to_core(&mut self, finish: Finish, operations: Vec<Operation>) {
        let origin = self.expect(finish, b"", operations.len());
        for (part, operation) in (0..).zip(operations) {
            queries::submit_to_core(self.shard, self.front, origin(part), operation);
        }
    }

    /// Submits changes of users. The connection gets the reply even if its own user ends.
    pub(crate) fn change_users(&mut self, shape: Shape, operations: Vec<Operation>) {
        if self.client().user.is_some() {
            self.client().begin_changing_users();
        }
        self.submit_to_core(Finish::Render(shape), operations);
    }

    pub(crate) fn administer_quorums(&mut self, shape: Shape, command: QuorumCommand<'_>) {
        let origin = self.expect(Finish::Render(shape), b"", 1);
        queries::administer_quorums(self.shard, self.front, origin(0), command);
    }

    pub(crate) fn read_log(&mut self, group: GroupId, query: &[u8]) {
        let origin = self.expect(Finish::Render(Shape::Reply), b"", 1);
        queries::ask_replica(self.shard, self.front, origin(0), (group, RecordKind::Log, query));
    }

    /// Runs a read of the feed, which waits up to `block` for a change.
    pub(crate) fn read_feed(&mut self, read: Read, block: Duration) {
        let is_shared = read.is_shareable() && self.may_share_feed();
        let name = (self.conn, self.client().expect(Waiting::new(Finish::Feed, Parts::One)));
        let (now, feeds) = (self.front.env.now, &mut self.front.subscriptions.feeds);
        if is_shared {
            feeds.shared.add(now, read, ((name, None), now.saturating_add(block)));
        } else {
            feeds.add(name, Reading::Feed(Box::new(read), Client::Resp), now.saturating_add(block));
        }
    }

    /// Joins the shared read that has issued `cursor`. Returns `false` if there is none.
    pub(crate) fn join_feed(&mut self, cursor: &[u8], options: &feed::Options, block: Duration) -> bool {
        let (now, name) = (self.front.env.now, (self.conn, self.client().replies.next_sequence()));
        let request = ((name, None), now.saturating_add(block));
        let has_joined =
            self.may_share_feed() && self.front.subscriptions.feeds.shared.join(now, cursor, options, request);
        if has_joined {
            self.client().expect(Waiting::new(Finish::Feed, Parts::One));
        }
        has_joined
    }

    /// A shared read ignores the backpressure of single connections, so a RESP connection may wait for only one of its replies.
    fn may_share_feed(&mut self) -> bool {
        self.client().replies.is_empty()
    }

    /// Asks every CPU of this node for a report; this one comes last.
    pub(crate) fn ask_all_cpus(&mut self, kind: RecordKind, render: Renderer, pattern: &[u8]) {
        let (own, count, mut query) = (self.env().id, self.env().facts.cpu_count, Vec::new());
        let origin = self.expect(Finish::With(render), pattern, count.into());
        Command::new(Op::Count, b"").encode_into(&mut query);
        for (part, cpu) in (0..).zip((0..count).map(CpuId).filter(|cpu| *cpu != own).chain([own])) {
            queries::ask(self.shard, self.front, origin(part), (cpu, kind, &Task::new(GroupId(0), Slot(0), &query)));
        }
    }

    /// Holds later replies until every CPU has answered a query, or has failed to. It adds no reply of its own.
    pub(crate) fn await_all_cpus(&mut self, kind: RecordKind) {
        let was_muted = core::mem::replace(&mut self.client().replies.is_muted, true);
        self.ask_all_cpus(kind, |_, _, _| {}, b"");
        self.client().replies.is_muted = was_muted;
    }

    /// Has the CPU of a client end its blocking command, and replies whether there was one.
    pub(crate) fn unblock(&mut self, client: u64, reason: Reason) {
        let (cpu, query) = (self.env().cpu_of(client), queries::unblock::encode(client, reason));
        let origin = self.expect(Finish::Render(Shape::Reply), b"", 1);
        let task = Task::new(GroupId(0), Slot(0), &query);
        queries::ask(self.shard, self.front, origin(0), (cpu, RecordKind::Unblock, &task));
    }

    /// Reads change streams.
    pub(crate) fn read_changes(&mut self, form: streams::Form, args: Args<'_>) -> Served {
        let Front { env, conns, subscriptions, peers, .. } = &mut *self.front;
        let cpu = CpuView::new(env, self.shard, peers);
        let begun = streams::begin(cpu, subscriptions.feeds.positions(), (conns, self.conn), form, args)?;
        if let Some((sequence, reader, until)) = begun {
            subscriptions.feeds.add((self.conn, sequence), Reading::Streams(reader), until);
            // At once, so that its reply counts towards backpressure before the next request is read.
            queries::step_feed(self.shard, self.front, (self.conn, sequence));
        }
        Ok(())
    }

    /// Reads the page at `cursor` of a group that this CPU leads. Returns the next cursor, if there is one.
    pub(crate) fn read_backup(
        &mut self,
        group: GroupId,
        cursor: Option<&[u8]>,
        page: &mut Batch,
    ) -> Served<Option<Vec<u8>>> {
        Ok(self.shard.engine_mut().read_backup(self.front.env.now, (group, cursor), page)?)
    }

    /// Holds the commits of the groups that this CPU leads. Returns the ticket that releases them.
    pub(crate) fn hold_commits(&mut self, limit: Duration) -> u64 {
        self.shard.engine_mut().hold_commits(self.front.env.now, limit);
        self.front.env.now.0
    }

    /// Releases them. Returns the marks of the groups that were still held.
    pub(crate) fn release_commits(&mut self, ticket: u64) -> Vec<u8> {
        self.shard.engine_mut().release_commits(self.front.env.now, quorate_engine::time::Instant(ticket))
    }

    /// Damages a string on this replica. Returns whether there is one.
    pub(crate) fn corrupt(&mut self, key: &[u8], damage: Damage) -> bool {
        let group = self.table().group_of(slot_of(key));
        self.shard.engine_mut().corrupt(group, key, damage)
    }

    /// Stops or resumes reading from other nodes.
    pub(crate) fn set_deaf(&mut self, is_deaf: bool) {
        let Front { peers, conns: Connections { outbox, .. }, .. } = &mut *self.front;
        peers.conns().for_each(|conn| if is_deaf { outbox.pause_reading(conn) } else { outbox.resume_reading(conn) });
    }

    /// Subscribes to the channels that are named by `prefix` and each argument.
    pub(crate) fn subscribe(&mut self, kind: Kind, prefix: &[u8], args: Args<'_>) -> Served {
        let Front { env, conns, peers, subscriptions, .. } = &mut *self.front;
        let subscribed = subscriptions.channels.subscribe(env, (conns, self.conn), (kind, prefix), args);
        if conns.resp(self.conn).is_some_and(|resp| resp.scope == Scope::Shard && resp.has_key_events()) {
            subscriptions.channels.masters.add_subscriber((env, peers), self.shard.table(), self.conn);
        }
        Ok(subscribed?)
    }

    pub(crate) fn unsubscribe(&mut self, kind: Kind, args: Args<'_>) {
        let Front { env, conns, subscriptions, .. } = &mut *self.front;
        subscriptions.channels.unsubscribe(env, (conns, self.conn), kind, args);
    }

    /// Sends a message to the subscribers of the whole cluster. This is not the reply.
    pub(crate) fn publish(&mut self, publish: &Publish<'_>) {
        self.front.publish(publish);
    }

    /// Returns the events of the consistent core, or subscribes to them.
    pub(crate) fn read_core_events(&mut self, args: Args<'_>) -> Served {
        let Front { env, conns, subscriptions, .. } = &mut *self.front;
        Ok(subscriptions.watchers.serve_events(env, (conns, self.conn), args)?)
    }

    /// Subscribes to keys of the consistent core.
    pub(crate) fn watch_core(&mut self, args: Args<'_>) -> Served {
        let Front { env, conns, subscriptions, .. } = &mut *self.front;
        Ok(subscriptions.watchers.serve_watch(env, (conns, self.conn), args)?)
    }

    /// Answers a `PUBSUB` query: on the base port for all connected nodes, and on a CPU's own port for this one.
    pub(crate) fn count_subscriptions(&mut self, query: &[u8]) {
        let others = self.others_in_scope();
        self.ask_nodes(others, (queries::SUBSCRIPTIONS, query), counts::write, query);
    }

    /// Kills the suspended scripts of this node and of all connected ones.
    pub(crate) fn kill_scripts(&mut self, render: Renderer) {
        let others = self.others();
        self.ask_nodes(others, (queries::KILL_SCRIPTS, &[]), render, b"");
    }

    /// Changes the script cache of this node and, except on a CPU's own port, of those that it reaches. `render` gets `pattern`.
    pub(crate) fn change_scripts(&mut self, query: (u8, &[u8]), render: Renderer, pattern: &[u8]) {
        let (own, topology) = (self.env().facts.node, self.env().shared.network.topology());
        let (group, connected) = (self.linked_group(), self.others_in_scope());
        let (down, others): (Vec<_>, Vec<_>) = connected.into_iter().partition(|node| topology.is_down(own, *node));
        // A frozen node would delay every reply. It keeps its connections, so no new one would bring it up to date.
        for node in down {
            let (kind, bytes) = sources::delayed(&self.env().shared.scripts, query);
            self.front.tell_node(self.shard, (node, group), (kind, bytes.as_slice()));
        }
        self.ask_nodes(others, query, render, pattern);
    }

    /// Notes that the client has the current masters.
    pub(crate) fn record_topology_sent(&mut self) {
        let count = self.env().handovers.count();
        self.client().topology = Topology::Fetched(count);
    }

    /// Returns the connected nodes.
    fn others(&self) -> Vec<NodeId> {
        self.front.peers.cpu_counts().map(|(node, _)| node).collect()
    }

    /// The same, but none on a CPU's own port, whose clients ask every node themselves.
    fn others_in_scope(&mut self) -> Vec<NodeId> {
        if self.scope() == Scope::Shard { Vec::new() } else { self.others() }
    }

    /// Returns a group by which this CPU reaches other nodes. One without groups is connected to the first CPU of each.
    fn linked_group(&self) -> GroupId {
        self.env().facts.groups().nth(self.env().id.0.into()).unwrap_or(GroupId(0))
    }

    /// Replies once this node and each of `others` has answered a query, or has failed to.
    fn ask_nodes(&mut self, others: Vec<NodeId>, query: (u8, &[u8]), render: Renderer, pattern: &[u8]) {
        let group = self.linked_group();
        let origin = self.expect(Finish::PerReplica(render), pattern, others.len() + 1);
        for (part, node) in (1..).zip(others) {
            self.shard.ask_node(self.front, origin(part), (node, group), query);
        }
        queries::answer_node(self.shard, self.front, origin(0), group, query);
    }

    fn client(&mut self) -> &mut Resp {
        self.front.conns.table.client(self.conn)
    }

    /// Reserves the reply, and returns the origin of each of its parts.
    fn expect(&mut self, finish: Finish, pattern: &[u8], count: usize) -> impl Fn(u32) -> Origin + use<> {
        let (conn, client) = (self.conn, self.client());
        let is_plain = matches!(finish, Finish::Render(_));
        let parts = if let Finish::PerReplica(_) = finish { Parts::all_of(count) } else { Parts::of(count) };
        let meta = Meta::begin(is_plain && client.session.record().has_meta);
        let sequence = client.expect(Waiting { pattern: pattern.into(), meta, ..Waiting::new(finish, parts) });
        move |part| Origin::Resp { conn, sequence, part }
    }
}
