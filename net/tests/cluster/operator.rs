//! What an operator does to a cluster, and waits for.

use super::daemons::{Cluster, until};
use super::membership::verb;
use super::resp::{Reply, Resp};

/// Runs a command line against a node; returns its exit code and all output.
pub(crate) fn cli(cluster: &Cluster, node: u16, line: &str) -> (i32, String) {
    verb(cluster, &line.split(' ').collect::<Vec<_>>(), node)
}

/// Repeats a command line until it succeeds, and returns its output.
pub(crate) fn retry_cli(cluster: &Cluster, node: u16, line: &str) -> String {
    until(line, || Some(cli(cluster, node, line)).filter(|(code, _)| *code == 0)).1
}

/// Repeats a request while it gets an error, and checks the first other reply. A wrong value is not retried.
#[track_caller]
pub(crate) fn wait_for_reply(client: &mut Resp, line: &str, expected: &Reply) {
    let answer = || Some(client.ask_line(line)).filter(|reply| !matches!(reply, Reply::Error(_)));
    assert_eq!(until(&format!("{line} is answered"), answer), *expected, "{line}");
}

/// Repeats a request until it gets this reply, for a change that no reply has acknowledged, such as an expiry.
pub(crate) fn wait_for_change(client: &mut Resp, line: &str, expected: &Reply) {
    let request: Vec<&str> = line.split(' ').collect();
    until(&format!("{line} gives {expected:?}"), || (client.ask(&request) == *expected).then_some(()));
}

pub(crate) fn wait_for_log(cluster: &Cluster, node: u16, text: &str) {
    until(&format!("node {node} logs {text:?}"), || cluster.node(node).log().contains(text).then_some(()));
}

/// Waits until the core has accepted the loss of some groups.
pub(crate) fn accept_loss(cluster: &Cluster) {
    until("the loss is accepted", || {
        let reply = Resp::try_connect(&cluster.resp(1))?.ask(&["CORE", "ACCEPTLOSS", "ALL"]);
        matches!(reply, Reply::Array(losses) if !losses.is_empty()).then_some(())
    });
}

/// Waits for a node to exit with code 1 and `cause` in its log.
#[track_caller]
pub(crate) fn assert_exits(cluster: &mut Cluster, node: u16, cause: &str) {
    let (code, log) = (cluster.node_mut(node).end().code(), cluster.node(node).log());
    assert!(code == Some(1) && log.contains(cause), "node {node} exited with {code:?}: {log}");
}
