//! Measures the cost of leases to writers, and how soon a grant is visible to other clients.
//!
//! One client acquires a lease on a key, writes under it, renews it and releases it, and in between writes the same key
//! without a lease. A client of another node watches the lease. Writes are then measured with and without 100 holders
//! that renew all their leases as if those lasted five seconds.
//!
//! # Time and units
//! The monotonic clock, from before a request is sent until its reply is read. A grant notification is timed from the
//! same start and read after the holder's reply, so it never measures faster than that reply.

use std::fmt;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate::cli::resp_client::{Asker, Reply};
use serde::Serialize;

use crate::clock::{Clock as _, OsClock};
use crate::load::Figures;
use crate::report::Report;
use crate::rounds::Rounds;
use crate::systems::nodes::{Nodes, VALUE};
use crate::systems::peers::ratios::Ratios;
use crate::workers::{StopSignal, Workers};

/// What to measure.
#[derive(Clone, Debug)]
pub struct Trial {
    /// Leases in each round, at least 1.
    pub leases: u32,
    /// Leases that are held all the time, at least 1.
    pub held: u32,
    /// Rounds, at least 1.
    pub rounds: u32,
    /// Path of this program.
    pub harness: PathBuf,
    /// Path of the daemon.
    pub daemon: PathBuf,
}

/// Latencies relative to plain writes, round by round.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    /// Rounds.
    pub rounds: u32,
    /// Fenced writes.
    pub fenced_to_write: Ratios,
    /// Renewals.
    pub renewal_to_write: Ratios,
    /// Grants, until the holder's reply.
    pub grant_to_write: Ratios,
    /// Grants, until the notification on another node.
    pub news_to_write: Ratios,
    /// Writes during bulk renewals / without.
    pub beside_renewals: Ratios,
}

/// The kinds of requests, in order.
const KINDS: [&str; 7] =
    ["write", "fenced-write", "renewal", "grant", "news-of-grant", "write-beside-nobody", "write-beside-renewals"];

impl Trial {
    /// Starts the cluster, runs all rounds, and reports and returns the outcome.
    ///
    /// # Errors
    /// The cluster does not start, a request is refused, or the output is closed.
    pub fn run(&self, report: &mut Report) -> Result<Outcome> {
        let nodes = Nodes::start_ready(&self.harness, &self.daemon, None)?;
        let mut holder = nodes.connect(1)?;
        let mut follower = nodes.connect(2)?;
        follower.ask(&[b"SUBSCRIBE", CHANNEL])?;
        self.grant_held(&mut holder)?;
        let rounds = Rounds { kinds: KINDS, count: self.rounds, requests: self.leases };
        let [write, fenced, renewal, grant, news, alone, beside] =
            rounds.run(report, || self.run_round(&nodes, &mut holder, &mut follower))?;
        let outcome = Outcome {
            rounds: self.rounds,
            fenced_to_write: Ratios::new(&fenced, &write),
            renewal_to_write: Ratios::new(&renewal, &write),
            grant_to_write: Ratios::new(&grant, &write),
            news_to_write: Ratios::new(&news, &write),
            beside_renewals: Ratios::new(&beside, &alone),
        };
        report.show_object(&outcome, &outcome.to_string())?;
        Ok(outcome)
    }

    /// Gives 100 holders their leases.
    fn grant_held(&self, asker: &mut Asker) -> Result<()> {
        let numbers: Vec<u32> = (0..self.held).collect();
        for some in numbers.chunks(GRANTED_AT_ONCE) {
            for number in some {
                let (resource, name) = (format!("job:{number}"), holder_name(*number % HOLDERS));
                asker.push(&[b"LEASE.GRANT", resource.as_bytes(), name.as_bytes(), b"PX", TTL_MS]);
            }
            for _ in some {
                let granted = asker.receive()?;
                ensure!(token_in(&granted).is_some(), "LEASE.GRANT was answered {granted:?}");
            }
        }
        Ok(())
    }

    /// Measures plain writes.
    fn write(&self, asker: &mut Asker, figures: &mut Figures) -> Result<()> {
        for _ in 0..self.leases {
            figures.time(|| asker.ask(&[b"SET", KEY, VALUE]))?;
        }
        Ok(())
    }

    fn run_round(&self, nodes: &Nodes, holder: &mut Asker, follower: &mut Asker) -> Result<[Figures; KINDS.len()]> {
        let clock = OsClock::start();
        let mut figures: [Figures; KINDS.len()] = Default::default();
        let [write, fenced, renewal, grant, news, alone, beside] = &mut figures;
        let mut ask = |figures: &mut Figures, request: &[&[u8]]| figures.time(|| holder.ask(request));
        for _ in 0..self.leases {
            ask(write, &[b"SET", KEY, VALUE])?;
            let sent_ns = clock.now_ns();
            let granted = ask(grant, &[b"LEASE.GRANT", KEY, b"perf", b"PX", TTL_MS])?;
            wait_for(follower, b"granted ")?;
            news.note(clock.now_ns() - sent_ns);
            let token = token_in(&granted).with_context(|| format!("LEASE.GRANT was answered {granted:?}"))?;
            ask(fenced, &[b"SET", KEY, VALUE, b"FENCE", token])?;
            ask(renewal, &[b"LEASE.KEEPALIVE", KEY, b"FENCE", token])?;
            ask(&mut Figures::default(), &[b"LEASE.RELEASE", KEY, b"FENCE", token])?;
            wait_for(follower, b"released ")?;
        }
        self.write(holder, alone)?;
        let mut renewals = Workers::start([nodes.connect(1)?], renew_all);
        self.write(holder, beside)?;
        renewals.stop()?.into_iter().collect::<Result<()>>()?;
        Ok(figures)
    }
}

fn holder_name(number: u32) -> String {
    format!("holder {number}")
}

/// Renews the leases of each holder in turn, three times per [`LIFE`].
fn renew_all(mut asker: Asker, stop: &StopSignal) -> Result<()> {
    for number in (0..HOLDERS).cycle().take_while(|_| !stop.is_set()) {
        asker.ask(&[b"LEASE", b"KEEPALIVE", holder_name(number).as_bytes()])?;
        thread::sleep(LIFE / 3 / HOLDERS);
    }
    Ok(())
}

/// Receives the next notification about the lease, which must begin with `word`.
fn wait_for(follower: &mut Asker, word: &[u8]) -> Result<()> {
    let message = follower.receive()?;
    let is_it = matches!(&message, Reply::Array(parts) if matches!(parts.last(), Some(Reply::Bulk(text)) if text.starts_with(word)));
    ensure!(is_it, "expected a lease notification starting with {:?}, got {message:?}", String::from_utf8_lossy(word));
    Ok(())
}

/// Finds the token in the reply to a grant: names and values in turn.
fn token_in(granted: &Reply) -> Option<&[u8]> {
    let Reply::Array(parts) = granted else { return None };
    let (pairs, _) = parts.as_chunks::<2>();
    pairs.iter().find_map(|pair| match pair {
        [Reply::Word(name), Reply::Bulk(token)] if name == "token" => Some(&token[..]),
        _ => None,
    })
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "leases, {} rounds: latency relative to a plain write, median (min-max)", self.rounds)?;
        let rows = [
            ("fenced write", &self.fenced_to_write),
            ("renewal", &self.renewal_to_write),
            ("grant, until the holder's reply", &self.grant_to_write),
            ("grant, until notification on another node", &self.news_to_write),
            ("write during bulk renewals / without", &self.beside_renewals),
        ];
        Ratios::write_rows(f, &rows)
    }
}

const KEY: &[u8] = b"px:ACME";
const CHANNEL: &[u8] = b"lease:px:ACME";
/// Longer than any round, so that no lease expires.
const TTL_MS: &[u8] = b"600000";
/// Holders of the background leases.
const HOLDERS: u32 = 100;
/// They renew as if their leases lasted this long.
const LIFE: Duration = Duration::from_secs(5);
const GRANTED_AT_ONCE: usize = 1_000;
