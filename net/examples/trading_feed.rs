//! A feed handler, an order book and two consumers, in one program that is also the `quorate` command.

use std::error::Error;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::process::ExitCode;
use std::time::Duration;

use quorate::client::follow::{StreamCursor, StreamEntry};
use quorate::client::{ClientOptions, blocking::RequestError, tokio::Client};
use quorate::machine::{Context, Machine, Machines, Map, MapField, OutputStream, RestoreError};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

type Fallible<T = ()> = Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if !matches!(arguments.first(), Some(&("feed" | "fills" | "volume"))) {
        return quorate::cli::run_with(Machines::default().with::<Book>(), std::env::args_os()).into();
    }
    run_client(&arguments).inspect_err(|error| eprintln!("{error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

#[tokio::main(flavor = "current_thread")]
async fn run_client(arguments: &[&str]) -> Fallible {
    let addresses = std::env::var("NODES")?.split(',').map(String::from).collect();
    let timeout = Duration::from_secs(30);
    let options = ClientOptions { addresses, request_timeout: timeout, connect_timeout: timeout, ..Default::default() };
    let client = Client::connect(options).await?;
    match *arguments {
        ["feed", symbol, path, holder, ttl_ms] => feed(&client, symbol, path, holder, ttl_ms.parse()?).await,
        ["fills", symbol, after] => fills(&client, symbol, after).await,
        ["volume", symbol] => volume(&client, symbol).await,
        _ => Err("usage: feed SYMBOL FILE HOLDER TTL_MS | fills SYMBOL AFTER_ID | volume SYMBOL".into()),
    }
}

/// Returns the key of a symbol's book, such as `{ACME}`.
fn book_key(symbol: &str) -> Vec<u8> {
    format!("{{{symbol}}}").into_bytes()
}

/// Returns the key of a book's fills, such as `{ACME}:fills`.
fn fills_key(book_key: &[u8]) -> Vec<u8> {
    [book_key, b":fills"].concat()
}

async fn feed(client: &Client, symbol: &str, path: &str, holder: &str, ttl_ms: u64) -> Fallible {
    let lease = loop {
        match client.acquire_lease(symbol.as_bytes(), holder.as_bytes(), Duration::from_millis(ttl_ms)).await {
            Err(RequestError::Answer { text }) if text.starts_with("LEASEHELD") => {}
            result => break result?,
        }
        sleep(Duration::from_millis(100)).await;
    };
    let (client, mut source) = (client.fenced(lease.token()), BufReader::new(File::open(path)?));
    loop {
        let mut order = String::new();
        while !order.ends_with('\n') {
            if source.read_line(&mut order)? == 0 {
                sleep(Duration::from_millis(10)).await;
            }
        }
        let reply = client.call(&book_key(symbol), Book::NAME, order.trim().as_bytes()).await?;
        println!("{} => {}", order.trim(), str::from_utf8(&reply)?);
    }
}

/// The open quantity of each order by rank and number. The rank is the price, negated for bids, so the best is first.
type Side = Map<(i64, u64), u32>;

#[derive(Default, Serialize, Deserialize)]
struct Book {
    last_number: u64,
    volume: u64,
    bids: Side,
    asks: Side,
}

/// Parses `NUMBER BUY|SELL PRICE QUANTITY`.
fn parse_order(input: &[u8]) -> Option<(u64, bool, u32, u32)> {
    let words: Vec<&str> = str::from_utf8(input).ok()?.split(' ').collect();
    let [number, side @ ("BUY" | "SELL"), price, quantity] = words[..] else { return None };
    Some((number.parse().ok()?, side == "BUY", price.parse().ok()?, quantity.parse().ok()?))
}

impl Machine for Book {
    const NAME: &'static str = "book";

    fn create(_version: u32) -> Self {
        Self::default()
    }

    fn output_streams(_version: u32, key: &[u8]) -> Vec<OutputStream> {
        vec![OutputStream::new(fills_key(key), 100_000)]
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        let Some((number, is_buy, price, mut open)) = parse_order(input) else { return reply.extend(b"IGNORED") };
        if number <= self.last_number {
            return reply.extend(b"SEEN");
        }
        self.last_number = number;
        let rank = if is_buy { -i64::from(price) } else { i64::from(price) };
        let (own, other) = if is_buy { (&mut self.bids, &mut self.asks) } else { (&mut self.asks, &mut self.bids) };
        while open > 0
            && let Some((&(best_rank, maker), &resting)) = other.first_key_value()
            && best_rank + rank <= 0
        {
            let quantity = open.min(resting);
            other.pop_first();
            if resting > quantity {
                other.insert((best_rank, maker), resting - quantity);
            }
            open -= quantity;
            self.volume += u64::from(quantity);
            let trade = format!("order {number} with {maker} at {}", best_rank.abs());
            context.append(0, &[(b"trade", trade.as_bytes()), (b"quantity", quantity.to_string().as_bytes())]);
        }
        if open > 0 {
            own.insert((rank, number), open);
        }
        reply.extend(b"ACCEPTED");
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.volume.to_string().bytes());
    }

    fn maps(_version: u32) -> &'static [MapField<Self>] {
        &[|book| &mut book.bids, |book| &mut book.asks]
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        *out = postcard::to_vec(self).expect("plain data");
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(postcard::from_bytes(snapshot)?)
    }

    fn used_bytes(&self) -> usize {
        64 * (self.bids.len() + self.asks.len())
    }
}

async fn fills(client: &Client, symbol: &str, after: &str) -> Fallible {
    let mut fills = client.follow(StreamCursor::new(&fills_key(&book_key(symbol)), after.parse()?));
    loop {
        let fill = fills.recv().await?;
        println!("{} {}, quantity {}", fill.id, field(&fill, "trade")?, field(&fill, "quantity")?);
    }
}

fn field<'a>(fill: &'a StreamEntry, name: &str) -> Fallible<&'a str> {
    Ok(str::from_utf8(fill.field(name).ok_or("a field is missing")?)?)
}

async fn volume(client: &Client, symbol: &str) -> Fallible {
    let snapshot = client.query_with_cursors(&book_key(symbol), Book::NAME, b"").await?;
    let (reply, mut cursors) = snapshot.ok_or("the symbol has no book")?;
    let mut volume: u64 = str::from_utf8(&reply)?.parse()?;
    println!("{} volume {volume} (snapshot)", cursors[0].position());
    let mut fills = client.follow(cursors.remove(0));
    loop {
        let fill = fills.recv().await?;
        volume += field(&fill, "quantity")?.parse::<u64>()?;
        println!("{} volume {volume}", fill.id);
    }
}
