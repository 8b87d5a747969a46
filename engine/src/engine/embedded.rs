//! Shortcuts for the leader of an [embedded cluster](crate::embed), which shares its thread with a client.

use super::Engine;
use crate::base::ids::{GroupId, Slot};
use crate::base::time::Instant;
use crate::group::output::{Outputs, Token};
use crate::machine::command::Command;

impl Engine {
    /// Has each turn apply all that is committed. The cluster's threads have no other work to interleave, and its followers
    /// send their acknowledgements before they end a turn.
    pub(crate) fn apply_at_once(&mut self) {
        (self.deferred, self.shared.applying) = Default::default();
    }

    /// Appends a plain `SET` straight from the client's key and value, to be answered when it commits. It passes the
    /// same checks as an encoded request.
    ///
    /// `None` has no effect: the command is for [`Engine::handle`], which also gives every refusal.
    #[inline(always)]
    pub(crate) fn try_append_set(
        &mut self,
        now: Instant,
        (token, group, slot): (Token, GroupId, Slot),
        command: &Command<'_>,
    ) -> Option<()> {
        let position = self.position(group).filter(|_| command.is_plain_set())?;
        if !self.offers.is_empty() {
            return None;
        }
        self.groups[position].try_append_set(&mut self.shared, now, (token, slot), command)?;
        self.mark_dirty(position);
        Some(())
    }

    /// Sends what leaders have appended, before the turn ends. Yields no reply, so it does nothing while outputs are queued.
    #[inline]
    pub(crate) fn send_appended(&mut self, now: Instant) -> Option<Outputs<'_>> {
        if !self.shared.outputs.is_empty() {
            return None;
        }
        for &position in &self.dirty {
            self.groups[position].send_appended(&mut self.shared, now);
        }
        Some(Outputs::new(&mut self.shared.outputs, &self.groups, &self.shared.pool))
    }
}

#[cfg(test)]
mod tests {
    use core::ops::ControlFlow;
    use std::collections::BTreeSet;

    use super::*;
    use crate::base::ids::{Incarnation, LogIndex, NodeId, ReplicaId};
    use crate::base::slots::{SlotMap, slot_of};
    use crate::config::{Config, Placement};
    use crate::engine::Input;
    use crate::group::{Level, Request};
    use crate::machine::command::{Flags, Op};

    const GROUP: GroupId = GroupId(0);

    /// The only replica of half of the slots, with limits that are soon reached.
    fn leader() -> Engine {
        let config = Config {
            log_bytes: 32 << 10,
            segment_bytes: 1 << 10,
            key_bytes_max: 20,
            value_bytes_max: 200,
            memory_bytes_max: 4 << 10,
            waiters_max: 4,
            ..Config::default()
        };
        let me = ReplicaId { node: NodeId(1), incarnation: Incarnation(1) };
        let placement = Placement::new(SlotMap::new(2).expect("in range"), vec![me.node], 1, 1).expect("one replica");
        Engine::new(
            config.build().expect("valid settings"),
            me,
            vec![placement.group(GROUP).with_incarnation(me.incarnation)],
        )
    }

    fn handle(engine: &mut Engine, now: Instant, token: Token, command: &Command<'_>) {
        let mut bytes = Vec::new();
        command.encode_into(&mut bytes);
        let (slot, level, after) = (slot_of(command.key), Level::Commit, LogIndex(0));
        let _ =
            engine.handle(now, Input::Request(Request { token, group: GROUP, slot, command: &bytes, level, after }));
    }

    /// Ends a turn. Returns its outputs, and the entries that it committed.
    fn end_turn(engine: &mut Engine, now: Instant) -> (Vec<String>, Vec<u8>) {
        let from = engine.applied(GROUP).expect("the group is here").index.next();
        let outputs = engine.end_turn(now).map(|output| format!("{output:?}")).collect();
        let mut entries = Vec::new();
        let read = engine.read_log(GROUP, from, |entry| {
            entries.extend_from_slice(entry.raw());
            ControlFlow::Continue(())
        });
        read.expect("they are retained");
        engine.check();
        (outputs, entries)
    }

    #[test]
    #[ignore = "slow; `.ci/run properties` runs it"]
    fn the_shortcut_gives_the_same_log_and_replies_as_an_encoded_request() {
        let (mut direct, mut encoded, mut random) = (leader(), leader(), fastrand::Rng::with_seed(1));
        let (mut shortcut_count, mut seen) = (0, BTreeSet::new());
        for step in 0..20_000 {
            let (now, token) = (Instant(step * 1_000), Token(step));
            let key = vec![random.choice(*b"ab").unwrap(); random.usize(..=21)];
            let value = vec![random.u8(..); random.usize(..=210)];
            let set = Command { value: &value, ..Command::new(Op::Set, &key) };
            let command = if random.u8(..3) == 0 { Command { flags: Flags::TTL, time: 9_000, ..set } } else { set };
            match direct.try_append_set(now, (token, GROUP, slot_of(&key)), &command) {
                Some(()) => shortcut_count += 1,
                None => handle(&mut direct, now, token, &command),
            }
            handle(&mut encoded, now, token, &command);
            if random.u8(..6) == 0 {
                let turn = end_turn(&mut direct, now);
                assert_eq!(turn, end_turn(&mut encoded, now), "step {step}");
                let kinds = ["Done", "NotHere", "KeyTooLong", "ValueTooLarge", "OutOfMemory", "Waiters"];
                seen.extend(kinds.into_iter().filter(|kind| turn.0.iter().any(|output| output.contains(kind))));
            }
        }
        assert!(shortcut_count > 400 && seen.len() == 6, "{shortcut_count} shortcuts, outcomes {seen:?}");
    }
}
