//! The processor time of the data threads' turns, from two readings of `/metrics`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::report::round;

/// The metrics of all running nodes. It is empty if they have no such metrics.
#[derive(Debug, Default)]
pub(in crate::benchmarks) struct Reading {
    /// The cumulative counts of turns, by the text of their bound.
    buckets: BTreeMap<String, f64>,
    /// The longest run in seconds, by node and job.
    runs: BTreeMap<(u16, String), f64>,
}

/// The turns of all nodes in a window.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::benchmarks) struct Turns {
    pub(in crate::benchmarks) count: f64,
    /// The upper bounds of the buckets.
    pub(in crate::benchmarks) p999_us: f64,
    pub(in crate::benchmarks) max_us: f64,
    pub(in crate::benchmarks) longest_run: Option<Run>,
}

/// What one job has taken in one turn.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::benchmarks) struct Run {
    pub(in crate::benchmarks) job: String,
    pub(in crate::benchmarks) node: u16,
    pub(in crate::benchmarks) us: f64,
}

impl Reading {
    pub(in crate::benchmarks) fn add(&mut self, node: u16, metrics: &str) -> Result<()> {
        for (series, value) in metrics.lines().filter_map(|line| line.split_once("\"} ")) {
            let value = || value.parse::<f64>().with_context(|| format!("{series} is {value}"));
            if let Some(bound) = series.strip_prefix("quorate_turn_processor_seconds_bucket{le=\"") {
                *self.buckets.entry(bound.to_owned()).or_default() += value()?;
            } else if let Some(job) = series.strip_prefix("quorate_job_run_max_seconds{kind=\"") {
                self.runs.insert((node, job.to_owned()), value()?);
            }
        }
        Ok(())
    }

    /// Returns the turns between two readings. A node that has started meanwhile counts from its start.
    pub(in crate::benchmarks) fn since(&self, earlier: &Self) -> Option<Turns> {
        let bucket = |(bound, count): (&String, &f64)| {
            let bound_s = bound.parse::<f64>().ok()?.min(UNBOUNDED_S);
            Some((round(1e6 * bound_s), count - earlier.buckets.get(bound).unwrap_or(&0.0)))
        };
        let mut buckets: Vec<(f64, f64)> = self.buckets.iter().filter_map(bucket).collect();
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        let count = buckets.last()?.1;
        let bound_us = |share: f64| buckets.iter().find(|bucket| bucket.1 >= share * count).map(|bucket| bucket.0);
        let grown = self.runs.iter().filter(|(key, seconds)| *seconds > earlier.runs.get(*key).unwrap_or(&0.0));
        let longest_run = grown.max_by(|a, b| a.1.total_cmp(b.1)).map(|((node, job), seconds)| Run {
            job: job.clone(),
            node: *node,
            us: round(1e6 * seconds),
        });
        Some(Turns { count, p999_us: bound_us(0.999)?, max_us: bound_us(1.0)?, longest_run })
    }
}

/// Stands for the bound of the last bucket, since JSON has no infinity.
const UNBOUNDED_S: f64 = 100.0;

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(nodes: &[([u32; 3], [f64; 2])]) -> Reading {
        let mut reading = Reading::default();
        for (node, ([short, long, all], [requests, expiry])) in (1..).zip(nodes) {
            let metrics = format!(
                "quorate_turn_processor_seconds_bucket{{le=\"0.0005\"}} {short}\n\
                 quorate_turn_processor_seconds_bucket{{le=\"0.002\"}} {long}\n\
                 quorate_turn_processor_seconds_bucket{{le=\"+Inf\"}} {all}\n\
                 quorate_job_run_max_seconds{{kind=\"requests\"}} {requests}\n\
                 quorate_job_run_max_seconds{{kind=\"expiry\"}} {expiry}\n"
            );
            reading.add(node, &metrics).unwrap();
        }
        reading
    }

    #[test]
    fn turns_before_the_window_do_not_count() {
        let before = reading(&[([10, 20, 30], [0.5, 0.0])]);
        let after = reading(&[([1_010, 1_020, 1_030], [0.5, 0.0004]), ([999, 1_000, 1_000], [0.0001, 0.0015])]);
        let longest_run = Some(Run { job: "expiry".to_owned(), node: 2, us: 1_500.0 });
        assert_eq!(after.since(&before), Some(Turns { count: 2_000.0, p999_us: 500.0, max_us: 2_000.0, longest_run }));
        assert_eq!(Reading::default().since(&Reading::default()), None);
    }
}
