//! The native client sends each command to its leader's CPU.

mod failover;

use std::collections::HashMap;

use quorate::client::blocking::{self, RequestError};
use quorate::client::{ClientOptions, Outcome, Submission, polling};
use quorate::wire::Level;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Op};

use super::daemons::{Cluster, DEADLINE, Shape, until};
use super::membership::verb;

fn through(cluster: &Cluster, address: String) -> ClientOptions {
    ClientOptions { addresses: vec![address], password: "secret".into(), ..cluster.client(1) }
}

fn write_all(client: &mut blocking::Client) -> Result<(), RequestError> {
    (0..100).try_for_each(|number| client.set(format!("key:{number}").as_bytes(), b"x").map(drop))
}

fn write_until_direct(client: &mut blocking::Client, count: usize) {
    until("the client is connected to every other leader", || {
        write_all(client).expect("the cluster is healthy");
        (client.polling().direct_connection_count() == count).then_some(())
    });
}

#[test]
fn a_busy_client_connects_to_the_cpu_of_every_leader() {
    let cluster = Cluster::start(&Shape::three().cpus(&[1, 2, 1]).partitions(6).password("secret").unix_sockets());
    let mut client = blocking::Client::connect(through(&cluster, cluster.native(1))).unwrap();
    write_until_direct(&mut client, 3);
    client.set_direct_routing(false);
    write_until_direct(&mut client, 0);

    // Its address is not an advertised one, so the others may be unreachable or belong to another cluster.
    let socket = format!("unix:{}", cluster.native_socket(1).display());
    let mut client = blocking::Client::connect(through(&cluster, socket)).unwrap();
    (0..5).for_each(|_| write_all(&mut client).unwrap());
    assert_eq!(client.polling().direct_connection_count(), 0);
}

/// Group 0 begins with every key, and only the test moves it. A handover waits one lease for the commands in flight, and none may fail.
fn moved_on_request() -> Shape {
    Shape::leader_and_followers().fixed_lease("500 ms").set("balance", "auto", false)
}

#[test]
fn a_client_follows_the_parts_of_a_split_partition() {
    let cluster = Cluster::start(&moved_on_request());
    let (mut client, mut counts) = (polling::Client::connect(cluster.client(1)).unwrap(), [0; 12]);
    let orders = [
        ("split 0 --into 3", 0),
        ("move 2 --leader 2", 1),
        ("move 3 --leader 3", 2),
        ("merge 1 2", 1),
        ("merge 4 3", 0),
    ];
    for (order, direct_count) in orders {
        during(&cluster, order, || count(&mut client, &mut counts));
        count_until_direct(&mut client, &mut counts, direct_count);
    }
}

#[test]
fn forwarded_commands_stay_in_order_through_moves_splits_and_merges() {
    let cluster = Cluster::start(&moved_on_request());
    let (mut client, mut counts) = (polling::Client::connect(cluster.client(3)).unwrap(), [0; 12]);
    client.set_direct_routing(false);
    for first in [0, 3] {
        let orders = [
            format!("move {first} --leader {}", 2 - first % 2),
            format!("split {first}"),
            format!("merge {} {}", first + 1, first + 2),
        ];
        orders.iter().for_each(|order| during(&cluster, order, || count(&mut client, &mut counts)));
    }
}

/// A node holds fewer bytes during a move than the window of commands may have.
#[test]
fn large_writes_stay_in_order_through_a_move() {
    let shape = moved_on_request().patient();
    let cluster = Cluster::start(&shape);
    let options = ClientOptions { request_timeout: DEADLINE, ..cluster.client(3) };
    let (mut client, value) = (polling::Client::connect(options).unwrap(), vec![b'v'; 256 << 10]);
    client.set_direct_routing(false);
    let mut last = (0, 0);
    for leader in [2, 1] {
        during(&cluster, &format!("move 0 --leader {leader}"), || {
            let mut submit = |_| client.submit(&Command { value: &value, ..Command::new(Op::Set, b"k") }).unwrap();
            let (tickets, mut entries): (Vec<_>, _) = ((0..100).map(&mut submit).collect(), HashMap::new());
            while entries.len() < tickets.len() {
                client.wait(DEADLINE);
                client.poll(|completion| {
                    let Outcome::Done { token, .. } = completion.outcome else { panic!("{completion:?}") };
                    entries.insert(completion.ticket, (token.epoch.0, token.index.0));
                });
            }
            tickets.iter().for_each(|ticket| assert!(std::mem::replace(&mut last, entries[ticket]) < last));
        });
    }
}

/// Repeats `work` until `quorate partition ORDER` has taken effect.
fn during(cluster: &Cluster, order: &str, mut work: impl FnMut()) {
    std::thread::scope(|scope| {
        let ordered = scope.spawn(|| {
            let order: Vec<&str> = ["partition"].into_iter().chain(order.split(' ')).collect();
            [verb(cluster, &order, 1), verb(cluster, &["partition", "plan", "--wait"], 1)]
        });
        while !ordered.is_finished() {
            work();
        }
        ordered.join().expect("no panic").into_iter().for_each(|(code, text)| assert_eq!(code, 0, "{text}"));
    });
}

fn count_until_direct(client: &mut polling::Client, counts: &mut [i64; 12], direct_count: usize) {
    let mut direct_rounds = 0;
    until("writes go to each leader", || {
        count(client, counts);
        direct_rounds += usize::from(client.direct_connection_count() == direct_count);
        (direct_rounds > 5).then_some(())
    });
}

/// Pipelines increments; each must return the next number of its key.
fn count(client: &mut polling::Client, counts: &mut [i64; 12]) {
    let mut expected = HashMap::new();
    for step in 0..240 {
        let key = format!("count:{}", step % counts.len());
        let command = Command { number: 1, ..Command::new(Op::Increment, key.as_bytes()) };
        // These cannot be routed, and must wait for the direct ones before them.
        let level = if step % 50 == 49 { Level::Coherent } else { Level::Commit };
        counts[step % 12] += 1;
        let ticket =
            client.submit_with(&Submission { level, ..Submission::new(command) }).expect("the window has room");
        expected.insert(ticket, counts[step % 12]);
    }
    while !expected.is_empty() {
        client.wait(DEADLINE);
        client.poll(|completion| {
            let Outcome::Done { answer, .. } = completion.outcome else { panic!("{completion:?}") };
            assert_eq!(Some(answer), expected.remove(&completion.ticket).map(Answer::Int));
        });
    }
}

#[test]
fn a_client_leaves_a_leader_that_hangs_or_dies() {
    for is_killed in [false, true] {
        // An exit is noticed at once. With the short suspicion time, only a long lease keeps a leader on a busy machine from
        // refusing requests.
        let suspicion = if is_killed { "10 s" } else { "1 s" };
        let mut cluster =
            Cluster::start(&Shape::three().fixed_lease("500 ms").partitions(3).suspicion(suspicion).password("secret"));
        let mut client = blocking::Client::connect(through(&cluster, cluster.native(1))).unwrap();
        write_until_direct(&mut client, 2);
        if is_killed {
            cluster.node_mut(3).kill();
        } else {
            cluster.node(3).pause();
        }
        // Reads are sent again, so none of them fails.
        for number in 0..100 {
            assert_eq!(client.get(format!("key:{number}").as_bytes()), Ok(Some(b"x".to_vec())));
        }
        write_until_direct(&mut client, 1);
    }
}

/// The leader is not replaced here, as when only the client's path to it is broken.
#[test]
fn a_connection_on_which_a_command_times_out_is_given_up() {
    let cluster = Cluster::start(&Shape::leader_and_followers().password("secret"));
    let mut client = polling::Client::connect(through(&cluster, cluster.native(2))).unwrap();
    let mut read = |timeout| {
        client.submit_with(&Submission { timeout, ..Submission::new(Command::new(Op::Get, b"k")) }).unwrap();
        while client.poll(|_| ()) == 0 {
            client.wait(DEADLINE);
        }
        client.poll(|_| ());
        client.direct_connection_count()
    };
    until("it is connected to the leader", || (read(None) == 1).then_some(()));
    cluster.node(1).pause();
    until("it has given up", || (read(Some(std::time::Duration::from_millis(20))) == 0).then_some(()));
}
