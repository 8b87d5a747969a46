//! What one transaction has found locked, forbidden or altered, so that it need not try every row of such a table.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::config::table_map::TableMap;

/// After this many blocked puts or deletes of a map, its others count as blocked too.
const TRIES_MAX: usize = 8;

pub(super) struct Obstacles<'a> {
    maps: &'a [TableMap],
    /// How many rows were blocked, and why the last one was.
    found: RefCell<BTreeMap<Class, (usize, String)>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    Put,
    Delete,
}

/// The position of the first map that matches a key, and what is done to its row.
type Class = (Option<usize>, Action);

impl<'a> Obstacles<'a> {
    pub(super) fn new(maps: &'a [TableMap]) -> Self {
        Self { maps, found: RefCell::default() }
    }

    pub(super) fn record_row(&self, key: &str, action: Action, why: &str) {
        let place = self.maps.iter().position(|map| map.matches(key));
        let mut found = self.found.borrow_mut();
        let entry = found.entry((place, action)).or_default();
        *entry = (entry.0 + 1, why.to_owned());
    }

    pub(super) fn record_table(&self, place: usize, why: &str) {
        for action in [Action::Put, Action::Delete] {
            self.found.borrow_mut().insert((Some(place), action), (TRIES_MAX, why.to_owned()));
        }
    }

    /// Returns why a row is not worth trying.
    pub(super) fn find(&self, key: &str, action: Action) -> Option<String> {
        let is_in = |place: Option<usize>| match place {
            Some(place) => self.maps[place].matches(key),
            None => !self.maps.iter().any(|map| map.matches(key)),
        };
        self.found.borrow().iter().find_map(|(class, (count, why))| {
            (*count >= TRIES_MAX && class.1 == action && is_in(class.0)).then(|| why.clone())
        })
    }
}
