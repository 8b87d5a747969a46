//! Finds out that a node has failed, and has a connection to another one ready.
//!
//! Silence does not tell a frozen node from a busy one, and a node that is cut off from its peers is not even silent. So a client
//! whose commands are overdue asks which nodes the cluster has failed over. It asks the seed node about the leaders, and opens a
//! standby connection to another configured address to ask about the seed node. The standby also races a slow handshake.
//!
//! # Bounds
//! One standby, and one query in flight per connection. A client whose commands are answered in time has neither.

use std::time::Duration;

use quorate_engine::ids::NodeId;
use quorate_engine::router::leaders;
use quorate_engine::time::Instant;

use super::connection::Connection;
use super::endpoint::Endpoints;
use super::routes::SUSPECT_AFTER;
use super::verdict::Verdict;
use super::{ClientOptions, Cluster, Outcome};
use crate::wire::{About, RequestHead};

/// The request number of a query for the failed nodes. No ticket is this small.
pub(super) const INQUIRY_NUMBER: u64 = 2;
/// A handshake that is silent for so long is raced by one with the next address.
pub(super) const RACE_AFTER: Duration = Duration::from_millis(150);
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// A later answer is ignored: the client may not have been polled, and the node may be back.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// The pause after every other address has failed as a standby.
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// A seed node gets no new commands for so long after each report of its failure.
const DRAIN_FOR: Duration = Duration::from_millis(250);
const CLOSE_UNUSED_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Failover {
    check_at: Instant,
    /// The nodes that were reported as failed, until the client takes them.
    failed: Vec<NodeId>,
    seed_inquiry: Inquiry,
    drains_until: Option<Instant>,
    standby: Option<Standby>,
    /// How many addresses after the seed's have failed as a standby in this round.
    skipped_count: usize,
    connect_at: Instant,
    needed_at: Instant,
}

impl Failover {
    /// Returns whether it is time to look for overdue commands, and if so schedules the next check.
    pub(super) fn try_begin_check(&mut self, now: Instant) -> bool {
        let is_due = now >= self.check_at;
        if is_due {
            self.check_at = now.saturating_add(CHECK_EVERY);
            self.drains_until = self.drains_until.filter(|until| now < *until);
        }
        is_due
    }

    /// Starts over with a new seed connection.
    pub(super) fn forget_seed(&mut self) {
        (self.seed_inquiry, self.drains_until, self.skipped_count) = (Inquiry::default(), None, 0);
    }

    /// Holds new commands back from a failed seed node. A busy client would otherwise always have a write there, and never leave.
    pub(super) fn drain_seed(&mut self, now: Instant) {
        self.drains_until = Some(now.saturating_add(DRAIN_FOR));
    }

    pub(super) fn is_draining(&self) -> bool {
        self.drains_until.is_some()
    }

    /// Whether the seed node has stopped reading. One that is only cut off from its peers answers a query at once.
    pub(super) fn is_frozen(&self, now: Instant, seed: &Connection) -> bool {
        self.seed_inquiry.sent_at.is_some_and(|sent_at| now.since(sent_at.max(seed.received_at())) >= SUSPECT_AFTER)
    }

    pub(super) fn ask_seed(&mut self, now: Instant, seed: &mut Connection) {
        self.seed_inquiry.send(now, seed);
    }

    pub(super) fn record_seed_reply(&mut self, now: Instant, verdict: &Verdict<'_>) {
        self.failed.extend(self.seed_inquiry.finish(now, verdict).unwrap_or_default());
    }

    /// Asks the standby if it is up, and otherwise starts to open it.
    pub(super) fn ask_standby(&mut self, now: Instant, endpoints: &Endpoints, options: &ClientOptions) {
        self.needed_at = now;
        if let Some(standby) = &mut self.standby {
            standby.inquiry.send(now, &mut standby.connection);
        } else if now >= self.connect_at
            && let Some((index, endpoint)) = endpoints.alternative(self.skipped_count)
        {
            match Connection::open(endpoint, options, endpoints.share_of(options.connect_timeout), now) {
                Ok(connection) => {
                    self.standby = Some(Standby { index, connection, cluster: None, inquiry: Inquiry::default() });
                }
                Err(_) => self.skip_address(now, endpoints),
            }
        }
    }

    /// Drives the standby. `seed` is the handshake of the seed connection, if that has completed.
    pub(super) fn exchange(
        &mut self,
        now: Instant,
        (endpoints, options): (&Endpoints, &ClientOptions),
        seed: Option<&Cluster>,
    ) {
        let Some(standby) = &mut self.standby else { return };
        if now.since(self.needed_at) >= CLOSE_UNUSED_AFTER {
            self.standby = None;
        } else if standby.is_awaited() {
            match standby.exchange(now, options).filter(|_| seed.is_none_or(|seed| standby.is_peer_of(seed))) {
                Some(failed) => self.failed.extend(failed),
                None => self.skip_address(now, endpoints),
            }
        }
    }

    pub(super) fn take_failed(&mut self) -> Option<NodeId> {
        self.failed.pop()
    }

    /// Hands over the standby as the seed connection, if it has just been heard from.
    pub(super) fn try_promote(&mut self, now: Instant, endpoints: &mut Endpoints) -> Option<(Connection, Cluster)> {
        let standby = self.standby.take_if(|it| it.connection.is_up() && it.connection.received_at() == now)?;
        (self.seed_inquiry, self.skipped_count) = (standby.inquiry, 0);
        endpoints.select(standby.index);
        Some((standby.connection, standby.cluster?))
    }

    /// Returns the standby's connection while input is expected on it.
    pub(super) fn awaited(&self) -> Option<&Connection> {
        self.standby.as_ref().filter(|standby| standby.is_awaited()).map(|standby| &standby.connection)
    }

    pub(super) fn check_at(&self) -> Instant {
        self.check_at
    }

    fn skip_address(&mut self, now: Instant, endpoints: &Endpoints) {
        self.standby = None;
        self.skipped_count += 1;
        if endpoints.alternative(self.skipped_count).is_none() {
            (self.skipped_count, self.connect_at) = (0, now.saturating_add(ROUND_PAUSE));
        }
    }
}

/// A connection to another configured address than the seed's. It carries no commands.
#[derive(Debug)]
struct Standby {
    /// Of its address.
    index: usize,
    connection: Connection,
    /// `None` during the handshake.
    cluster: Option<Cluster>,
    inquiry: Inquiry,
}

impl Standby {
    /// Sends and receives. Returns the nodes that it has reported as failed, or `None` if it cannot tell.
    fn exchange(&mut self, now: Instant, options: &ClientOptions) -> Option<Vec<NodeId>> {
        self.connection.advance(now).ok()?;
        self.connection.flush().ok()?;
        let mut failed = Some(Vec::new());
        let greeted = self.connection.receive(now, options, |frame| {
            if let Some((INQUIRY_NUMBER, verdict)) = Verdict::of(&frame, false) {
                failed = self.inquiry.finish(now, &verdict);
            }
        });
        if let Some(cluster) = greeted.ok()? {
            self.cluster = Some(cluster);
        }
        failed.filter(|_| !self.inquiry.is_late(now))
    }

    fn is_awaited(&self) -> bool {
        self.cluster.is_none() || self.inquiry.sent_at.is_some()
    }

    /// Whether it leads to another node of the same cluster, as far as is known.
    fn is_peer_of(&self, seed: &Cluster) -> bool {
        self.cluster.as_ref().is_none_or(|own| own.name == seed.name && own.node != seed.node)
    }
}

/// The query for the failed nodes on one connection.
#[derive(Debug, Default)]
struct Inquiry {
    /// `None` unless one is in flight.
    sent_at: Option<Instant>,
}

impl Inquiry {
    fn send(&mut self, now: Instant, connection: &mut Connection) {
        if self.sent_at.is_none()
            && let Some(out) = connection.output()
        {
            let head = RequestHead { number: INQUIRY_NUMBER, ..RequestHead::default() };
            head.encode(out, About::NOTHING, &leaders::query(leaders::FAILED_NODES));
            self.sent_at = Some(now);
        }
    }

    /// Takes the reply. Returns the failed nodes, unless it is late or the node cannot tell.
    fn finish(&mut self, now: Instant, verdict: &Verdict<'_>) -> Option<Vec<NodeId>> {
        let is_late = self.is_late(now);
        self.sent_at.take()?;
        let Verdict::Ended(Outcome::Done { answer, .. }) = verdict else { return None };
        leaders::decode_failed(*answer).filter(|_| !is_late)
    }

    fn is_late(&self, now: Instant) -> bool {
        self.sent_at.is_some_and(|sent_at| now.since(sent_at) >= ANSWER_WITHIN)
    }
}
