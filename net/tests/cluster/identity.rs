//! Nodes, clients and commands tell two clusters of one name apart, and a common list founds only one.

use std::time::Duration;

use quorate::client::blocking::Client;
use quorate::client::{ClientOptions, ConnectError, polling};
use quorate_engine::machine::command::{Command, Op};

use super::daemons::{Cluster, DEADLINE, Shape, until};
use super::joining::{cli, grown};
use super::resp::{Reply, Resp};
use super::stopping::terminate;

const KEYS: usize = 100;
const REFUSAL: &str = "a node of another cluster of this name answers at the address of this core node";

fn shape() -> Shape {
    Shape::three().partitions(6).suspicion("2 s").set_text("cluster", "id", "namesake")
}

/// Repeats a command until the cluster carries it out.
fn served(cluster: &Cluster, node: u16, command: &[&str]) -> Reply {
    until("it is served", || {
        Some(Resp::try_connect(&cluster.resp(node))?.ask(command)).filter(|it| !matches!(it, Reply::Error(_)))
    })
}

fn fill(cluster: &Cluster, node: u16, value: &str) {
    (0..KEYS).for_each(|key| assert_eq!(served(cluster, node, &["SET", &key.to_string(), value]), Reply::ok()));
}

fn assert_filled(cluster: &Cluster, node: u16, value: &str) {
    (0..KEYS).for_each(|key| assert_eq!(served(cluster, node, &["GET", &key.to_string()]), Reply::bulk(value)));
}

pub(crate) fn identity(cluster: &Cluster, node: u16) -> String {
    until("it knows the identity", || {
        let info = served(cluster, node, &["INFO", "server"]).text();
        info.lines().find_map(|line| line.strip_prefix("quorate_cluster_identity:")).map(str::to_owned)
    })
}

/// Starts a node of `mover` at the addresses of node 2 of `owner`. Both are stopped.
fn start_in_place_of(mover: &mut Cluster, node: u16, owner: &Cluster) {
    let [resp, native, peer] = [owner.resp(2), owner.native(2), owner.control(2)];
    mover.node_mut(node).start_with(&["--resp", &resp, "--native", &native, "--peer-listen", &peer]);
    until("it listens", || Resp::try_connect(&resp));
}

#[test]
fn a_node_at_the_address_of_another_clusters_node_is_refused_and_both_keep_their_data() {
    let (mut a, mut b) = (Cluster::start(&shape()), Cluster::start(&shape()));
    fill(&a, 1, "a");
    fill(&b, 1, "b");
    terminate(&mut a, &[2]);
    terminate(&mut b, &[2]);
    start_in_place_of(&mut b, 2, &a);
    until("it is refused", || [1, 3].iter().all(|node| a.node(*node).log().contains(REFUSAL)).then_some(()));
    assert_filled(&a, 1, "a");
    fill(&a, 3, "again");
    assert!(!a.node(1).log().contains("lost its disk") && !a.node(1).log().contains("conflict"));

    let status = String::from_utf8(cli(&a, 1, &["status"]).stdout).unwrap();
    assert!(status.contains("this address belongs to another cluster"), "{status}");
    let stop = cli(&a, 1, &["stop", "--cluster"]);
    assert!(!stop.status.success() && String::from_utf8_lossy(&stop.stderr).contains("another cluster"), "{stop:?}");

    terminate(&mut b, &[2]);
    for (cluster, value) in [(&mut a, "again"), (&mut b, "b")] {
        cluster.node_mut(2).start();
        assert_filled(cluster, 2, value);
        assert_filled(cluster, 1, value);
    }
}

#[test]
fn a_lone_node_goes_on_at_the_address_of_a_node_with_another_id() {
    let shape = Shape::joining(3).partitions(4).suspicion("2 s").set_text("cluster", "id", "namesake");
    let (mut owner, mut lone) = (grown(&shape), Cluster::start(&shape));
    fill(&lone, 1, "lone");
    terminate(&mut owner, &[2]);
    terminate(&mut lone, &[1]);
    start_in_place_of(&mut lone, 1, &owner);
    until("it has refused node 3", || owner.node(3).log().contains(REFUSAL).then_some(()));
    assert_filled(&owner, 2, "lone");
    terminate(&mut lone, &[1]);
}

#[test]
fn a_native_client_stays_with_the_cluster_that_it_has_reached() {
    let lone = Shape::one().set_text("cluster", "id", "namesake");
    let (mut a, b) = (Cluster::start(&lone), Cluster::start(&lone));
    let options = ClientOptions { addresses: vec![a.native(1), b.native(1)], ..a.client(1) };
    let mut client = polling::Client::connect(options).unwrap();
    a.node_mut(1).kill();
    client.submit(&Command { value: b"a", ..Command::new(Op::Set, b"key") }).unwrap();
    until("it refuses the other cluster", || {
        client.poll(|_| ());
        let is_refused = matches!(client.last_error(), Some(ConnectError::WrongCluster { .. }));
        is_refused.then_some(())
    });
    assert_eq!(served(&b, 1, &["EXISTS", "key"]), Reply::Int(0));
    Client::connect(b.client(1)).expect("a new client may use it");
}

#[tokio::test]
async fn a_tokio_client_neither_reads_nor_writes_in_another_cluster() {
    let lone = Shape::one().set_text("cluster", "id", "namesake");
    let (mut a, b) = (Cluster::start(&lone), Cluster::start(&lone));
    assert_eq!(served(&b, 1, &["SET", "key", "b"]), Reply::ok());
    let addresses = vec![a.native(1), b.native(1)];
    let options = ClientOptions { addresses, request_timeout: Duration::from_secs(1), ..a.client(1) };
    let client = quorate::client::tokio::Client::connect(options.clone()).await.unwrap();
    a.node_mut(1).kill();
    assert!(client.get(b"key").await.is_err());
    assert!(client.set(b"key", b"a").await.is_err());

    let options = ClientOptions { request_timeout: DEADLINE, ..options };
    let new = quorate::client::tokio::Client::connect(options).await.unwrap();
    assert_eq!(new.get(b"key").await, Ok(Some(b"b".to_vec())));
}

#[test]
fn commands_that_visit_each_node_check_the_identity_for_a_user_who_may_not_run_info() {
    let (mut a, mut b) = (Cluster::start(&shape()), Cluster::start(&shape()));
    for cluster in [&mut a, &mut b] {
        assert_eq!(
            served(cluster, 1, &["ACL", "SETUSER", "ops", "on", ">secret", "~*", "+@all", "-info"]),
            Reply::ok()
        );
        terminate(cluster, &[2]);
    }
    start_in_place_of(&mut b, 2, &a);
    let run = |command: &[&str]| cli(&a, 1, &[command, &["--user", "ops", "--password", "secret"][..]].concat());
    let is_refused = |text: &[u8]| String::from_utf8_lossy(text).contains("this address belongs to another cluster");
    until("the other node knows the user", || is_refused(&run(&["status"]).stdout).then_some(()));
    let stop = run(&["stop", "--cluster"]);
    assert!(!stop.status.success() && is_refused(&stop.stderr), "{stop:?}");
    assert_eq!(identity(&a, 2), identity(&b, 1));
}

#[test]
fn a_common_list_founds_one_cluster_and_its_first_node_never_founds_another() {
    let mut cluster = Cluster::launch(&Shape::joining(3).partitions(4).suspicion("2 s"), &[false; 3]);
    let list = [1, 2, 3].map(|node| cluster.control(node)).join(",");
    let start = |cluster: &mut Cluster, node, more: &[&str]| {
        cluster.node_mut(node).start_with(&[&["--join", list.as_str()][..], more].concat());
    };
    let retries = |cluster: &Cluster| cluster.node(1).log().matches("; retrying").count();
    start(&mut cluster, 2, &[]);
    start(&mut cluster, 1, &[]);
    until("it waits for the third node", || (retries(&cluster) >= 2).then_some(()));
    assert!(Resp::try_connect(&cluster.resp(1)).is_none());
    start(&mut cluster, 3, &[]);
    let is_grown = |cluster: &Cluster, node| {
        String::from_utf8_lossy(&cli(cluster, node, &["status"]).stdout).contains("(core 1, groups 1)").then_some(())
    };
    (1..=3).for_each(|node| until("it has grown", || is_grown(&cluster, node)));
    fill(&cluster, 1, "kept");
    let own = identity(&cluster, 1);

    // The identity outlasts the change of voters and a restart, with the same command.
    terminate(&mut cluster, &[1]);
    start(&mut cluster, 1, &[]);
    (1..=3).for_each(|node| until("it is back", || is_grown(&cluster, node)));
    assert_eq!([1, 2, 3].map(|node| identity(&cluster, node)), [own.as_str(); 3]);

    terminate(&mut cluster, &[1, 2, 3]);
    cluster.node(1).lose_disk();
    let before = retries(&cluster);
    start(&mut cluster, 1, &[]);
    until("it waits for the cluster", || (retries(&cluster) >= before + 2).then_some(()));
    assert!(Resp::try_connect(&cluster.resp(1)).is_none());
    [2, 3].into_iter().for_each(|node| start(&mut cluster, node, &[]));
    // Its address is no host name, so it must be told which node it replaces.
    assert!(!cluster.node_mut(1).end().success());
    start(&mut cluster, 1, &["--node-id", "1"]);
    assert_eq!(identity(&cluster, 1), own);
    assert_filled(&cluster, 1, "kept");
    assert_eq!(cluster.node(1).log().matches("founding one").count(), 1);
}
