use std::collections::HashMap;
use std::time::Duration;

use redis::aio::{ConnectionLike, ConnectionManager, ConnectionManagerConfig};
use redis::cluster::ClusterClient;
use redis::cluster_async::ClusterConnection;
use redis::{Cmd, FromRedisValue, RedisResult, Value, from_redis_value};

const TIMEOUT: Duration = Duration::from_secs(5);
const TRANSIENT: [&str; 6] = ["UNKNOWN", "UNAVAILABLE", "NOTLEADER", "NOREPLICAS", "OVERLOAD", "LOADING"];

async fn plain(url: &str) -> RedisResult<ConnectionManager> {
    let config = ConnectionManagerConfig::new().set_response_timeout(Some(TIMEOUT));
    redis::Client::open(url)?.get_connection_manager_with_config(config).await
}

async fn cluster(urls: Vec<String>) -> RedisResult<ClusterConnection> {
    let builder = ClusterClient::builder(urls).response_timeout(TIMEOUT).min_retry_wait(50).max_retry_wait(200);
    builder.build()?.get_async_connection().await
}

/// Sends a command that is safe to repeat.
async fn send<T: FromRedisValue>(store: &mut impl ConnectionLike, command: &Cmd) -> RedisResult<T> {
    for _ in 0..100 {
        match command.query_async(store).await {
            Err(error) if error.is_io_error() || error.code().is_some_and(|code| TRANSIENT.contains(&code)) => {}
            result => return result,
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    command.query_async(store).await
}

async fn add(store: &mut impl ConnectionLike, key: &str, id: &str) -> RedisResult<u64> {
    send(store, redis::cmd("REQUEST.RUN").arg(&[key, "ID", id, "DO", "INCR", key])).await
}

/// Returns the next cursor and the events.
async fn read(store: &mut impl ConnectionLike, cursor: &str) -> RedisResult<(String, Vec<HashMap<String, String>>)> {
    let arguments = [cursor, "PREFIX", "sold:", "BLOCK", "1000"];
    let mut reply: HashMap<String, Value> = send(store, redis::cmd("FEED.READ").arg(&arguments)).await?;
    let mut take = |name: &str| reply.remove(name).unwrap_or(Value::Nil);
    Ok((from_redis_value(take("next"))?, from_redis_value(take("events"))?))
}
