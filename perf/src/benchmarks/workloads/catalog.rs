//! The list of workloads.

use super::collections::{self, COLLECTIONS, ELEMENTS, FOOTPRINTS, RANK};
use super::generator::{Entry, Shape};
use super::leader::{LEADER, LOADS};

use Operation::{Get, Hset, Incr, Mget, Mixed, Multi, Set, SetExpiring, SetLarge};
use Section::{Cpus, Everyday, Routed, Spread, Zipfian};

#[derive(Clone, Copy, Debug)]
pub(super) struct Workload {
    pub(super) section: Section,
    pub(super) name: &'static str,
    pub(super) operation: Operation,
    pub(super) clients: u32,
    /// Operations that a client sends before it waits for all their replies.
    pub(super) pipeline: u32,
}

impl Workload {
    /// Returns the workload that preloads this one's keys.
    pub(super) fn loader(&self) -> Self {
        Self { clients: 8, pipeline: if self.operation == SetLarge { 16 } else { 64 }, ..*self }
    }

    /// With more `cpus` a routed client has as many times the connections, so its pipeline grows to keep their depth.
    pub(super) fn shape(&self, cpus: Option<u16>) -> Shape {
        let pipeline = self.pipeline * u32::from(cpus.unwrap_or(1));
        Shape { clients: self.clients, pipeline, entry: self.section.entry() }
    }

    pub(super) fn label(&self) -> String {
        let operation = match self.operation {
            Set => "SET",
            Get => "GET",
            Mixed { read_percent } => &format!("GET and SET {read_percent}:{}", 100 - read_percent),
            Mget => &format!("MGET of {MGET_KEYS}"),
            Incr => "INCR",
            Hset => "HSET of 2 fields",
            SetExpiring => "SET with EX",
            Multi => "MULTI of 2 SETs",
            SetLarge => "SET of 4 KiB",
        };
        format!("{operation}, {} × {}", self.clients, self.pipeline)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Section {
    /// Uniform keys, through one node's base port.
    Everyday,
    Zipfian,
    /// The everyday workloads, through the base ports of all nodes.
    Spread,
    /// Each request goes to the leader of its slot.
    Routed,
    /// Routed, with several values of `node.cpus`.
    Cpus,
}

impl Section {
    pub(super) fn name(self) -> &'static str {
        match self {
            Everyday => "everyday",
            Zipfian => "zipfian",
            Spread => "spread",
            Routed => "routed",
            Cpus => "cpus",
        }
    }

    pub(super) fn entry(self) -> Entry {
        match self {
            Everyday | Zipfian => Entry::FirstNode,
            Spread => Entry::EachNode,
            Routed | Cpus => Entry::Leader,
        }
    }
}

/// What counts as one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Set,
    Get,
    Mixed { read_percent: u8 },
    Mget,
    Incr,
    Hset,
    SetExpiring,
    Multi,
    SetLarge,
}

/// Returns the names of all sections and workloads.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    let sections = [Everyday, Zipfian, Spread, Routed, Cpus].map(Section::name);
    let sections = sections.into_iter().chain([LEADER, MEMORY, COLLECTIONS, RANK, ELEMENTS]);
    let workloads = workloads().map(|workload| workload.name).chain(LOADS.iter().map(|load| load.name));
    let on_collections = collections::WORKLOADS.iter().map(|workload| workload.name);
    sections.chain(workloads).chain(on_collections).chain(FOOTPRINTS.iter().map(|footprint| footprint.name))
}

pub(super) fn workloads() -> impl Iterator<Item = &'static Workload> {
    EVERYDAY.iter().chain(OTHERS).chain(SPREAD)
}

pub(super) fn find(name: &str) -> Option<&'static Workload> {
    workloads().find(|workload| workload.name == name)
}

/// Whether a section or workload needs nodes that the harness starts.
pub(super) fn is_local(name: &str) -> bool {
    !REMOTE.map(Section::name).contains(&find(name).map_or(name, |workload| workload.section.name()))
}

const fn row(section: Section, name: &'static str, operation: Operation, (clients, pipeline): (u32, u32)) -> Workload {
    Workload { section, name, operation, clients, pipeline }
}

/// The section that measures bytes per key and idle processor time.
pub(super) const MEMORY: &str = "memory";
/// The sections that run on a given cluster.
pub(super) const REMOTE: [Section; 3] = [Everyday, Zipfian, Routed];
/// The sections that share servers, with their `node.cpus`. Leaders follow their clients, so these enter in the same way.
pub(super) const CLUSTERS: [(&[Section], Option<u16>); 6] = [
    (&[Everyday, Zipfian], None),
    (&[Spread], None),
    (&[Routed], None),
    (&[Cpus], Some(1)),
    (&[Cpus], Some(2)),
    (&[Cpus], Some(4)),
];
pub(super) const MGET_KEYS: usize = 10;

/// Light enough that Valkey's replicas have no backlog when it ends.
pub(super) const WARM_UP: Workload = row(Everyday, "warm-up", Set, (50, 1));

macro_rules! fifteen {
    ($section:expr, $prefix:literal) => {
        &[
            row($section, concat!($prefix, "set"), Set, (8, 64)),
            row($section, concat!($prefix, "get"), Get, (8, 64)),
            row($section, concat!($prefix, "mixed"), Mixed { read_percent: 50 }, (8, 64)),
            row($section, concat!($prefix, "mixed-90"), Mixed { read_percent: 90 }, (8, 16)),
            row($section, concat!($prefix, "mget"), Mget, (8, 8)),
            row($section, concat!($prefix, "incr"), Incr, (8, 64)),
            row($section, concat!($prefix, "hset"), Hset, (8, 64)),
            row($section, concat!($prefix, "set-ex"), SetExpiring, (8, 64)),
            row($section, concat!($prefix, "multi"), Multi, (8, 16)),
            row($section, concat!($prefix, "set-4k"), SetLarge, (8, 16)),
            row($section, concat!($prefix, "set-50x1"), Set, (50, 1)),
            row($section, concat!($prefix, "get-50x1"), Get, (50, 1)),
            row($section, concat!($prefix, "get-1x16"), Get, (1, 16)),
            row($section, concat!($prefix, "set-1x1"), Set, (1, 1)),
            row($section, concat!($prefix, "get-1x1"), Get, (1, 1)),
        ]
    };
}

const EVERYDAY: &[Workload] = fifteen!(Everyday, "");
const SPREAD: &[Workload] = fifteen!(Spread, "spread-");
const OTHERS: &[Workload] = &[
    row(Zipfian, "zipfian-set", Set, (8, 64)),
    row(Zipfian, "zipfian-get", Get, (8, 64)),
    row(Zipfian, "zipfian-mixed", Mixed { read_percent: 50 }, (8, 64)),
    row(Routed, "routed-set", Set, (8, 64)),
    row(Routed, "routed-get", Get, (8, 64)),
    row(Routed, "routed-mixed", Mixed { read_percent: 50 }, (8, 64)),
    row(Routed, "routed-set-1x1", Set, (1, 1)),
    row(Routed, "routed-get-1x1", Get, (1, 1)),
    row(Cpus, "cpus-set", Set, (8, 64)),
    row(Cpus, "cpus-get", Get, (8, 64)),
];
