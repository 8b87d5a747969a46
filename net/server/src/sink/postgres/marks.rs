//! Keeps loads from reading a database that has lost commits, until the sink has repaired their groups.

use std::collections::BTreeMap;

use quorate_engine::ids::{GroupId, LogIndex};
use quorate_engine::sink::Load;
use tokio_postgres::{Client, SimpleQueryMessage};

use super::{Error, Found};

const ROLLED_BACK: &str = "the database has lost commits, and the node has yet to repeat them; try again";

/// The marks of the groups that have a record. A full copy leaves a group without one.
pub(super) struct Marks(BTreeMap<GroupId, Option<LogIndex>>);

impl Marks {
    /// Runs the statements `begin`, and reads the marks in the same round trip.
    pub(super) async fn read_after(begin: &str, client: &Client, loads: &[&Load]) -> Result<Self, Error> {
        let groups: Vec<String> = loads.iter().map(|load| load.group.0.to_string()).collect();
        let query =
            format!("{begin}; SELECT grp, through FROM quorate.groups WHERE grp = ANY('{{{}}}')", groups.join(","));
        let decode = |message: &SimpleQueryMessage| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            Some((GroupId(row.get(0)?.parse().ok()?), row.get(1).map(str::parse).transpose().ok()?.map(LogIndex)))
        };
        Ok(Self(client.simple_query(&query).await?.iter().filter_map(decode).collect()))
    }

    /// Returns what a load has found, unless that may be older than an acknowledged write.
    pub(super) fn check(&self, load: &Load, found: Found) -> Found {
        let mark = self.0.get(&load.group).copied().unwrap_or(Some(LogIndex(0)));
        if mark.is_some_and(|mark| mark < load.mark_min) { Found::Unusable(String::from(ROLLED_BACK)) } else { found }
    }
}
