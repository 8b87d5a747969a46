//! Decides which table maps refuse the writes of clients: those that no check has found writable since the node started.
//!
//! A migration must not stop a feed. So a map that has worked once is not among them, nor is one whose table is yet to be created.
//! The rows of those are set aside.

use quorate_engine::serving::Unwritable;
use quorate_engine::sink::Wanted;

use crate::config::table_map::TableMap;
use crate::context::sink_queue::MapVerdict;

/// It outlives the connections to the database.
#[derive(Debug)]
pub(super) struct RefusedMaps {
    /// All maps, in the order of the configuration.
    maps: Vec<TableMap>,
    /// Each map that has been checked, with the reason for as long as it has always been refused.
    checked: Vec<MapVerdict>,
}

impl RefusedMaps {
    pub(super) fn new(maps: Vec<TableMap>) -> Self {
        Self { maps, checked: Vec::new() }
    }

    /// Takes the latest verdicts, and returns the keys to refuse if those have changed.
    pub(super) fn update(&mut self, verdicts: &[MapVerdict]) -> Option<Unwritable> {
        let mut has_changed = false;
        for verdict in verdicts.iter().filter(|verdict| verdict.has_table) {
            match self.checked.iter_mut().find(|known| known.map == verdict.map) {
                Some(known) if known.refusal.is_none() || known.refusal == verdict.refusal => continue,
                Some(known) => known.refusal.clone_from(&verdict.refusal),
                None => self.checked.push(verdict.clone()),
            }
            has_changed = true;
        }
        has_changed.then(|| {
            let mut unwritable = Unwritable::default();
            for verdict in &self.checked {
                if let Some(why) = verdict.describe_refusal() {
                    unwritable.add(self.keys_of(verdict.map.clone()), &why);
                }
            }
            unwritable
        })
    }

    /// Returns the keys whose first map this is. A read-through key has no row in the table of a later one.
    fn keys_of(&self, map: TableMap) -> Wanted {
        let maps = self.maps.clone();
        Wanted::new(move |key| {
            str::from_utf8(key).is_ok_and(|key| maps.iter().find(|it| it.matches(key)) == Some(&map))
        })
    }
}
