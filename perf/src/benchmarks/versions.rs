//! The latency of versioned writes and reads, relative to `SET`.
//!
//! One client sends one request of each kind in turn, so all meet the same conditions. `SET` goes to the node that leads
//! the key, where it is fastest. An unmeasured `SET` before the measured one lets the replication of the previous versioned
//! writes finish.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use quorate::cli::status::ask::{Asker, Reply};
use serde::Serialize;

use crate::clock::{Clock as _, OsClock};
use crate::load::Figures;
use crate::report::Report;
use crate::rounds::Rounds;
use crate::systems::nodes::{Nodes, VALUE};
use crate::systems::peers::ratios::Ratios;

/// What is to be measured.
#[derive(Clone, Debug)]
pub(crate) struct Trial {
    pub(crate) requests: u32,
    pub(crate) rounds: u32,
    pub(crate) harness: PathBuf,
    pub(crate) daemon: PathBuf,
}

/// Each latency divided by that of `SET`, round by round.
#[derive(Clone, Debug, Serialize)]
struct Outcome {
    rounds: u32,
    delta_to_set: Ratios,
    delta_w2_to_set: Ratios,
    delta_commit_to_set: Ratios,
    get_to_set: Ratios,
}

const KINDS: [&str; 5] = ["set", "vv-delta", "vv-delta-w2", "vv-delta-commit", "vv-get"];
const KEY: &[u8] = b"px:ACME";
const REQUESTS: [&[&[u8]]; KINDS.len()] = [
    &[b"SET", KEY, VALUE],
    &[b"VV.DELTA", KEY, b"1"],
    &[b"VV.DELTA", KEY, b"1", b"W", b"2"],
    &[b"VV.DELTA", KEY, b"1", b"W", b"COMMIT"],
    &[b"VV.GET", KEY],
];
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

impl Trial {
    /// Starts a cluster, runs the rounds and checks that another node has counted every delta once.
    pub(crate) fn run(&self, report: &mut Report) -> Result<()> {
        let nodes = Nodes::start_ready(&self.harness, &self.daemon, None)?;
        let mut client = Asker::connect(&nodes.resp(1), None, ANSWER_WITHIN)?;
        let rounds = Rounds { kinds: KINDS, count: self.rounds, requests: self.requests };
        let mut deltas = 0_u64;
        let [set, delta, copies, commit, get] = rounds.run(report, || {
            deltas += 3 * u64::from(self.requests);
            self.run_round(&mut client)
        })?;
        let mut other = Asker::connect(&nodes.resp(2), None, ANSWER_WITHIN)?;
        other.ask(&[b"VV", b"SYNC"])?;
        let read = other.ask(&[b"VV.GET", KEY])?;
        let total = Reply::Bulk(deltas.to_string().into_bytes());
        ensure!(
            matches!(&read, Reply::Array(fields) if fields.get(1) == Some(&total)),
            "sent {deltas} deltas, read {read:?}"
        );
        let outcome = Outcome {
            rounds: self.rounds,
            delta_to_set: Ratios::new(&delta, &set),
            delta_w2_to_set: Ratios::new(&copies, &set),
            delta_commit_to_set: Ratios::new(&commit, &set),
            get_to_set: Ratios::new(&get, &set),
        };
        report.show_object(&outcome, &outcome.to_string())
    }

    fn run_round(&self, client: &mut Asker) -> Result<[Figures; KINDS.len()]> {
        let clock = OsClock::start();
        let mut figures: [Figures; KINDS.len()] = Default::default();
        for _ in 0..self.requests {
            client.ask(REQUESTS[0])?;
            for (request, figures) in REQUESTS.iter().zip(&mut figures) {
                let sent_ns = clock.now_ns();
                client.ask(request)?;
                figures.note(clock.now_ns() - sent_ns);
            }
        }
        Ok(figures)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "version vectors, {} rounds: latency relative to SET, median (min-max)", self.rounds)?;
        let rows = [
            ("VV.DELTA W 1", &self.delta_to_set),
            ("VV.DELTA W 2", &self.delta_w2_to_set),
            ("VV.DELTA W COMMIT", &self.delta_commit_to_set),
            ("VV.GET", &self.get_to_set),
        ];
        Ratios::write_rows(f, &rows)
    }
}
