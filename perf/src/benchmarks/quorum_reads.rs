//! The latency of quorum requests relative to a plain `SET`.
//!
//! One client sends the kinds of requests in random order to one node of three, for random keys of all groups.

use std::path::Path;

use anyhow::{Result, ensure};
use quorate::cli::resp_client::{Asker, Reply};

use crate::load::Figures;
use crate::report::Report;
use crate::rounds::{Rounds, report_relative};
use crate::systems::nodes::{Nodes, VALUE};

const KINDS: [&str; 5] = ["set", "quorum-get", "get", "quorum-set", "quorum-set-all"];
const RATIOS: [(&str, &str); 4] = [
    ("quorum_get_to_set", "QUORUM.GET"),
    ("get_to_set", "GET"),
    ("quorum_set_to_set", "QUORUM.SET"),
    ("quorum_set_all_to_set", "QUORUM.SET W ALL"),
];
const KEYS: u32 = 1_000;

/// Starts the cluster, runs `count` rounds of `requests` requests of each kind, and reports them.
pub(crate) fn run(report: &mut Report, (harness, daemon): (&Path, &Path), count: u32, requests: u32) -> Result<()> {
    let nodes = Nodes::start_ready(harness, daemon, None)?;
    let mut client = nodes.connect(1)?;
    for number in 0..KEYS {
        client.ask(&[b"SET", &key_of(number), VALUE])?;
    }
    let rounds = Rounds { kinds: KINDS, count, requests };
    let samples = rounds.run(report, || run_round(&mut client, requests))?;
    report_relative(report, "quorum requests", &RATIOS, &samples)
}

fn run_round(client: &mut Asker, requests: u32) -> Result<[Figures; KINDS.len()]> {
    let mut figures = <[Figures; KINDS.len()]>::default();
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
            let reply = figures[kind].time(|| client.ask(request))?;
            let first = if let Reply::Array(fields) = &reply { fields.get(1) } else { Some(&reply) };
            ensure!(first == Some(expected), "{} was answered {reply:?}", request[0].escape_ascii());
        }
    }
    Ok(figures)
}

fn key_of(number: u32) -> Vec<u8> {
    format!("patient:{number}").into_bytes()
}
