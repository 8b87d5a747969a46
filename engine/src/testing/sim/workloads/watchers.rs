//! Change stream readers, each of which mirrors one group's strings while switching between replicas.
//!
//! At the end each mirror must equal the state. This checks that no change is missed, duplicated or spurious, even
//! across losses.
//!
//! Readers have their own random generator and run between the nodes' turns, so they do not change the cluster's
//! schedule.

use super::sketches::SUFFIX;
use crate::base::ids::{GroupId, NodeId};
use crate::engine::Engine;
use crate::group::changes::{Change, ChangeId, State, Untold, Wanted};
use crate::machine::database::FLUSH_EVENT;
use crate::machine::keys::stored::StoredValue;
use crate::testing::sim::Sim;
use crate::testing::sim::swarm::Feature;
use crate::util::flat::FlatMap;

/// A change stream reader and its mirror of one group.
pub(in crate::testing::sim) struct Watcher {
    group: GroupId,
    after: ChangeId,
    copy: Copy,
}

/// Strings by their keys.
type Copy = FlatMap<Vec<u8>, Vec<u8>>;

/// A watcher runs once in this many node turns, on average.
const TURNS: u32 = 16;

impl Watcher {
    /// Creates one for each group.
    pub(in crate::testing::sim) fn all(groups: impl Iterator<Item = GroupId>) -> Vec<Self> {
        groups.map(|group| Self { group, after: ChangeId::START, copy: Copy::new() }).collect()
    }

    /// Reads up to `count` changes from a replica; returns the state of the stream.
    fn read(&mut self, engine: &Engine, count: u64) -> Result<State, Untold> {
        if engine.is_mid_entry(self.group) {
            // It could not rebuild its mirror.
            return Ok(State::BrokenOff);
        }
        let wanted = Wanted { count, ..Wanted::behind(self.after) };
        let mut is_rewritten = false;
        let progress = engine.changes(self.group, &wanted, |id, change| {
            assert!(id > self.after, "{id} comes behind {}", self.after);
            self.after = id;
            is_rewritten |= !follow(&mut self.copy, change);
        })?;
        self.after = progress.after;
        if progress.state == State::Lost || is_rewritten {
            // Rebuild the mirror from the state, and continue from the end of the stream.
            let all = engine.changes(self.group, &Wanted::behind(ChangeId::END), |_, _| ())?;
            (self.after, self.copy) = (all.after, copy_of(engine, self.group));
        }
        Ok(progress.state)
    }
}

/// Applies a change to a mirror; `false` if the change does not identify the affected keys.
fn follow(copy: &mut Copy, Change { event, key, details }: &Change<'_>) -> bool {
    let detail = |name: &str| details.iter().find(|(known, _)| *known == name).map(|(_, value)| value.to_vec());
    let number = |text: Vec<u8>| String::from_utf8(text).expect("digits").parse::<i64>().expect("a number");
    let Some(key) = key.map(<[u8]>::to_vec) else {
        if *event == FLUSH_EVENT {
            let prefix = [&b"{"[..], &detail("tag").expect("the tag")[..], &b"}"[..]].concat();
            copy.retain(|key, _| !key.starts_with(&prefix));
            return true;
        }
        copy.clear();
        return *event == "flushall";
    };
    match *event {
        "set" => _ = copy.insert(key, detail("value").expect("the value")),
        "append" => copy.entry(key).or_default().extend(detail("part").expect("the part")),
        "incrby" => {
            let before = copy.get(&key).map_or(0, |text| number(text.clone()));
            copy.insert(key, (before + number(detail("by").expect("a number"))).to_string().into_bytes());
        }
        "setbit" => {
            let offset = usize::try_from(number(detail("offset").expect("the offset"))).expect("it is not negative");
            let text = copy.entry(key).or_default();
            text.resize(text.len().max(offset / 8 + 1), 0);
            text[offset / 8] |= u8::from(number(detail("bit").expect("the bit")) == 1) << (7 - offset % 8);
        }
        // It names only its key, so HyperLogLogs are not compared.
        "pfadd" => {}
        "del" | "expired" | "evicted" => _ = copy.remove(&key),
        // Only strings are compared.
        "expire" | "persist" | "hset" | "hdel" | "hincrby" => {}
        "rpush" | "lpush" | "lpop" | "lmove" | "xadd" | "xtrim" | "zadd" | "zpopmin" | "zremrangebyscore"
        | "restore" | "changed" => {}
        "xgroup-create" | "xreadgroup" | "xack" => {}
        event => panic!("no client does {event} here"),
    }
    true
}

pub(super) fn copy_of(engine: &Engine, group: GroupId) -> Copy {
    let slots = engine.slots(group).expect("it has told of the group");
    let names = slots.slots().flat_map(|slot| engine.names_behind(group, slot, None, usize::MAX));
    let stored = names.filter_map(|name| {
        // A corrupt value is detected later.
        let stored = engine.stored(group, &name).ok()??;
        let StoredValue::Text(text) = stored.value else { return None };
        Some((name.to_vec(), text))
    });
    stored.collect()
}

impl Sim {
    /// Occasionally runs the feed reader and the watchers of the node's groups.
    pub(in crate::testing::sim) fn watch(&mut self, id: NodeId) {
        self.read_feed();
        let Some(engine) = self.nodes[&id].engine() else { return };
        let mut has_lost = false;
        for watcher in self.watchers.iter_mut().filter(|watcher| engine.has_group(watcher.group)) {
            if self.watchers_rng.u32(..TURNS) == 0 {
                let count = 1 << self.watchers_rng.u8(..8);
                let Ok(state) = watcher.read(engine, count) else { continue };
                has_lost |= state == State::Lost;
                self.meetings.record(self.now, watcher.group, Feature::Changes);
            }
        }
        if has_lost {
            self.note("a reader of changes could not go on");
        }
    }

    /// Compares the watchers' mirrors with the groups.
    ///
    /// # Panics
    /// If they differ.
    pub(in crate::testing::sim) fn check_watchers(&mut self) {
        for mut watcher in core::mem::take(&mut self.watchers) {
            let group = watcher.group;
            if self.groups().all(|live| live != group) {
                continue;
            }
            let engine = self.nodes[&self.leader_of(group)].engine().expect("all nodes are up");
            if let Err(Untold::Ahead { .. }) = watcher.read(engine, 100) {
                // Its last change was lost, so it restarts from the beginning, as a client must.
                assert!(self.plan.faults.losses.is_some(), "{} is ahead, and nothing was lost", watcher.after);
                watcher = Watcher { group, after: ChangeId::START, copy: Copy::new() };
            }
            while watcher.read(engine, 100).expect("the leader can tell") != State::AtEnd {}
            let is_meant =
                |(key, _): &(Vec<u8>, Vec<u8>)| !key.starts_with(b"flip") && !key.ends_with(SUFFIX.as_bytes());
            let told: Copy = watcher.copy.into_iter().filter(is_meant).collect();
            let held: Copy = copy_of(engine, group).into_iter().filter(is_meant).collect();
            assert_eq!(told, held, "what was told of group {group} does not come to what it holds");
            self.check_effects(group);
        }
    }

    /// Checks that all replicas have recorded the same effects for the entries that they share.
    fn check_effects(&self, group: GroupId) {
        let engines = self.nodes.values().filter_map(|node| node.engine());
        let journals: Vec<_> = engines
            .filter_map(|engine| {
                let (journal, applied) = (engine.journal(group)?, engine.applied(group)?);
                Some((journal, journal.starting_at(journal.lost_through()).next()?.0..=applied.index))
            })
            .collect();
        for ((one, one_range), (other, other_range)) in journals.iter().zip(journals.iter().skip(1)) {
            let (first, last) = (*one_range.start().max(other_range.start()), *one_range.end().min(other_range.end()));
            let [one, other] = [one, other]
                .map(|journal| journal.starting_at(first).take_while(|(index, _)| *index <= last).collect::<Vec<_>>());
            assert_eq!(one, other, "replicas of group {group} have recorded different effects");
        }
    }
}
