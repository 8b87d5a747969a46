//! The part of the training load in `packaging/train` that needs the Tokio client: ordered writes with request ids.
//!
//! It is in the daemon so that training needs no second program to be built.

use futures_util::future::try_join_all;
use quorate_client::ClientOptions;
use quorate_client::tokio::Client;
use quorate_engine::machine::custom::Machine as _;

use super::{Book, KEY};

/// Sends one request at a time, and then many at once. Fails at the first error.
pub(super) fn run(address: &str) -> anyhow::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let options = ClientOptions { addresses: vec![address.to_owned()], ..ClientOptions::default() };
        let client = Client::connect(options).await?;
        send(&client, 0, 300).await?;
        try_join_all((0..64).map(|task| send(&client, task, 60))).await?;
        anyhow::Ok(())
    })
}

async fn send(client: &Client, task: u32, rounds: u32) -> anyhow::Result<()> {
    for round in 0..rounds {
        let key = |kind: &str| format!("{kind}:{task}:{}", round % 20).into_bytes();
        client.set(&key("price"), &[b'1'; 64]).await?;
        client.set(&key("depth"), &[b'1'; 4096]).await?;
        client.get(&key("price")).await?;
        client.incr(&key("volume"), 1).await?;
        client.hset(&key("top"), &[(b"bid".as_slice(), b"101.5".as_slice())]).await?;
        let side = if round.is_multiple_of(2) { "BUY" } else { "SELL" };
        let order = format!("{side} {task} {} 1", 99 + round % 3);
        client.call(KEY.as_bytes(), Book::NAME, order.as_bytes()).await?;
    }
    Ok(())
}
