//! `quorate demo insurer`: the premiums of many policies change together, or not at all.
//!
//! An office leases all policies and fails halfway through rewriting them. Its lease ends and none of its writes become
//! visible. The next office in the queue rewrites them all while a node is killed. A concurrent reader must never see
//! old and new premiums together. Finally, each premium is compared with a locally computed one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use clap::Args;

use super::desk::{Desk, are_equal};
use super::{on_nodes, say, seed_or_random, summarize};
use crate::cli::dev::{self, LocalArguments, stop_flag};
use crate::cli::local_cluster::{LocalCluster, LocalOptions};
use crate::cli::resp_client::Reply;
use crate::cli::terminal::{Tone, write_output};
use crate::cli::{Exit, Failure};
use crate::connectors::feed::Random;

/// Arguments of `quorate demo insurer`.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Number of policies
    #[arg(long, value_name = "NUMBER", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(10..=40_000))]
    policies: u32,
    /// Random seed for the premiums [default: random, printed at start]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    #[command(flatten)]
    local: LocalArguments,
}

/// One policy.
#[derive(Clone, Debug)]
struct Policy {
    key: String,
    /// In cents, before and after.
    old: String,
    new: String,
}

/// Runs the demo.
///
/// # Errors
/// See [`LocalError`](crate::cli::local_cluster::LocalError) for what may be in the way of the nodes.
pub(crate) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let options = LocalOptions { is_interrupted: stop_flag()?, ..arguments.local.options() };
    let seed = seed_or_random(arguments.seed);
    on_nodes(&options, |cluster| play(&policies(arguments.policies, seed), seed, cluster, &options))
}

fn play(policies: &[Policy], seed: u64, cluster: &mut LocalCluster, options: &LocalOptions) -> Result<Exit, Failure> {
    let count = policies.len();
    write_output(&format!(
        "Quorate demo: insurer\n\n{}\x20 input      {count} policies; reproduce with --seed {seed}\n\x20 rule       \
         raise every premium by 7 percent, atomically\n\n",
        dev::node_lines(cluster)
    ))?;
    let mut desk = Desk::of(cluster);
    for some in policies.chunks(BATCH_LEN) {
        let pairs = some.iter().flat_map(|policy| [policy.key.as_str(), &policy.old]);
        expect_done(&desk.ask(&core::iter::once("MSET").chain(pairs).collect::<Vec<_>>())?)?;
    }
    let reader = Reader::start(Desk::of(cluster), policies);

    let token = desk.acquire(ALL, "office north", &["PREFIX"])?;
    rewrite(&mut desk, &token, &policies[..count / 2])?;
    say(Tone::Bad, &format!("office north staged {} updates, then stopped without releasing its lease", count / 2))?;
    let refused = desk.ask(&["SET", &policies[0].key, "1"])?;
    say(Tone::Faint, &format!("another client tries to write a policy: {}", refused.text()))?;
    desk.abandon(ALL, &token)?;
    let token = desk.acquire(ALL, "office south", &["PREFIX"])?;
    say(Tone::Good, "office south acquired the lease and starts over; north's staged updates were discarded")?;
    let (first, second) = policies.split_at(count / 2);
    rewrite(&mut desk, &token, first)?;
    let victim = (cluster.nodes().len() >= 3).then(|| cluster.nodes()[0].id());
    if let Some(victim) = victim {
        cluster.kill(victim);
        say(Tone::Bad, &format!("killed node {victim}; office south continues"))?;
    }
    rewrite(&mut desk, &token, second)?;
    let released = desk.ask(&["LEASE.RELEASE", ALL, "FENCE", &token])?;
    say(Tone::Good, &format!("office south releases the lease: {} writes commit atomically", released.text()))?;

    let seen = reader.stop()?;
    if let Some(victim) = victim {
        cluster.start_again(victim, options).map_err(dev::failure)?;
    }
    let wrong = count_wrong(&mut desk, policies)?;
    let are_equal = are_equal(cluster)?;
    let is_passed = wrong == 0 && are_equal && seen.mixed == 0 && seen.old > 0 && seen.new > 0;
    let Seen { old, new, mixed } = seen;
    let summary = format!(
        "\n{count} policies, {wrong} wrong; reads: {old} all old, {new} all new, {mixed} partial; all nodes equal: \
         {are_equal}"
    );
    summarize(&summary, is_passed, "every premium rose exactly once and no reader saw a partial update")
}

fn count_wrong(desk: &mut Desk, policies: &[Policy]) -> Result<usize, Failure> {
    let risen = policies.chunks(BATCH_LEN).map(|some| count_risen(desk, some)).sum::<Result<usize, Failure>>()?;
    Ok(policies.len() - risen)
}

/// Reads policies in one request, and returns how many have their new premium.
fn count_risen(desk: &mut Desk, policies: &[Policy]) -> Result<usize, Failure> {
    let keys = policies.iter().map(|policy| policy.key.as_str());
    let reply = desk.ask(&core::iter::once("MGET").chain(keys).collect::<Vec<_>>())?;
    let Reply::Array(premiums) = &reply else { return Err(failed(&reply)) };
    Ok(premiums.iter().zip(policies).filter(|(premium, policy)| premium.text() == policy.new).count())
}

fn rewrite(desk: &mut Desk, token: &str, policies: &[Policy]) -> Result<(), Failure> {
    for some in policies.chunks(BATCH_LEN) {
        let renewed = desk.ask(&["LEASE.KEEPALIVE", ALL, "FENCE", token])?;
        if let Reply::Error(_) = renewed {
            return Err(failed(&renewed));
        }
        for Policy { key, new, .. } in some {
            expect_done(&desk.ask(&["SET", key, new, "FENCE", token])?)?;
        }
    }
    Ok(())
}

fn expect_done(reply: &Reply) -> Result<(), Failure> {
    if let Reply::Word(_) = reply { Ok(()) } else { Err(failed(reply)) }
}

fn failed(reply: &Reply) -> Failure {
    Failure::new(Exit::Failed, anyhow::anyhow!("{}", reply.text()))
}

/// A client that repeatedly reads several policies at once.
struct Reader {
    thread: JoinHandle<Result<Seen, Failure>>,
    is_over: Arc<AtomicBool>,
}

/// How often he has seen what.
#[derive(Debug, Default)]
struct Seen {
    old: usize,
    new: usize,
    mixed: usize,
}

impl Reader {
    fn start(mut desk: Desk, policies: &[Policy]) -> Self {
        let some: Vec<Policy> = policies.iter().step_by(policies.len().div_ceil(READ_AT_ONCE)).cloned().collect();
        let is_over = Arc::new(AtomicBool::new(false));
        let is_over_here = Arc::clone(&is_over);
        let read = move || {
            let mut seen = Seen::default();
            let mut is_last = false;
            while !is_last {
                // Once more behind the end, so that he sees what it has led to.
                is_last = is_over_here.load(Ordering::Relaxed);
                match count_risen(&mut desk, &some)? {
                    0 => seen.old += 1,
                    all if all == some.len() => seen.new += 1,
                    _ => seen.mixed += 1,
                }
                thread::sleep(READ_INTERVAL);
            }
            Ok(seen)
        };
        Self { thread: thread::spawn(read), is_over }
    }

    fn stop(self) -> Result<Seen, Failure> {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.join().expect("it does not panic")
    }
}

fn policies(count: u32, seed: u64) -> Vec<Policy> {
    let mut random = Random::new(seed);
    let policy = |number: u32| {
        let cents = 10_000 + random.below(200_000);
        let key = format!("{{{ALL}}}:{number:05}");
        Policy { key, old: cents.to_string(), new: (cents + (cents * 7).div_ceil(100)).to_string() }
    };
    (0..count).map(policy).collect()
}

/// What the lease is on: the tag of all policies.
const ALL: &str = "policies";
/// Policies per `MSET` or `MGET`, and writes between two renewals of the lease.
const BATCH_LEN: usize = 500;
/// Leaves the processor to the writer.
const READ_INTERVAL: Duration = Duration::from_millis(1);
const READ_AT_ONCE: usize = 20;
