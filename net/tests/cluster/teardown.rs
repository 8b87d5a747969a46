//! The memory of a large node is freed by a second process, after its sockets have closed.

use std::fs;

use crate::daemons::{Cluster, Shape, until};
use crate::resp::Reply;

/// Returns the fields of a process's `stat` from its name on, unless it has ended.
fn stat_of(pid: &str) -> Option<Vec<String>> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(stat.split(' ').skip(1).map(str::to_owned).collect::<Vec<_>>()).filter(|fields| fields[1] != "Z")
}

#[test]
fn a_large_node_has_a_teardown_process_that_holds_none_of_its_files_and_ends_with_it() {
    let mut cluster = Cluster::start(&Shape::one());
    let (mut client, node) = (cluster.connect(1), cluster.node(1).pid().to_string());
    for number in 0..300 {
        let request = ["SETRANGE", &number.to_string(), "499999", "x"];
        until("the write is taken", || (client.ask(&request) == Reply::Int(500_000)).then_some(()));
    }
    let files_of = |pid: &str| fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count);
    let teardown = until("a process waits for the node's end, and has no other file", || {
        let mut pids = fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        pids.find(|pid| stat_of(pid).is_some_and(|it| it[0] == "(teardown)" && it[2] == node) && files_of(pid) == 1)
    });
    assert_eq!(client.ask(&["STRLEN", "0"]), Reply::Int(500_000));
    cluster.node_mut(1).kill();
    until("it has ended", || stat_of(&teardown).is_none().then_some(()));
}
