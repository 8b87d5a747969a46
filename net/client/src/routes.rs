//! Direct connections to the CPUs that lead groups, and the map of which leads what.
//!
//! Both are only an optimisation: a node forwards what it does not lead, and the seed connection takes whatever has no direct one.
//!
//! # Bounds
//! At most [`LINKS_MAX`] connections. The map is requested at most once per [`SUSPECT_AFTER`].

use std::time::Duration;

use quorate_engine::ids::{GroupId, NodeId, Slot};
use quorate_engine::machine::answer::Answer;
use quorate_engine::router::leaders::{self, Leader};
use quorate_engine::slots::{SLOT_COUNT, SlotMap, SlotRange};
use quorate_engine::time::Instant;

use super::connection::Connection;
use super::endpoint::{Endpoint, Endpoints};
use super::lanes::{Lane, Lanes, Link};
use super::window::Next;
use super::{ClientOptions, Cluster, Outcome};
use crate::wire::{About, Frame, RequestHead};

/// The request number of a query for the map. No ticket is this small.
pub(super) const QUERY_NUMBER: u64 = 1;
/// A client that sends fewer commands gains less than the connections cost.
const WARM_UP_COMMANDS: u64 = 64;
const LINKS_MAX: usize = 64;
const REFRESH_EVERY: Duration = Duration::from_secs(1);
/// A leader that is silent for so long may have been replaced.
pub(super) const SUSPECT_AFTER: Duration = Duration::from_millis(50);
/// A node that is silent for so long is probed. Its reply shows that only the commands are slow, as they are during a merge.
const PROBE_AFTER: Duration = Duration::from_millis(100);
/// A replaced leader gets no more probes than this, because one that is cut off from its cluster answers them too.
const REPLACED_PROBES_MAX: u8 = 10;
/// A leader that has been replaced or has let a command time out, and is silent for so long, is given up even if no node
/// [reports it as failed](super::failover).
const ABANDON_AFTER: Duration = Duration::from_millis(500);
/// A leader that was replaced by a planned move has this long to pass on the commands that it held meanwhile.
const REPLACED_GRACE: Duration = Duration::from_millis(100);
const RECONNECT_AFTER: Duration = Duration::from_secs(1);
/// An idle connection is read this often, so that a command is not sent to a node that has closed it.
pub(super) const CHECK_IDLE_EVERY: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct Routes {
    is_disabled: bool,
    /// Whether the seed node gives a map, and its addresses are valid here.
    is_offered: bool,
    /// Whether the client can fail over. It then needs the map from its first command, for [`Routes::is_led_by_seed`].
    has_alternative: bool,
    routable_count: u64,
    /// `routable_count` and the time at the last query.
    queried: (u64, Instant),
    version: u64,
    /// By partition.
    by_group: Vec<Link>,
    /// The parts of split partitions, in slot order.
    parts: Vec<(SlotRange, Link)>,
    /// `Link(n)` is at `n - 1`.
    targets: Vec<Target>,
}

/// One CPU of one node.
#[derive(Debug)]
pub(super) struct Target {
    node: NodeId,
    endpoint: Endpoint,
    /// Whether the map names it.
    is_leader: bool,
    /// When it was last seen to be named.
    led_at: Instant,
    connection: Option<Connection>,
    connect_at: Instant,
    read_at: Instant,
    /// When a command was last sent while none was in flight.
    busy_since: Instant,
    /// When a command was sent that has timed out, if nothing has been received since.
    unanswered: Option<Instant>,
    probed_at: Instant,
    /// The number of probes since the map last named it.
    probe_count: u8,
}

impl Routes {
    pub(super) fn set_enabled(&mut self, is_enabled: bool) {
        self.is_disabled = !is_enabled;
        self.forget_map();
    }

    /// Starts over with a new seed connection. A client that reaches its node by another address than the advertised one is
    /// behind a proxy or tunnel, where the other advertised addresses may mean other machines.
    pub(super) fn reset(&mut self, cluster: &Cluster, endpoints: &Endpoints) {
        self.is_offered =
            cluster.addresses.iter().any(|(node, name)| *node == cluster.node && endpoints.is_current(name));
        self.has_alternative = endpoints.alternative(0).is_some();
        self.forget_map();
    }

    fn forget_map(&mut self) {
        (self.version, self.queried) = (0, (0, Instant(0)));
        self.by_group.clear();
        self.parts.clear();
        self.targets.iter_mut().for_each(|target| target.is_leader = false);
    }

    /// Appends a query for the map, if one is due.
    pub(super) fn query(&mut self, now: Instant, lanes: &Lanes, seed: &mut Vec<u8>) {
        let age = now.since(self.queried.1);
        let is_needed = self.has_alternative || self.routable_count >= WARM_UP_COMMANDS;
        if self.is_disabled || !self.is_offered || !is_needed || age < SUSPECT_AFTER {
            return;
        }
        let is_routine = age >= REFRESH_EVERY && self.routable_count > self.queried.0;
        if is_routine || self.links().any(|(link, target)| lanes.is_busy(link) && target.silence(now) >= SUSPECT_AFTER)
        {
            self.queried = (self.routable_count, now);
            encode_query(seed, self.version);
        }
    }

    /// Takes the reply to a query.
    pub(super) fn record_map(&mut self, outcome: Outcome<'_>, cluster: &Cluster, endpoints: &Endpoints) {
        let Outcome::Done { answer, .. } = outcome else { return };
        if answer == Answer::Ok || self.is_disabled {
            return;
        }
        let queried = self.queried;
        self.forget_map();
        let Some((version, leaders)) = leaders::decode(answer) else { return self.is_offered = false };
        (self.version, self.queried) = (version, queried);
        let Some(map) = SlotMap::new(cluster.partitions) else { return };
        let (mut known, mut leaders) = (Vec::new(), leaders.peekable());
        while let Some((first, leader)) = leaders.next_if(|(first, _)| first.0 < SLOT_COUNT) {
            let link = known.iter().find(|(other, _)| *other == leader).map(|(_, link)| *link).unwrap_or_else(|| {
                let link = self.add_leader(leader, cluster, endpoints).unwrap_or(Link::SEED);
                known.push((leader, link));
                link
            });
            let whole = map.slots_of(map.group_of(first));
            let next = leaders.peek().map(|(next, _)| *next).filter(|next| first < *next && whole.contains(*next));
            let slots = SlotRange { first, last: next.map_or(whole.last, |next| Slot(next.0 - 1)) };
            self.by_group.extend((first == whole.first).then_some(link));
            self.parts.extend((slots != whole).then_some((slots, link)));
        }
    }

    fn add_leader(&mut self, leader: Leader, cluster: &Cluster, endpoints: &Endpoints) -> Option<Link> {
        let Leader::At(node, cpu) = leader else { return None };
        let (_, name) = cluster.addresses.iter().find(|(other, _)| *other == node)?;
        let endpoint = endpoints.direct(name, cpu)?;
        let position = self.targets.iter().position(|it| it.node == node && it.endpoint.address == endpoint.address);
        if position.is_none() && self.targets.len() < LINKS_MAX {
            self.targets.push(Target::new(node, endpoint));
            return Some(Link(self.targets.len()));
        }
        self.targets[position?].is_leader = true;
        Some(Link(position? + 1))
    }

    /// Returns the lane for a command, or `None` if it has to wait for earlier ones of its group.
    #[inline]
    pub(super) fn choose(&mut self, next: Next, lanes: &Lanes, options: &ClientOptions, now: Instant) -> Option<Lane> {
        let Some(group) = next.group else { return Some(Lane::default()) };
        let busy = lanes.link_of(group);
        let (link, part) = match next.routable {
            None => (busy.is_none_or(|link| link == Link::SEED).then_some(Link::SEED)?, None),
            Some(slot) => {
                let (leader, part) = self.leader_of(group, slot);
                self.routable_count += 1;
                // A part is split off because it is never idle. So it waits to change to its leader, which takes a round trip.
                let direct = busy.or_else(|| self.usable(leader?, lanes, options, now));
                (direct.or_else(|| lanes.links_of_parts(group, part).next()).unwrap_or(Link::SEED), part)
            }
        };
        lanes.links_of_parts(group, part).all(|other| other == link).then_some(Lane { link, group: Some(group), part })
    }

    /// Returns the connection to the leader of a slot, and the part that it lies in if its partition is split.
    #[inline]
    fn leader_of(&self, group: GroupId, slot: Slot) -> (Option<Link>, Option<SlotRange>) {
        let nearest = self.parts.get(self.parts.partition_point(|(slots, _)| slots.last < slot));
        let part = nearest.filter(|(slots, _)| slots.contains(slot));
        (part.map(|(_, link)| link).or(self.by_group.get(group.0 as usize)).copied(), part.map(|(slots, _)| *slots))
    }

    /// Whether the client has another address, and no proxy or Unix socket keeps a reset from reaching the seed node.
    pub(super) fn can_reset_seed(&self) -> bool {
        self.has_alternative && self.is_offered
    }

    /// Whether a complete map says that some CPU of the seed node leads a slot.
    pub(super) fn is_led_by_seed(&self, seed: NodeId, group: GroupId, slot: Slot) -> bool {
        let (leader, _) = self.leader_of(group, slot);
        let is_other_cpu = self.links().any(|(link, target)| leader == Some(link) && target.node == seed);
        self.version > 0 && (leader == Some(Link::SEED) || is_other_cpu)
    }

    /// Returns `link` if it is up, and otherwise starts to open it.
    fn usable(&mut self, link: Link, lanes: &Lanes, options: &ClientOptions, now: Instant) -> Option<Link> {
        if link == Link::SEED {
            return Some(link);
        }
        let is_warm = self.routable_count >= WARM_UP_COMMANDS;
        let target = self.target(link).filter(|_| is_warm)?;
        if target.connection.is_none() && now >= target.connect_at {
            target.connection = Connection::open(&target.endpoint, options, options.connect_timeout, now).ok();
            target.connect_at = now.saturating_add(RECONNECT_AFTER);
        }
        if !lanes.is_busy(link) {
            target.busy_since = now;
        }
        (target.connection.as_ref()?.has_room() && target.unanswered.is_none()).then_some(link)
    }

    /// Returns the target of a direct connection.
    pub(super) fn target(&mut self, link: Link) -> Option<&mut Target> {
        self.targets.get_mut(link.0.checked_sub(1)?)
    }

    pub(super) fn links(&self) -> impl Iterator<Item = (Link, &Target)> {
        (1..).map(Link).zip(&self.targets)
    }

    pub(super) fn links_mut(&mut self) -> impl Iterator<Item = (Link, &mut Target)> {
        (1..).map(Link).zip(&mut self.targets)
    }

    /// Returns when a silent leader, a slow handshake or a blocked command needs attention.
    pub(super) fn wake_at(&self, now: Instant, lanes: &Lanes, is_blocked: bool) -> Option<Instant> {
        let is_waiting = |(link, target): (Link, &Target)| {
            lanes.is_busy(link) || target.connection.as_ref().is_some_and(|connection| !connection.is_up())
        };
        (is_blocked || self.links().any(is_waiting)).then(|| now.saturating_add(SUSPECT_AFTER))
    }
}

impl Target {
    fn new(node: NodeId, endpoint: Endpoint) -> Self {
        let never = Instant(0);
        Self {
            node,
            endpoint,
            is_leader: true,
            led_at: never,
            connection: None,
            connect_at: never,
            read_at: never,
            busy_since: never,
            unanswered: None,
            probed_at: never,
            probe_count: 0,
        }
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    pub(super) fn connection(&self) -> Option<&Connection> {
        self.connection.as_ref()
    }

    pub(super) fn output(&mut self) -> Option<&mut Vec<u8>> {
        self.connection.as_mut()?.output()
    }

    fn silence(&self, now: Instant) -> Duration {
        self.connection
            .as_ref()
            .map_or(Duration::ZERO, |connection| now.since(connection.received_at().max(self.busy_since)))
    }

    pub(super) fn is_check_due(&self, now: Instant) -> bool {
        self.connection.as_ref().is_some_and(|it| !it.is_up() || now.since(self.read_at) >= CHECK_IDLE_EVERY)
    }

    /// Probes a node that has commands in flight, once per silence. The probe is a query for the map, which waits for no group.
    pub(super) fn probe_if_silent(&mut self, now: Instant) {
        let silence = self.silence(now);
        if silence >= PROBE_AFTER
            && now.since(self.probed_at) >= silence
            && self.probe_count < REPLACED_PROBES_MAX
            && let Some(out) = self.output()
        {
            encode_query(out, 0);
            self.probed_at = now;
            self.probe_count += 1;
        }
    }

    /// Sends and receives. Returns whether the connection is to be kept.
    pub(super) fn exchange(
        &mut self,
        now: Instant,
        (options, cluster): (&ClientOptions, &str),
        on_frame: impl FnMut(Frame<'_>),
    ) -> bool {
        let Some(connection) = &mut self.connection else { return false };
        self.read_at = now;
        let sent = connection.advance(now).and_then(|()| connection.flush());
        let greeted = sent.and_then(|()| connection.receive(now, options, on_frame));
        greeted.is_ok_and(|greeted| greeted.is_none_or(|other| other.node == self.node && other.name == cluster))
    }

    /// Whether the connection is of no further use. `unanswered`: when a command was sent on it that has just timed out.
    pub(super) fn is_spent(&mut self, now: Instant, is_busy: bool, unanswered: Option<Instant>) -> bool {
        let Some(connection) = &self.connection else { return false };
        self.unanswered = self.unanswered.or(unanswered).filter(|sent| connection.received_at() <= *sent);
        if self.is_leader {
            (self.led_at, self.probe_count) = (now, 0);
        }
        if is_busy {
            (now.since(self.led_at) >= REPLACED_GRACE || self.unanswered.is_some())
                && self.silence(now) >= ABANDON_AFTER
        } else {
            !self.is_leader || self.unanswered.is_some() || connection.farewell().is_some()
        }
    }

    pub(super) fn close(&mut self, now: Instant) {
        if let Some(connection) = self.connection.take() {
            connection.reset();
        }
        self.unanswered = None;
        self.connect_at = now.saturating_add(RECONNECT_AFTER);
    }
}

fn encode_query(out: &mut Vec<u8>, known_version: u64) {
    let head = RequestHead { number: QUERY_NUMBER, ..RequestHead::default() };
    head.encode(out, About::NOTHING, &leaders::query(known_version));
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::unix::net::UnixListener;

    use quorate_engine::ids::{CpuId, Incarnation, LogIndex};
    use socket2::SockAddr;

    use super::*;
    use crate::Security;
    use crate::wire::{AddressList, Level, ReplyHead, Welcome};

    const STEP: Duration = Duration::from_millis(10);

    /// Returns the simulated time for which a client waits for a command at a replaced leader that answers so many probes.
    fn patience(answer_count: u8) -> Duration {
        // A Unix socket delivers bytes before the write returns.
        let path = std::env::temp_dir().join(format!("quorate-probes-{}-{answer_count}", std::process::id()));
        let listener = UnixListener::bind(&path).unwrap();
        let endpoint = Endpoint {
            name: String::new(),
            address: SockAddr::unix(&path).unwrap(),
            security: Security::default(),
            identity: std::sync::Arc::default(),
        };
        let (options, mut now) = (ClientOptions::default(), Instant(0));
        let connection = Some(Connection::open(&endpoint, &options, options.connect_timeout, now).unwrap());
        let mut target = Target { connection, is_leader: false, ..Target::new(NodeId(1), endpoint) };
        let (mut node, _) = listener.accept().unwrap();
        std::fs::remove_file(path).unwrap();
        node.set_nonblocking(true).unwrap();
        node.write_all(&welcome()).unwrap();
        assert!(target.exchange(now, (&options, "test"), |_| ()));
        let (mut input, mut probe, mut reply) = ([0; 4096], Vec::new(), Vec::new());
        assert!(node.read(&mut input).unwrap() > 0, "the client sends its handshake");
        encode_query(&mut probe, 0);
        let head = ReplyHead { number: QUERY_NUMBER, level: Level::Commit, index: LogIndex(0), loss_gen: 0 };
        head.encode_with(&mut reply, About::NOTHING, |answer| answer.nil());
        let mut probe_count = 0;
        while !target.is_spent(now, true, None) {
            now = now.saturating_add(STEP);
            target.probe_if_silent(now);
            assert!(target.exchange(now, (&options, "test"), |_| ()));
            let Ok(len) = node.read(&mut input) else { continue };
            assert_eq!(input[..len], probe[..]);
            probe_count += 1;
            if probe_count <= answer_count {
                node.write_all(&reply).unwrap();
            }
        }
        assert!(probe_count <= answer_count + 1, "only one probe is in flight");
        now.since(Instant(0))
    }

    fn welcome() -> Vec<u8> {
        let welcome = Welcome {
            cluster: "test",
            node: NodeId(1),
            incarnation: Incarnation(1),
            cpu: CpuId(0),
            cpu_count: 1,
            partitions: 1,
            replicas: 3,
            write_quorum: 2,
            fingerprint: 0,
            addresses: AddressList::new(&[]),
        };
        let mut out = Vec::new();
        welcome.encode(&mut out);
        out
    }

    #[test]
    fn a_frozen_leader_is_abandoned_half_a_second_after_its_last_reply() {
        assert_eq!(patience(0), Duration::from_millis(500));
        assert_eq!(patience(1), PROBE_AFTER + STEP + Duration::from_millis(500));
    }

    #[test]
    fn a_replaced_leader_that_answers_probes_is_kept_longer_but_not_for_ever() {
        assert_eq!(patience(100), Duration::from_millis(1600));
    }
}
