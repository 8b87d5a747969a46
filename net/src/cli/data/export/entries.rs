//! Joins the changes that the feed reports for the fields of a stream entry.
//!
//! A page of the feed may end within an entry. The fields so far are then saved with the cursor.

use quorate_engine::slots::slot_of;
use serde::{Deserialize, Serialize};

use super::source::Change;

/// A whole entry has this field once for each name and value.
pub(super) const FIELDS: &str = "fields";
const INDEX: &str = "field_index";
const COUNT: &str = "field_count";
/// As JSON they take up to four times as much, which must fit in a value.
const SAVED_BYTES_MAX: usize = 64 << 10;

/// How a stream entry becomes records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    ByField,
    Whole,
}

/// The entries whose last field is still to come: at most one for each group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct OpenEntries(Vec<OpenEntry>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct OpenEntry {
    group: u32,
    key: Vec<u8>,
    entry: Vec<u8>,
    /// Names and values in turn.
    items: Vec<Vec<u8>>,
}

impl OpenEntries {
    /// Returns the changes to publish. An entry keeps the shape in which it was begun, even by another run.
    pub(super) fn join(
        &mut self,
        changes: &[Change],
        shape: Shape,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<Change>, String> {
        self.0.retain(|open| is_wanted(&open.key));
        let mut joined = Vec::new();
        for change in changes.iter().filter(|change| change.field("key").is_none_or(&is_wanted)) {
            match change.field("event") {
                Some(b"cutover") => {}
                Some(b"xadd") => joined.extend(self.add_field(change, shape)?),
                Some(b"reset") => {
                    self.0.retain(|open| !open.is_lost_in(change));
                    joined.push(change.clone());
                }
                _ => joined.push(change.clone()),
            }
        }
        Ok(joined)
    }

    /// Whether they are small enough. If not, the save waits for a later page.
    pub(super) fn can_be_saved(&self) -> bool {
        self.0.iter().flat_map(|open| &open.items).map(|item| item.len() + 1).sum::<usize>() <= SAVED_BYTES_MAX
    }

    fn add_field(&mut self, change: &Change, shape: Shape) -> Result<Option<Change>, String> {
        let field = |name| change.field(name).unwrap_or_default();
        let held = self.0.iter().position(|open| open.key == field("key")).map(|at| self.0.swap_remove(at));
        let Some((index, count)) = change.number(INDEX).zip(change.number(COUNT)) else {
            return if shape == Shape::ByField && held.is_none() {
                Ok(Some(change.clone()))
            } else {
                Err("a node does not report where stream entries end; upgrade all nodes to use --whole-entries".into())
            };
        };
        let mut open = match held.filter(|open| open.entry == field("entry") && open.items.len() == 2 * index) {
            Some(open) => open,
            None if shape == Shape::Whole && index == 0 => OpenEntry {
                group: change.group,
                key: field("key").into(),
                entry: field("entry").into(),
                items: Vec::new(),
            },
            None => {
                let mut released = change.clone();
                released.fields.retain(|(name, _)| name != INDEX && name != COUNT);
                return Ok(Some(released));
            }
        };
        open.items.extend([field("field").into(), field("value").into()]);
        if index + 1 < count {
            self.0.push(open);
            return Ok(None);
        }
        let head = [("event", b"xadd".to_vec()), ("key", open.key), ("entry", open.entry)];
        let fields = head.into_iter().chain(open.items.into_iter().map(|item| (FIELDS, item)));
        let fields = fields.map(|(name, value)| (name.to_owned(), value)).collect();
        Ok(Some(Change { group: change.group, id: change.id.clone(), fields }))
    }
}

impl OpenEntry {
    fn is_lost_in(&self, reset: &Change) -> bool {
        let slots = reset.field("slots").and_then(|slots| str::from_utf8(slots).ok()?.split_once('-'));
        let slots = slots.and_then(|(first, last)| Some(first.parse::<u16>().ok()?..=last.parse().ok()?));
        slots.map_or(self.group == reset.group, |slots| slots.contains(&slot_of(&self.key).0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes changes as `NAME=VALUE ..`, and returns the values of each result.
    fn join(open: &mut OpenEntries, shape: Shape, lines: &[&str]) -> Result<Vec<String>, String> {
        let field = |word: &str| word.split_once('=').map(|(name, value)| (name.to_owned(), value.into()));
        let change = |line: &&str| Change { group: 0, id: None, fields: line.split(' ').filter_map(field).collect() };
        let joined = open.join(&lines.iter().map(change).collect::<Vec<_>>(), shape, |_| true)?;
        let show =
            |it: &Change| it.fields.iter().map(|(_, it)| String::from_utf8_lossy(it)).collect::<Vec<_>>().join(" ");
        Ok(joined.iter().map(show).collect())
    }

    const FIRST: &str = "event=xadd key=s entry=1-0 field=px value=100 field_index=0 field_count=2";
    const LAST: &str = "event=xadd key=s entry=1-0 field=qty value=5 field_index=1 field_count=2";

    #[test]
    fn an_entry_keeps_its_shape_across_a_save() {
        let mut open = OpenEntries::default();
        assert_eq!(join(&mut open, Shape::Whole, &[FIRST, "event=del key=a"]).unwrap(), ["del a"]);
        let mut open = serde_json::from_slice(&serde_json::to_vec(&open).unwrap()).unwrap();
        let expected = ["xadd s 1-0 px 100 qty 5", "xadd s 1-0 px 100"];
        assert_eq!(join(&mut open, Shape::ByField, &[LAST, FIRST]).unwrap(), expected);
        assert_eq!(join(&mut open, Shape::Whole, &[LAST]).unwrap(), ["xadd s 1-0 qty 5"]);
    }

    #[test]
    fn a_gap_drops_an_open_entry_and_an_older_node_is_an_error() {
        let mut open = OpenEntries::default();
        assert_eq!(join(&mut open, Shape::Whole, &[FIRST, "event=reset slots=0-16383"]).unwrap(), ["reset 0-16383"]);
        assert!(open.0.is_empty());
        let old = ["event=xadd key=s entry=* field=px value=100"];
        assert!(join(&mut open, Shape::Whole, &old).unwrap_err().contains("upgrade"));
        assert_eq!(join(&mut open, Shape::ByField, &old).unwrap(), ["xadd s * px 100"]);
    }
}
