//! Reads and writes a stream with its consumer groups.

use std::collections::BTreeSet;

use redis::Value;

use super::fault::Fault;
use super::reply::{self, Bytes};
use super::server::{Request, Server};
use super::value::{PART_LEN, check_exists, read_fitting};

/// Everything about a stream but its entries.
pub(super) struct Stream {
    pub(super) groups: Vec<Group>,
    pub(super) last: Id,
    /// How many entries were ever added, and the largest deleted id. Redis reports them from version 7.
    history: Option<(i64, Id)>,
}

pub(super) struct Group {
    pub(super) name: Bytes,
    pub(super) delivered: Id,
    pub(super) consumers: Vec<Bytes>,
    pub(super) pending: Vec<Pending>,
    read_count: Option<i64>,
}

pub(super) struct Pending {
    pub(super) id: Id,
    pub(super) consumer: Bytes,
    pub(super) delivery_count: i64,
    idle_ms: i64,
}

/// The milliseconds in the upper half, and the sequence number in the lower.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Id(u128);

/// An id with its fields and values.
pub(super) type Entry = (Id, Vec<Bytes>);

impl Stream {
    pub(super) fn read(server: &mut Server, database: i64, key: &[u8]) -> Result<Self, Fault> {
        let groups = reply::list(server.call(database, Request::new("XINFO GROUPS", key))?)?;
        let groups = groups.into_iter().map(|group| Group::read(server, database, key, group));
        let mut groups = groups.collect::<Result<Vec<_>, _>>()?;
        groups.sort_by(|one, other| one.name.cmp(&other.name));
        // After the groups, so that no pending entry is newer than `last`.
        let info = reply::list(server.call(database, Request::new("XINFO STREAM", key))?)?;
        let added = reply::integer(&reply::field(&info, "entries-added")).ok();
        let history = added.zip(Id::parse(reply::field(&info, "max-deleted-entry-id")).ok());
        Ok(Self { groups, last: Id::parse(reply::field(&info, "last-generated-id"))?, history })
    }

    /// Passes the entries through `last` to `visit`, in parts.
    pub(super) fn visit_entries(
        &self,
        server: &mut Server,
        database: i64,
        key: &[u8],
        mut visit: impl FnMut(Vec<Entry>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let mut next = Some(Id(0));
        while let Some(first) = next.filter(|first| *first <= self.last) {
            let request = || Request::new("XRANGE", key).arg(first.text()).arg(self.last.text()).arg("COUNT");
            let mut entries: Vec<Entry> = Vec::new();
            for entry in reply::list(read_fitting(|len| server.call(database, request().arg(len)))?)? {
                let [id, fields] = reply::tuple(entry)?;
                entries.push((Id::parse(id)?, reply::strings(fields)?));
            }
            if entries.is_empty() {
                check_exists(server, database, key)?;
            }
            next = entries.last().and_then(|(id, _)| id.next());
            visit(entries)?;
        }
        Ok(())
    }

    /// Writes the stream to a key that does not exist, and returns its length. `from` and `to` are servers with their
    /// databases.
    ///
    /// An entry can be pending after it was deleted or trimmed, but only an entry that exists can be claimed. So a placeholder takes
    /// its id until the groups are complete.
    pub(super) fn copy(&self, key: &[u8], from: (&mut Server, i64), to: (&mut Server, i64)) -> Result<usize, Fault> {
        let ((source, source_database), (target, database)) = (from, to);
        let mut pending: BTreeSet<Id> = self.groups.iter().flat_map(|group| &group.pending).map(|it| it.id).collect();
        let (mut placeholders, mut len) = (Vec::new(), 0);
        let placeholder = |id: Id| Request::new("XADD", key).arg(id.text()).arg("deleted").arg("");
        // The only way to create a stream without an entry.
        let create = Request::new("XGROUP CREATE", key).arg("copy").arg("0").arg("MKSTREAM");
        let mut requests = vec![create, Request::new("XGROUP DESTROY", key).arg("copy")];
        self.visit_entries(source, source_database, key, |entries| {
            len += entries.len();
            for (id, fields) in entries {
                pending.remove(&id);
                while let Some(deleted) = pending.first().copied().filter(|first| *first < id) {
                    pending.remove(&deleted);
                    placeholders.push(deleted);
                    requests.push(placeholder(deleted));
                }
                requests.push(Request::new("XADD", key).arg(id.text()).arg(fields));
            }
            target.run_all(database, &std::mem::take(&mut requests))
        })?;
        requests.extend(pending.iter().copied().map(placeholder));
        placeholders.extend(pending);
        let major = target.info("redis_version").and_then(|version| version.split('.').next()?.parse::<u32>().ok());
        let has_history = major.is_some_and(|major| major >= 7);
        for group in &self.groups {
            let mut create = Request::new("XGROUP CREATE", key).arg(&group.name).arg(group.delivered.text());
            if let Some(count) = group.read_count.filter(|_| has_history) {
                create = create.arg("ENTRIESREAD").arg(count);
            }
            requests.push(create);
            requests.extend(group.members(key));
        }
        requests.extend(placeholders.iter().map(|id| Request::new("XDEL", key).arg(id.text())));
        if self.last != Id(0) {
            let mut set = Request::new("XSETID", key).arg(self.last.text());
            if let Some((added, deleted)) = self.history.filter(|_| has_history) {
                set = set.arg("ENTRIESADDED").arg(added).arg("MAXDELETEDID").arg(deleted.text());
            }
            requests.push(set);
        }
        requests.chunks(4 * PART_LEN).try_for_each(|requests| target.run_all(database, requests))?;
        Ok(len)
    }
}

impl Group {
    /// Completes an item of `XINFO GROUPS`.
    fn read(server: &mut Server, database: i64, key: &[u8], info: Value) -> Result<Self, Fault> {
        let info = reply::list(info)?;
        let name = reply::bytes(reply::field(&info, "name"))?;
        let mut consumers = Vec::new();
        for consumer in reply::list(server.call(database, Request::new("XINFO CONSUMERS", key).arg(&name))?)? {
            consumers.push(reply::bytes(reply::field(&reply::list(consumer)?, "name"))?);
        }
        consumers.sort();
        let delivered = Id::parse(reply::field(&info, "last-delivered-id"))?;
        let (mut pending, mut next) = (Vec::new(), Some(Id(0)));
        while let Some(first) = next.take() {
            let request = Request::new("XPENDING", key).arg(&name).arg(first.text()).arg("+").arg(PART_LEN);
            let items = reply::list(server.call(database, request)?)?;
            let is_full = items.len() == PART_LEN;
            for item in items {
                let [id, consumer, idle, count] = reply::tuple(item)?;
                let (id, consumer) = (Id::parse(id)?, reply::bytes(consumer)?);
                let (idle_ms, delivery_count) = (reply::integer(&idle)?, reply::integer(&count)?);
                pending.push(Pending { id, consumer, delivery_count, idle_ms });
                next = id.next().filter(|_| is_full);
            }
        }
        let read_count = reply::integer(&reply::field(&info, "entries-read")).ok();
        Ok(Self { name, delivered, consumers, pending, read_count })
    }

    /// Returns the requests that create the consumers and the pending entries.
    fn members(&self, key: &[u8]) -> impl Iterator<Item = Request> {
        let create = move |name: &Bytes| Request::new("XGROUP CREATECONSUMER", key).arg(&self.name).arg(name);
        let claim = move |pending: &Pending| {
            let claim = Request::new("XCLAIM", key).arg(&self.name).arg(&pending.consumer).arg("0");
            let claim = claim.arg(pending.id.text()).arg("IDLE").arg(pending.idle_ms);
            claim.arg("RETRYCOUNT").arg(pending.delivery_count).arg("FORCE").arg("JUSTID")
        };
        self.consumers.iter().map(create).chain(self.pending.iter().map(claim))
    }
}

impl Id {
    fn parse(value: Value) -> Result<Self, Fault> {
        let text = reply::text(value)?;
        let half = |half: &str| half.parse::<u64>().ok().map(u128::from);
        let id = text.split_once('-').and_then(|(ms, sequence)| Some(Self((half(ms)? << 64) | half(sequence)?)));
        id.ok_or_else(reply::unexpected)
    }

    fn next(self) -> Option<Self> {
        self.0.checked_add(1).map(Self)
    }

    fn text(self) -> String {
        format!("{}-{}", self.0 >> 64, self.0 & u128::from(u64::MAX))
    }
}
