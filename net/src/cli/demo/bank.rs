//! `quorate demo bank`: two nodes join a cluster of three while deposits are made, and only a few partitions move.
//!
//! The expected balances come from a ledger that the demo keeps itself. No request is retried.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use quorate_engine::control::balance::Progress;
use quorate_engine::slots::{SlotMap, slot_of};
use serde::de::DeserializeOwned;

use super::{REPLY_TIMEOUT, conclude, on_steady_nodes};
use crate::cli::cluster::partition::Placement;
use crate::cli::dev::{self, LocalArguments, stop_flag};
use crate::cli::local_cluster::{Growth, LocalCluster, LocalOptions, random_number};
use crate::cli::resp_client::Asker;
use crate::cli::terminal::write_output;
use crate::cli::{Exit, Failure};
use crate::connectors::feed::Random;

/// Arguments of `quorate demo bank`.
#[derive(Debug, Args)]
#[command(mut_arg("nodes", |nodes| nodes.default_value("5").help("Number of nodes in the end: 4 or 5")))]
pub(super) struct Arguments {
    /// Number of accounts
    #[arg(long, value_name = "NUMBER", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    accounts: u32,
    #[command(flatten)]
    local: LocalArguments,
}

const GROWTH: Growth = Growth { founders: 3, partitions: 8, split_at_percent: None };
const OPENING_BALANCE: u64 = 1_000;
const PIPELINE: usize = 64;
const GROWTH_TIMEOUT: Duration = Duration::from_secs(180);

pub(super) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let options = LocalOptions { is_interrupted: stop_flag()?, ..arguments.local.options() };
    if options.nodes <= GROWTH.founders {
        return Err(Failure::new(Exit::Usage, anyhow::anyhow!("this demo grows from 3 nodes; use --nodes 4 or 5")));
    }
    on_steady_nodes(&options, Some(GROWTH), |cluster| {
        write_output(&format!("Quorate demo: bank\n\n{}\n", dev::node_lines(cluster)))?;
        let played = play(cluster, &options, arguments.accounts as usize);
        conclude(played, "no request failed, and every balance matches the ledger")
    })
}

fn play(cluster: &mut LocalCluster, options: &LocalOptions, accounts: usize) -> anyhow::Result<()> {
    let connect =
        |cluster: &LocalCluster, at: usize| Asker::connect(&cluster.nodes()[at].resp_address(), None, REPLY_TIMEOUT);
    let (mut teller, mut operator) = (connect(cluster, 0)?, connect(cluster, 1)?);
    let mut ledger = Ledger(vec![0; accounts]);
    ledger.deposit_everywhere(&mut teller, OPENING_BALANCE)?;
    let before: Vec<Placement> = query(&mut operator, "MAP")?;
    write_output(&format!("  opened {accounts} accounts; growing to {} nodes while deposits go on\n", options.nodes))?;

    let is_grown = AtomicBool::new(false);
    let (deposits, after) = std::thread::scope(|scope| {
        let deposits = scope.spawn(|| ledger.deposit_until(&mut teller, &is_grown));
        let after = grow(cluster, options, &mut operator);
        is_grown.store(true, Ordering::Relaxed);
        (deposits.join().expect("the teller does not panic"), after)
    });
    let (deposits, after) = (deposits?, after?);
    write_output(&format!("  {deposits} deposits were acknowledged in order, none with an error\n\n"))?;
    write_output(&comparison(&before, &after, accounts, options.nodes)?)?;
    // A deposit of nothing returns the balance.
    ledger.deposit_everywhere(&mut connect(cluster, cluster.nodes().len() - 1)?, 0)
}

/// Starts the other nodes, and returns the map once the counts are even.
fn grow(cluster: &mut LocalCluster, options: &LocalOptions, operator: &mut Asker) -> anyhow::Result<Vec<Placement>> {
    cluster.grow(options)?;
    let deadline = Instant::now() + GROWTH_TIMEOUT;
    while Instant::now() < deadline {
        ensure!(!cluster.is_interrupted().load(Ordering::Relaxed), "interrupted");
        let (progress, map): (Progress, Vec<Placement>) = (query(operator, "PLAN")?, query(operator, "MAP")?);
        let is_even = |is_at: fn(&Placement, u16) -> bool| {
            let counts = (1..=options.nodes).map(|node| map.iter().filter(|group| is_at(group, node)).count());
            counts.clone().max() <= counts.min().map(|least| least + 1)
        };
        if progress.moving.is_empty()
            && map.iter().all(|group| group.members.len() == usize::from(GROWTH.founders))
            && is_even(|group, node| group.leader == Some(node))
            && is_even(|group, node| group.members.contains(&node))
        {
            return Ok(map);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    bail!("the cluster was not balanced within {GROWTH_TIMEOUT:?}; the logs end with:\n{}", cluster.log_tails())
}

pub(super) fn query<T: DeserializeOwned>(operator: &mut Asker, report: &str) -> anyhow::Result<T> {
    let json = operator.ask_text(&[b"PARTITION", report.as_bytes(), b"JSON"])?;
    serde_json::from_slice(json.as_bytes()).with_context(|| format!("cannot read the reply to PARTITION {report}"))
}

fn key_of(account: usize) -> String {
    format!("account:{account}")
}

/// Shows both maps, and the share of the accounts that has moved.
fn comparison(before: &[Placement], after: &[Placement], accounts: usize, nodes: u16) -> anyhow::Result<String> {
    let slots = SlotMap::new(GROWTH.partitions).context("invalid partition count")?;
    // Accounts with another leader, and those of them whose new leader is an old node.
    let (mut fixed, mut modulo, mut copied) = ([0; 2], [0; 2], 0);
    let count = |counts: &mut [usize; 2], [old, new]: [Option<u16>; 2]| {
        counts[0] += usize::from(old != new);
        counts[1] += usize::from(old != new && new <= Some(GROWTH.founders));
    };
    for slot in (0..accounts).map(|account| slot_of(key_of(account).as_bytes())) {
        let group = slots.group_of(slot).0 as usize;
        count(&mut fixed, [before[group].leader, after[group].leader]);
        count(&mut modulo, [GROWTH.founders, nodes].map(|nodes| Some(1 + slot.0 % nodes)));
        copied += after[group].members.iter().filter(|node| !before[group].members.contains(node)).count();
    }
    let place = |group: &Placement| format!("leader {}, members {:?}", group.leader.unwrap_or_default(), group.members);
    let row = |(old, new): (&Placement, &Placement)| format!("  {:<9}  {}  {}\n", old.group, place(old), place(new));
    let percent = |count: usize| (100 * count + accounts / 2) / accounts;
    let shares = |[all, needless]: [usize; 2]| format!("{:>12}%  {:>20}%", percent(all), percent(needless));
    Ok(format!(
        "  partition  before                       after\n{}\n  share of the accounts   change leader  between the old nodes\n  \
         fixed partitions        {}\n  hash modulo node count  {}\n\n  \
         {}% of the replicas were copied to fill the new nodes, whose even share is {}% under any scheme\n",
        before.iter().zip(after).map(row).collect::<String>(),
        shares(fixed),
        shares(modulo),
        percent(copied / usize::from(GROWTH.founders)),
        100 * (nodes - GROWTH.founders) / nodes
    ))
}

/// The balance of each account.
struct Ledger(Vec<u64>);

impl Ledger {
    /// Pipelines deposits, and checks the balance in each reply: it differs if one is lost, doubled or reordered.
    fn deposit(&mut self, teller: &mut Asker, deposits: &[(usize, u64)]) -> anyhow::Result<()> {
        for (account, amount) in deposits {
            teller.push(&[b"INCRBY", key_of(*account).as_bytes(), amount.to_string().as_bytes()]);
        }
        for &(account, amount) in deposits {
            self.0[account] += amount;
            let (reply, expected) = (teller.receive()?.text(), self.0[account]);
            ensure!(reply == expected.to_string(), "{} replied {reply}, expected {expected}", key_of(account));
        }
        Ok(())
    }

    fn deposit_everywhere(&mut self, teller: &mut Asker, amount: u64) -> anyhow::Result<()> {
        let deposits: Vec<(usize, u64)> = (0..self.0.len()).map(|account| (account, amount)).collect();
        deposits.chunks(PIPELINE).try_for_each(|batch| self.deposit(teller, batch))
    }

    /// Returns how many deposits it has made. They come in pairs for one account, so that their order shows.
    fn deposit_until(&mut self, teller: &mut Asker, is_done: &AtomicBool) -> anyhow::Result<usize> {
        let (mut random, mut count) = (Random::new(random_number()), 0);
        while !is_done.load(Ordering::Relaxed) {
            let mut batch = Vec::with_capacity(PIPELINE);
            while batch.len() < PIPELINE {
                let account = usize::try_from(random.below(self.0.len() as u64))?;
                batch.extend([(); 2].map(|()| (account, 1 + random.below(100))));
            }
            self.deposit(teller, &batch)?;
            count += batch.len();
        }
        Ok(count)
    }
}
