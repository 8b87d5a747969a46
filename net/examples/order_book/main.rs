//! An exchange in three processes. This program is the `quorate` command with an order book built in, and a trader.
//!
//! ```sh
//! order_book start --create --config node1.toml   # and likewise nodes 2 and 3
//! order_book trade 10000 127.0.0.1:7500
//! redis-cli -p 7400 MACHINE.CALL '{ACME}' book "BUY 7 101 5"
//! redis-cli -p 7400 XREAD STREAMS '{ACME}:fills' 0
//! ```

mod book;

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use quorate::client::ClientOptions;
use quorate::client::tokio::Client;
use quorate::machine::{Machine as _, Machines};

use book::Book;

const ACCOUNTS: u64 = 8;

/// With the system's allocator, a large book takes more memory and more time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Result<ExitCode, Box<dyn Error + Send + Sync>> {
    match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [verb, count, addresses @ ..] if verb == "trade" => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(trade(count.parse()?, addresses.to_vec())).map(|()| ExitCode::SUCCESS)
        }
        _ => Ok(quorate::cli::run_with(Machines::default().with::<Book>(), std::env::args_os()).into()),
    }
}

/// Has each account send its share of `count` random inputs, and prints them with their replies.
async fn trade(count: u64, addresses: Vec<String>) -> Result<(), Box<dyn Error + Send + Sync>> {
    // Long enough for a restart of the whole cluster. The client's request ids make its retries safe.
    let options = ClientOptions { addresses, request_timeout: Duration::from_secs(60), ..ClientOptions::default() };
    let (client, mut traders) = (Client::connect(options).await?, tokio::task::JoinSet::new());
    (0..ACCOUNTS).for_each(|account| _ = traders.spawn(trade_for(client.clone(), account, count / ACCOUNTS)));
    traders.join_all().await.into_iter().collect()
}

async fn trade_for(client: Client, account: u64, count: u64) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (mut rng, mut last_id) = (fastrand::Rng::with_seed(account), 0_u64);
    for _ in 0..count {
        let (side, price, quantity) = (["BUY", "SELL"][rng.usize(..2)], rng.u32(95..=105), rng.u32(1..=100));
        let input = match rng.u8(..10) {
            0 => format!("CANCEL {account} {last_id}"),
            1..5 => format!("{side} {account} {price} {quantity} {}", rng.u32(1..50)),
            _ => format!("{side} {account} {price} {quantity}"),
        };
        let reply = String::from_utf8(client.call(b"{ACME}", Book::NAME, input.as_bytes()).await?)?;
        last_id = reply.split(' ').next().unwrap_or_default().parse()?;
        println!("{input} => {reply}");
    }
    Ok(())
}
