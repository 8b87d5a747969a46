//! Requests that are logged in several entries, digested in parts, or forwarded without their script.

use super::ALL;
use crate::daemons::{Cluster, until};
use crate::leases::text;
use crate::resp::Reply;
use crate::stopping::{ask, ask_with};

/// Enough for leaders of both builds to get some.
const TAG_COUNT: u16 = 12;

/// Patches bitmaps and renames sets of more than 4 KiB, and runs loaded scripts. `step` counts the calls from 1.
pub(super) fn write(cluster: &Cluster, step: u64) {
    let (member, count) = ("m".repeat(2_100), i64::try_from(step).expect("it is small"));
    for tag in 0..TAG_COUNT {
        let send = |line: &str| ask(cluster, tag % 3 + 1, &line.replace('@', &format!("{{large{tag}}}")));
        let sha = text(&send(&format!("SCRIPT LOAD return(redis.call('BITCOUNT',KEYS[1]))--{step}")));
        for (line, reply) in [
            (format!("SETBIT @bits {} 1", 40_000 * step), Reply::Int(0)),
            (format!("SETBIT @bits {step} 1"), Reply::Int(0)),
            (format!("EVALSHA {sha} 1 @bits"), Reply::Int(2 * count)),
            (format!("SADD @set{step} a{step}{member} b{step}{member}"), Reply::Int(2)),
            (format!("RENAME @set{step} @set{}", step + 1), Reply::ok()),
            (format!("SCARD @set{}", step + 1), Reply::Int(2 * count)),
        ] {
            assert_eq!(send(&line), reply, "tag {tag}: {line:.60}");
        }
    }
}

pub(super) fn assert_large_writes_and_loaded_scripts_work(cluster: &Cluster) {
    assert_eq!(write_5_mb(cluster), Reply::ok());
    assert_eq!(ask(cluster, 3, "EXISTS {large}0 {large}99"), Reply::Int(2));
    // On a loaded host a link may count as down for a moment.
    until("all nodes know a loaded script", || {
        let call = format!("EVALSHA {} 0", text(&ask(cluster, 1, "SCRIPT LOAD return(7)")));
        ALL.into_iter().all(|node| ask(cluster, node, &call) == Reply::Int(7)).then_some(())
    });
}

fn write_5_mb(cluster: &Cluster) -> Reply {
    let keys: Vec<String> = (0..100).map(|number| format!("{{large}}{number}")).collect();
    let value = "v".repeat(50_000);
    let pairs = keys.iter().flat_map(|key| [key.as_str(), value.as_str()]);
    ask_with(cluster, 1, &["MSET"].into_iter().chain(pairs).collect::<Vec<_>>())
}
