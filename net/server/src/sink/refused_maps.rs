//! Decides which table maps refuse the writes of clients: those that no check has found writable since the node started.
//!
//! A migration must not stop a feed. So a map that has worked once is not among them, nor is one whose table is yet to be created.
//! The rows of those are set aside.

use quorate_engine::serving::Unwritable;
use quorate_engine::sink::Wanted;
use quorate_resp::glob;

use crate::config::table_map::TableMap;
use crate::context::sink_queue::MapVerdict;

/// It outlives the connections to the database.
#[derive(Debug)]
pub(super) struct RefusedMaps {
    /// All maps, in the order of the configuration.
    maps: Vec<TableMap>,
    read_through: Vec<String>,
    /// Each map that has been checked, with the reason for as long as it has always been refused.
    checked: Vec<MapVerdict>,
}

impl RefusedMaps {
    pub(super) fn new(maps: Vec<TableMap>, read_through: Vec<String>) -> Self {
        Self { maps, read_through, checked: Vec::new() }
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

    /// Returns the keys that have a row in the map's table. A read-through key has one only in that of its first map.
    fn keys_of(&self, map: TableMap) -> Wanted {
        let earlier = Vec::from_iter(self.maps.iter().take_while(|it| **it != map).cloned());
        let read_through = self.read_through.clone();
        let is_elsewhere = move |key: &str| {
            earlier.iter().any(|it| it.matches(key)) && glob::matches_any(&read_through, key.as_bytes())
        };
        Wanted::new(move |key| str::from_utf8(key).is_ok_and(|key| map.matches(key) && !is_elsewhere(key)))
    }
}
