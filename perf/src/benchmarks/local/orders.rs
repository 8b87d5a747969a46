//! Orders on one symbol from the Tokio client, which gives every write an id: the time until a consumer has the fill, and the rate.

use std::cell::Cell;
use std::iter::repeat_with;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join;
use futures_util::stream::{self, StreamExt as _};
use quorate::cli::resp_client::Reply;
use quorate::client::follow::{StreamCursor, StreamId};
use quorate::client::tokio::{Client, Follower};
use quorate::machine::Machine as _;

use super::book::Book;
use super::drivers::fill_inputs;
use crate::histogram::Latencies;
use crate::load::Plan;
use crate::measure::{nanoseconds, request_numbers, warm_up};
use crate::rounds::Row;
use crate::systems::nodes::{Nodes, VALUE};

/// Requests in flight in a pipeline.
const WINDOW: usize = 512;
/// The length at which the book trims its stream.
const FILLS_KEPT: i64 = 100_000;
const TIMEOUT: Duration = Duration::from_secs(15);

/// A client of an empty book that node 1 leads.
pub(super) struct Trader<'a> {
    nodes: &'a Nodes,
    client: Client,
    without_ids: Client,
    key: &'a str,
    stream: String,
    /// A string in the book's slot.
    string_key: String,
}

impl<'a> Trader<'a> {
    pub(super) async fn connect(nodes: &'a Nodes, key: &'a str) -> Result<Self> {
        let client = Client::connect(nodes.native(1)).await?;
        let (stream, string_key) = (format!("{key}:fills"), format!("{key}:string"));
        Ok(Self { nodes, without_ids: client.without_request_ids(), client, key, stream, string_key })
    }

    /// Times a `SET` without and with an id, an order until its reply, and that order until another client has its fill.
    pub(super) async fn compare_latencies(&self, plan: Plan) -> Result<Vec<Row>> {
        let consumer = Client::connect(self.nodes.native(1)).await?;
        let mut fills = consumer.follow(StreamCursor::new(self.stream.as_bytes(), StreamId::ZERO));
        // The accounts take turns, which keeps them within their position limits.
        let mut accounts = [[1, 2], [2, 1]].into_iter().cycle();
        let mut medians = [0.0; 4];
        for plan in [warm_up(&plan), plan] {
            let mut latencies = [(); 4].map(|()| Latencies::new());
            for (_, accounts) in request_numbers(plan).zip(&mut accounts) {
                let times = tokio::time::timeout(TIMEOUT, self.trade(&mut fills, accounts)).await;
                for (latencies, time) in latencies.iter_mut().zip(times.context("a fill has not arrived")??) {
                    latencies.record(nanoseconds(time));
                }
            }
            medians = latencies.map(|latencies| latencies.quantile_us(0.5));
        }
        let [without_id, set, reply, fill] = medians;
        Ok(vec![
            ("SET with an id, p50 us", set, "without an id", without_id),
            ("order, p50 us", reply, "SET", set),
            ("order to fill, p50 us", fill, "SET", set),
        ])
    }

    /// Returns one sample of each time.
    async fn trade(&self, fills: &mut Follower, [seller, buyer]: [u32; 2]) -> Result<[Duration; 4]> {
        let (offer, order) = (format!("SELL {seller} 100 1"), format!("BUY {buyer} 100 1"));
        let consume = async {
            let fill = fills.recv().await?;
            anyhow::Ok((fill, Instant::now()))
        };
        let send = async {
            // Meanwhile the consumer's read reaches the leader.
            self.place(&offer).await?;
            let began = Instant::now();
            self.without_ids.set(self.string_key.as_bytes(), VALUE).await?;
            let written = Instant::now();
            self.set().await?;
            let sent = Instant::now();
            let id = self.place(&order).await?;
            anyhow::Ok((id, [began, written, sent, Instant::now()]))
        };
        let ((fill, filled), (id, [began, written, sent, replied])) = try_join(consume, send).await?;
        ensure!(fill.field("buy") == Some(id.to_string().as_bytes()), "order {id} got the fill {fill:?}");
        Ok([written - began, sent - written, replied - sent, filled - sent])
    }

    /// Returns the pipelined orders per second. The time ends when the last fill is in the stream.
    pub(super) async fn measure_order_rate(&self, plan: Plan) -> Result<f64> {
        let (inputs, mut asker) = (fill_inputs(), self.nodes.connect(1)?);
        let (fill_count, last_buy) = (&Cell::new(0_i64), &Cell::new(0_u64));
        let mut orders = inputs.iter().cycle().map(|input| async move {
            let id = self.place(input).await?;
            if is_buy(input) {
                fill_count.set(fill_count.get() + 1);
                last_buy.set(last_buy.get().max(id));
            }
            anyhow::Ok(())
        });
        pipeline(warm_up(&plan), &mut orders).await?;
        let began = Instant::now();
        let count = pipeline(plan, &mut orders).await?;
        let (replied, last, stream) = (Instant::now(), last_buy.get().to_string(), self.stream.as_bytes());
        while !has_fill(&asker.ask(&[b"XREVRANGE", stream, b"+", b"-", b"COUNT", b"1"])?, last.as_bytes()) {
            ensure!(replied.elapsed() < TIMEOUT, "the fill of order {last} has not reached the stream");
        }
        let rate = count / began.elapsed().as_secs_f64();
        let (length, expected) = (asker.ask(&[b"XLEN", stream])?, fill_count.get().min(FILLS_KEPT));
        ensure!(matches!(length, Reply::Int(len) if len >= expected), "XLEN returned {length:?}, not {expected}");
        Ok(rate)
    }

    /// Returns the pipelined `SET`s per second, on one key.
    pub(super) async fn measure_set_rate(&self, plan: Plan) -> Result<f64> {
        pipeline(warm_up(&plan), repeat_with(|| self.set())).await?;
        let began = Instant::now();
        let count = pipeline(plan, repeat_with(|| self.set())).await?;
        Ok(count / began.elapsed().as_secs_f64())
    }

    async fn set(&self) -> Result<()> {
        self.client.set(self.string_key.as_bytes(), VALUE).await?;
        Ok(())
    }

    /// Returns the id of an order. A purchase must have one fill, and an offer none.
    async fn place(&self, input: &str) -> Result<u64> {
        let reply = String::from_utf8(self.client.call(self.key.as_bytes(), Book::NAME, input.as_bytes()).await?)?;
        let mut words = reply.split(' ');
        match (words.next(), words.nth(1), words.count()) {
            (Some(id), Some("ACCEPTED"), fill_count) if fill_count == usize::from(is_buy(input)) => Ok(id.parse()?),
            _ => bail!("{input} returned {reply}"),
        }
    }
}

/// Sends requests in order until the plan ends, and returns their number.
async fn pipeline<F: Future<Output = Result<()>>>(plan: Plan, requests: impl Iterator<Item = F>) -> Result<f64> {
    let requests = request_numbers(plan).zip(requests).map(|(_, request)| request);
    let (mut replies, mut count) = (stream::iter(requests).buffered(WINDOW), 0.0);
    while let Some(reply) = replies.next().await {
        reply?;
        count += 1.0;
    }
    Ok(count)
}

fn is_buy(input: &str) -> bool {
    input.starts_with("BUY")
}

/// Whether a reply has the fields of this purchase's fill, at any depth.
fn has_fill(reply: &Reply, order: &[u8]) -> bool {
    let Reply::Array(items) = reply else { return false };
    matches!(&items[..], [Reply::Bulk(name), Reply::Bulk(id), ..] if name == b"buy" && id == order)
        || items.iter().any(|item| has_fill(item, order))
}
