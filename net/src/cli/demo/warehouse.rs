//! `quorate demo warehouse`: separated nodes change the same stock, and every change counts once after they reconnect.
//!
//! The expected totals and vectors come from a ledger that the demo keeps itself.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::Args;
use quorate_engine::versions::{Acknowledge, VersionVector};

use super::desk::are_equal;
use super::{REPLY_TIMEOUT, ROUND_TRIP, conclude, on_nodes_under, say, seed_or_random};
use crate::cli::dev::{self, LocalArguments, stop_flag};
use crate::cli::local_cluster::{Conditions, LocalCluster, LocalOptions, Wait};
use crate::cli::resp_client::Asker;
use crate::cli::terminal::{Tone, write_output};
use crate::cli::{Exit, Failure};
use crate::client::ClientOptions;
use crate::client::blocking::Client;
use crate::connectors::feed::Random;

/// Arguments of `quorate demo warehouse`.
#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Random movements of other products while the nodes are separated
    #[arg(long, value_name = "NUMBER", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(..=20_000))]
    movements: u32,
    /// Random seed for the movements [default: random, printed at start]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    #[command(flatten)]
    local: LocalArguments,
}

const STOCK: &str = "stock:1";
const OTHER_PRODUCTS: u64 = 20;
const RECONNECTION: Wait = Wait::up_to(Duration::from_secs(60));

/// One client per node, and what they have written.
struct Warehouses {
    clients: Vec<Client>,
    /// By key: the total, and the movements at each node.
    ledger: BTreeMap<String, (i64, Vec<u64>)>,
}

pub(super) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let options = LocalOptions { is_interrupted: stop_flag()?, ..arguments.local.options() };
    if options.nodes < 2 || !options.cache.is_empty() {
        return Err(Failure::new(Exit::Usage, anyhow::anyhow!("this demo needs at least 2 nodes and no cache node")));
    }
    let seed = seed_or_random(arguments.seed);
    on_nodes_under(
        &options,
        Conditions { is_steady: true, round_trip: Some(ROUND_TRIP), ..Conditions::default() },
        |cluster| {
            let (nodes, movements) = (dev::node_lines(cluster), arguments.movements);
            write_output(&format!(
                "Quorate demo: warehouse\n\n{nodes}  input      {movements} other movements; reproduce with --seed {seed}\n\
             \x20 links      {ROUND_TRIP:?} round trip between warehouses\n\n"
            ))?;
            let wrong = play(cluster, movements, seed).map_err(|error| Failure::new(Exit::Failed, error))?;
            let is_passed = wrong == 0 && are_equal(cluster)?;
            let checked = if is_passed {
                Ok(())
            } else {
                Err(anyhow::anyhow!("the nodes differ from the ledger or from each other"))
            };
            conclude(checked, "every node has the ledger's total and vector for every product")
        },
    )
}

/// Returns how many readings differ from the ledger in the end.
fn play(cluster: &LocalCluster, movements: u32, seed: u64) -> anyhow::Result<usize> {
    let connect = |address| Client::connect(ClientOptions { addresses: vec![address], ..ClientOptions::default() });
    let clients = cluster.native_addresses().into_iter().map(connect).collect::<Result<_, _>>()?;
    let mut sites = Warehouses { clients, ledger: BTreeMap::new() };
    sites.book(0, STOCK, 100)?;
    sync(cluster)?;
    sites.show("warehouse 1 stocks 100 units")?;

    for node in cluster.nodes() {
        (1..node.id()).for_each(|other| cluster.cut(node.id(), other));
    }
    let (received, shipped) = (sites.book(0, STOCK, 20)?, sites.book(1, STOCK, -30)?);
    let mut random = Random::new(seed);
    for _ in 0..movements {
        let node = usize::try_from(random.below(sites.clients.len() as u64))?;
        let key = format!("stock:{}", 2 + random.below(OTHER_PRODUCTS));
        sites.book(node, &key, random.below(101).cast_signed() - 50)?;
    }
    sites.show("with every link cut, warehouse 1 receives 20 and warehouse 2 ships 30")?;
    say(
        Tone::Note,
        &format!("[{received}] and [{shipped}] are {}: keeping either would lose a change", received.compare(&shipped)),
    )?;

    cluster.heal();
    sync(cluster)?;
    sites.show("reconnected")?;
    sites.count_wrong()
}

/// Runs `VV SYNC` at each node, again while its links recover. The first pass logs every node's writes, and the second
/// brings them to every node.
fn sync(cluster: &LocalCluster) -> anyhow::Result<()> {
    for node in cluster.nodes().iter().chain(cluster.nodes()) {
        let attempt = || Asker::connect(&node.resp_address(), None, REPLY_TIMEOUT)?.ask(&[b"VV", b"SYNC"]);
        let is_interrupted = || cluster.is_interrupted().load(Ordering::Relaxed);
        RECONNECTION.until(|| if is_interrupted() { Ok(()) } else { attempt().map(drop) })?;
        anyhow::ensure!(!is_interrupted(), "interrupted");
    }
    Ok(())
}

impl Warehouses {
    fn book(&mut self, node: usize, key: &str, amount: i64) -> anyhow::Result<VersionVector> {
        let (total, counts) = self.ledger.entry(key.to_owned()).or_insert_with(|| (0, vec![0; self.clients.len()]));
        *total += amount;
        counts[node] += 1;
        Ok(self.clients[node].vv_delta(key.as_bytes(), amount, Acknowledge::default())?)
    }

    fn show(&mut self, heading: &str) -> anyhow::Result<()> {
        say(Tone::Note, heading)?;
        for (node, client) in (1..).zip(&mut self.clients) {
            let read = client.vv_get(STOCK.as_bytes())?;
            let (total, vector, conflicts) =
                (read.value().unwrap_or_default().escape_ascii(), read.vector(), read.conflicts());
            say(Tone::Faint, &format!("  node {node}: stock {total}, vector [{vector}], conflicts {conflicts}"))?;
        }
        Ok(())
    }

    fn count_wrong(&mut self) -> anyhow::Result<usize> {
        let mut wrong = 0;
        for (key, (total, counts)) in &self.ledger {
            for (node, client) in (1..).zip(&mut self.clients) {
                let read = client.vv_get(key.as_bytes())?;
                if read.value() != Some(total.to_string().as_bytes()) || read.vector().counts() != counts {
                    wrong += 1;
                    let found = read.value().unwrap_or_default().escape_ascii();
                    say(
                        Tone::Bad,
                        &format!("node {node}: {key} is {found} [{}], expected {total} {counts:?}", read.vector()),
                    )?;
                }
            }
        }
        Ok(wrong)
    }
}
