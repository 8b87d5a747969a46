//! The calls and messages of the telecom demo, read or generated, and the key of each subscriber.

use std::collections::HashMap;
use std::path::Path;

use anyhow::ensure;
use quorate_engine::ids::{GroupId, Slot};
use quorate_engine::slots::{SlotMap, slot_of};

use crate::cli::data::replay_options::warn;
use crate::connectors::feed::{Dialect, Random, Table};

/// The partition of the urban subscribers.
pub(super) const URBAN: GroupId = GroupId(0);
/// The busiest subscribers live in the city, as many as cause this share of the events.
const URBAN_PERCENT: usize = 95;
const FILES: [&str; 2] = ["calls.csv", "sms.csv"];
const GENERATED: (u64, usize) = (600, 28_000);
/// With fewer, one key may have most of the load, and no split can spread that.
const SUBSCRIBERS_MIN: usize = 20;

pub(super) struct Traffic {
    /// The key and slot of each subscriber.
    pub(super) subscribers: Vec<(String, Slot)>,
    /// Who calls or writes, in the order of time.
    pub(super) events: Vec<usize>,
}

impl Traffic {
    /// Reads a file with the columns `timestamp` and `from`, or both files of the Copenhagen Networks Study in a folder.
    pub(super) fn read(path: &Path, dialect: &Dialect, partitions: SlotMap) -> anyhow::Result<Self> {
        let files = if path.is_dir() { FILES.map(|name| path.join(name)).to_vec() } else { vec![path.to_owned()] };
        let mut events = Vec::new();
        for file in files {
            let mut table = Table::open(&file, &["timestamp", "from"], dialect)?;
            let (time, from) = (table.column("timestamp")?, table.column("from")?);
            while table.advance()? {
                let (seconds, caller) = (table.number(time)?, table.text(from)?);
                if caller.is_empty() {
                    return Err(table.invalid(from, "a subscriber").into());
                }
                events.push((seconds, caller.to_owned()));
            }
            warn(table.take_warnings());
        }
        events.sort_by(|one, other| one.0.total_cmp(&other.0));
        let traffic = Self::of(events.into_iter().map(|(_, caller)| caller), partitions);
        let (count, path) = (traffic.subscribers.len(), path.display());
        ensure!(
            count >= SUBSCRIBERS_MIN,
            "{path}: {count} subscribers are too few to spread; the demo needs {SUBSCRIBERS_MIN}"
        );
        Ok(traffic)
    }

    pub(super) fn generate(seed: u64, partitions: SlotMap) -> Self {
        let (mut random, (subscribers, events)) = (Random::new(seed), GENERATED);
        // Low numbers are the busy ones.
        let mut caller = || {
            let bound = 1 + random.below(subscribers);
            random.below(bound).to_string()
        };
        Self::of((0..events).map(|_| caller()), partitions)
    }

    fn of(callers: impl Iterator<Item = String>, partitions: SlotMap) -> Self {
        let (mut numbers, mut counts) = (HashMap::new(), Vec::new());
        let mut number_of = |caller: String| {
            let number = *numbers.entry(caller).or_insert(counts.len());
            counts.resize(numbers.len(), 0);
            counts[number] += 1;
            number
        };
        let events: Vec<usize> = callers.map(&mut number_of).collect();
        let mut busiest: Vec<usize> = (0..counts.len()).collect();
        busiest.sort_by_key(|number| std::cmp::Reverse(counts[*number]));
        let (mut subscribers, mut urban_events) = (vec![(String::new(), Slot(0)); counts.len()], 0);
        for number in busiest {
            let is_urban = 100 * urban_events < URBAN_PERCENT * events.len();
            urban_events += counts[number];
            let keys = (0..).map(|cell| format!("usage:{number}:{cell}")).map(|key| (slot_of(key.as_bytes()), key));
            let mut keys = keys.filter(|(slot, _)| (partitions.group_of(*slot) == URBAN) == is_urban);
            subscribers[number] = keys.next().map(|(slot, key)| (key, slot)).expect("names reach every partition");
        }
        Self { subscribers, events }
    }
}
