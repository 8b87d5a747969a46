//! The thread that keeps the [`Acceptance`] in the consistent core, and passes it to the CPUs.
//!
//! | Core key | Value |
//! |---|---|
//! | `quorate:sink:origin` | `new` if the cluster was founded with a sink at feature version 7 or later. The core writes it when it forms the groups |
//! | `quorate:sink:accepted:GENERATION` | The slots whose groups lack no stored row in this loss generation |
//! | `quorate:sink:accepted:GENERATION:NODE` | The slots that the file of this node has accepted |
//! | `quorate:sink:expire-rows` | The database's `sink.expire_rows`, as `true` or `false` |
//!
//! Slots are only ever added, so a node stops reading once it has found all of its groups. The thread never waits for the
//! database: a node that starts during an outage must learn that it may serve.

use std::sync::Arc;
use std::time::Duration;

use quorate_engine::control::state::SINK_ORIGIN_KEY;
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::NodeId;
use quorate_engine::sink::{Acceptance, Claim, SlotSet};
use quorate_engine::slots::SlotRange;

use super::core_keys;
use crate::context::Shared;
use crate::context::claim_board::{Claims, Unrecorded};
use crate::context::exchange::SinkMessage;
use crate::context::facts::Facts;

const ACCEPTED_KEY: &str = "quorate:sink:accepted";
const EXPIRY_KEY: &str = "quorate:sink:expire-rows";
/// The pause after news. It doubles while there are none, up to the last.
const POLL_EVERY: [Duration; 2] = [Duration::from_millis(10), Duration::from_secs(1)];

#[derive(Debug)]
pub(super) struct Keeper {
    shared: Arc<Shared>,
    node: NodeId,
    known: Acceptance,
    has_origin: bool,
    /// The database's setting, once this node has stored it in the core.
    stored_expiry: Option<bool>,
}

impl Keeper {
    pub(super) fn new(facts: &Facts, shared: Arc<Shared>) -> Self {
        let known = Acceptance { expires_rows: facts.settings.expires_rows(), ..Acceptance::default() };
        Self { shared, node: facts.node, known, has_origin: false, stored_expiry: None }
    }

    /// Runs until the node stops.
    pub(super) fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let _guard = shared.panic_guard();
        let ([first, last], queue) = (POLL_EVERY, super::sink_queue(&shared));
        let (mut pause, mut is_failing) = (first, false);
        loop {
            let claims = queue.claims.wait(pause);
            if queue.is_closed() {
                return;
            }
            pause = if claims.has_news { first } else { last.min(pause * 2) };
            let before = self.known.clone();
            let result = self.advance(&claims);
            if let (Err(why), false) = (&result, is_failing) {
                tracing::warn!(why, "cannot record which groups the database has accepted; this will be retried");
            }
            is_failing = result.is_err();
            if self.known != before {
                super::post_to_all(&shared, &SinkMessage::Acceptance(self.known.clone()));
            }
        }
    }

    fn advance(&mut self, claims: &Claims) -> Result<(), String> {
        // Once there are groups, the core has decided.
        if !self.has_origin && !claims.groups.is_empty() {
            self.known.was_in_use = core_keys::get(&self.shared, SINK_ORIGIN_KEY)?.is_none();
            self.has_origin = true;
        }
        // Before the slots, so that a node which finds those finds this too.
        if let Some(expires_rows) = claims.expires_rows.filter(|it| self.stored_expiry != Some(*it)) {
            core_keys::update(&self.shared, EXPIRY_KEY, &|_| Ok(expires_rows.to_string().into_bytes()))?;
            (self.stored_expiry, self.known.expires_rows) = (Some(expires_rows), Some(expires_rows));
        }
        let groups: Vec<&Unrecorded> =
            claims.groups.iter().filter(|it| !self.known.has(it.slots, it.loss_gen)).collect();
        for loss_gen in groups.iter().map(|group| group.loss_gen).collect::<FlatSet<u64>>() {
            let accepted = groups.iter().filter(|it| (it.loss_gen, it.claim) == (loss_gen, Claim::Accepted));
            let key = format!("{ACCEPTED_KEY}:{loss_gen}");
            let complete = self.find_complete(&key, accepted.copied().collect())?;
            self.known.slots.insert(loss_gen, self.add(&key, &complete)?);
        }
        if self.has_origin && self.known.expires_rows.is_none() {
            self.known.expires_rows = core_keys::get(&self.shared, EXPIRY_KEY)?.map(|value| value == b"true");
        }
        Ok(())
    }

    /// Returns the slots of those groups, all accepted by this node's database, that no other database has rows of.
    fn find_complete(&self, key: &str, mut groups: Vec<&Unrecorded>) -> Result<Vec<SlotRange>, String> {
        let own: Vec<SlotRange> = groups.iter().map(|group| group.slots).collect();
        let mut witnesses = Vec::from_iter(groups.iter().flat_map(|group| &group.witnesses).copied());
        // This node writes before it reads, so the last one to write sees all.
        witnesses.sort_unstable_by_key(|node| (*node != self.node, *node));
        witnesses.dedup();
        for node in witnesses {
            let accepted = self.add(&format!("{key}:{node}"), if node == self.node { &own } else { &[] })?;
            groups.retain(|group| !group.witnesses.contains(&node) || accepted.contains(group.slots));
        }
        Ok(groups.into_iter().map(|group| group.slots).collect())
    }

    /// Adds slots to the set under a key, and returns that.
    fn add(&self, key: &str, ranges: &[SlotRange]) -> Result<SlotSet, String> {
        let parse = |stored: Option<&[u8]>| match stored {
            Some(bytes) => SlotSet::from_bytes(bytes.to_vec()).ok_or_else(|| core_keys::unreadable(key)),
            None => Ok(SlotSet::default()),
        };
        if ranges.is_empty() {
            return parse(core_keys::get(&self.shared, key)?.as_deref());
        }
        let stored = core_keys::update(&self.shared, key, &|stored| {
            let mut set = parse(stored)?;
            ranges.iter().for_each(|slots| set.insert(*slots));
            Ok(set.as_bytes().to_vec())
        })?;
        parse(Some(&stored))
    }
}
