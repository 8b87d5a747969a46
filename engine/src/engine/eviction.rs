//! What the engine offers to the eviction of its shard.

use super::Engine;
use crate::base::ids::{GroupId, LogIndex};
use crate::base::time::Instant;
use crate::group::{Group, Shared};

impl Engine {
    /// Counts the memory of the policy against the limit, and begins to record uses. Called once.
    pub(crate) fn reserve_for_eviction(&mut self, bytes: usize) {
        self.shared.eviction.metadata_bytes = bytes;
        self.shared.used_bytes += bytes;
        self.shared.eviction.uses.enable();
    }

    /// Calls `visit` for each use of a key that no request has named, since the last call.
    pub(crate) fn drain_uses(&mut self, visit: impl FnMut(&[u8])) {
        self.shared.eviction.uses.drain(visit);
    }

    /// Returns how many bytes eviction should free, including those that it has in flight.
    #[inline]
    pub(crate) fn eviction_demand(&self) -> usize {
        let Shared { used_bytes, reserved_bytes, eviction, .. } = &self.shared;
        let for_held =
            eviction.ceiling_bytes.map_or(0, |ceiling| (used_bytes + reserved_bytes).saturating_sub(ceiling));
        self.shared.bytes_to_free().max(for_held)
    }

    /// Sets whether writes that do not fit wait, and has those that do wait try again at the end of the turn.
    pub(crate) fn review_held_writes(&mut self, may_make_room: bool) {
        self.shared.eviction.may_make_room = may_make_room;
        self.shared.eviction.ceiling_bytes = None;
        if let Some(position) = self.shared.evaluations.groups.front().and_then(|group| self.position(*group)) {
            self.mark_dirty(position);
        }
    }

    /// Whether there may soon be more keys to evict: writes are in flight, or wait for the database.
    pub(crate) fn expects_candidates(&self) -> bool {
        let is_checking = self.has_read_through() && self.shared.read_through.has_groups();
        let is_applying = self.groups.iter().any(Group::is_mid_entry);
        self.shared.reserved_bytes > 0 || is_checking || is_applying || self.replicas_with_keys().any(Group::has_pins)
    }

    /// Iterates over the replicas that have keys, and are neither known to be corrupt nor mid-entry.
    pub(crate) fn replicas_with_keys(&self) -> impl Iterator<Item = &Group> {
        self.live_groups().filter(|group| group.key_count() > 0 && !group.is_corrupt() && !group.is_mid_entry())
    }

    /// Returns how many keys a replica has evicted.
    pub(crate) fn evicted_count_of(&self, group: GroupId) -> Option<u64> {
        Some(self.groups[self.position(group)?].evicted_count())
    }

    /// Returns a number that changes when any replica evicts a key.
    pub(crate) fn evicted_count(&self) -> u64 {
        self.groups.iter().map(Group::evicted_count).sum()
    }

    /// See [`Group::evict`]. Returns whether evictions of the group are in flight afterwards.
    pub(crate) fn evict(&mut self, now: Instant, group: GroupId, victims: (LogIndex, &[&[u8]])) -> bool {
        let Some(position) = self.position(group) else { return false };
        self.mark_dirty(position);
        self.guard_with_room(position, |group, shared| group.evict(shared, now, victims));
        self.groups[position].is_evicting()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{Incarnation, NodeId, ReplicaId};
    use crate::base::slots::{SlotMap, slot_of};
    use crate::config::{Config, Placement};
    use crate::engine::Input;
    use crate::group::Copies;
    use crate::group::output::{Outcome, Output, Refusal, Token};
    use crate::group::{Level, Request};
    use crate::machine::command::{Command, Flags, Op};
    use crate::machine::extension::evaluation::publish;
    use crate::machine::extension::transaction::Transaction;
    use crate::machine::keys::kv::Hand;
    use crate::machine::keys::stored::StoredValue;
    use crate::machine::leases::lease::LeaseVerb;
    use crate::protocol::memory::Pressure;

    const GROUP: GroupId = GroupId(0);
    /// At time 0 no leader has a read lease.
    const NOW: Instant = Instant(1);
    const LATEST: LogIndex = LogIndex(u64::MAX);
    /// Two of them fit.
    const VALUE: &[u8] = &[0; 1_500];

    /// Returns the only replica of a group with the keys `a` and `b`. It commits at the end of a turn.
    fn full_engine() -> Engine {
        full_engine_at_scale(1)
    }

    fn full_engine_at_scale(scale: usize) -> Engine {
        let node = NodeId(1);
        let placement = Placement::new(SlotMap::new(1).unwrap(), vec![node], 1, 1).unwrap();
        let config = Config {
            log_bytes: 4 << 20,
            value_bytes_max: scale << 12,
            memory_bytes_max: scale << 12,
            ..Config::default()
        };
        let own = ReplicaId { node, incarnation: Incarnation(1) };
        let mut engine =
            Engine::new(config.build().unwrap(), own, vec![placement.group(GROUP).with_incarnation(own.incarnation)]);
        end_turn(&mut engine);
        for key in [b"a", b"b"] {
            submit(&mut engine, set(key, &VALUE.repeat(scale)));
        }
        assert_eq!(end_turn(&mut engine), ["done"; 2]);
        engine
    }

    fn set<'a>(key: &'a [u8], value: &'a [u8]) -> Command<'a> {
        Command { value, ..Command::new(Op::Set, key) }
    }

    fn replies<'a>(outputs: impl Iterator<Item = Output<'a>>) -> Vec<&'static str> {
        let name = |output: Output<'a>| {
            let Output::Reply { outcome, .. } = output else { return None };
            let is_full = matches!(outcome, Outcome::Refused(Refusal::OutOfMemory { .. }));
            assert!(is_full || matches!(outcome, Outcome::Done { .. }), "{outcome:?}");
            Some(if is_full { "OOM" } else { "done" })
        };
        outputs.filter_map(name).collect()
    }

    fn submit(engine: &mut Engine, command: Command<'_>) -> Vec<&'static str> {
        let (mut bytes, slot) = (Vec::new(), slot_of(command.key));
        command.encode_into(&mut bytes);
        let (token, level) = (Token(u64::from(slot.0)), Level::Commit);
        let request = Request { token, group: GROUP, slot, command: &bytes, level, after: LogIndex(0) };
        replies(engine.handle(NOW, Input::Request(request)))
    }

    fn end_turn(engine: &mut Engine) -> Vec<&'static str> {
        replies(engine.end_turn(NOW))
    }

    fn evict(engine: &mut Engine, seen: LogIndex, key: &[u8]) -> bool {
        engine.evict(NOW, GROUP, (seen, &[key][..]))
    }

    #[test]
    fn a_key_with_a_write_in_flight_or_a_lease_stays() {
        let mut engine = full_engine();
        submit(&mut engine, set(b"a", b"new"));
        assert!(!evict(&mut engine, LATEST, b"a"));
        let grant = Command { flags: Flags(LeaseVerb::Grant as u8), ..Command::new(Op::Lease, b"b") };
        submit(&mut engine, Command { value: b"holder", number: 10_000_000_000, ..grant });
        assert!(evict(&mut engine, LATEST, b"b"), "the lease is not applied yet");
        assert_eq!(end_turn(&mut engine), ["done"; 2]);
        assert!(!evict(&mut engine, LATEST, b"b"));
        assert_eq!((engine.key_count(), engine.evicted_count()), (2, 0));
    }

    #[test]
    fn victims_from_before_the_last_eviction_are_ignored() {
        let mut engine = full_engine();
        let seen = engine.applied(GROUP).unwrap().index;
        assert!(evict(&mut engine, seen, b"a"));
        end_turn(&mut engine);
        assert!(!evict(&mut engine, seen, b"b"));
        assert!(evict(&mut engine, seen.next(), b"b"));
        end_turn(&mut engine);
        assert_eq!((engine.key_count(), engine.evicted_count()), (0, 2));
    }

    #[test]
    fn writes_wait_in_order_for_room_while_it_may_come() {
        let mut engine = full_engine();
        assert_eq!(submit(&mut engine, set(b"c", VALUE)), ["OOM"]);
        engine.review_held_writes(true);
        assert!(submit(&mut engine, set(b"c", VALUE)).is_empty());
        assert!(submit(&mut engine, set(b"d", b"fits")).is_empty());
        assert!(end_turn(&mut engine).is_empty());
        assert!((1..VALUE.len()).contains(&engine.eviction_demand()), "a part of the room is there");
        assert!(evict(&mut engine, LATEST, b"a"));
        end_turn(&mut engine);
        assert_eq!(engine.eviction_demand(), 0, "although the write has not tried again");
        assert_eq!(end_turn(&mut engine), ["done"; 2]);

        assert!(submit(&mut engine, set(b"e", VALUE)).is_empty());
        engine.review_held_writes(false);
        assert_eq!(end_turn(&mut engine), ["OOM"]);
    }

    #[test]
    fn a_proposal_waits_for_the_padding_of_each_write() {
        let (mut engine, mut transaction) = (full_engine_at_scale(4), Transaction::default());
        engine.review_held_writes(true);
        for _ in 0..5 {
            transaction.push(&Command { number: 1200, value: b"x", ..Command::new(Op::SetRange, b"c") });
        }
        let transaction = transaction.build();
        let (token, slot, command) = (Token(1), slot_of(b"c"), transaction.as_bytes());
        let request = Request { token, group: GROUP, slot, command, level: Level::Decided, after: LogIndex(0) };
        assert!(replies(engine.handle(NOW, Input::Request(request))).is_empty());
        assert!(end_turn(&mut engine).is_empty());
        assert!(engine.eviction_demand() > 0);
    }

    #[test]
    fn no_write_waits_or_evicts_for_a_replica_that_is_full() {
        let mut engine = full_engine();
        engine.review_held_writes(true);
        engine.set_memory_pressure(NodeId(1), Some(Pressure { room_bytes: 0, excess_bytes: 0 }));
        assert_eq!(submit(&mut engine, set(b"c", b"small")), ["OOM"]);
        end_turn(&mut engine);
        assert_eq!(engine.eviction_demand(), 0);
    }

    #[test]
    fn a_loaded_row_asks_for_the_room_that_it_lacks() {
        let mut engine = full_engine();
        engine.set_read_through(|key| key == b"c");
        engine.review_held_writes(true);
        submit(&mut engine, Command::new(Op::Get, b"c"));
        end_turn(&mut engine);
        let load = engine.next_load().unwrap();
        engine.finish_load(NOW, &load, Ok(Some(StoredValue::Text(VALUE.into()))), None);
        for _ in 0..2 {
            end_turn(&mut engine);
            assert!(engine.eviction_demand() > 0);
            engine.review_held_writes(true);
        }
        assert!(evict(&mut engine, LATEST, b"a"));
        for _ in 0..2 {
            end_turn(&mut engine);
        }
        assert_eq!((engine.key_count(), engine.evicted_count(), engine.eviction_demand()), (2, 1, 0));
    }

    #[test]
    fn a_key_that_the_database_lacks_is_neither_offered_nor_evicted() {
        let mut engine = full_engine();
        engine.set_read_through(|_| true);
        submit(&mut engine, set(b"a", b"new"));
        assert_eq!(end_turn(&mut engine), ["done"]);
        assert!(!evict(&mut engine, LATEST, b"b"), "it may be from before its pattern");
        engine.unpin_stored(NOW, GROUP, LogIndex(0), &|_| true, Copies::Stored);
        let mut offered = Vec::new();
        engine.groups[0].sample(&mut Hand::default(), 2, |sampled| offered.push(sampled.key.to_vec()));
        assert_eq!(offered, [b"b"]);
        assert!(engine.expects_candidates());
        assert!(!evict(&mut engine, LATEST, b"a"));
        engine.unpin_stored(NOW, GROUP, LATEST, &|_| false, Copies::Unknown);
        end_turn(&mut engine);
        assert!(evict(&mut engine, LATEST, b"a"));
    }

    #[test]
    fn an_evaluation_that_has_waited_for_one_batch_runs_before_the_next() {
        let (mut engine, evaluated) = (full_engine(), publish(b"channel", b"message"));
        assert!(evict(&mut engine, LATEST, b"a"));
        submit(&mut engine, Command { key: b"a", ..evaluated.command() });
        assert!(end_turn(&mut engine).is_empty());
        assert!(!evict(&mut engine, LATEST, b"b"));
        end_turn(&mut engine);
        assert!(evict(&mut engine, LATEST, b"b"));
    }
}
