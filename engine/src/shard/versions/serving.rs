//! Serves client requests from the logged state plus the pending writes.

use std::collections::BTreeSet;

use super::group::Group;
use super::overlay::View;
use super::pending::Pending;
use super::request::{Edit, Verb};
use super::stream::{Stream, StreamId, Waiter};
use super::{Acknowledge, Elsewhere, Error, Node, Rule, Site, Submission};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::group::output::{Bottleneck, Refusal, Token};
use crate::machine::answer::AnswerSink;
use crate::machine::versions::clock::Clock;
use crate::machine::versions::codec::{self, Bytes};
use crate::machine::versions::store::Store;
use crate::machine::versions::vector::Counts;
use crate::machine::versions::write::{CONTEXT_LEN_MAX, Change, Operation, VALUE_BYTES_MAX, Write};
use crate::util::flat::FlatSet;

/// A replica refuses a put that would leave more siblings. Merging a network partition can still exceed it.
const SIBLINGS_MAX: usize = 64;
/// Encoded bytes that one node may have pending in one slot, so that the slot always fits a snapshot chunk.
const STREAM_BYTES_MAX: usize = 48 << 20;
/// Most logged and most pending keys that one listing of conflicts examines.
const LISTED_MAX: usize = 10_000;

/// The answer to a request, or `None` if it waits.
type Served = Result<Option<Vec<u8>>, Error>;

/// A request on one key, at a replica that may serve it.
struct Call<'a> {
    node: &'a mut Node,
    site: &'a Site<'a>,
    store: &'a Store,
    now: Instant,
    token: Token,
    slot: Slot,
    key: Bytes,
}

impl Group {
    pub(super) fn submit(
        &mut self,
        node: &mut Node,
        site: &Site<'_>,
        now: Instant,
        submission: &Submission<'_>,
    ) -> Result<(), Elsewhere> {
        let Submission { token, command, wall_clock_ns, .. } = *submission;
        let (slot, max) = (slot_of(command.key), site.settings.key_bytes_max);
        self.skip_log_if_idle(site);
        self.pending.settle_slot(node, site, now, slot);
        let store = self.usable_store(node, site);
        let served = match Verb::of(&command).filter(|_| site.update.active.slots.contains(slot)) {
            None => Err(Error::Malformed),
            Some(_) if command.key.len() > max => Err(Refusal::KeyTooLong { len: command.key.len(), max }.into()),
            Some(Verb::SetPaused(is_paused)) => {
                self.set_paused(is_paused);
                answer(site, |out| out.ok())
            }
            Some(Verb::Conflicts(count)) => self.list_conflicts(node, site, now, count as usize),
            // Another replica cannot vouch for the writes that this one is still handing over.
            Some(Verb::Sync) if store.is_none() && self.has_own_pending(site) => Err(Error::Unavailable),
            Some(verb) => {
                let is_usable = |store: &&Store| matches!(verb, Verb::Sync) || self.is_current(site, store, slot);
                let store = store.filter(is_usable).ok_or_else(|| elsewhere(site))?;
                let call = &mut Call { node, site, store, now, token, slot, key: command.key.into() };
                self.serve(call, verb, wall_clock_ns)
            }
        };
        node.waiting += 1;
        if let Some(result) = served.transpose() {
            node.reply(token, site.applied, result);
        }
        Ok(())
    }

    /// Whether the replica has every write that its clock of the slot would cover, this node's own included. One that
    /// has rejoined the group, or was repaired, must first get them from the log.
    fn is_current(&self, site: &Site<'_>, store: &Store, slot: Slot) -> bool {
        let actor = site.actor();
        !store.clock(slot).is_retired(actor)
            && self.pending.continues_log(store, slot)
            && self.pending.held(store, StreamId { slot, actor }) >= self.counters.get(actor, slot)
    }

    fn has_own_pending(&self, site: &Site<'_>) -> bool {
        self.pending.has_actor(|actor| actor.node == site.me.node)
    }

    fn serve(&mut self, call: &mut Call<'_>, verb: Verb, wall_clock_ns: u64) -> Served {
        let mut view = self.pending.view(call.store, call.slot, &call.key);
        view.counts.add_all(&Counts::zeros(call.node.roster.iter().copied()));
        let rule = if view.total.is_some() { &Rule::Sum } else { call.store.rule(call.slot, &call.key) };
        let mut seen = self.pending.clock(call.store, call.slot);
        seen.extend(view.dots.dots());
        match verb {
            Verb::Get => read(call, &view, rule, &seen),
            Verb::Rule => answer(call.site, |out| out.bulk(rule.to_string().as_bytes())),
            Verb::SetRule(Rule::Sum) if view.total.is_none() && !view.siblings.is_empty() => Err(Error::IsNotCounter),
            Verb::SetRule(rule) if rule.is_valid() => {
                call.check_memory(call.key.len())?;
                self.propose(call, Operation::SetRule(rule))
            }
            Verb::Sync => self.propose(call, Operation::Barrier),
            Verb::Write(edit, context, acknowledge) => {
                let is_alone =
                    acknowledge == Acknowledge::SecondCopy && (self.is_paused() || !call.site.reaches_peer());
                let acknowledge = if is_alone { Acknowledge::Copies(1) } else { acknowledge };
                let given = context.map(|text| self.read_context(call, &text)).transpose()?;
                let (change, context) = match edit {
                    Edit::Delete if view.total.is_some() && given.is_some() => return Err(Error::CounterContext),
                    Edit::Delete if view.total.is_some() => {
                        self.check_acknowledge(call, acknowledge)?;
                        return self.propose(call, Operation::Reset(seen));
                    }
                    Edit::Delete => (Change::Delete, given.unwrap_or(seen)),
                    Edit::Delta(_) if view.total.is_none() && !view.siblings.is_empty() => {
                        return Err(Error::IsNotCounter);
                    }
                    Edit::Delta(amount) => (Change::Delta(amount), seen),
                    Edit::Put(_) if *rule == Rule::Sum => return Err(Error::IsCounter),
                    Edit::Put(_) if self.is_shadowed(call, &view) => return Err(Error::Shadowed),
                    Edit::Put(value) => {
                        let context = given.unwrap_or(if *rule == Rule::Siblings { Clock::default() } else { seen });
                        (put(call.site, &view, &context, value, wall_clock_ns)?, context)
                    }
                };
                self.accept(call, (change, context), view.counts, acknowledge)
            }
            Verb::SetRule(_) | Verb::Conflicts(_) | Verb::SetPaused(_) => Err(Error::Malformed),
        }
    }

    /// Whether the key has a tombstone for this node's next write. Only a context of an earlier cluster can leave one.
    fn is_shadowed(&self, call: &Call<'_>, view: &View) -> bool {
        let actor = call.site.actor();
        view.dots.get(actor) > self.counters.get(actor, call.slot)
    }

    fn read_context(&self, call: &Call<'_>, text: &[u8]) -> Result<Clock, Error> {
        let actor = call.site.actor();
        // A write of this node that it has not made comes from an earlier cluster with the same id.
        let is_plausible = |context: &Clock| {
            context.dots().len() <= CONTEXT_LEN_MAX && context.get(actor) <= self.counters.get(actor, call.slot)
        };
        Clock::from_context(text, &call.node.cluster, &call.key).filter(is_plausible).ok_or(Error::Context)
    }

    /// Gives a write its dot and makes it pending, unless a limit refuses it.
    fn accept(
        &mut self,
        call: &mut Call<'_>,
        (change, context): (Change, Clock),
        mut counts: Counts,
        acknowledge: Acknowledge,
    ) -> Served {
        self.check_acknowledge(call, acknowledge)?;
        let id = StreamId { slot: call.slot, actor: call.site.actor() };
        counts.add(id.actor.node, 1);
        let n = self.counters.get(id.actor, id.slot) + 1;
        let write = Write { n, key: call.key.clone(), change, context, counts };
        self.check_room(call, id, &write)?;
        let is_delete = write.change == Change::Delete;
        let answer = answer(call.site, |out| if is_delete { out.ok() } else { write_vector(&write.counts, out) })?;
        self.counters.increment(id.actor, id.slot);
        call.node.stats.accepted += 1;
        self.hold(call.node, call.store, call.now, id, write);
        self.unsent.push(id);
        if acknowledge == Acknowledge::Copies(1) {
            return Ok(answer);
        }
        let stream = self.pending.stream_mut(id).expect("the write was just added");
        if acknowledge == Acknowledge::SecondCopy && !stream.expects_copy(call.site, call.now) {
            return Ok(answer);
        }
        let waiter =
            Waiter { token: call.token, n, acknowledge, deadline: call.deadline(), answer: answer.unwrap_or_default() };
        stream.add_waiter(waiter);
        Ok(None)
    }

    fn check_acknowledge(&self, call: &Call<'_>, acknowledge: Acknowledge) -> Result<(), Error> {
        match acknowledge {
            Acknowledge::Copies(1) => return Ok(()),
            Acknowledge::Copies(need) => {
                let max = call.site.named().map(|replica| replica.node).collect::<FlatSet<_>>().len();
                if !(1..=max).contains(&usize::from(need)) {
                    return Err(Error::Copies { max });
                }
                call.check_waiting(1 + call.site.peers().count(), need.into())?;
            }
            Acknowledge::Commit => call.check_quorum()?,
            Acknowledge::SecondCopy => call.check_waiters()?,
        }
        if self.is_paused() { Err(Error::Paused) } else { Ok(()) }
    }

    fn check_room(&self, call: &Call<'_>, id: StreamId, write: &Write) -> Result<(), Error> {
        let (len, max) = (codec::encoded_len(write), call.site.entry_bytes_max());
        if len > max || !write.is_valid(id.slot) {
            return Err(Refusal::CommandTooLarge { len, max }.into());
        }
        let growth = Pending::growth_max(write);
        if write.change != Change::Delete {
            call.check_memory(growth)?;
        }
        let is_full = call.node.stats.pending_bytes + growth > call.site.backlog_bytes_max()
            || self.pending.stream(id).map_or(0, Stream::encoded_bytes) + len > STREAM_BYTES_MAX;
        if is_full { Err(Error::PendingFull) } else { Ok(()) }
    }

    fn propose(&mut self, call: &mut Call<'_>, operation: Operation) -> Served {
        call.check_quorum()?;
        if self.proposals.is_full() {
            return Err(too_many_waiters());
        }
        // A rule does not depend on earlier writes.
        let after = if matches!(operation, Operation::SetRule(_)) { 0 } else { self.pending.last_arrival() };
        if after > 0 && self.is_paused() && self.has_own_pending(call.site) {
            return Err(Error::Paused);
        }
        self.proposals.add(call.token, (call.key.clone(), operation), after, call.deadline());
        Ok(None)
    }

    fn list_conflicts(&mut self, node: &mut Node, site: &Site<'_>, now: Instant, count: usize) -> Served {
        let mut keys = BTreeSet::new();
        if let Some(store) = self.usable_store(node, site) {
            let logged = store.conflicted().take(LISTED_MAX).map(|(_, key)| Bytes::from(key));
            let pending: Vec<Bytes> = self.pending.keys().take(LISTED_MAX).cloned().collect();
            for key in logged.chain(pending) {
                if keys.len() == count {
                    break;
                }
                let slot = slot_of(&key);
                self.pending.settle_slot(node, site, now, slot);
                if self.pending.view(store, slot, &key).siblings.len() > 1 {
                    keys.insert(key);
                }
            }
        }
        answer(site, |out| {
            out.array(keys.len());
            keys.iter().for_each(|key| out.bulk(key));
        })
    }
}

impl Call<'_> {
    fn deadline(&self) -> Instant {
        self.now.saturating_add(self.site.settings.request_timeout)
    }

    fn check_quorum(&self) -> Result<(), Error> {
        let active = &self.site.update.active;
        let reachable = self.site.connected.iter().chain([&self.site.me]);
        self.check_waiting(reachable.filter(|replica| active.counts(**replica)).count(), active.write_quorum)
    }

    /// Checks that the request can wait for `need` replicas.
    fn check_waiting(&self, have: usize, need: usize) -> Result<(), Error> {
        if have < need {
            return Err(Error::NoQuorum { have, need });
        }
        self.check_waiters()
    }

    fn check_waiters(&self) -> Result<(), Error> {
        if self.node.waiting >= self.site.settings.waiters_max { Err(too_many_waiters()) } else { Ok(()) }
    }

    fn check_memory(&self, growth: usize) -> Result<(), Error> {
        let (used, max) = (self.site.used_bytes + self.node.stats.pending_bytes, self.site.settings.memory_bytes_max);
        if used + growth > self.site.memory_limit {
            return Err(Refusal::out_of_memory(used, growth, max).into());
        }
        if self.store.is_full(self.slot) { Err(Error::SlotFull) } else { Ok(()) }
    }
}

fn too_many_waiters() -> Error {
    Refusal::Overload { what: Bottleneck::Waiters, retry_after: super::logging::RETRY_AFTER }.into()
}

/// Chooses the replica to forward to. The choice is stable, so that a client reads its own writes there.
fn elsewhere(site: &Site<'_>) -> Elsewhere {
    let members = site.peers().filter(|peer| site.update.active.counts(*peer));
    let replica = members.min_by_key(|member| (Some(*member) != site.leader(), member.node));
    Elsewhere { replica: replica.map(|replica| replica.node) }
}

fn put(site: &Site<'_>, view: &View, context: &Clock, value: Bytes, wall_clock_ns: u64) -> Result<Change, Error> {
    let max = site.settings.value_bytes_max.min(VALUE_BYTES_MAX);
    if value.len() > max {
        return Err(Error::ValueTooLarge { len: value.len(), max });
    }
    if view.siblings.iter().filter(|sibling| !context.covers(sibling.dot)).count() >= SIBLINGS_MAX {
        return Err(Error::Siblings { max: SIBLINGS_MAX });
    }
    let stamp = view.siblings.iter().map(|sibling| sibling.stamp.saturating_add(1)).fold(wall_clock_ns, u64::max);
    Ok(Change::Put { value, stamp })
}

fn read(call: &Call<'_>, view: &View, rule: &Rule, seen: &Clock) -> Served {
    let value = view.total.map(|total| total.to_string().into_bytes()).or_else(|| rule.resolve(&view.siblings));
    answer(call.site, |out| {
        out.map(5);
        out.bulk(b"value");
        match &value {
            Some(value) => out.bulk(value),
            None => out.nil(),
        }
        out.bulk(b"siblings");
        out.array(view.siblings.len());
        view.siblings.iter().for_each(|sibling| out.bulk(&sibling.value));
        out.bulk(b"vector");
        write_vector(&view.counts, out);
        out.bulk(b"conflicts");
        out.int(i64::try_from(view.conflicts).unwrap_or(i64::MAX));
        out.bulk(b"context");
        out.bulk(&seen.to_context(&call.node.cluster, &call.key));
    })
}

fn write_vector(counts: &Counts, out: &mut AnswerSink<'_>) {
    let vector = counts.vector();
    out.array(vector.counts().len());
    vector.counts().iter().for_each(|count| out.int(i64::try_from(*count).unwrap_or(i64::MAX)));
}

fn answer(site: &Site<'_>, write: impl FnOnce(&mut AnswerSink<'_>)) -> Served {
    let mut bytes = Vec::with_capacity(64);
    AnswerSink::bounded(&mut bytes, site.settings.answer_bytes_max, write);
    Ok(Some(bytes))
}
