//! Polls all nodes, and turns their counters into rates and percentiles over the last interval.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quorate_engine::control::balance::Progress;
use quorate_engine::flat::FlatMap;
use quorate_server::report::happenings::{Happenings, Line};
use quorate_server::report::stats::{Latencies, Stats};

use crate::cli::cluster::events;
use crate::cli::cluster::status::TIMEOUT;
use crate::cli::endpoint::ConnectArgs;
use crate::cli::nodes::{Node, Nodes, ask_json};
use crate::cli::resp_client::{AskError, Asker};

const HISTORY_LEN: usize = 512;
const EVENTS_LEN: usize = 64;
/// Pages of events that are read in one update.
const PAGES_MAX: usize = 32;

/// What is shown.
#[derive(Debug, Default)]
pub(super) struct Overview {
    pub(super) cluster: String,
    pub(super) nodes: Vec<NodeRow>,
    pub(super) total: Activity,
    /// Requests per second, newest first.
    pub(super) history: VecDeque<u64>,
    /// `None` while the consistent core does not answer.
    pub(super) moves: Option<Progress>,
    /// With their time of day, newest first.
    pub(super) events: VecDeque<(String, Line)>,
}

#[derive(Debug)]
pub(super) struct NodeRow {
    pub(super) id: u16,
    pub(super) address: String,
    /// Or why the node does not answer.
    pub(super) activity: Result<Activity, String>,
}

/// Of some CPUs in one interval.
#[derive(Clone, Debug, Default)]
pub(super) struct Activity {
    /// The latencies are those of the interval; all else is as reported.
    pub(super) stats: Stats,
    pub(super) reads_per_second: f64,
    pub(super) writes_per_second: f64,
    /// Of the busiest CPU, from 0 to 1.
    pub(super) load: f64,
}

impl Activity {
    /// Adds one CPU. A counter that has gone back belongs to a new process, and counts as nothing.
    fn add(&mut self, now: &Stats, before: &Stats, interval: Duration) {
        let seconds = interval.as_secs_f64().max(1e-3);
        let add_new = |sum: &mut Latencies, now: &Latencies, before: &Latencies| {
            let new = now.iter().map(|(bound, count)| (*bound, count.saturating_sub(*before.get(bound).unwrap_or(&0))));
            new.inspect(|(bound, count)| *sum.entry(*bound).or_default() += count).map(|(_, count)| count).sum::<u64>()
        };
        let sum = &mut self.stats;
        self.reads_per_second += add_new(&mut sum.reads, &now.reads, &before.reads) as f64 / seconds;
        self.writes_per_second += add_new(&mut sum.writes, &now.writes, &before.writes) as f64 / seconds;
        self.load = self.load.max(now.busy_us.saturating_sub(before.busy_us) as f64 / 1e6 / seconds).min(1.0);
        sum.used_bytes += now.used_bytes;
        sum.groups_held += now.groups_held;
        sum.groups_led += now.groups_led;
        sum.keys += now.keys;
        sum.leases += now.leases;
        sum.held_events += now.held_events;
        sum.conflicts += now.conflicts;
        for (follower, lag) in &now.lag {
            sum.lag.insert(*follower, sum.lag.get(follower).map_or(*lag, |known| *known.max(lag)));
        }
    }
}

/// Returns the upper bound of the bucket that holds a quantile, in microseconds.
pub(super) fn quantile(latencies: &Latencies, quantile: f64) -> Option<u64> {
    let (rank, mut seen) = ((latencies.values().sum::<u64>() as f64 * quantile).max(1.0), 0);
    latencies.iter().find_map(|(bound, count)| {
        seen += count;
        (seen as f64 >= rank).then_some(*bound)
    })
}

/// What the CPUs of a node have reported, and when.
type Counters = (Instant, Vec<Stats>);

pub(super) struct Sampler<'a> {
    nodes: Nodes<'a>,
    previous: FlatMap<u16, Counters>,
    happenings: Happenings,
    next_event: u64,
    overview: Overview,
}

fn ask_stats(asker: &mut Asker) -> Result<Counters, AskError> {
    ask_json(asker, &[b"NODE", b"STATS"]).map(|cpus| (Instant::now(), cpus))
}

impl<'a> Sampler<'a> {
    /// Takes the first sample, which has no rates yet.
    pub(super) fn open(endpoint: &'a ConnectArgs) -> Result<Self, AskError> {
        let mut nodes = Nodes::open(endpoint, TIMEOUT)?;
        nodes.ask_any(ask_stats)?;
        let (previous, happenings, overview) = Default::default();
        let mut sampler = Self { nodes, previous, happenings, next_event: 1, overview };
        sampler.update();
        sampler.overview.history.clear();
        Ok(sampler)
    }

    pub(super) fn overview(&self) -> &Overview {
        &self.overview
    }

    pub(super) fn update(&mut self) {
        self.update_nodes();
        if let Ok(report) = self.nodes.refresh() {
            self.overview.cluster = report.cluster;
        }
        self.overview.moves = self.nodes.ask_any(|asker| ask_json(asker, &[b"PARTITION", b"PLAN", b"JSON"])).ok();
        self.update_events();
    }

    fn update_nodes(&mut self) {
        let answers: Vec<_> = std::thread::scope(|scope| {
            let ask = |(id, node): (u16, _)| (id, scope.spawn(move || sample(node)));
            let asked: Vec<_> = self.nodes.iter_mut().map(ask).collect();
            asked.into_iter().filter_map(|(id, thread)| Some((id, thread.join().ok()?))).collect()
        });
        let (mut total, previous) = (Activity::default(), std::mem::take(&mut self.previous));
        self.overview.nodes.clear();
        for (id, (address, answer)) in answers {
            let activity = answer.map(|(at, cpus)| {
                let (since, before) = previous.get(&id).map_or((at, &cpus), |(since, before)| (*since, before));
                let mut activity = Activity::default();
                for (now, before) in cpus.iter().zip(before) {
                    [&mut activity, &mut total].into_iter().for_each(|sum| sum.add(now, before, at - since));
                }
                self.previous.insert(id, (at, cpus));
                activity
            });
            self.overview.nodes.push(NodeRow { id, address, activity });
        }
        #[expect(clippy::cast_possible_truncation, reason = "a rate is far below the limit")]
        self.overview.history.push_front((total.reads_per_second + total.writes_per_second) as u64);
        self.overview.history.truncate(HISTORY_LEN);
        self.overview.total = total;
    }

    fn update_events(&mut self) {
        for _ in 0..PAGES_MAX {
            let next = self.next_event;
            let page = self.nodes.ask_any(|asker| events::page(asker, next)).unwrap_or_default();
            for event in &page {
                self.next_event = event["index"].as_u64().unwrap_or(next) + 1;
                if let Some(line) = self.happenings.take_failure(event) {
                    self.overview.events.push_front((events::time(event["at_ms"].as_u64().unwrap_or_default()), line));
                }
            }
            self.overview.events.truncate(EVENTS_LEN);
            if page.is_empty() {
                return;
            }
        }
    }
}

/// Returns a node's address, and its counters or why there are none.
fn sample(node: &mut Node<'_>) -> (String, Result<Counters, String>) {
    let answer = node.ask(ask_stats).map_err(|error| match error {
        AskError::Refused { text, .. } => text,
        AskError::Tls { error, .. } => error.to_string(),
        _ => "unreachable".to_owned(),
    });
    (node.address().to_owned(), answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_and_percentiles_are_those_of_the_interval() {
        let before = Stats { writes: [(1000, 500)].into(), busy_us: 7, ..Stats::default() };
        let now = Stats { writes: [(10, 198), (80, 2), (1000, 500)].into(), busy_us: 1_000_007, ..Stats::default() };
        let mut activity = Activity::default();
        activity.add(&now, &before, Duration::from_secs(2));
        assert_eq!((activity.writes_per_second, activity.reads_per_second, activity.load), (100.0, 0.0, 0.5));
        assert_eq!([0.5, 0.99, 0.999].map(|it| quantile(&activity.stats.writes, it)), [10, 10, 80].map(Some));
        assert_eq!(quantile(&activity.stats.reads, 0.5), None);
    }
}
