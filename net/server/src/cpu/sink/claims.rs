//! Keeps the groups of one CPU from serving until the database has accepted them, and reports the claims to be recorded.

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::GroupId;
use quorate_engine::sink::{Acceptance, Sharing, Sink};

use crate::config::Settings;
use crate::context::claim_board::Unrecorded;
use crate::cpu::env::Env;
use crate::cpu::front::Front;
use crate::cpu::origin::Shard;

#[derive(Debug)]
pub(super) struct Claims {
    acceptance: Acceptance,
    sharing: Sharing,
    /// The groups that an operator has loaded or overwritten from here, with their loss generations.
    decided: FlatMap<GroupId, u64>,
}

impl Claims {
    pub(super) fn new(settings: &Settings, sharing: Sharing) -> Self {
        let acceptance = Acceptance { expires_rows: settings.expires_rows(), ..Acceptance::default() };
        Self { acceptance, sharing, decided: FlatMap::new() }
    }

    /// Takes what the consistent core has recorded. [`Claims::advance`] must follow.
    pub(super) fn set_acceptance(&mut self, shard: &mut Shard, env: &Env, acceptance: Acceptance) {
        if acceptance.expires_rows != self.acceptance.expires_rows
            && let Some(sink) = env.facts.settings.sink()
        {
            let (expires_rows, is_unmapped) = (acceptance.expires_rows == Some(true), crate::sink::unmapped_keys(sink));
            shard.engine_mut().set_expiring_rows(move |key| expires_rows && is_unmapped(key));
        }
        self.acceptance = acceptance;
    }

    /// Records that the files of other nodes no longer matter to a group.
    pub(super) fn record_decision(&mut self, shard: &Shard, group: GroupId) {
        self.decided.insert(group, shard.table().loss_gen(group));
    }

    /// Follows a change of the groups, of their claims or of the record.
    pub(super) fn advance(&mut self, shard: &mut Shard, front: &mut Front, sink: &Sink) {
        shard.follow_claims(front, (sink, self.sharing), &self.acceptance);
        let (env, table) = (&front.env, shard.table());
        if env.own.is_none() {
            return;
        }
        self.decided.retain(|group, _| table.slots_of(*group).is_some());
        let mut unrecorded = Vec::new();
        for (group, slots) in table.ranges().filter(|(group, _)| env.owns(*group) && table.leader(*group).is_some()) {
            let loss_gen = table.loss_gen(group);
            if !self.acceptance.has(slots, loss_gen) {
                let is_decisive = self.sharing == Sharing::Shared || self.decided.get(&group) == Some(&loss_gen);
                let witnesses = table.holders(group).filter(|_| !is_decisive).collect();
                unrecorded.push(Unrecorded { slots, loss_gen, claim: sink.claim(group), witnesses });
            }
        }
        super::sink_queue(env).claims.set_groups(env.id, unrecorded);
    }
}
