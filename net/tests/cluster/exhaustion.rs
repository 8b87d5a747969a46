//! A node that runs out of disk space or file descriptors keeps its data and its health check.

use std::net::TcpStream;

use quorate::client::ConnectError;
use quorate::client::blocking::Client;
use quorate::wire::RejectCode;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use super::admin::{get, wait_until_ready};
use super::daemons::{Cluster, Shape, until};
use super::operator::wait_for_reply;
use super::resp::Reply;

/// A file size limit fails writes as a full disk does, those to the log included, and needs no privileges. Unlike a full disk it also
/// fails overwrites, so a tiny one ends a node that has a write-ahead log.
pub(crate) fn limit_file_size(cluster: &Cluster, id: u16, bytes: Option<u64>) {
    let maximum = getrlimit(Resource::Fsize).maximum;
    let limit = Rlimit { current: bytes.or(maximum), maximum };
    prlimit(Pid::from_raw(cluster.node(id).pid()), Resource::Fsize, limit).expect("it is our child");
}

fn wait_for_role(cluster: &Cluster, id: u16, role: &str) {
    let metric = format!("quorate_core_part{{part=\"{role}\"}}");
    until(&metric, || get(&cluster.admin(id), "/metrics").body.contains(&metric).then_some(()));
}

fn set_in_core(cluster: &Cluster, id: u16, key: &str) {
    until("a core write", || matches!(cluster.connect(id).ask(&["CORE.SET", key, "v"]), Reply::Int(_)).then_some(()));
}

#[test]
fn a_single_node_with_a_full_disk_refuses_core_writes_and_serves_data() {
    let cluster = Cluster::start(&Shape::one().in_memory().set_text("limits", "request_timeout", "500 ms"));
    let mut client = cluster.connect(1);
    assert_eq!(client.ask(&["INCR", "n"]), Reply::Int(1));
    set_in_core(&cluster, 1, "before");
    wait_until_ready(&cluster, 1);
    limit_file_size(&cluster, 1, Some(512));
    assert!(matches!(client.ask(&["CORE.SET", "interrupted", "v"]), Reply::Error(_)));
    // The request can time out before its write has failed.
    wait_for_role(&cluster, 1, "suspended");
    let refused = client.ask(&["CORE.SET", "refused", "v"]);
    assert!(refused.is_error("UNAVAILABLE") && refused.error().contains("free space"), "{refused:?}");
    assert_eq!(client.ask(&["INCR", "n"]), Reply::Int(2));
    assert_eq!(["/healthz", "/readyz"].map(|path| get(&cluster.admin(1), path).status), [200, 200]);

    limit_file_size(&cluster, 1, None);
    set_in_core(&cluster, 1, "after");
    // A slow disk can exceed the short timeout.
    let before =
        until("a core read", || Some(client.ask(&["CORE.GET", "before"])).filter(|it| !matches!(it, Reply::Error(_))));
    assert!(matches!(before, Reply::Array(_)), "{before:?}");
    wait_for_reply(&mut client, "CORE.GET refused", &Reply::Nil);
    assert_eq!(client.ask(&["INCR", "n"]), Reply::Int(3));
}

/// Each write needs the vote of the node that was suspended before.
#[test]
fn each_core_node_votes_again_after_its_disk_was_full() {
    let cluster = Cluster::start(&Shape::three().in_memory().partitions(3));
    for id in 1..=3 {
        limit_file_size(&cluster, id, Some(512));
        set_in_core(&cluster, id, "key");
        wait_for_role(&cluster, id, "suspended");
        assert_eq!(get(&cluster.admin(id), "/readyz").status, 503, "it has not reported ready before");
        assert_eq!(cluster.connect(id).ask(&["INCR", "n"]), Reply::Int(id.into()));
        limit_file_size(&cluster, id, None);
        wait_for_role(&cluster, id, "voting");
    }
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn clients_beyond_the_limit_on_open_files_are_refused_and_health_checks_pass() {
    for io in ["auto", "mio"] {
        let mut cluster = Cluster::launch(&Shape::one().io(&[io]), &[false]);
        cluster.node_mut(1).open_files_max = Some(256);
        cluster.node_mut(1).start();
        wait_until_ready(&cluster, 1);
        let mut early = cluster.connect(1);
        let idle: Vec<TcpStream> = (0..400).map(|_| TcpStream::connect(cluster.resp(1)).expect("it listens")).collect();
        assert_eq!(cluster.connect(1).receive().error(), "ERR max number of clients reached");
        let options = quorate::client::ClientOptions {
            connect_timeout: std::time::Duration::from_millis(300),
            ..cluster.client(1)
        };
        until("a native client is refused", || {
            let refused = Client::connect(options.clone());
            matches!(refused, Err(ConnectError::Rejected { code: RejectCode::TooManyConnections, .. })).then_some(())
        });
        assert_eq!(get(&cluster.admin(1), "/healthz").status, 200);
        assert_eq!(early.ask(&["SET", "k", "v"]), Reply::ok());
        drop(idle);
        until("clients are admitted again", || Client::connect(options.clone()).ok());
    }
}
