//! Keeps loads from reading a database that has lost commits, until the sink has repaired their groups.

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{GroupId, LogIndex};
use quorate_engine::sink::Load;
use tokio_postgres::{Client, SimpleQueryMessage};

use super::read_through::BEGIN_TABLES;
use super::{Error, Found};

const ROLLED_BACK: &str = "the database has lost commits, and the node has yet to repeat them; try again";

/// The marks of the groups that have finished a full copy.
pub(super) struct Marks(FlatMap<GroupId, LogIndex>);

impl Marks {
    /// Runs the statements `begin`, reads the marks, and runs [`BEGIN_TABLES`], in one round trip.
    pub(super) async fn read_after(begin: &str, client: &Client, loads: &[&Load]) -> Result<Self, Error> {
        let groups: Vec<String> = loads.iter().map(|load| load.mark_group.0.to_string()).collect();
        let query = format!(
            "{begin}; SELECT grp, through FROM quorate.groups WHERE grp = ANY('{{{}}}'); {BEGIN_TABLES}",
            groups.join(",")
        );
        let decode = |message: &SimpleQueryMessage| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            Some((GroupId(row.get(0)?.parse().ok()?), LogIndex(row.get(1)?.parse().ok()?)))
        };
        Ok(Self(client.simple_query(&query).await?.iter().filter_map(decode).collect()))
    }

    /// Returns what a load has found, unless that may be older than an acknowledged write.
    pub(super) fn check(&self, load: &Load, found: Found) -> Found {
        let mark = self.0.get(&load.mark_group).copied().unwrap_or_default();
        if mark < load.mark_min { Found::Unusable(String::from(ROLLED_BACK)) } else { found }
    }
}
