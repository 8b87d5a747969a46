//! A caching client reads its own writes, because their invalidations precede their replies.

use crate::daemons::{Cluster, Shape};
use crate::resp::{Reply, Resp};

const INCREMENT: &str = "return redis.call('INCR', ARGV[1])";

/// The requests of each write of `{t}k`, separated by `; `.
const WRITES: [&str; 14] = [
    "SET {t}k 1",
    "INCR {t}k",
    "SET {t}k 1 ACK ACCEPTED",
    "MSET {t}a 1 {t}k 1 {t}b 1",
    "RENAME {t}k {t}renamed",
    "DEL a {t}k",
    "MULTI; INCR {t}other; INCR {t}k; EXEC",
    "EVAL SCRIPT 1 {t}other {t}k",
    "MULTI; EVAL SCRIPT 1 {t}other {t}k; EXEC",
    "REQUEST.RUN {t}k ID UNIQUE DO INCR {t}k",
    "GET {t}k; SET a 1; SET {t}k 1",
    "CLIENT REPLY SKIP; SET {t}k 1; PING",
    "FLUSHDB",
    "FLUSHALL",
];

fn connect(address: &str, options: &str) -> Resp {
    let mut client = Resp::connect(address);
    client.ask(&["HELLO", "3"]);
    assert_eq!(client.ask_line(format!("CLIENT TRACKING ON {options}").trim_end()), Reply::ok());
    client
}

/// Sends requests. Returns the keys that are invalidated before the last reply, with `Nil` for all.
fn invalidated_by(client: &mut Resp, requests: &str) -> Vec<Reply> {
    for request in requests.split("; ") {
        client
            .send(&request.split(' ').map(|word| if word == "SCRIPT" { INCREMENT } else { word }).collect::<Vec<_>>());
    }
    let mut owed = requests.split("; ").count() - 2 * requests.matches("SKIP").count();
    let mut keys = Vec::new();
    while owed > 0 {
        match client.receive() {
            Reply::Push(ref push) if let Reply::Array(named) = &push[1] => keys.extend_from_slice(named),
            Reply::Push(_) => keys.push(Reply::Nil),
            Reply::Error(text) => panic!("{requests}: {text}"),
            _ => owed -= 1,
        }
    }
    keys
}

#[test]
fn the_invalidation_of_an_own_write_precedes_its_reply() {
    let cluster = Cluster::start(&Shape::three().small_log().cpus(&[2, 1, 2]).standalone().patient());
    let of_cpus = [(1, 0), (1, 1), (2, 0), (3, 1)].map(|(node, cpu)| cluster.resp_of_cpu(node, cpu));
    for address in of_cpus.into_iter().chain([1, 2].map(|node| cluster.standalone(node))) {
        for options in ["", "BCAST"] {
            for write in WRITES {
                assert_eq!(Resp::connect(&address).ask_line("SET {t}k 0"), Reply::ok());
                let client = &mut connect(&address, options);
                let early = invalidated_by(client, "GET {t}k");
                let keys =
                    invalidated_by(client, &write.replace("UNIQUE", &format!("{}{options}", address.replace(':', ""))));
                let is_dropped = keys.contains(&Reply::bulk("{t}k")) || keys.contains(&Reply::Nil);
                assert!(is_dropped, "{address} {options} {write}: {early:?}, then {keys:?}");
            }
        }
    }
}

#[test]
fn an_own_write_invalidates_no_other_key_and_none_with_noloop() {
    let cluster = Cluster::start(&Shape::one().small_log().patient());
    let client = &mut connect(&cluster.resp(1), "");
    let keys = invalidated_by(client, "GET {t}kept; EVAL SCRIPT 1 {t}kept {t}k; SET {t}unread 1");
    assert_eq!(keys, []);
    for options in ["NOLOOP", "BCAST NOLOOP"] {
        let client = &mut connect(&cluster.resp(1), options);
        for requests in ["GET {t}k", "SET {t}k 1", "EVAL SCRIPT 1 {t}k {t}k", "MULTI; INCR {t}k; EXEC"] {
            assert_eq!(invalidated_by(client, requests), [], "{options}: {requests}");
        }
    }
}

#[test]
fn a_blocking_pop_invalidates_its_list_before_its_reply() {
    let cluster = Cluster::start(&Shape::leader_and_followers().small_log().patient());
    for node in [1, 2] {
        assert_eq!(cluster.connect(node).ask_line("RPUSH jobs job"), Reply::Int(1));
        let client = &mut connect(&cluster.resp(node), "");
        invalidated_by(client, "LLEN jobs");
        assert!(invalidated_by(client, "BLPOP none jobs 0").contains(&Reply::bulk("jobs")));
    }
}
