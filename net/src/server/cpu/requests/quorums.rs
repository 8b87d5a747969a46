//! The quorum commands that no group's leader serves: configuration, advice and stale reads.

mod polls;

use quorate_engine::control::operation::Operation;
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::extension::quorum::QuorumCommand;
use quorate_engine::quorum::{Advice, ConfigStatus, QuorumConfig, QuorumCounts, QuorumPolicy};

use super::origin::Origin;
use super::outcome::Ending;
use crate::server::cpu::front::Front;
use crate::server::cpu::{Cpu, Task};

pub(crate) use polls::{Polls, is_poll};

impl Cpu {
    /// Serves a quorum command unless it is for the leader of its group. Returns whether it did.
    #[inline(never)]
    pub(crate) fn intercept_quorum(&mut self, origin: Origin, task: &Task<'_>, command: QuorumCommand<'_>) -> bool {
        match command {
            QuorumCommand::Get { key, options } => self.try_poll(origin, task, key, options),
            QuorumCommand::Set { .. } => false,
            _ => {
                self.administer_quorums(origin, command);
                true
            }
        }
    }

    /// Serves `QUORUM CONFIG` and `QUORUM ADVISE`.
    pub(crate) fn administer_quorums(&mut self, origin: Origin, command: QuorumCommand<'_>) {
        let config = self.front.quorum_config();
        let mut answer = Vec::new();
        let out = &mut AnswerSink::into(&mut answer);
        match command {
            QuorumCommand::Configure(config) => {
                return self.front.submit_to_core(origin, Operation::configure_quorums(config));
            }
            QuorumCommand::Advise => {
                self.report_quorums();
                // Copied, so that no other CPU waits for the lock while the percentiles are computed.
                let advisor = self.front.shared.exchange.quorums.measured().advisor.clone();
                Advice::write_all(&advisor.advise(config.replicas(), self.front.now), out);
            }
            _ => ConfigStatus::new(config, self.front.groups_pending(config)).write(out),
        }
        self.front.finish(origin, &Ending::of_node(&answer));
    }

    pub(crate) fn set_quorum_policy(&mut self, policy: QuorumPolicy) {
        self.front.polls.set_config(policy.config());
        self.engine.set_quorum_policy(policy);
    }

    /// Adds what this CPU has counted and timed to the node's totals.
    pub(crate) fn report_quorums(&mut self) {
        let (counts, round) = (self.engine.take_quorum_counts(), self.engine.take_round());
        let stale_reads = self.front.polls.take_served();
        if counts == QuorumCounts::default() && round.is_none() && stale_reads == 0 {
            return;
        }
        let mut measured = self.front.shared.exchange.quorums.measured();
        measured.counts += counts;
        measured.stale_reads += stale_reads;
        round.into_iter().for_each(|round| measured.advisor.record(round));
    }
}

impl Front {
    pub(crate) fn quorum_config(&self) -> QuorumConfig {
        self.shared.exchange.quorums.config(&self.facts)
    }

    /// Returns the configured W, or that of a group that still has a higher one.
    pub(crate) fn highest_write_quorum(&self) -> usize {
        let groups = self.router.table().groups().filter_map(|group| self.router.table().active(group));
        groups.map(|group| group.write_quorum).fold(self.quorum_config().write_quorum(), usize::max)
    }

    fn groups_pending(&self, config: QuorumConfig) -> usize {
        let is_settled = |group: &_| {
            self.router.table().news(*group).is_some_and(|news| {
                (news.active.members.len(), news.active.write_quorum) == (config.replicas(), config.write_quorum())
                    && news.pending.is_none()
                    && news.learners.is_empty()
            })
        };
        self.router.table().groups().filter(|group| !is_settled(group)).count()
    }
}
