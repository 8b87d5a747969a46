//! Answers a query of the feed from the replica on this node.

use core::ops::ControlFlow;

use super::cursor::{Place, Position, Shown};
use super::page::{Event, Outcome, Page, Query};
use super::values::{NoState, Values, push_piece, push_value};
use crate::base::ids::{GroupId, LogIndex};
use crate::base::planted;
use crate::base::slots::{SlotRange, slot_of};
use crate::engine::Engine;
use crate::group::Scope;
use crate::group::changes::{COUNT_MAX, Change, ChangeId, State, Untold, Wanted};
use crate::machine::keys::kv::WalkPosition;
use crate::shard::router::RoutingTable;

/// The most that one query gets, whatever it asks for.
pub(super) const BYTES_MAX: usize = 1 << 20;

/// Returns the next page of a group.
///
/// # Errors
/// This replica cannot tell: another one may.
pub fn answer(engine: &Engine, table: &RoutingTable, group: GroupId, query: &Query) -> Result<Page, Untold> {
    let replica = Replica { engine, table, group, query };
    let page = query.snapshot.as_ref().map_or_else(|| replica.changes(), |from| replica.keys(from));
    let outcome = match page {
        Err(Untold::NotHere { .. }) if table.is_retired(group) && query.snapshot.is_none() => Outcome::Gone,
        // Otherwise the reader would wait for entries that never come.
        Err(Untold::Ahead { .. }) if replica.is_authoritative() => {
            Outcome::Diverged(Position::at(Place::after(replica.end()?)), replica.slots())
        }
        page => return page,
    };
    Ok(Page { events: Vec::new(), outcome })
}

struct Replica<'a> {
    engine: &'a Engine,
    table: &'a RoutingTable,
    group: GroupId,
    query: &'a Query,
}

impl Replica<'_> {
    fn changes(&self) -> Result<Page, Untold> {
        let Self { engine, table, group, query } = *self;
        self.check_shown()?;
        let Position { place, shown } = query.position;
        if self.has_lost_inheritance()
            && let end = self.end()?
            && end.index > LogIndex(0)
        {
            let outcome = Outcome::Gap(Position::at(Place::after(end)), self.slots());
            return Ok(Page { events: Vec::new(), outcome });
        }
        let wanted = Wanted {
            prefix: query.prefix[..].into(),
            // One more shows whether there is more.
            count: (query.count as u64).saturating_add(1),
            takes_what_is_left: place == Place::Oldest,
            groups: query.groups as u64,
            ..Wanted::behind(place.id())
        };
        let (mut values, mut events, mut bytes) = (Values::new(engine, table, group, shown), Vec::new(), 0);
        let (mut withheld, mut lacks_state) = (None, false);
        let progress = engine.read_changes(group, (&wanted, Scope::All), |id, change| {
            if withheld.is_some() || self.is_full(events.len(), bytes) || lacks_state {
                withheld.get_or_insert(id);
                return;
            }
            match self.event(id, change, &mut values) {
                Ok(event) => {
                    bytes += event.len_bytes();
                    events.push(event);
                }
                Err(NoState::MidEntry) => withheld = Some(id),
                Err(NoState::Gone) => lacks_state = true,
            }
        })?;
        let before = |id: ChangeId| if planted::is(planted::FEED_SKIPS_AN_EVENT) { id } else { id.previous() };
        let after = withheld.map_or(progress.after, before);
        // An empty log has no position to resume from.
        let place = if after == place.id() { place } else { Place::after(after) };
        let position = Position { place, shown: values.shown_at(after.index) };
        let outcome = match (progress.state, engine.successors_of(group)) {
            _ if lacks_state => return Ok(Page { events: Vec::new(), outcome: Outcome::Gone }),
            (State::Lost, _) => Outcome::Gap(Position::at(place), self.slots()),
            (State::BrokenOff, _) => Outcome::More(position),
            (State::AtEnd, _) if withheld.is_some() => Outcome::More(position),
            (State::AtEnd, _) if query.position.place == Place::Now => Outcome::CaughtUp(position),
            (State::AtEnd, Some(successors)) => Outcome::Finished(position, successors.to_vec()),
            // This replica has not heard of the cutover, so its log may be incomplete.
            (State::AtEnd, None) if query.is_retired => return Err(Untold::Copying { group }),
            (State::AtEnd, _) => Outcome::CaughtUp(position),
        };
        Ok(Page { events, outcome })
    }

    fn event(&self, id: ChangeId, change: &Change<'_>, values: &mut Values<'_>) -> Result<Event, NoState> {
        let mut event = Event::new(change.event);
        let tag = change.details.iter().find(|(name, _)| *name == "tag").map(|(_, tag)| slot_of(tag));
        match change.key {
            Some(key) => event.push("key", key),
            None => event.push_slots(tag.map_or(self.slots(), |slot| SlotRange { first: slot, last: slot })),
        }
        if change.key.is_none() && !self.query.prefix.is_empty() {
            // The details may name keys that the reader has no right to.
        } else if self.query.is_raw {
            change.details.iter().for_each(|(name, value)| event.push(name, &value[..]));
        } else {
            values.describe(id.index, change, &mut event)?;
        }
        event.push("group", self.group.to_string());
        event.push("id", id.to_string());
        Ok(event)
    }

    fn keys(&self, from: &WalkPosition) -> Result<Page, Untold> {
        let Self { engine, group, query, .. } = *self;
        if let Some(applied) = engine.applied(group).filter(|_| engine.is_mid_entry(group)) {
            let outcome = Outcome::Keys { applied: applied.index, next: Some(from.clone()) };
            return Ok(Page { events: Vec::new(), outcome });
        }
        let absent = if engine.has_group(group) { Untold::Copying { group } } else { Untold::NotHere { group } };
        let (keys, applied) =
            engine.applied_keys(group).filter(|(keys, _)| keys.slots().contains(from.slot())).ok_or(absent)?;
        self.check_shown()?;
        // I4.
        self.check_applied(query.position.place.id().index)?;
        let (mut events, mut bytes) = (Vec::new(), 0);
        let next = keys.walk(from, &query.prefix, |key, piece| {
            let mut event = Event::new("snapshot");
            event.push("key", key);
            match push_piece(&mut event, piece) {
                Some(value) if query.is_raw => event.push("value", &*value),
                Some(value) => push_value(&mut event, &value),
                None => {}
            }
            if query.is_raw {
                // Without it, the reader could not tell which of the later operands the value includes.
                event.push("as_of", applied.to_string());
            }
            event.push("group", group.to_string());
            bytes += event.len_bytes();
            events.push(event);
            !self.is_full(events.len(), bytes)
        });
        Ok(Page { events, outcome: Outcome::Keys { applied, next } })
    }

    /// Checks that this replica's values are no older than those that the reader has (I3).
    fn check_shown(&self) -> Result<(), Untold> {
        if let Shown::Through(index) = self.query.position.shown { self.check_applied(index) } else { Ok(()) }
    }

    fn check_applied(&self, index: LogIndex) -> Result<(), Untold> {
        match self.engine.applied(self.group).map(|applied| applied.index) {
            Some(applied) if applied < index => {
                Err(Untold::Ahead { group: self.group, after: ChangeId { index, rest: 0 }, applied })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether this replica has every entry that any other can have applied.
    fn is_authoritative(&self) -> bool {
        let Self { engine, group, query, .. } = *self;
        let Position { place, shown } = query.position;
        let seen = Shown::Through(place.id().index).max(if shown == Shown::Unknown { Shown::Nothing } else { shown });
        // A leader may report less than it has applied.
        let is_behind = engine.applied(group).is_some_and(|applied| Shown::Through(applied.index) < seen);
        engine.successors_of(group).is_some() || (engine.serves(group).is_some() && engine.hears(group) && is_behind)
    }

    /// Whether the reader is at the start of a successor that has begun anew after an accepted loss, without the keys of its
    /// sources. That position names no entry to compare. Only such a log has an entry 1: a seeded one continues its sources' indexes.
    fn has_lost_inheritance(&self) -> bool {
        let Self { engine, table, group, query } = *self;
        query.position.place == Place::after(ChangeId::START)
            && table.first_group(group) != group
            && engine.read_log(group, LogIndex(1), |_| ControlFlow::Break(())).is_ok()
    }

    fn end(&self) -> Result<ChangeId, Untold> {
        Ok(self.engine.read_changes(self.group, (&Wanted::behind(ChangeId::END), Scope::All), |_, _| {})?.after)
    }

    fn is_full(&self, count: usize, bytes: usize) -> bool {
        count as u64 >= COUNT_MAX || count >= self.query.count || bytes > self.query.bytes.min(BYTES_MAX)
    }

    fn slots(&self) -> SlotRange {
        self.engine.log_slots(self.group).unwrap_or_else(|| self.table.slots_around(self.group))
    }
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::base::ids::{NodeId, Slot};
    use crate::base::slots::SlotMap;
    use crate::config::Config;
    use crate::shard::router::{GroupUpdate, Router};
    use crate::testing::cluster::Cluster;

    const NODE: NodeId = NodeId(1);

    fn has_gap_at_start(cluster: &Cluster, group: GroupId) -> bool {
        let mut router = Router::<()>::new(NODE, SlotMap::new(1).expect("one partition"), Duration::from_secs(1), 1);
        router.update(
            cluster.now(),
            group,
            GroupUpdate::of(cluster.core(), cluster.record(group).config_update()),
            None,
        );
        let query = Query {
            prefix: Vec::new().into(),
            position: Position::at(Place::after(ChangeId::START)),
            snapshot: None,
            count: 10,
            bytes: BYTES_MAX,
            groups: 1,
            is_raw: false,
            is_retired: false,
            prefers_leader: false,
        };
        matches!(
            answer(cluster.engine(NODE), router.table(), group, &query).expect("it serves").outcome,
            Outcome::Gap(..)
        )
    }

    #[test]
    fn a_reader_at_the_start_of_a_successor_is_reset_if_that_has_lost_its_inherited_keys() {
        let config = Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() };
        let mut cluster = Cluster::start(1, 1, 1, 1, config);
        cluster.run_for(5);
        cluster.split(GroupId(0), Slot(100));
        cluster.run_for(400);
        let successor = cluster.group_of(Slot(100));
        assert!(!has_gap_at_start(&cluster, successor));
        cluster.crash(NODE);
        cluster.restart(NODE);
        cluster.accept_loss(successor, &[NODE]);
        cluster.run_for(400);
        assert!(has_gap_at_start(&cluster, successor));
    }
}
