//! A non-blocking client, driven by the caller's event loop.

use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::machine::command::Command;
use quorate_engine::slots::SlotMap;
use quorate_engine::time::Instant;

use super::connection::Connection;
use super::endpoint::Endpoints;
use super::failover::{Failover, INQUIRY_NUMBER, RACE_AFTER};
use super::lanes::Link;
use super::routes::{CHECK_IDLE_EVERY, QUERY_NUMBER, Routes, SUSPECT_AFTER};
use super::verdict::Verdict;
use super::window::{Completions, Window};
use super::{
    Backoff, ClientOptions, Cluster, Completion, ConnectError, Security, Submission, SubmitError, Ticket, now,
};

/// A client driven by its caller.
///
/// ```no_run
/// use quorate_client::{polling::Client, ClientOptions, Outcome};
/// use quorate_engine::machine::command::{Command, Op};
///
/// let mut client = Client::connect(ClientOptions::default())?;
/// let ticket = client.submit(&Command { value: b"100.25", ..Command::new(Op::Set, b"px:ACME") })?;
/// let mut is_done = false;
/// while !is_done {
///     let count = client.poll(|completion| match completion.outcome {
///         Outcome::Done { token, .. } => {
///             assert_eq!(completion.ticket, ticket);
///             println!("a quorum holds entry {} of group {}", token.index, token.group);
///             is_done = true;
///         }
///         other => panic!("{other:?}"),
///     });
///     if count == 0 {
///         std::thread::yield_now();
///     }
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Client {
    options: ClientOptions,
    endpoints: Endpoints,
    connection: Option<Connection>,
    seed_read_at: Instant,
    /// Set by [`Client::wait`], since the seed connection may be what woke it.
    has_waited: AtomicBool,
    cluster: Option<Cluster>,
    map: Option<SlotMap>,
    window: Window,
    routes: Routes,
    failover: Failover,
    /// Whether the next command waits for others to end, or because of a direct connection.
    is_blocked: bool,
    overload_count: u64,
    reports_sink_refusals: bool,
}

impl Client {
    /// Creates a client that begins to connect with the first poll. Commands can be submitted at once.
    ///
    /// Blocks to resolve host names.
    ///
    /// # Errors
    /// The options are invalid, or a host name does not resolve.
    pub fn start(options: ClientOptions) -> Result<Self, ConnectError> {
        Self::start_with(options, &Security::default())
    }

    /// As [`Client::start`], with TLS or as a named user.
    ///
    /// # Errors
    /// As [`Client::start`].
    pub fn start_with(mut options: ClientOptions, security: &Security) -> Result<Self, ConnectError> {
        if let Some(user) = security.user() {
            options.password = crate::wire::join_login(user, &options.password);
        }
        options.check()?;
        Ok(Self {
            endpoints: Endpoints::resolve(&options.addresses, security)?,
            connection: None,
            seed_read_at: Instant(0),
            has_waited: AtomicBool::new(false),
            cluster: None,
            map: None,
            window: Window::new(options.window),
            routes: Routes::default(),
            failover: Failover::default(),
            is_blocked: false,
            overload_count: 0,
            reports_sink_refusals: false,
            options,
        })
    }

    /// Creates a client and waits until it is connected, at most [`ClientOptions::connect_timeout`].
    ///
    /// # Errors
    /// As [`Client::start`]. Permanent errors, such as a wrong password, are returned immediately. On timeout, returns
    /// the error of the last attempt.
    pub fn connect(options: ClientOptions) -> Result<Self, ConnectError> {
        Self::connect_with(options, &Security::default())
    }

    /// As [`Client::connect`], with TLS or as a named user.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub fn connect_with(options: ClientOptions, security: &Security) -> Result<Self, ConnectError> {
        let mut client = Self::start_with(options, security)?;
        let deadline = now().saturating_add(client.options.connect_timeout);
        while !client.is_connected() {
            client.poll(|_| ());
            let is_over = now() >= deadline;
            let error = client.endpoints.last_error().filter(|error| is_over || error.is_permanent());
            if error.is_some() {
                return Err(client.endpoints.take_error().expect("it was looked at in the line above"));
            }
            if is_over {
                let (address, timeout) = (client.options.addresses[0].clone(), client.options.connect_timeout);
                return Err(ConnectError::Silent { address, timeout });
            }
            if !client.is_connected() {
                client.wait(deadline.since(now()));
            }
        }
        Ok(client)
    }

    /// Queues a command with level `Commit`. The next poll sends it.
    ///
    /// # Errors
    /// `Full`: poll, then submit again. `TooLarge`: retrying cannot help.
    pub fn submit(&mut self, command: &Command<'_>) -> Result<Ticket, SubmitError> {
        self.submit_with(&Submission::new(*command))
    }

    /// Queues a command with options.
    ///
    /// # Errors
    /// As [`Client::submit`].
    pub fn submit_with(&mut self, submission: &Submission<'_>) -> Result<Ticket, SubmitError> {
        self.options.check_command(&submission.command)?;
        let timeout = submission
            .timeout
            .map_or(self.options.request_timeout, |timeout| timeout.min(self.options.request_timeout));
        self.window.submit(submission, timeout)
    }

    /// Queues a request for the status of the connected node.
    ///
    /// # Errors
    /// `Full`: poll, and submit it again.
    pub fn submit_status(&mut self) -> Result<Ticket, SubmitError> {
        self.window.submit_status(self.options.request_timeout)
    }

    /// Sends queued commands, reads replies and calls `on_completion` for each completed command. Never blocks. Returns
    /// the number of completions.
    ///
    /// Cost: a write and a read for each connection in use; no allocation in steady state.
    pub fn poll(&mut self, mut on_completion: impl FnMut(Completion<'_>)) -> usize {
        let mut count = 0;
        let mut completions = |completion: Completion<'_>| {
            count += 1;
            on_completion(completion);
        };
        let now = now();
        self.window.advance(now, &mut completions);
        self.exchange_direct(now, false, &mut completions);
        if let Err(error) = self.exchange(now, &mut completions) {
            self.close_seed(now, error, &mut completions);
        }
        self.exchange_direct(now, true, &mut completions);
        self.fail_over(now, &mut completions);
        if self.is_blocked {
            // What blocked the queue may have drained, and `wait` must know.
            self.send_queued(now);
        }
        count
    }

    /// Blocks until a socket is ready, a timer is due or `timeout` elapses. Returns immediately if a queued command can
    /// be sent.
    pub fn wait(&self, timeout: Duration) {
        if let Some(sleep) = self.prepare_wait(timeout) {
            sleep.poll(sleep.timeout);
        }
    }

    /// Returns what [`Client::wait`] waits for, or `None` if there is work already.
    pub(super) fn prepare_wait(&self, timeout: Duration) -> Option<Sleep<'_>> {
        if self.window.has_queued() && !self.is_blocked && self.connection.as_ref().is_some_and(Connection::has_room) {
            return None;
        }
        self.has_waited.store(true, Ordering::Relaxed);
        let timeout = self.wake_at().map_or(timeout, |wake_at| wake_at.since(now()).min(timeout));
        let direct = self.routes.links().filter_map(|(link, target)| {
            target.connection().filter(|connection| self.window.lanes().is_busy(link) || !connection.is_up())
        });
        let connections = self.connection.iter().chain(direct).chain(self.failover.awaited());
        let connections = connections.map(|it| Some((it, it.prepare_wait()?)));
        Some(Sleep { timeout, connections: connections.collect::<Option<_>>()? })
    }

    #[cfg(feature = "tokio")]
    pub(super) fn connections(&self) -> impl Iterator<Item = &Connection> {
        let direct = self.routes.links().filter_map(|(_, target)| target.connection());
        self.connection.iter().chain(direct).chain(self.failover.awaited())
    }

    /// Turns direct routing on or off. It is on by default.
    ///
    /// After its first 64 reads and writes of keys, the client connects to the CPUs that lead their groups and sends such commands
    /// there, which saves a hop. The commands of a group stay in order. The client keeps to one connection if that is to another
    /// address than the node advertises, such as a proxy, a per-CPU port or a Unix socket.
    pub fn set_direct_routing(&mut self, is_enabled: bool) {
        self.routes.set_enabled(is_enabled);
    }

    /// Returns how many direct connections to leaders are up.
    #[must_use]
    pub fn direct_connection_count(&self) -> usize {
        self.routes.links().filter(|(_, target)| target.connection().is_some_and(Connection::is_up)).count()
    }

    /// Reports a write that the cluster holds but the database refused as [`Outcome::Refused`], with the reason. By default
    /// it is [`Outcome::Unknown`], which invites a retry.
    #[doc(hidden)]
    pub fn report_sink_refusals(&mut self) {
        self.reports_sink_refusals = true;
    }

    /// Whether the client is connected.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connection.as_ref().is_some_and(Connection::is_up)
    }

    /// Returns how many commands are outstanding.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.window.len()
    }

    /// Returns how many retries followed a refusal for overload, shutdown or a leader change.
    #[must_use]
    pub fn overload_count(&self) -> u64 {
        self.overload_count
    }

    /// Returns the cluster metadata from the latest handshake.
    #[must_use]
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }

    /// Returns why the last connection or attempt ended.
    #[must_use]
    pub fn last_error(&self) -> Option<&ConnectError> {
        self.endpoints.last_error()
    }

    /// Drops an unresponsive seed connection, so that the next attempt uses the next address.
    pub(super) fn leave(&mut self) {
        if let Some(connection) = &self.connection {
            let error = connection.silence(self.options.request_timeout);
            self.close_seed(now(), error, &mut |_| ());
        }
    }

    /// Returns how many commands may be outstanding.
    pub(super) fn window(&self) -> usize {
        self.options.window
    }

    /// Returns the default command timeout.
    pub(super) fn request_timeout(&self) -> Duration {
        self.options.request_timeout
    }

    /// Returns the group that owns `key`, or `None` before the first handshake.
    #[must_use]
    pub fn group_of(&self, key: &[u8]) -> Option<GroupId> {
        self.map.map(|map| map.group_of(quorate_engine::slots::slot_of(key)))
    }

    pub(super) fn slot_map(&self) -> Option<SlotMap> {
        self.map
    }

    fn wake_at(&self) -> Option<Instant> {
        let attempt = self.connection.as_ref().map_or_else(|| Some(self.endpoints.due_at()), Connection::ends_at);
        let check = (attempt.is_some() || self.window.has_prompt()).then(|| self.failover.check_at());
        self.window
            .wake_at()
            .into_iter()
            .chain(attempt)
            .chain(check)
            .chain(self.routes.wake_at(now(), self.window.lanes(), self.is_blocked))
            .min()
    }

    /// Drives the seed connection: connects, sends and receives. On error, the caller closes it.
    fn exchange(&mut self, now: Instant, completions: Completions<'_>) -> Result<(), ConnectError> {
        if self.connection.is_none() {
            let Some(endpoint) = self.endpoints.due(now) else { return Ok(()) };
            let timeout = self.endpoints.share_of(self.options.connect_timeout);
            self.connection = Some(Connection::open(endpoint, &self.options, timeout, now)?);
        }
        let Some(connection) = &mut self.connection else { return Ok(()) };
        connection.advance(now)?;
        self.send_queued(now);
        let Some(connection) = &mut self.connection else { return Ok(()) };
        self.window.take_unanswered(Link::SEED).into_iter().for_each(|sent| connection.note_unanswered(sent));
        connection.flush()?;
        // Like an idle direct connection, it is not read in every poll: that would delay the commands on the others.
        let is_due = core::mem::take(self.has_waited.get_mut()) || now.since(self.seed_read_at) >= CHECK_IDLE_EVERY;
        if !is_due && connection.is_up() && self.window.lanes().are_all_direct() {
            return Ok(());
        }
        self.seed_read_at = now;
        let greeted = connection.receive(now, &self.options, |frame| {
            match (Verdict::of(&frame, self.reports_sink_refusals), &self.cluster) {
                (Some((QUERY_NUMBER, Verdict::Ended(outcome))), Some(cluster)) => {
                    self.routes.record_map(outcome, cluster, &self.endpoints);
                }
                (Some((INQUIRY_NUMBER, verdict)), _) => self.failover.record_seed_reply(now, &verdict),
                (Some((QUERY_NUMBER, _)) | None, _) => (),
                (Some(verdict), _) => {
                    self.overload_count += settle(&mut self.window, verdict, (now, self.options.backoff), completions);
                }
            }
        })?;
        if let Some(cluster) = greeted {
            self.record_handshake(cluster);
        }
        let Some(connection) = &self.connection else { return Ok(()) };
        // Checked after the read, because any reply shows that the node is alive.
        if connection.is_silent(now, self.options.connect_timeout) {
            return Err(connection.silence(self.options.connect_timeout));
        }
        if let Some(error) = connection.farewell().filter(|_| !self.window.lanes().is_busy(Link::SEED)) {
            return Err(error);
        }
        Ok(())
    }

    fn record_handshake(&mut self, cluster: Cluster) {
        // Checked where it was decoded: 1 to 16384 partitions.
        self.map = SlotMap::new(cluster.partitions);
        self.routes.reset(&cluster, &self.endpoints);
        self.cluster = Some(cluster);
        self.endpoints.record_success();
    }

    fn close_seed(&mut self, now: Instant, error: ConnectError, completions: Completions<'_>) {
        if let (Some(connection), ConnectError::Silent { .. }) = (self.connection.take(), &error) {
            connection.reset();
        }
        self.endpoints.record_end(now, error, &self.options.backoff);
        self.window.lose_connection(Link::SEED, completions);
        self.failover.forget_seed();
    }

    /// Whether there is a seed connection that has completed its handshake.
    fn has_seed(&self) -> bool {
        self.connection.as_ref().is_some_and(|seed| seed.ends_at().is_none())
    }

    /// Leaves the nodes that have failed, and replaces a missing seed connection with the standby.
    fn fail_over(&mut self, now: Instant, completions: Completions<'_>) {
        if self.failover.try_begin_check(now) {
            self.ask_if_overdue(now);
        }
        let seed = self.cluster.as_ref().filter(|_| self.has_seed());
        self.failover.exchange(now, (&self.endpoints, &self.options), seed);
        while let Some(node) = self.failover.take_failed() {
            self.abandon(now, node, completions);
        }
        if !self.has_seed()
            && let Some((connection, cluster)) = self.failover.try_promote(now, &mut self.endpoints)
        {
            self.connection = Some(connection);
            self.record_handshake(cluster);
        }
    }

    fn ask_if_overdue(&mut self, now: Instant) {
        let is_overdue = self.window.take_outage() || self.window.has_overdue(now, SUSPECT_AFTER);
        let Some(seed) = &mut self.connection else { return };
        let has_direct = self.routes.links().any(|(_, target)| target.connection().is_some());
        if is_overdue && (has_direct || self.routes.can_reset_seed()) {
            self.failover.ask_seed(now, seed);
        }
        let needs_standby = if seed.ends_at().is_some() {
            now.since(seed.received_at()) >= RACE_AFTER
        } else {
            is_overdue && self.cluster.as_ref().is_some_and(|cluster| cluster.addresses.len() > 1)
        };
        if needs_standby {
            self.failover.ask_standby(now, &self.endpoints, &self.options);
        }
    }

    /// Closes the connections to a node that the cluster has failed over. If it may have read a write that it must forward, it is
    /// drained first, or later writes would overtake that one.
    fn abandon(&mut self, now: Instant, node: NodeId, completions: Completions<'_>) {
        let is_seed = self.has_seed() && self.cluster.as_ref().is_some_and(|cluster| cluster.node == node);
        if is_seed && let Some((seed, map)) = self.connection.as_ref().zip(self.map) {
            let is_led_there = |slot| self.routes.is_led_by_seed(node, map.group_of(slot), slot);
            let discards_input = self.routes.can_reset_seed() && self.failover.is_frozen(now, seed);
            if !discards_input && self.window.has_forwarded_write(is_led_there) {
                return self.failover.drain_seed(now);
            }
            let error = seed.silence(now.since(seed.received_at()).max(SUSPECT_AFTER));
            self.close_seed(now, error, completions);
        }
        for (link, target) in self.routes.links_mut() {
            if target.node() == node && target.connection().is_some() {
                target.close(now);
                self.window.lose_connection(link, completions);
            }
        }
    }

    /// Moves queued commands into the output buffers, in order, until one finds no room.
    fn send_queued(&mut self, now: Instant) {
        self.is_blocked = false;
        let (Some(seed), Some(map)) = (self.connection.as_mut().filter(|seed| seed.is_up()), self.map) else { return };
        while let Some(next) = self.window.peek(map) {
            let may_send = !self.window.is_congested();
            let lane = may_send.then(|| self.routes.choose(next, self.window.lanes(), &self.options, now)).flatten();
            let lane = lane.filter(|lane| lane.link != Link::SEED || !self.failover.is_draining());
            let out = lane.and_then(|lane| match self.routes.target(lane.link) {
                Some(target) => target.output(),
                None => seed.output(),
            });
            let Some((lane, out)) = lane.zip(out) else {
                self.is_blocked = lane.is_none_or(|lane| lane.link != Link::SEED);
                break;
            };
            self.window.send(lane, out, map, now);
        }
        if let Some(out) = seed.output() {
            self.routes.query(now, self.window.lanes(), out);
        }
    }

    /// Drives the direct connections that have commands in flight if `is_busy`, and the idle ones otherwise.
    fn exchange_direct(&mut self, now: Instant, is_busy: bool, completions: Completions<'_>) {
        let Some(cluster) = &self.cluster else { return };
        for (link, target) in self.routes.links_mut() {
            if self.window.lanes().is_busy(link) != is_busy || !(is_busy || target.is_check_due(now)) {
                continue;
            }
            if is_busy {
                target.probe_if_silent(now);
            }
            let is_kept = target.exchange(now, (&self.options, &cluster.name), |frame| {
                if let Some(verdict) = Verdict::of(&frame, self.reports_sink_refusals)
                    && verdict.0 != QUERY_NUMBER
                {
                    self.overload_count += settle(&mut self.window, verdict, (now, self.options.backoff), completions);
                }
            });
            let unanswered = self.window.take_unanswered(link);
            if !is_kept || target.is_spent(now, self.window.lanes().is_busy(link), unanswered) {
                target.close(now);
                self.window.lose_connection(link, completions);
            }
        }
    }
}

/// What an idle client waits for.
pub(super) struct Sleep<'a> {
    pub(super) timeout: Duration,
    /// With whether each also waits until it is writable.
    pub(super) connections: Vec<(&'a Connection, bool)>,
}

impl Sleep<'_> {
    /// Blocks until a socket is ready or `timeout` elapses. Returns whether one is.
    pub(super) fn poll(&self, timeout: Duration) -> bool {
        // In whole milliseconds, rounded up: waking too early would spin.
        let timeout = PollTimeout::try_from(timeout.as_nanos().div_ceil(1_000_000)).unwrap_or(PollTimeout::MAX);
        let flags = |wants_write| if wants_write { PollFlags::POLLIN | PollFlags::POLLOUT } else { PollFlags::POLLIN };
        let sockets = self.connections.iter().map(|(it, wants_write)| PollFd::new(it.as_fd(), flags(*wants_write)));
        // An error can only be a signal, which ends the wait early.
        poll(&mut sockets.collect::<Vec<_>>(), timeout).is_ok_and(|ready| ready > 0)
    }
}

/// Completes a command, or schedules its retry. Returns the number of retries.
fn settle(
    window: &mut Window,
    (number, verdict): (u64, Verdict<'_>),
    (now, backoff): (Instant, Backoff),
    completions: Completions<'_>,
) -> u64 {
    match verdict {
        Verdict::Ended(outcome) => {
            window.complete(number, outcome, completions);
            0
        }
        Verdict::TryAgain { hint } => {
            window.pause(number, now, |number, attempt| backoff.pause(hint, number, attempt));
            1
        }
    }
}
