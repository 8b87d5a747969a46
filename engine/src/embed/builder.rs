//! Configuration and startup of an embedded cluster.

use core::time::Duration;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;

use nix::errno::Errno;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use thiserror::Error;

use super::Cluster;
use super::connect::Connector;
use super::control::{Inbox, NodeStatus, Worker};
use super::driver::{self, Driver, Peer};
use super::followers::{self, Follower, Followers};
use super::idle::{Bed, PollPolicy};
use super::link::{link, shared_link};
use super::reader::Reader;
use crate::base::ids::{Epoch, GroupId, Incarnation, NodeId, ReplicaId};
use crate::base::slots::{SLOT_COUNT, SlotMap};
use crate::base::time::Instant;
use crate::config::{Config, ConfigError, GroupConfig, Member, Settings};
use crate::engine::{Engine, Input};
use crate::machine::custom::{Machine, Machines};
use crate::util::sync::lines::LineReader;

/// Short appends keep both threads busy: the leader applies the first entries of a window while the followers copy the rest.
const APPEND_BYTES_MAX: usize = 16 << 10;

/// The replicas: the first leads, the others share a thread.
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// How many of them must hold a write.
const WRITE_QUORUM: usize = 2;
/// Replicas never restart, so each has a single incarnation.
const INCARNATION: Incarnation = Incarnation(1);

const IN_FLIGHT_MAX: usize = 1 << 20;
const LINES_MAX: usize = 1 << 28;
const RING_BYTES_MIN: usize = 4 << 10;
const RING_BYTES_MAX: usize = 1 << 30;

/// Configures and starts a [`Cluster`]. Created by [`Cluster::builder`].
#[derive(Clone, Debug)]
pub struct Builder {
    name: String,
    partitions: u32,
    config: Config,
    machines: Machines,
    poll: PollPolicy,
    cpus: Option<[usize; 2]>,
    in_flight_max: usize,
    ring_bytes: usize,
    lines_max: usize,
}

/// Why a cluster could not be started.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum BuildError {
    /// A value of the engine's configuration is out of range.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A builder setting is out of range.
    #[error("{name} is {value}, allowed is {min} to {max}")]
    OutOfRange {
        /// The name of the setting.
        name: &'static str,
        /// The rejected value.
        value: usize,
        /// Smallest allowed value.
        min: usize,
        /// Largest allowed value.
        max: usize,
    },
    /// A thread could not be pinned.
    #[error("cannot pin a thread to CPU {cpu}: {errno}")]
    Pin {
        /// The requested CPU.
        cpu: usize,
        /// The OS error.
        errno: Errno,
    },
    /// A thread could not be spawned.
    #[error("cannot start a thread: {errno}")]
    Thread {
        /// The OS error.
        errno: Errno,
    },
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            name: String::from("quorate"),
            partitions: 1,
            config: Config { log_bytes: 16 << 20, ..Config::default() },
            machines: Machines::default(),
            poll: PollPolicy::default(),
            cpus: None,
            in_flight_max: 4096,
            ring_bytes: 1 << 20,
            lines_max: 0,
        }
    }
}

impl Builder {
    /// Sets the prefix of the thread names, which end in `-lead` and `-follow`.
    #[must_use]
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Sets the number of partitions, and so of groups: 1 to 16384, by default 1. One thread leads them all, so more of
    /// them make nothing faster.
    #[must_use]
    pub fn partitions(self, partitions: u32) -> Self {
        Self { partitions, ..self }
    }

    /// Sets the limits of each replica. Replication windows are capped to fit the rings between replicas.
    /// Followers are never lazy, and the read lease has a fixed length.
    #[must_use]
    pub fn config(self, config: Config) -> Self {
        Self { config, ..self }
    }

    /// Adds a state machine, at its latest version. Submit its inputs and queries as [`Call`](crate::machine::custom::Call)s.
    ///
    /// # Panics
    /// As [`Machines::with`].
    #[must_use]
    pub fn machine<M: Machine>(self) -> Self {
        Self { machines: self.machines.with::<M>(), ..self }
    }

    /// Sets how idle threads wait.
    #[must_use]
    pub fn poll(self, poll: PollPolicy) -> Self {
        Self { poll, ..self }
    }

    /// Pins the leader's thread to one CPU and the followers' to another. By default they are not pinned.
    #[must_use]
    pub fn pin(self, leader: usize, followers: usize) -> Self {
        Self { cpus: Some([leader, followers]), ..self }
    }

    /// Sets the limit on requests in flight per handle or pipeline: 1 to 1,048,576, by default 4,096.
    #[must_use]
    pub fn in_flight_max(self, in_flight_max: usize) -> Self {
        Self { in_flight_max, ..self }
    }

    /// Sets the size of the rings between threads, in bytes: 4 KiB to 1 GiB, rounded up to a power of two, by default 1
    /// MiB. The followers share a ring of twice this size. Rings that fit in the CPU cache are fastest; oversized
    /// records are passed on the heap.
    #[must_use]
    pub fn ring_bytes(self, ring_bytes: usize) -> Self {
        Self { ring_bytes, ..self }
    }

    /// Sets how many keys per group are published for a [`Reader`](super::Reader): 0 to 2^28, by default 0. Each key
    /// takes up to 512 bytes, and publishing adds about 50 ns to a write.
    #[must_use]
    pub fn lines_max(self, lines_max: usize) -> Self {
        Self { lines_max, ..self }
    }

    /// Starts the cluster on two new threads, and returns once it is serving.
    ///
    /// Cost: touches all memory of logs and rings.
    ///
    /// # Errors
    /// `Config`, `OutOfRange`: a value is refused, with its range. `Pin`, `Thread`: the system refused.
    pub fn build(self) -> Result<Cluster, BuildError> {
        let (settings, map) = self.check()?;
        let bed = Arc::new(Bed::new(self.poll));
        let inbox = Inbox::new(Arc::clone(&bed));
        let connector = self.connector(map, &bed);
        let (started, is_started) = channel();
        let (name, cpu) = (format!("{}-lead", self.name), self.cpus.map(|cpus| cpus[0]));
        let (inbox_inside, connector_inside) = (Arc::clone(&inbox), connector.clone());
        let thread = spawn(name, cpu, move || {
            let driver = self.drive(settings, connector_inside, inbox_inside);
            match driver {
                Ok(driver) => {
                    let inside = (Arc::clone(driver.followers()), driver.reader());
                    // If the receiver is gone, the cluster is being dropped and stops through its inbox.
                    let _ = started.send(Ok(inside));
                    Some(driver.run())
                }
                Err(error) => {
                    let _ = started.send(Err(error));
                    None
                }
            }
        })?;
        let (followers, reader) =
            is_started.recv().map_err(|_| BuildError::Thread { errno: Errno::UnknownErrno })??;
        let leader = Worker { inbox, stop: || driver::Ask::Stop, thread: Some(thread) };
        Ok(Cluster::new(leader, followers, connector, reader))
    }

    /// Starts the followers on a new thread, and returns a serving leader for the caller to drive. [`Builder::poll`]
    /// applies only to the followers and clients, and the caller's thread is not pinned.
    ///
    /// # Errors
    /// As [`Builder::build`].
    pub fn build_driven(self) -> Result<Driver, BuildError> {
        let (settings, map) = self.check()?;
        // The host polls the driver, so it needs no wake-ups.
        let bed = Arc::new(Bed::new(PollPolicy::Spin));
        let inbox = Inbox::new(Arc::clone(&bed));
        let connector = self.connector(map, &bed);
        self.drive(settings, connector, inbox)
    }

    fn check(&self) -> Result<(Settings, SlotMap), BuildError> {
        let check = |name, value, min, max| {
            if (min..=max).contains(&value) {
                return Ok(());
            }
            Err(BuildError::OutOfRange { name, value, min, max })
        };
        let partitions = self.partitions as usize;
        check("partitions", partitions, 1, usize::from(SLOT_COUNT))?;
        check("in_flight_max", self.in_flight_max, 1, IN_FLIGHT_MAX)?;
        check("lines_max", self.lines_max, 0, LINES_MAX)?;
        check("ring_bytes", self.ring_bytes, RING_BYTES_MIN, RING_BYTES_MAX)?;
        let map = SlotMap::new(self.partitions).expect("within the range checked above");
        // The windows may fill half the ring, leaving the rest for framing. A full ring drops messages, and the leader
        // retries only after `probe_after`.
        let ring_bytes = self.ring_bytes.next_power_of_two();
        let window_bytes = self.config.window_bytes.min(ring_bytes / 2 / partitions).max(256);
        let append_bytes_max = self.config.append_bytes_max.min(ring_bytes / 8).clamp(256, APPEND_BYTES_MAX);
        // The followers share a ring, so batches save nothing. There is no failover for a short lease to speed up.
        let config = Config { batch_interval: Duration::ZERO, is_lease_adaptive: false, ..self.config.clone() };
        let settings = Config { window_bytes, append_bytes_max, ..config }.build()?;
        Ok((settings.with_machines(self.machines.clone()), map))
    }

    fn connector(&self, map: SlotMap, leader: &Arc<Bed>) -> Connector {
        Connector {
            map,
            ring_bytes: self.ring_bytes.next_power_of_two(),
            in_flight_max: self.in_flight_max,
            poll: self.poll,
            leader: Arc::clone(leader),
        }
    }

    /// Starts the followers and returns their leader.
    fn drive(
        self,
        settings: Settings,
        connector: Connector,
        inbox: Arc<Inbox<driver::Ask>>,
    ) -> Result<Driver, BuildError> {
        let [me, ..] = NODES;
        let leader = ReplicaId { node: me, incarnation: INCARNATION };
        let (mut peers, mut ends) = (Vec::new(), Vec::new());
        for node in &NODES[1..] {
            let (follower_outlet, inlet) = link(connector.ring_bytes);
            let replica = ReplicaId { node: *node, incarnation: INCARNATION };
            peers.push(Peer { replica, inlet });
            ends.push((replica, follower_outlet));
        }
        // The followers may be sent different entries.
        let (outlet, inlet) = shared_link(connector.ring_bytes, peers.len());
        let groups = groups(connector.map);
        let bed = Arc::clone(&connector.leader);
        let followers_bed = Arc::new(Bed::new(self.poll));
        let followers_inbox = Inbox::new(Arc::clone(&followers_bed));
        let (inbox_inside, bed_inside, leader_bed) =
            (Arc::clone(&followers_inbox), Arc::clone(&followers_bed), Arc::clone(&bed));
        let (groups_inside, settings_inside) = (groups.clone(), settings.clone());
        // Create each engine on the thread that uses it, for memory locality.
        let work = move || -> Vec<NodeStatus> {
            let replicas = ends.into_iter().map(|(replica, outlet)| {
                let mut engine = Engine::new(settings_inside.clone(), replica, groups_inside.clone());
                engine.apply_at_once();
                // Its first turn makes it a follower.
                let _ = engine.end_turn(Instant(0));
                let _ = engine.handle(Instant(0), Input::PeerConnected(leader));
                Follower { node: replica.node, engine, outlet, now: Instant(0) }
            });
            let replicas = replicas.collect();
            Followers { replicas, leader, inlet, inbox: inbox_inside, bed: bed_inside, leader_bed }.run()
        };
        let thread = spawn(format!("{}-follow", self.name), self.cpus.map(|cpus| cpus[1]), work)?;
        let followers = Worker { inbox: followers_inbox, stop: || followers::Ask::Stop, thread: Some(thread) };
        let mut engine = Engine::new(settings, leader, groups);
        engine.apply_at_once();
        engine.disable_chores();
        engine.set_machine_versions(self.machines.versions().map(|(name, all)| (name.into(), *all.end())).collect());
        if !self.machines.is_empty() {
            engine.set_wall_clock(super::clock::now(), super::clock::wall_ns().unsigned_abs());
        }
        let lines = (0..connector.map.group_count()).map(GroupId).filter(|_| self.lines_max > 0);
        let lines: Vec<LineReader> = lines.filter_map(|group| engine.share(group, self.lines_max)).collect();
        let reader = Reader::new(connector.map, lines);
        Ok(Driver::new(driver::Parts {
            reader,
            engine,
            me,
            peers,
            outlet,
            followers,
            followers_bed,
            inbox,
            bed,
            connector,
        }))
    }
}

/// Returns the groups of the cluster, all led by the first node.
fn groups(map: SlotMap) -> Vec<GroupConfig> {
    let group = |group| GroupConfig {
        group,
        slots: map.slots_of(group),
        epoch: Epoch(1),
        loss_gen: 0,
        leader: NODES[0],
        members: NODES.iter().map(|node| Member { node: *node, incarnation: Some(INCARNATION) }).collect(),
        write_quorum: WRITE_QUORUM,
    };
    (0..map.group_count()).map(GroupId).map(group).collect()
}

/// Spawns a thread, pinned to `cpu` if given.
fn spawn<R: Send + 'static>(
    name: String,
    cpu: Option<usize>,
    work: impl FnOnce() -> R + Send + 'static,
) -> Result<thread::JoinHandle<R>, BuildError> {
    // A new thread inherits its parent's affinity, so pin this thread while spawning.
    let before = cpu.map(|cpu| pin_current_thread(cpu).map_err(|errno| BuildError::Pin { cpu, errno })).transpose()?;
    let spawned = thread::Builder::new().name(name).spawn(work);
    if let Some(before) = before {
        sched_setaffinity(THIS_THREAD, &before).expect("where this thread was allowed to run it still is");
    }
    spawned.map_err(|error| {
        let errno = error.raw_os_error().map_or(Errno::UnknownErrno, Errno::from_raw);
        BuildError::Thread { errno }
    })
}

/// Pins this thread to `cpu` and returns where it could run before.
fn pin_current_thread(cpu: usize) -> Result<CpuSet, Errno> {
    let before = sched_getaffinity(THIS_THREAD)?;
    let mut cpus = CpuSet::new();
    cpus.set(cpu)?;
    sched_setaffinity(THIS_THREAD, &cpus)?;
    Ok(before)
}

/// Pid 0 selects the calling thread.
const THIS_THREAD: Pid = Pid::from_raw(0);
