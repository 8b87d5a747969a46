//! The order book example in three processes, against a single-threaded reference. `ORDER_BOOK` names another build of it.

mod archiver;
#[path = "../../examples/order_book/book.rs"]
mod book;
mod consumer;
mod crashes;
mod fills;
mod large;
pub(crate) mod replay;

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::Signal;
use quorate_engine::slots::{SlotMap, slot_of};

use crate::admin::wait_until_ready;
use crate::backup::text;
use crate::daemons::{Cluster, Shape, quorate, until};
use crate::leases::field;
use crate::membership::verb;
use crate::operator::{assert_exits, retry_cli};
use crate::redis_tools::items;
use crate::resp::Reply;
use crate::stopping::{ask, start, terminate};

const ALL: [u16; 3] = [1, 2, 3];

pub(crate) fn program() -> PathBuf {
    let built = || Path::new(env!("CARGO_BIN_EXE_quorate")).with_file_name("examples/order_book");
    let path = std::env::var_os("ORDER_BOOK").map_or_else(built, PathBuf::from);
    assert!(path.exists(), "{} is missing; `cargo test` without --test builds it", path.display());
    path
}

pub(crate) fn start_exchange(shape: &Shape) -> Cluster {
    let mut cluster = Cluster::launch(shape, &vec![false; shape.founder_count().into()]);
    for node in 1..=shape.founder_count() {
        cluster.node_mut(node).binary = Some(program());
        cluster.node_mut(node).start();
    }
    (2..=shape.founder_count()).for_each(|node| wait_until_ready(&cluster, node));
    // Each leader learns of the activation by itself. With up to four partitions, this key is in the group of `{ACME}`.
    until("the book is active", || {
        (!send(&cluster, 1, "MACHINE.CALL", "warm-up", "").is_error("NOMACHINE")).then_some(())
    });
    cluster
}

fn send(cluster: &Cluster, node: u16, command: &str, key: &str, input: &str) -> Reply {
    ask(cluster, node, &format!("EXISTS {key}"));
    cluster.connect(node).ask(&[command, key, "book", input])
}

fn group_of_book(partitions: u32) -> u32 {
    SlotMap::new(partitions).expect("in range").group_of(slot_of(b"{ACME}")).0
}

fn leader_of(cluster: &Cluster, group: u32) -> u16 {
    let known = |node| Some(cluster.try_status(node)?.groups.iter().find(|it| it.group == group)?.leader);
    until("a node holds the group", || ALL.into_iter().find_map(known))
}

/// Runs the example's trader, calls `disturb` with the number of each reply, and checks them all.
fn trade(
    cluster: &mut Cluster,
    addresses: &[String],
    count: usize,
    mut disturb: impl FnMut(&mut Cluster, usize),
) -> Reference {
    let mut trader = Command::new(program());
    let trader = trader.args(["trade", &count.to_string()]).args(addresses).stdout(Stdio::piped()).spawn();
    let mut trader = trader.expect("it was built");
    let mut by_id = BTreeMap::new();
    for line in BufReader::new(trader.stdout.take().expect("it is piped")).lines().map_while(Result::ok) {
        let (input, reply) = line.split_once(" => ").expect("the trader's format");
        let id = numbers(reply)[0];
        assert_eq!(by_id.insert(id, (input.to_owned(), reply.to_owned())), None, "two inputs have id {id}");
        disturb(cluster, by_id.len());
    }
    assert!(trader.wait().expect("it is ours").success());
    assert!(by_id.keys().copied().eq((1..).take(count)), "an input was lost or applied twice");
    let reference = Reference::checking(by_id);
    assert!(reference.fills.len() > count / 10 && reference.expiries > 0, "the trader must cause both");
    reference
}

fn stored_fills(cluster: &Cluster, node: u16) -> Vec<String> {
    fills_in(&ask(cluster, node, "XRANGE {ACME}:fills - +"))
}

/// Joins the values of each stream entry with colons.
fn fills_in(entries: &Reply) -> Vec<String> {
    let values = |entry: &Reply| ["buy", "sell", "price", "quantity"].map(|name| field(&items(entry)[1], name).text());
    items(entries).iter().map(|entry| values(entry).join(":")).collect()
}

fn numbers(text: &str) -> Vec<i64> {
    text.split(' ').filter_map(|word| word.parse().ok()).collect()
}

/// The rules of the book, written another way: one list that is searched for everything.
#[derive(Default)]
struct Reference {
    resting: Vec<Resting>,
    positions: BTreeMap<i64, i64>,
    /// As `BUY:SELL:PRICE:QUANTITY`.
    fills: Vec<String>,
    expiries: usize,
}

struct Resting {
    id: i64,
    /// 1 to buy, -1 to sell.
    sign: i64,
    account: i64,
    price: i64,
    quantity: i64,
    until: i64,
}

impl Reference {
    /// Applies inputs in the order of their ids, and checks their replies.
    fn checking(by_id: BTreeMap<i64, (String, String)>) -> Self {
        let mut reference = Self::default();
        for (id, (input, reply)) in by_id {
            let now = numbers(&reply)[1];
            assert_eq!(reply, format!("{id} {now} {}", reference.apply(id, now, &input)), "{input}");
        }
        reference
    }

    fn apply(&mut self, id: i64, now: i64, input: &str) -> String {
        self.expiries += self.resting.extract_if(.., |order| order.until <= now).count();
        let (sign, numbers) = (if input.starts_with("BUY") { 1 } else { -1 }, numbers(input));
        let [account, price, mut quantity, ..] = numbers[..] else {
            let cancelled = self.resting.extract_if(.., |order| [order.account, order.id] == numbers[..]).count();
            return ["REJECTED unknown", "CANCELLED"][cancelled].to_owned();
        };
        let own = self.resting.iter().filter(|order| (order.account, order.sign) == (account, sign));
        if sign * self.position(account) + own.map(|order| order.quantity).sum::<i64>() + quantity > 1000 {
            return "REJECTED limit".to_owned();
        }
        let mut reply = "ACCEPTED".to_owned();
        while quantity > 0 {
            let crossing =
                self.resting.iter_mut().filter(|order| order.sign != sign && sign * order.price <= sign * price);
            let Some(best) = crossing.min_by_key(|order| (sign * order.price, order.id)) else { break };
            let filled = quantity.min(best.quantity);
            (quantity, best.quantity) = (quantity - filled, best.quantity - filled);
            let (buy, sell) = if sign == 1 { (id, best.id) } else { (best.id, id) };
            self.fills.push(format!("{buy}:{sell}:{}:{filled}", best.price));
            *self.positions.entry(account).or_default() += sign * filled;
            *self.positions.entry(best.account).or_default() -= sign * filled;
            reply += &format!(" {}:{}:{filled}", best.id, best.price);
            self.resting.retain(|order| order.quantity > 0);
        }
        let until = numbers.get(3).map_or(i64::MAX, |ttl_ms| now + ttl_ms * 1_000_000);
        self.resting.extend((quantity > 0).then_some(Resting { id, sign, account, price, quantity, until }));
        reply
    }

    fn position(&self, account: i64) -> i64 {
        self.positions.get(&account).copied().unwrap_or_default()
    }

    fn assert_held(&self, cluster: &Cluster, node: u16) {
        for account in 0..8 {
            let position = send(cluster, node, "MACHINE.QUERY", "{ACME}", &format!("POSITION {account}"));
            assert_eq!(position, Reply::bulk(self.position(account).to_string()), "account {account}");
        }
        let stored = stored_fills(cluster, node);
        assert_eq!(stored.len(), self.fills.len().min(100_000));
        assert!(self.fills.ends_with(&stored), "the stream differs from the replies");
    }
}

#[test]
fn fills_equal_the_reference_after_the_leader_and_then_all_nodes_are_killed() {
    let shape = Shape::three().core(&ALL).partitions(8).suspicion("1 s").set_text("node", "durability", "sync");
    let mut cluster = start_exchange(&shape);
    let addresses = ALL.map(|node| cluster.native(node));
    let reference = trade(&mut cluster, &addresses, 5000, |cluster, replies| match replies {
        500 => {
            let leader = leader_of(cluster, group_of_book(8));
            cluster.node_mut(leader).kill();
            ask(cluster, leader % 3 + 1, "EXISTS ACME");
            cluster.node_mut(leader).start();
        }
        3000 => {
            ALL.iter().for_each(|node| cluster.node(*node).signal(Signal::SIGKILL));
            cluster.kill_together(&ALL);
            start(cluster, &ALL);
        }
        _ => {}
    });
    reference.assert_held(&cluster, 2);
    assert_eq!(field(&ask(&cluster, 3, "MACHINE.INFO {ACME}"), "inputs"), Reply::Int(5000));
}

#[test]
fn the_book_survives_a_split_and_a_drain_over_shared_memory_and_a_restore() {
    let shape = Shape::five().core(&ALL).partitions(4).unix_sockets().set("listen", "shared_memory", true);
    let (mut cluster, nodes) = (start_exchange(&shape), [1, 2, 3, 4, 5]);
    let addresses = nodes.map(|node| cluster.shared_memory(node));
    let reference = trade(&mut cluster, &addresses, 6000, |cluster, replies| match replies {
        500 => _ = retry_cli(cluster, 1, &format!("drain {}", leader_of(cluster, group_of_book(4)))),
        3000 => _ = retry_cli(cluster, 1, &format!("partition split {} --wait", group_of_book(4))),
        _ => {}
    });
    reference.assert_held(&cluster, 5);

    // The ordinary program can make and verify the backup.
    let backup = cluster.folder().join("backup");
    until("the backup is made", || (verb(&cluster, &["backup", text(&backup)], 1).0 == 0).then_some(()));
    assert!(quorate().args(["backup", "verify", text(&backup)]).output().unwrap().status.success());
    for node in nodes {
        cluster.node_mut(node).kill();
        cluster.node(node).lose_disk();
        let config = cluster.folder().join(format!("node-{node}.toml"));
        let arguments = ["restore", text(&backup), "--config", text(&config), "--cluster-id", "restored"];
        let restored = Command::new(program()).args(arguments).output().unwrap();
        assert!(restored.status.success(), "{restored:?}");
    }
    nodes.iter().for_each(|node| cluster.node_mut(*node).start_with(&["--create", "--cluster-id", "restored"]));
    reference.assert_held(&cluster, 4);
    let next = until("it is active", || {
        Some(send(&cluster, 4, "MACHINE.CALL", "{ACME}", "x")).filter(|it| !it.is_error("NOMACHINE"))
    });
    assert!(crate::leases::text(&next).starts_with("6001 "), "{next:?}");
}

#[test]
fn a_daemon_without_the_book_exits_with_the_reason_and_keeps_its_data() {
    let mut cluster = start_exchange(&Shape::three().core(&ALL));
    assert!(crate::leases::text(&send(&cluster, 1, "MACHINE.CALL", "{ACME}", "BUY 1 100 5")).ends_with(" ACCEPTED"));
    terminate(&mut cluster, &ALL);
    start(&mut cluster, &[2, 3]);
    cluster.node_mut(1).binary = None;
    cluster.node_mut(1).start();
    assert_exits(&mut cluster, 1, "version 3 of state machine book, which this program lacks");

    cluster.node_mut(1).binary = Some(program());
    cluster.node_mut(1).start();
    let filled = until("the book is active", || {
        Some(send(&cluster, 1, "MACHINE.CALL", "{ACME}", "SELL 2 99 3")).filter(|it| !it.is_error("NOMACHINE"))
    });
    assert!(crate::leases::text(&filled).ends_with(" ACCEPTED 1:100:3"));
}

#[test]
fn the_book_is_deterministic() {
    let input = |random: u64| {
        let [kind, account, price, quantity, ttl, ..] = random.to_le_bytes();
        let word = ["BUY", "SELL"][usize::from(kind % 2)];
        match kind % 5 {
            0 => format!("CANCEL {} {price}", account % 3),
            1 => format!("{word} {} {} {quantity}", account % 3, price % 8),
            _ => format!("{word} {} {} {quantity} {ttl}", account % 3, price % 8),
        }
        .into_bytes()
    };
    assert_eq!(quorate_engine::testing::machine::check::<book::Book>(0..2, input), Ok(()));
}
