//! The errors that clients get when the router ends a request.

use super::router::{Effect, Executor, Failure, Route, RoutingTable};
use super::{Code, Failed};
use crate::base::ids::{GroupId, Incarnation, NodeId, ReplicaId};
use crate::control::state::JUMP;
use crate::control::update::GroupUpdate;

const PANICKED: &str = "has panicked on node";

#[cold]
pub(super) fn explain(
    table: &RoutingTable,
    own: ReplicaId,
    (group, effect): (GroupId, Effect),
    failure: Failure,
) -> Failed {
    match failure {
        Failure::Unreachable => unreachable(table, own, group),
        Failure::NotLeader(leader) => {
            let text = format!("NOTLEADER node {leader} leads group {group}");
            Failed::refused(Code::NotLeader, text).with([u64::from(leader.0), 0])
        }
        Failure::Full => Failed::overload("the table of in-flight requests"),
        Failure::Overtaken | Failure::Refused => {
            let text =
                format!("NOTLEADER the leader of group {group} changed; the write was not executed, send it again");
            Failed::refused(Code::NotLeader, text)
        }
        Failure::NoSuccessor(leader) => {
            let text = format!(
                "UNAVAILABLE missing {leader}: node {leader} no longer leads group {group} and too few replicas are \
                 up for a failover; start the nodes that `quorate status` lists as lost or, after a core restore, \
                 run `quorate core accept-loss {group}`"
            );
            Failed::refused(Code::Unavailable, text).with([1, 0])
        }
        Failure::Stopping => stopping(),
        Failure::Unfinished => Failed::unknown(
            Code::LeaderLost,
            format!("UNKNOWN group {group} lost its leader, and no successor took the write; it may have taken effect"),
        ),
        Failure::Unanswered(executor) => unanswered(own.node, executor, effect, group),
    }
}

/// Returns the error for a blocked request at a node that stops.
pub(super) fn stopping() -> Failed {
    Failed::refused(Code::Stopping, "UNAVAILABLE this node is shutting down; connect to another node")
}

/// Returns the error for a request for a group whose leader cannot be reached, or that has none.
fn unreachable(table: &RoutingTable, ReplicaId { node: own, incarnation }: ReplicaId, group: GroupId) -> Failed {
    let mut missing_count = 1;
    let text = match table.route(group) {
        Route::Lost(missing) => {
            missing_count = missing.len() as u64;
            format!(
                "UNAVAILABLE missing {}: group {group} lost these replicas (node.incarnation) and may have lost \
                 acknowledged writes; run `quorate core accept-loss {group}`, or `--all` for every group, to \
                 resume with the surviving data",
                incarnation_names(missing)
            )
        }
        Route::Unformed if incarnation == Incarnation(0) => format!(
            "UNAVAILABLE node {own} has not joined the cluster yet: it is starting, or waiting for a majority of the \
             consistent core or for the initial nodes of a new cluster; retry, or see `quorate status`"
        ),
        Route::Unformed if table.is_split(group) => format!(
            "UNAVAILABLE the partition of group {group} is being split or merged, and node {own} has not heard the outcome; \
             retry, or after a core restore run `quorate core accept-loss --all`; see `quorate status`"
        ),
        Route::Led(_) if table.get(group).is_some_and(GroupUpdate::is_cutover) => format!(
            "UNAVAILABLE group {group} is being split or merged, and the consistent core has not finished that; retry, or \
             see `quorate status`"
        ),
        // A restored core announces no group until a loss is accepted, and its incarnations start above `JUMP`.
        Route::Unformed if incarnation.0 < JUMP => format!(
            "UNAVAILABLE group {group} has not been formed yet: the cluster is starting, or waiting for its initial nodes; \
             retry, or see `quorate status`"
        ),
        Route::Unformed => format!(
            "UNAVAILABLE group {group} has not been formed: start all initial nodes, or after a core restore \
             run `quorate core accept-loss {group}`; see `quorate status`"
        ),
        Route::Led(leader) if leader == own => {
            format!(
                "UNAVAILABLE missing {own}: node {own} no longer leads group {group} and failover has not \
                 finished; retry"
            )
        }
        Route::Led(leader) => format!(
            "UNAVAILABLE missing {leader}: node {leader} leads group {group} and is not connected to node \
             {own}; retry after failover, or see `quorate status`"
        ),
    };
    Failed::refused(Code::Unavailable, text).with([missing_count, 0])
}

/// Returns the error for a request whose executor does not answer.
fn unanswered(own: NodeId, executor: Executor, effect: Effect, group: GroupId) -> Failed {
    let leader = match (executor, effect) {
        (Executor::Node(node), _) => node,
        (Executor::Here | Executor::Cpu(_), _) => own,
        (Executor::Core, Effect::None) => {
            let text = "UNAVAILABLE the consistent core did not answer: fewer than a majority of its nodes can be reached from \
                        here; see `quorate status`";
            return Failed::refused(Code::Unavailable, text);
        }
        (Executor::Core, Effect::Write) => {
            let text = "UNKNOWN the consistent core did not answer: no majority is reachable, and the operation \
                        may still take effect; check before retrying";
            return Failed::unknown(Code::Timeout, text);
        }
    };
    match effect {
        Effect::None => Failed::refused(
            Code::Unavailable,
            format!("UNAVAILABLE missing {leader}: node {leader}, which led group {group}, did not answer"),
        )
        .with([1, 0]),
        Effect::Write => Failed::unknown(
            Code::LeaderLost,
            format!("UNKNOWN node {leader}, which led group {group}, did not answer; the write may have taken effect"),
        ),
    }
}

/// Returns the error for a request that was in hand when its group panicked. It is not sent again, as it may be the cause.
pub(super) fn panicked(own: NodeId, group: GroupId, effect: Effect) -> Failed {
    let cause = format!("group {group} {PANICKED} {own}, which is a bug that this request may trigger");
    match effect {
        Effect::None => Failed::refused(Code::Unavailable, format!("UNAVAILABLE {cause}; see that node's log")),
        Effect::Write => Failed::unknown(Code::LeaderLost, format!("UNKNOWN {cause}; the write may have taken effect")),
    }
}

/// Whether an error says that its request was in hand when a group panicked. Between nodes, only its text tells.
#[must_use]
pub fn is_panic(text: &str) -> bool {
    text.contains(PANICKED)
}

/// Formats incarnations as `node.incarnation`.
#[must_use]
pub fn incarnation_names(replicas: &[ReplicaId]) -> String {
    replicas.iter().map(|replica| format!("{}.{}", replica.node, replica.incarnation)).collect::<Vec<_>>().join(" ")
}
