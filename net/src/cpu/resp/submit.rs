//! Submits the parts of a planned request, in the order that its connection requires.

use quorate_engine::Level;
use quorate_engine::ids::{GroupId, LogIndex};
use quorate_engine::machine::command::Command;

use super::{EVERYTHING, Step, Wish};
use crate::cpu::brings::{Brings, refuse_request};
use crate::cpu::meta::Meta;
use crate::cpu::replies::{Parts as ReplyParts, Waiting};
use crate::cpu::requests::{Effect, Origin};
use crate::cpu::server::Finish;
use crate::cpu::sink::Outflow;
use crate::cpu::{Cpu, Task};
use crate::resp::plan::Plan;
use crate::transport::ConnId;

impl Cpu {
    /// Whether a request must not begin before those of its connection that are under way are answered.
    pub(in crate::cpu) fn has_to_wait(&mut self, conn: ConnId, effect: Effect) -> bool {
        let delays_writes = self.outflow.as_ref().is_some_and(Outflow::delays_writes);
        let Some(resp) = self.front.conns.resp_mut(conn) else { return false };
        match effect {
            Effect::None => delays_writes && resp.replies.has_writes(),
            // A read before it has not been answered yet and must not see it.
            Effect::Write => resp.replies.has_reads(),
        }
    }

    pub(in crate::cpu) fn run_plan(&mut self, conn: ConnId, wish: Wish<'_>, parts: &crate::resp::plan::Parts) -> Step {
        let effect = if parts.has_writes() { Effect::Write } else { Effect::None };
        if self.has_to_wait(conn, effect) {
            return Step::Stall;
        }
        let may_read_here = self.front.may_read_some_here(parts);
        let Some(resp) = self.front.conns.resp_mut(conn) else { return Step::Close };
        let id = resp.brings.take_request().or_else(|| parts.request().map(<[u8]>::to_vec));
        if let Some(text) = id.as_ref().and_then(|id| refuse_request(id, parts.len(), parts.get(0).command)) {
            if wish.is_wanted {
                self.front.reply_now(conn, |out| out.error(text));
            }
            return Step::Handled;
        }
        // What this node answers by itself must not overtake what others still answer.
        let reads_here = resp.reads_here || may_read_here;
        let overtakes = reads_here && (!resp.replies.is_empty() || resp.transaction.has_watches());
        let has_to_see = effect == Effect::None && (resp.replies.has_writes() || overtakes);
        let after = if has_to_see { EVERYTHING } else { LogIndex(0) };
        let reads_alone = reads_here && effect == Effect::None && !has_to_see;
        let sees_own = effect == Effect::None && !has_to_see && (reads_here || resp.has_accepted);
        let slots = self.front.facts.placement.slots();
        let all = wish.groups.map_or(slots.group_count() as usize, <[_]>::len);
        let (level, finish, count) = match wish.plan {
            Plan::Parts { level, shape } => (level, Finish::Render(shape), parts.len()),
            Plan::EveryGroup { level, shape } => (level, Finish::Render(shape), all),
            Plan::AnyGroup { shape } => {
                let first = slots.group_of(parts.get(0).slot);
                (Level::Commit, Finish::FirstFound { shape, first }, all)
            }
            Plan::Elsewhere => return Step::Handled,
        };
        let level = if resp.reads_here && level == Level::Commit { Level::Coherent } else { level };
        let waiting = Waiting {
            effect,
            is_spared: resp.spares_own && changes_keys(parts),
            is_wanted: wish.is_wanted,
            pattern: parts.pattern().into(),
            queued: parts.queued().cloned(),
            is_lookup: wish.is_lookup,
            meta: Meta::begin(resp.has_meta),
            lease: wish.lease.map(Into::into),
            ..Waiting::new(finish, ReplyParts::of(count))
        };
        let place = resp.add(waiting, parts);
        let mut carried = Vec::new();
        for number in 0..count {
            let (group, slot, command) = if let Plan::Parts { .. } = wish.plan {
                let part = parts.get(number);
                (slots.group_of(part.slot), part.slot, part.command)
            } else {
                let group = GroupId(u32::try_from(number).expect("at most 16384 groups"));
                let group = wish.groups.map_or(group, |groups| groups[number]);
                (group, slots.slots_of(group).first, parts.get(0).command)
            };
            let part = u32::try_from(number).expect("a request has fewer parts than bytes");
            let after = if sees_own { self.front.written_by(conn, group) } else { after };
            let after = if reads_alone { after.max(self.front.seen_by(conn, group)) } else { after };
            let origin = Origin::Resp { conn, place, part };
            if wish.is_tracked && (effect == Effect::None || parts.queued().is_some()) {
                let read = Command::decode(command).expect("it was encoded here");
                let keys = self.front.track(conn, &read);
                if let Some(waiting) = self.front.conns.resp_mut(conn).and_then(|resp| resp.replies.waiting(place)) {
                    waiting.kept.push((part, keys));
                }
            }
            let brings = self.front.conns.resp_mut(conn).map(|resp| &resp.brings).filter(|_| effect == Effect::Write);
            let is_around = |brings: &Brings| brings.put_around(command, parts.fence(), id.as_deref(), &mut carried);
            let command = if brings.is_some_and(is_around) { &carried[..] } else { command };
            self.execute(origin, &Task { group, slot, command, level, after, hops: 0, effect });
        }
        Step::Handled
    }
}

/// Whether a request may change keys: what else it is answered with is the entry of somebody else.
fn changes_keys(parts: &crate::resp::plan::Parts) -> bool {
    let mut has_any = false;
    let commands = parts.iter().filter_map(|part| Command::decode(part.command).ok());
    commands.for_each(|command| command.changes(|_| has_any = true));
    has_any
}
