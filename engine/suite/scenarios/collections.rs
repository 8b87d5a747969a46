//! Collections, evaluated requests and claims. The daemon's tests compare the replies with those of Redis.

mod bounds;
mod groups;
mod rules;
mod shares;

use quorate_engine::config::Config;
use quorate_engine::machine::collections::names;
use quorate_engine::testing::collections::command;

use crate::support::{A, G, warm};
use rules::run;

/// Logs, snapshots and backups hold these numbers. New commands go at the end of their family.
#[test]
fn commands_and_records_keep_their_format() {
    let mut ids = String::new();
    for name in names() {
        ids += &format!("{name}={} ", command(name).command().number);
    }
    let mut cluster = warm(Config::default());
    for line in
        ["sadd set a b", "zadd zset 1.5 a -2 b", "lpush list a b", "linsert list after b c", "xadd stream 5-1 f v"]
    {
        run(&mut cluster, line);
    }
    assert_eq!(run(&mut cluster, "xgroup|create stream group 0"), "OK");
    assert_eq!(
        (crc32c::crc32c(ids.as_bytes()), cluster.status(A, G).digest),
        (548_310_156, 10_783_748_149_699_059_025),
        "{ids}"
    );
}
