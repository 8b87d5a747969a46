//! The errors that clients get when the router ends a request.

use quorate_engine::ids::GroupId;
use quorate_engine::router::{Effect, Executor, Failure, GroupNews, Route};

use super::origin::{InFlight, Origin};
use super::outcome::{Ending, Failed};
use crate::protocol::resp::plan::PlanError;
use crate::protocol::wire::RefusalCode;
use crate::server::context::census::incarnation_names;
use crate::server::cpu::front::Front;

pub(crate) fn overload(what: &str) -> Failed {
    Failed::never(RefusalCode::Overload, [1000, 0], format!("OVERLOAD 1000 {what} is full; retry in 1000 us"))
}

impl Front {
    pub(crate) fn fail_all(&mut self, failed: impl IntoIterator<Item = (InFlight, Failure)>) {
        for (request, failure) in failed {
            self.fail(request.origin, (request.group, request.effect), failure);
        }
    }

    #[cold]
    pub(crate) fn fail(&mut self, origin: Origin, (group, effect): (GroupId, Effect), failure: Failure) {
        let failed = match failure {
            Failure::Unreachable => self.unreachable(group),
            Failure::NotLeader(leader) => {
                let text = format!("NOTLEADER node {leader} leads group {group}");
                Failed::never(RefusalCode::NotLeader, [u64::from(leader.0), 0], text)
            }
            Failure::Full => overload("the table of in-flight requests"),
            Failure::Overtaken | Failure::Refused => {
                let text =
                    format!("NOTLEADER the leader of group {group} changed; the write was not executed, send it again");
                Failed::never(RefusalCode::NotLeader, [0; 2], text)
            }
            Failure::NoSuccessor(leader) => {
                let text = format!(
                    "UNAVAILABLE missing {leader}: node {leader} no longer leads group {group} and too few replicas are \
                     up for a failover; start the nodes that `quorate status` lists as lost or, after a core restore, \
                     run `quorate core accept-loss {group}`"
                );
                Failed::never(RefusalCode::Unavailable, [1, 0], text)
            }
            Failure::Unanswered(executor) => self.unanswered(executor, effect, group),
        };
        self.finish(origin, &Ending::Failed(failed));
    }

    /// Checks that this node has registered, and so has resumed its groups and knows the current users.
    pub(crate) fn check_started(&self) -> Result<(), String> {
        self.run.map(drop).ok_or_else(|| PlanError::Starting.to_string())
    }

    /// Checks that this node can tell whether a group exists, and which nodes hold it.
    pub(crate) fn check_informed(&self, group: GroupId) -> Result<(), Failed> {
        self.check_started().map_err(|text| Failed::never(RefusalCode::Unavailable, [0; 2], text))?;
        let table = self.router.table();
        let mut relevant =
            table.groups_of(group).map(|(live, _)| live).filter(|live| *live == group || table.is_unknown(group));
        relevant.find(|live| table.news(*live).is_none()).map_or(Ok(()), |live| Err(self.unreachable(live)))
    }

    /// Returns the error for a request for a group whose leader cannot be reached, or that has none.
    pub(crate) fn unreachable(&self, group: GroupId) -> Failed {
        let own = self.facts.node;
        let mut missing_count = 1;
        let text = match self.router.table().route(group) {
            Route::Lost(missing) => {
                missing_count = missing.len() as u64;
                format!(
                    "UNAVAILABLE missing {}: group {group} lost these replicas (node.incarnation) and may have lost \
                     acknowledged writes; run `quorate core accept-loss {group}`, or `--all` for every group, to \
                     resume with the surviving data",
                    incarnation_names(missing)
                )
            }
            Route::Unformed if self.run.is_none() => format!(
                "UNAVAILABLE node {own} has not been registered: fewer than a majority of the consistent core can be reached; \
                 see `quorate status`"
            ),
            Route::Unformed if self.router.table().is_split(group) => format!(
                "UNAVAILABLE the partition of group {group} is being split or merged, and node {own} has not heard the outcome; \
                 retry, or after a core restore run `quorate core accept-loss --all`; see `quorate status`"
            ),
            Route::Led(_) if self.router.table().get(group).is_some_and(GroupNews::is_cutover) => format!(
                "UNAVAILABLE group {group} is being split or merged, and the consistent core has not finished that; retry, or \
                 see `quorate status`"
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
        Failed::never(RefusalCode::Unavailable, [missing_count, 0], text)
    }

    /// Returns the error for a request whose executor does not answer.
    fn unanswered(&self, executor: Executor, effect: Effect, group: GroupId) -> Failed {
        let leader = match (executor, effect) {
            (Executor::Node(node), _) => node,
            (Executor::Here | Executor::Cpu(_), _) => self.facts.node,
            (Executor::Core, Effect::None) => {
                let text = "UNAVAILABLE the consistent core did not answer: fewer than a majority of its nodes can be reached from \
                            here; see `quorate status`";
                return Failed::never(RefusalCode::Unavailable, [0; 2], text);
            }
            (Executor::Core, Effect::Write) => {
                let text = "UNKNOWN the consistent core did not answer: no majority is reachable, and the operation \
                            may still take effect; check before retrying";
                return Failed::unknown(RefusalCode::Timeout, text);
            }
        };
        match effect {
            Effect::None => Failed::never(
                RefusalCode::Unavailable,
                [1, 0],
                format!("UNAVAILABLE missing {leader}: node {leader}, which led group {group}, did not answer"),
            ),
            Effect::Write => Failed::unknown(
                RefusalCode::LeaderLost,
                format!(
                    "UNKNOWN node {leader}, which led group {group}, did not answer; the write may have taken effect"
                ),
            ),
        }
    }
}
