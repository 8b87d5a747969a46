//! The histograms of request latencies and turn lengths, over all CPUs, and of read-through loads.

use std::fmt;
use std::ops::Range;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use quorate_engine::flat::FlatMap;

use super::whole;
use crate::context::Shared;
use crate::context::latency::{Histogram, TurnTimes};

/// The exported buckets are the powers of two in this range, in the units of their histogram.
const BOUNDS: (u64, u64) = (1 << 4, 1 << 23);
/// The processor time of turns keeps all its buckets from 250 µs to 2 ms.
const FINE_TURN_BOUNDS: Range<u64> = 1 << 8..1 << 11;

#[derive(Debug)]
pub(super) struct Requests([(&'static str, Summed); 2]);

#[derive(Debug)]
pub(super) struct Unlabelled {
    name: &'static str,
    help: &'static str,
    summed: Summed,
}

#[derive(Debug)]
struct Summed {
    units_per_second: f64,
    /// The bounds that are not rounded up to a power of two.
    fine_bounds: Range<u64>,
    sum: u64,
    /// By upper bound; the last has `u64::MAX`.
    counts: FlatMap<u64, u64>,
}

impl Requests {
    pub(super) fn of(shared: &Shared) -> Self {
        let reads = shared.all_counters().map(|counters| &counters.reads).fold(Summed::default(), Summed::with);
        let writes = shared.all_counters().map(|counters| &counters.writes).fold(Summed::default(), Summed::with);
        Self([("read", reads), ("write", writes)])
    }
}

impl Unlabelled {
    pub(super) fn loads(histogram: &Histogram) -> Self {
        let help = "Time from the miss of a read-through key until the database has returned its row, or none";
        Self { name: "load_duration_seconds", help, summed: Summed::default().with(histogram) }
    }

    pub(super) fn turns(shared: &Shared) -> Self {
        let help = "Length of the event loop iterations that had requests, messages or background work";
        let summed = shared.all_counters().map(|counters| &counters.turn_lengths).fold(Summed::default(), Summed::with);
        Self { name: "turn_duration_seconds", help, summed }
    }

    pub(super) fn turn_processor_times(shared: &Shared) -> Self {
        let help = "Processor time of the event loop iterations that had work, with their socket I/O";
        let histograms = shared.all_counters().map(|counters| &counters.turn_processor_times).map(TurnTimes::in_units);
        let empty = Summed {
            units_per_second: TurnTimes::UNITS_PER_SECOND,
            fine_bounds: FINE_TURN_BOUNDS,
            ..Summed::default()
        };
        Self { name: "turn_processor_seconds", help, summed: histograms.fold(empty, Summed::with) }
    }
}

impl Default for Summed {
    fn default() -> Self {
        Self { units_per_second: 1e6, fine_bounds: 0..0, sum: 0, counts: FlatMap::default() }
    }
}

impl Summed {
    fn with(mut self, histogram: &Histogram) -> Self {
        self.sum += histogram.sum_us();
        for (bound, count) in histogram.buckets() {
            let bound = match bound {
                _ if bound > BOUNDS.1 => u64::MAX,
                _ if self.fine_bounds.contains(&bound) => bound,
                _ => bound.max(BOUNDS.0).next_power_of_two(),
            };
            *self.counts.entry(bound).or_default() += count;
        }
        self
    }

    fn encode(&self, metric: &mut MetricEncoder<'_>) -> Result<(), fmt::Error> {
        let seconds = |units: u64| if units == u64::MAX { f64::INFINITY } else { whole(units) / self.units_per_second };
        let buckets: Vec<(f64, u64)> = self.counts.iter().map(|(bound, count)| (seconds(*bound), *count)).collect();
        metric.encode_histogram::<NoLabelSet>(seconds(self.sum), self.counts.values().sum(), &buckets, None)
    }
}

impl Collector for Requests {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let help = "Time from receipt to reply of clients' data requests that cannot block";
        let mut metric = encoder.encode_descriptor("request_duration_seconds", help, None, MetricType::Histogram)?;
        for (kind, summed) in &self.0 {
            let labels = [("kind", *kind)];
            summed.encode(&mut metric.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

impl Collector for Unlabelled {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        self.summed.encode(&mut encoder.encode_descriptor(self.name, self.help, None, MetricType::Histogram)?)
    }
}
