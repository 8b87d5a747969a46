//! The polling client retries every write that a node refuses, and keeps the order.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use quorate::client::polling::Client;
use quorate::client::{ClientOptions, Outcome};
use quorate_engine::machine::command::{Command, Op};

use crate::daemons::{Cluster, DEADLINE, Shape, address};

const WINDOW: usize = 512;

/// Pipelines at least two windows of writes to one key, until some have been refused. Every eighth has a value of `len` bytes, and
/// the others have none. All must succeed, and have their entries in the order of submission.
fn load(cluster: &Cluster, address: String, len: usize) {
    let options = ClientOptions { addresses: vec![address], window: WINDOW, ..cluster.client(1) };
    let mut client = Client::connect(options).unwrap();
    client.set_direct_routing(false);
    let (value, deadline) = (vec![b'x'; len], Instant::now() + DEADLINE);
    let (mut count, mut entries) = (0, Vec::new());
    loop {
        while client.outstanding() < WINDOW && (count < 2 * WINDOW || client.overload_count() == 0) {
            let value = if count % 8 == 0 { &value[..] } else { &[] };
            client.submit(&Command { value, ..Command::new(Op::Set, b"price") }).unwrap();
            count += 1;
        }
        if client.outstanding() == 0 {
            break;
        }
        assert!(Instant::now() < deadline, "{} of {count} done, {} refusals", entries.len(), client.overload_count());
        client.wait(Duration::from_millis(10));
        client.poll(|completion| match completion.outcome {
            Outcome::Done { token, .. } => entries.push((completion.ticket.0, token.index)),
            other => panic!("{other:?}"),
        });
    }
    entries.sort_unstable();
    assert_eq!(entries.len(), count);
    assert!(entries.is_sorted_by_key(|(_, index)| *index), "{entries:?}");
}

/// A log that is too full for a large write still has room for the small ones behind it.
fn load_a_full_log_through(node: u16) {
    let cluster = Cluster::start(&Shape::leader_and_followers().cpus(&[2; 3]).small_log().patient());
    let port = cluster.native(node).parse::<SocketAddr>().unwrap().port();
    // One of the two CPUs has to pass the writes to the other.
    for cpu in 0..2 {
        load(&cluster, address(port + 1 + cpu), 40 << 10);
    }
}

#[test]
fn a_full_log_fails_no_write_that_enters_at_the_leader() {
    load_a_full_log_through(1);
}

#[test]
fn a_full_log_fails_no_write_that_a_follower_forwards() {
    load_a_full_log_through(2);
}

#[test]
fn a_full_table_of_requests_fails_no_write() {
    let cluster = Cluster::start(&Shape::leader_and_followers().set("limits", "waiters_max", 64).patient());
    for node in [1, 2] {
        load(&cluster, cluster.native(node), 16 << 10);
    }
}
