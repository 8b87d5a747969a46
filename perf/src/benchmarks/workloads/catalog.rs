//! The list of workloads.

use super::collections::{self, COLLECTIONS, ELEMENTS, FOOTPRINTS, RANK};
use super::generator::Shape;

use Operation::{Get, Hset, Incr, Mget, Mixed, Multi, Set, SetExpiring, SetLarge};
use Section::{Cpus, Everyday, Routed, Zipfian};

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

    pub(super) fn is_routed(&self) -> bool {
        matches!(self.section, Routed | Cpus)
    }

    pub(super) fn shape(&self) -> Shape {
        Shape { clients: self.clients, pipeline: self.pipeline, is_routed: self.is_routed() }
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
    /// Each request goes to the leader of its slot.
    Routed,
    /// Routed, at each of [`CPU_COUNTS`].
    Cpus,
}

impl Section {
    pub(super) fn name(self) -> &'static str {
        match self {
            Everyday => "everyday",
            Zipfian => "zipfian",
            Routed => "routed",
            Cpus => "cpus",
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
    let sections = [Everyday, Zipfian, Routed, Cpus].map(Section::name);
    let sections = sections.into_iter().chain([MEMORY, COLLECTIONS, RANK, ELEMENTS]);
    let workloads = WORKLOADS.iter().map(|workload| workload.name);
    let on_collections = collections::WORKLOADS.iter().map(|workload| workload.name);
    sections.chain(workloads).chain(on_collections).chain(FOOTPRINTS.iter().map(|footprint| footprint.name))
}

pub(super) fn find(name: &str) -> Option<&'static Workload> {
    WORKLOADS.iter().find(|workload| workload.name == name)
}

/// Whether a section or workload needs nodes that the harness starts.
pub(super) fn is_local(name: &str) -> bool {
    ![Everyday, Zipfian, Routed]
        .map(Section::name)
        .contains(&find(name).map_or(name, |workload| workload.section.name()))
}

const fn row(section: Section, name: &'static str, operation: Operation, (clients, pipeline): (u32, u32)) -> Workload {
    Workload { section, name, operation, clients, pipeline }
}

/// The section that measures bytes per key and idle processor time.
pub(super) const MEMORY: &str = "memory";
pub(super) const CPU_COUNTS: [u16; 3] = [1, 2, 4];
pub(super) const MGET_KEYS: usize = 10;

pub(super) const WORKLOADS: &[Workload] = &[
    row(Everyday, "set", Set, (8, 64)),
    row(Everyday, "get", Get, (8, 64)),
    row(Everyday, "mixed", Mixed { read_percent: 50 }, (8, 64)),
    row(Everyday, "mixed-90", Mixed { read_percent: 90 }, (8, 16)),
    row(Everyday, "mget", Mget, (8, 8)),
    row(Everyday, "incr", Incr, (8, 64)),
    row(Everyday, "hset", Hset, (8, 64)),
    row(Everyday, "set-ex", SetExpiring, (8, 64)),
    row(Everyday, "multi", Multi, (8, 16)),
    row(Everyday, "set-4k", SetLarge, (8, 16)),
    row(Everyday, "set-50x1", Set, (50, 1)),
    row(Everyday, "get-50x1", Get, (50, 1)),
    row(Everyday, "get-1x16", Get, (1, 16)),
    row(Everyday, "set-1x1", Set, (1, 1)),
    row(Everyday, "get-1x1", Get, (1, 1)),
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
