//! The latency of quorum requests relative to a plain `SET`.
//!
//! One client sends the kinds of requests in random order to one node of three, for random keys of all groups.

use std::fmt;
use std::path::Path;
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

const KINDS: [&str; 5] = ["set", "quorum-get", "get", "quorum-set", "quorum-set-all"];
const KEYS: u32 = 1_000;
/// Longer than a daemon lets a request wait.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Each kind of request divided by `SET`, round by round.
#[derive(Debug, Serialize)]
struct Outcome {
    rounds: u32,
    quorum_get_to_set: Ratios,
    get_to_set: Ratios,
    quorum_set_to_set: Ratios,
    quorum_set_all_to_set: Ratios,
}

/// Starts the cluster, runs `count` rounds of `requests` requests of each kind, and reports them.
pub(crate) fn run(report: &mut Report, (harness, daemon): (&Path, &Path), count: u32, requests: u32) -> Result<()> {
    let nodes = Nodes::start_ready(harness, daemon, None)?;
    let mut client = Asker::connect(&nodes.resp(1), None, REPLY_TIMEOUT)?;
    for number in 0..KEYS {
        client.ask(&[b"SET", &key_of(number), VALUE])?;
    }
    let rounds = Rounds { kinds: KINDS, count, requests };
    let [set, quorum_get, get, quorum_set, all] = rounds.run(report, || run_round(&mut client, requests))?;
    let outcome = Outcome {
        rounds: count,
        quorum_get_to_set: Ratios::new(&quorum_get, &set),
        get_to_set: Ratios::new(&get, &set),
        quorum_set_to_set: Ratios::new(&quorum_set, &set),
        quorum_set_all_to_set: Ratios::new(&all, &set),
    };
    report.show_object(&outcome, &outcome.to_string())
}

fn run_round(client: &mut Asker, requests: u32) -> Result<[Figures; KINDS.len()]> {
    let (clock, mut figures) = (OsClock::start(), <[Figures; KINDS.len()]>::default());
    let (value, committed) = (Reply::Bulk(VALUE.into()), Reply::Bulk(b"COMMITTED".into()));
    let ok = Reply::Word("OK".into());
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..requests {
        // A request is faster right after another one to the same group, so neither the order nor the key may favour a kind.
        let mut order: [usize; KINDS.len()] = std::array::from_fn(|kind| kind);
        rng.shuffle(&mut order);
        for kind in order {
            let key = key_of(rng.u32(..KEYS));
            let turns: [(&[&[u8]], &Reply); KINDS.len()] = [
                (&[b"SET", &key, VALUE], &ok),
                (&[b"QUORUM.GET", &key], &value),
                (&[b"GET", &key], &value),
                (&[b"QUORUM.SET", &key, VALUE], &committed),
                (&[b"QUORUM.SET", &key, VALUE, b"W", b"ALL"], &committed),
            ];
            let (request, expected) = turns[kind];
            let sent_ns = clock.now_ns();
            let reply = client.ask(request)?;
            figures[kind].note(clock.now_ns() - sent_ns);
            let first = if let Reply::Array(fields) = &reply { fields.get(1) } else { Some(&reply) };
            ensure!(first == Some(expected), "{} was answered {reply:?}", request[0].escape_ascii());
        }
    }
    Ok(figures)
}

fn key_of(number: u32) -> Vec<u8> {
    format!("patient:{number}").into_bytes()
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "quorum requests, {} rounds: latency relative to SET, median (min-max)", self.rounds)?;
        let rows = [
            ("QUORUM.GET", &self.quorum_get_to_set),
            ("GET", &self.get_to_set),
            ("QUORUM.SET", &self.quorum_set_to_set),
            ("QUORUM.SET W ALL", &self.quorum_set_all_to_set),
        ];
        Ratios::write_rows(f, &rows)
    }
}
