//! The latency of versioned writes and reads, relative to `SET`.
//!
//! One client sends one request of each kind in turn, so all meet the same conditions. `SET` goes to the node that leads
//! the key, where it is fastest. An unmeasured `SET` before the measured one lets the replication of the previous versioned
//! writes finish.

use std::path::Path;

use anyhow::{Result, ensure};
use quorate::cli::resp_client::Reply;

use crate::load::Figures;
use crate::report::Report;
use crate::rounds::{Rounds, report_relative};
use crate::systems::nodes::{Nodes, VALUE};

const KINDS: [&str; 5] = ["set", "vv-delta", "vv-delta-w2", "vv-delta-commit", "vv-get"];
const KEY: &[u8] = b"px:ACME";
const REQUESTS: [&[&[u8]]; KINDS.len()] = [
    &[b"SET", KEY, VALUE],
    &[b"VV.DELTA", KEY, b"1", b"W", b"1"],
    &[b"VV.DELTA", KEY, b"1", b"W", b"2"],
    &[b"VV.DELTA", KEY, b"1", b"W", b"COMMIT"],
    &[b"VV.GET", KEY],
];
const RATIOS: [(&str, &str); 4] = [
    ("delta_to_set", "VV.DELTA W 1"),
    ("delta_w2_to_set", "VV.DELTA W 2"),
    ("delta_commit_to_set", "VV.DELTA W COMMIT"),
    ("get_to_set", "VV.GET"),
];

/// Starts a cluster, runs `count` rounds, and checks that another node has counted every delta once.
pub(crate) fn run(report: &mut Report, (harness, daemon): (&Path, &Path), count: u32, requests: u32) -> Result<()> {
    let nodes = Nodes::start_ready(harness, daemon, None)?;
    let (mut client, mut deltas) = (nodes.connect(1)?, 0_u64);
    let samples = Rounds { kinds: KINDS, count, requests }.run(report, || {
        let mut figures: [Figures; KINDS.len()] = Default::default();
        for _ in 0..requests {
            client.ask(REQUESTS[0])?;
            for (request, figures) in REQUESTS.iter().zip(&mut figures) {
                figures.time(|| client.ask(request))?;
            }
            deltas += 3;
        }
        Ok(figures)
    })?;
    let mut other = nodes.connect(2)?;
    other.ask(&[b"VV", b"SYNC"])?;
    let (read, total) = (other.ask(&[b"VV.GET", KEY])?, Reply::Bulk(deltas.to_string().into_bytes()));
    let is_counted = matches!(&read, Reply::Array(fields) if fields.get(1) == Some(&total));
    ensure!(is_counted, "sent {deltas} deltas, read {read:?}");
    report_relative(report, "version vectors", &RATIOS, &samples)
}
