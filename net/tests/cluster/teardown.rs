//! A second process outlives a node, tells the others of its exit, and frees its memory.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use crate::daemons::{Cluster, Shape, until};
use crate::resp::Reply;

/// Returns the fields of a process's `stat` from its name on, unless it has ended.
fn stat_of(pid: &str) -> Option<Vec<String>> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(stat.split(' ').skip(1).map(str::to_owned).collect::<Vec<_>>()).filter(|fields| fields[1] != "Z")
}

#[test]
fn a_node_has_a_teardown_process_that_holds_none_of_its_files_and_ends_with_it() {
    let mut cluster = Cluster::start(&Shape::one());
    let (mut client, node) = (cluster.connect(1), cluster.node(1).pid().to_string());
    let files_of = |pid: &str| fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count);
    let teardown = until("a process waits for the node's end, and has no other file", || {
        let mut pids = fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        pids.find(|pid| stat_of(pid).is_some_and(|it| it[0] == "(teardown)" && it[2] == node) && files_of(pid) == 1)
    });
    until("it serves", || (client.ask(&["SET", "k", "v"]) == Reply::ok()).then_some(()));
    cluster.node_mut(1).kill();
    until("it has ended", || stat_of(&teardown).is_none().then_some(()));
}

#[test]
fn the_others_get_the_exit_notice_of_a_killed_leader_and_ignore_a_wrong_one() {
    const NOTICE: &str = "received the exit notice of a process";
    let plain = || Shape::leader_and_followers().suspicion("2 s");
    for shape in [plain(), plain().unix_sockets(), plain().password("a password of the cluster")] {
        let mut cluster = Cluster::launch(&shape, &[false; 3]);
        for id in 1..=3 {
            cluster.node_mut(id).environment =
                vec![("QUORATE_LOG", "info,quorate_server::control::wills=debug".into())];
            cluster.node_mut(id).start();
        }
        let wait_for = |cluster: &Cluster, what: &str| {
            let line = format!("{what} node=1 led=1");
            until(&line, || [2, 3].iter().all(|id| cluster.node(*id).log().contains(&line)).then_some(()));
        };
        wait_for(&cluster, "received a will");
        let mut wrong = TcpStream::connect(cluster.control(2)).unwrap();
        wrong.write_all(&[b"\xACQRX".as_slice(), &[0; 32]].concat()).unwrap();
        assert_eq!(wrong.read(&mut [0]).unwrap_or(0), 0, "it is closed without an answer");
        assert!(!cluster.node(2).log().contains(NOTICE));
        cluster.node_mut(1).kill();
        wait_for(&cluster, NOTICE);
    }
}
