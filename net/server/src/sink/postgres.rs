//! The PostgreSQL sink: a schema `quorate` with these tables, and triggers that fill the user's own (`tables`).
//!
//! ```text
//!  quorate.keys     key, value | bytes | fields, ends_at         the data
//!                   slot, history, loss_gen, at                  which cluster wrote the row, and at which entry
//!  quorate.groups   grp, history, wanted, loss_gen, epoch, term, through, latest
//!  quorate.maps     place, map                                   the installed table maps
//!  quorate.filled_maps   map                                     those whose tables have had a full copy
//!  quorate.owned_tables  name                                    the user's tables that may mirror keys
//!  quorate.format   version
//!  quorate.settings name, is_on                                  `sink.expire_rows`, for the nodes that do not set it
//!  quorate.read_through  pattern, regex, wanted, is_stored      the keys of which the cluster is only a cache
//!  quorate.write_sets    slot, pinned_at, writes                 which writes to pinned keys their rows have
//!  quorate.set_aside     key, slot, why                          the keys whose rows are to be written again
//!  quorate.transitions, quorate.transition_gaps                 the audit table of state machines
//! ```
//!
//! Each transaction first locks the rows of its groups in ascending order, so writers on several nodes do not deadlock
//! on them, and an abandoned transaction that arrives late is fenced. No setting or prepared statement outlives a
//! transaction, so a connection pooler may change the server connection between two of them.

mod audit;
mod cached_table;
mod connect;
mod dependencies;
mod expiry;
mod hosts;
mod installation;
mod map_check;
mod marks;
mod obstacles;
mod ownership;
mod purge;
mod read_through;
mod rows;
mod schema;
mod set_aside;
mod successors;
mod tables;
mod write_sets;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::{Epoch, GroupId, LogIndex, Slot};
use quorate_engine::machine::stored::{Stored, StoredValue};
use quorate_engine::partition::first_group;
use quorate_engine::sink::{Answer, Kept, Load, Mark, Question, Row, claim_among, covering};
use quorate_engine::slots::{SlotMap, SlotRange};
use tokio::runtime::Runtime;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config};

use crate::config::table_map::TableMap;
use crate::context::sink_queue::Findings;

use super::copies::Age;
use super::{ANSWER_WITHIN, Database, Done, PAGE_ROWS_MAX, Page, RefusedRow, Request, Retries, WRITE_WITHIN};

use hosts::connect;
use installation::Installation;
use map_check::MapCheck;
use purge::Purge;
pub(super) use read_through::{CachedKeys, Found, LOCK_POLL_EVERY};
use read_through::{KEY_BYTES, ReadThrough};
use rows::{Rows, Strategy, is_blocked, is_transient};
use set_aside::SetAside;
use write_sets::StoredSets;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// How often a loader looks whether the first claim has set the database up.
const SET_UP_POLL_EVERY: Duration = Duration::from_millis(10);

/// The timeouts make the server end a transaction that this side has abandoned.
const BEGIN: &str = "BEGIN; SET LOCAL statement_timeout = '60s'; SET LOCAL lock_timeout = '15s';
    SET LOCAL idle_in_transaction_session_timeout = '60s'";
const ADD_GROUPS: &str = "INSERT INTO quorate.groups (grp, history, wanted, loss_gen, epoch, term, latest)
    SELECT grp, $2, $3, 0, 0, 0, 0 FROM unnest($1) AS g(grp) ORDER BY grp ON CONFLICT DO NOTHING";
const READ_GROUPS: &str = "SELECT grp, history, wanted, loss_gen, epoch, term, through, latest FROM quorate.groups
    WHERE grp = ANY($1) ORDER BY grp";
const PUT_GROUPS: &str = "UPDATE quorate.groups g SET history = $7, wanted = $8,
        loss_gen = r.loss_gen, epoch = r.epoch, term = r.term, through = r.through, latest = r.latest
    FROM unnest($1, $2, $3, $4, $5, $6) AS r(grp, loss_gen, epoch, term, through, latest) WHERE g.grp = r.grp";
/// Any record of another cluster counts: its partitions may differ, and it owns the triggers and the read-through rows.
const HAS_OTHERS: &str = "SELECT EXISTS (SELECT FROM quorate.keys WHERE slot BETWEEN $1 AND $2 AND history <> $3)
    OR EXISTS (SELECT FROM quorate.groups WHERE term > 0 AND history <> $3)";
const READ_KEYS: &str = "SELECT slot, key, value, bytes, fields::text, (extract(epoch FROM ends_at) * 1000000)::bigint
    FROM quorate.keys WHERE slot BETWEEN $1 AND $2 AND ($3 IS NULL OR (slot, key) > ($1, $3))";

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{}", describe(.0))]
    Client(#[from] tokio_postgres::Error),
    #[error("no trusted root certificates were found; install them, or set SSL_CERT_FILE to a PEM file")]
    NoRootCertificates,
    #[error("the database did not answer within {} s", .0.as_secs())]
    ConnectTimeout(Duration),
    #[error("the database host has stopped answering; connecting to another")]
    Replaced,
    #[error(
        "the quorate schema has format {found} but this release supports {}, and {} with read-through; upgrade Quorate",
        schema::FORMAT,
        schema::READ_THROUGH_FORMAT
    )]
    Format { found: i32 },
    #[error("quorate.{table} has an unreadable row; correct it, or restore the database from a backup")]
    Unreadable { table: &'static str },
    #[error(
        "the database holds the truth about {pattern:?}, which sink.read_through lacks here; add it, or delete it from \
         the table quorate.read_through"
    )]
    MissingPattern { pattern: String },
    #[error("the map {map} needs a unique index on its key columns, or its keys in sink.read_only: {why}")]
    NotUnique { map: String, why: String },
    #[error("a mapped table was altered during the transaction")]
    Altered,
    #[error("it has not accepted this cluster as its writer yet; see SINK STATUS")]
    Unclaimed,
}

/// A PostgreSQL database, and the connection to it.
#[derive(Debug)]
pub(super) struct Postgres {
    address: Config,
    /// The key patterns and table maps, as recorded in `quorate.groups`.
    wanted: String,
    tables: Vec<TableMap>,
    read_through: CachedKeys,
    /// With the one server of `address` that has accepted it.
    connection: Option<(Session, Runtime, Config)>,
}

#[derive(Debug)]
struct Session {
    client: Client,
    history: i64,
    wanted: String,
    partitions: SlotMap,
    read_through: ReadThrough,
    installation: Installation,
    set_aside: SetAside,
    purge: Purge,
    map_check: MapCheck,
}

/// One row of `quorate.groups`.
#[derive(Debug)]
struct Group {
    history: i64,
    kept: Kept,
}

impl Group {
    /// Whether the cluster of this history has claimed the group in this loss generation or a later one.
    fn is_claimed_since(&self, history: i64, loss_gen: u64) -> bool {
        self.kept.term > 0 && self.history == history && self.kept.loss_gen >= loss_gen
    }
}

impl Postgres {
    pub(super) fn new(mut address: Config, wanted: String, tables: Vec<TableMap>) -> Self {
        address.application_name("quorate");
        Self { address, wanted, tables, read_through: CachedKeys::default(), connection: None }
    }

    pub(super) fn with_read_through(self, read_through: CachedKeys) -> Self {
        Self { read_through, ..self }
    }

    /// Whether a cluster has written to it before.
    pub(super) fn is_taken(&self) -> Result<bool, String> {
        block_on(&runtime()?, hosts::total_timeout(&self.address), async {
            let (client, _) = connect(&self.address, None).await?;
            Ok(client.query_typed_one(concat!("SELECT ", schema::has_table!("groups")), &[]).await?.get(0))
        })
    }

    /// Returns the strings under some keys.
    pub(super) fn values(&self, keys: &[&str]) -> Result<BTreeMap<String, String>, String> {
        block_on(&runtime()?, hosts::total_timeout(&self.address), async {
            let query = "SELECT key, value FROM quorate.keys WHERE key = ANY($1) AND value IS NOT NULL";
            let (client, _) = connect(&self.address, None).await?;
            let rows = client.query_typed(query, &[(&keys, Type::TEXT_ARRAY)]).await?;
            let mut values = BTreeMap::new();
            for row in rows {
                values.insert(row.try_get(0)?, row.try_get(1)?);
            }
            Ok(values)
        })
    }

    /// Returns what the database has under each of these read-through keys.
    pub(super) fn load(&mut self, loads: &[&Load], timeout: Duration) -> Result<Vec<Found>, String> {
        // Otherwise every attempt would leave a server process waiting for the same lock.
        let begin = format!("BEGIN READ ONLY; SET LOCAL statement_timeout = {}", timeout.as_millis().max(1));
        let keys: Vec<&[u8]> = loads.iter().map(|load| load.key.as_slice()).collect();
        self.run(timeout.saturating_add(Duration::from_secs(1)), async |session| {
            let marks = marks::Marks::read_after(&begin, &session.client, loads).await?;
            let found = session.read_through.load(&session.client, &keys).await?;
            session.client.batch_execute("COMMIT").await?;
            Ok(loads.iter().zip(found).map(|(load, found)| marks.check(load, found)).collect())
        })
    }

    /// Connects without changing the database. Waits up to `timeout` for a claim to create what loads need.
    pub(super) fn open_for_loads(&mut self, partitions: SlotMap, timeout: Duration) -> Result<(), String> {
        // Only writes name their cluster's history.
        self.connect(0, partitions)?;
        let maps = self.tables.clone();
        self.run(ANSWER_WITHIN.saturating_add(timeout), async |session| {
            let deadline = tokio::time::Instant::now() + timeout;
            let found = loop {
                let found = schema::check(&session.client, &session.read_through).await?;
                if found.has("read_through") {
                    break found;
                } else if deadline <= tokio::time::Instant::now() {
                    return Err(Error::Unclaimed);
                }
                tokio::time::sleep(SET_UP_POLL_EVERY).await;
            };
            session.read_through.read_expiry(&session.client, &found).await?;
            session.read_through.describe(&session.client, &maps).await
        })
    }

    fn connect(&mut self, history: i64, partitions: SlotMap) -> Result<(), String> {
        self.connection = None;
        let runtime = runtime()?;
        let (client, server) = block_on(&runtime, hosts::total_timeout(&self.address), connect(&self.address, None))?;
        let (wanted, installation) = (self.wanted.clone(), Installation::new(&self.tables));
        let read_through = ReadThrough::new(&self.read_through, &wanted);
        let (set_aside, purge, map_check) = (SetAside::default(), Purge::default(), MapCheck::new(&self.tables));
        self.connection = Some((
            Session { client, history, wanted, partitions, read_through, installation, set_aside, purge, map_check },
            runtime,
            server,
        ));
        Ok(())
    }

    /// Runs `work` on the connection. An error drops the runtime, which closes the socket and so releases all locks.
    fn run<T>(
        &mut self,
        timeout: Duration,
        work: impl AsyncFnOnce(&mut Session) -> Result<T, Error>,
    ) -> Result<T, String> {
        let (mut session, runtime, server) = self.connection.take().ok_or("not connected")?;
        let result = {
            let mut work = pin!(work(&mut session));
            let mut replaced = pin!(hosts::until_replaced(&self.address, &server));
            let watched = poll_fn(|context| match work.as_mut().poll(context) {
                Poll::Ready(result) => Poll::Ready(result),
                Poll::Pending => replaced.as_mut().poll(context).map(|()| Err(Error::Replaced)),
            });
            block_on(&runtime, timeout, watched)?
        };
        self.connection = Some((session, runtime, server));
        Ok(result)
    }
}

impl Database for Postgres {
    fn open(&mut self, history: u64, partitions: SlotMap) -> Result<(), String> {
        self.connect(history.cast_signed(), partitions)?;
        self.run(ANSWER_WITHIN, async |session| {
            let found = session.in_transaction(schema::prepare_claims(&session.client, &session.read_through)).await?;
            if found.has("read_through") { session.find_old_patterns().await } else { Ok(()) }
        })
    }

    fn answer(&mut self, requests: &[Request]) -> Result<Done, String> {
        self.run(WRITE_WITHIN, async |session| {
            let mut strategy = Strategy::Bulk;
            loop {
                let error = match session.answer(requests, strategy).await {
                    Err(Error::Client(error))
                        if strategy == Strategy::Bulk && (is_blocked(&error) || !is_transient(&error)) =>
                    {
                        session.set_aside.record_error(&error);
                        strategy = Strategy::Bisect;
                        Error::Client(error)
                    }
                    Err(Error::Altered) => Error::Altered,
                    answered => return answered,
                };
                session.client.batch_execute("ROLLBACK").await.map_err(|_| error)?;
                session.installation.on_rollback();
            }
        })
    }

    fn expires_rows(&self) -> Option<bool> {
        let (session, ..) = self.connection.as_ref()?;
        let keys = &session.read_through;
        (keys.regex().is_some() && session.installation.is_committed()).then(|| keys.expires_rows(None))
    }

    fn retries(&mut self) -> Result<Retries, String> {
        self.run(ANSWER_WITHIN, async |session| Ok(session.set_aside.poll(&session.client).await?))
    }

    fn check_maps(&mut self) -> Result<Findings, String> {
        let maps = self.tables.clone();
        self.run(ANSWER_WITHIN, async |it| Ok(it.map_check.poll(&it.client, &maps, &it.read_through).await?))
    }

    fn stale_keys(&mut self, slots: SlotRange) -> Result<(u64, Vec<String>), String> {
        self.run(ANSWER_WITHIN, async |session| Ok(set_aside::list(&session.client, slots).await?))
    }

    fn purge(&mut self, now_ns: u64) -> Result<(), String> {
        self.run(ANSWER_WITHIN, async |it| it.purge.step(&it.client, &it.read_through, signed(now_ns)).await)
    }

    fn records(&mut self, groups: &FlatSet<GroupId>) -> Result<FlatMap<GroupId, Kept>, String> {
        let groups = self.run(ANSWER_WITHIN, async |session| {
            session.in_transaction(session.read_groups(READ_GROUPS, groups.iter().copied())).await
        })?;
        Ok(groups.into_iter().map(|(id, group)| (id, group.kept)).collect())
    }

    fn read(&mut self, slots: SlotRange, after: Option<&Row>) -> Result<Vec<Row>, String> {
        self.run(ANSWER_WITHIN, async |session| session.in_transaction(session.read(slots, after)).await)
    }

    fn is_partial(&mut self, page: &Page) -> Result<bool, String> {
        let Page { group, slots, loss_gen, .. } = *page;
        self.run(ANSWER_WITHIN, async |session| {
            let ranges = session.overlapping(group, slots).await?;
            let groups =
                session.read_groups(READ_GROUPS, ranges.iter().map(|(other, _)| *other).chain([group])).await?;
            // A deposed leader may finish loading after its successor, which has judged the old copy and is now rewriting it.
            if groups.get(&group).is_some_and(|own| own.is_claimed_since(session.history, loss_gen)) {
                return Ok(false);
            }
            let own = groups.get(&group).map(|group| group.kept).unwrap_or_default();
            let overlaps = session.overlaps(&groups, &ranges);
            let is_partial = |kept: Kept| kept.term > 0 && kept.mark.is_none();
            // Several records may describe the rows of a merged group.
            Ok(covering(own, &overlaps, slots)
                .map_or_else(|| overlaps.iter().any(|other| is_partial(other.kept)), is_partial))
        })
    }

    fn age(&self, _group: GroupId, _slots: SlotRange) -> Result<Option<Age>, String> {
        Ok(None)
    }
}

impl Session {
    /// After an error the caller must roll back or disconnect.
    async fn in_transaction<T>(&self, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.client.batch_execute(BEGIN).await?;
        let result = work.await?;
        self.client.batch_execute("COMMIT").await?;
        Ok(result)
    }

    async fn read(&self, slots: SlotRange, after: Option<&Row>) -> Result<Vec<Row>, Error> {
        let values: [(&(dyn ToSql + Sync), Type); 5] = [
            (&i32::from(after.map_or(slots.first, |row| row.slot).0), Type::INT4),
            (&i32::from(slots.last.0), Type::INT4),
            (&after.and_then(|row| text(&row.key)), Type::TEXT),
            (&signed(PAGE_ROWS_MAX as u64), Type::INT8),
            (&self.read_through.regex(), Type::TEXT),
        ];
        let query = format!("{READ_KEYS} AND ($5 IS NULL OR {KEY_BYTES} !~ $5) ORDER BY slot, key LIMIT $4");
        let rows = self.client.query_typed(&query, &values).await?;
        rows.iter().map(decode_key).collect::<Option<_>>().ok_or(Error::Unreadable { table: "keys" })
    }

    /// Runs one transaction. After an error the caller must roll back or disconnect.
    async fn answer(&mut self, requests: &[Request], strategy: Strategy) -> Result<Done, Error> {
        self.client.batch_execute(BEGIN).await?;
        let mut done = self.decide(requests).await?;
        let has_claim = done.answers.iter().any(|answer| matches!(answer, Answer::Claimed { .. }));
        if done.answers.contains(&Answer::Written) {
            (done.rows, done.refused) = self.write(requests, &done.answers, strategy).await?;
            self.set_aside.record(&self.client, (requests, done.answers.as_slice()), &mut done.refused).await?;
        }
        if has_claim {
            done.refused.extend(self.set_aside.claim(&self.client, requests, &done.answers).await?);
            self.read_through.record(&self.client).await?;
        }
        self.client.batch_execute("COMMIT").await?;
        self.installation.on_commit();
        Ok(done)
    }

    /// Writes the accepted batches. Returns how many rows were written, and the refused ones.
    async fn write(
        &mut self,
        requests: &[Request],
        answers: &[Answer],
        strategy: Strategy,
    ) -> Result<(u64, Vec<RefusedRow>), Error> {
        let indexed = || requests.iter().enumerate().filter(|(index, _)| answers[*index] == Answer::Written);
        let accepted = || indexed().map(|(_, request)| request);
        let stored = StoredSets::read(&self.client, self.history, accepted()).await?;
        self.set_aside.read_rewrites(&self.client, requests).await?;
        let may_set_aside = accepted().all(|request| request.guard.may_set_aside());
        let set_aside = may_set_aside.then_some(&self.set_aside);
        let has_deletes =
            accepted().filter_map(Request::batch).any(|batch| batch.rows.iter().any(|row| row.stored.is_none()));
        let maps = self.installation.maps();
        let children = if has_deletes { self.set_aside.children(&self.client, maps).await? } else { Vec::new() };
        let mut rows = Rows::new(&self.client, self.history, &self.read_through, &self.installation, set_aside);
        indexed().for_each(|(index, request)| rows.add(index, request, &stored, &self.set_aside));
        rows.protect(&children);
        let written = rows.write(strategy).await?;
        for live in accepted().filter_map(|request| request.guard.live_pins()) {
            write_sets::prune(&self.client, live).await?;
        }
        if accepted().filter_map(Request::batch).any(|batch| !batch.rows.is_empty() || !batch.whole.is_empty()) {
            self.installation.verify(&self.client).await?;
        }
        self.put_audit(&Vec::from_iter(accepted().map(|request| &request.guard))).await?;
        Ok(written)
    }

    /// Accepts or refuses each request, and updates the records of their groups. Installs the maps if it accepts any.
    async fn decide(&mut self, requests: &[Request]) -> Result<Done, Error> {
        let mut groups = self.lock_groups(requests).await?;
        requests.iter().for_each(|request| self.installation.advance_upgrade(request.guard.upgrade()));
        self.installation.lock(&self.client).await?;
        let (mut answers, mut changed) = (Vec::with_capacity(requests.len()), FlatMap::new());
        let mut unrelated = Vec::new();
        for (index, Request { ask, guard, .. }) in requests.iter().enumerate() {
            // A group whose row was deleted is claimed again.
            let Some(group) = groups.get_mut(&ask.group) else {
                answers.push(Answer::Fenced);
                continue;
            };
            let answer = match &ask.what {
                Question::Claim { slots, may_overwrite } => {
                    let has_others = self.has_others(group, *slots).await?;
                    let ranges = self.overlapping(ask.group, *slots).await?;
                    self.lock_overlapping(&mut groups, &ranges).await?;
                    let mut overlaps = self.overlaps(&groups, &ranges);
                    let own = &mut groups.get_mut(&ask.group).expect("found before").kept;
                    let mut answer = claim_among((&mut *own, &mut overlaps), (ask, *slots), false, has_others);
                    // Another cluster may still run, so only an operator takes its place.
                    let is_own = !has_others && !overlaps.iter().any(|other| other.is_foreign);
                    // One that is restored from a backup has the same history, but skips loss generations.
                    let loss_gen = overlaps.iter().map(|other| other.kept.loss_gen).fold(own.loss_gen, u64::max);
                    let may_go_on = is_own && ask.loss_gen <= loss_gen + 1 && guard.has_checked_copies();
                    if answer == Answer::Foreign
                        && (*may_overwrite || (may_go_on && self.is_only_cache(*slots).await?))
                    {
                        answer = claim_among((own, &mut overlaps), (ask, *slots), true, has_others);
                    }
                    if answer == Answer::Foreign && !is_own && self.lacks_patterns(ask.group, &ranges).await? {
                        unrelated.push(index);
                    }
                    if let Answer::Claimed { .. } = answer {
                        self.put_successor(ask.group, *slots).await?;
                        groups.extend(
                            overlaps
                                .iter()
                                .map(|other| (other.group, Group { history: self.history, kept: other.kept })),
                        );
                        changed.extend(overlaps.iter().map(|other| (other.group, other.kept)));
                    }
                    guard.check_sources(answer, &overlaps)
                }
                Question::Write(_) if group.history != self.history => Answer::Fenced,
                Question::Write(batch) => group.kept.write_guarded(ask, batch, guard),
            };
            if let (Answer::Claimed { .. } | Answer::Written, Some(group)) = (answer, groups.get_mut(&ask.group)) {
                group.history = self.history;
                changed.insert(ask.group, group.kept);
            }
            answers.push(answer);
        }
        if !changed.is_empty() {
            self.installation.install(&self.client, &mut self.read_through).await?;
        }
        if answers.iter().any(|answer| matches!(answer, Answer::Claimed { mark: None, .. })) {
            let mut has_marks = self.has_all_marks(installation::HAS_MAP).await?;
            has_marks.push_str(set_aside::and_is_copied(&self.client).await?);
            self.installation.find_filled(&self.client, &has_marks).await?;
        }
        self.put_groups(&Vec::from_iter(changed)).await?;
        Ok(Done { answers, rows: 0, refused: Vec::new(), unrelated })
    }

    async fn lock_groups(&self, requests: &[Request]) -> Result<FlatMap<GroupId, Group>, Error> {
        let claims = || requests.iter().filter(|request| request.batch().is_none()).map(|request| request.ask.group);
        // The row of a partition's first group orders the claims of all its groups.
        let firsts = || claims().map(|group| first_group(self.partitions, group));
        let claimed: Vec<i64> = claims().chain(firsts()).map(|group| group.0.into()).collect();
        if !claimed.is_empty() {
            let values: [(&(dyn ToSql + Sync), Type); 3] =
                [(&claimed, Type::INT8_ARRAY), (&self.history, Type::INT8), (&self.wanted, Type::TEXT)];
            self.client.execute_typed(ADD_GROUPS, &values).await?;
        }
        self.read_groups(
            &format!("{READ_GROUPS} FOR UPDATE"),
            requests.iter().map(|request| request.ask.group).chain(firsts()),
        )
        .await
    }

    /// Locks the records of `ranges` that `groups` lacks, and adds them.
    async fn lock_overlapping(
        &self,
        groups: &mut FlatMap<GroupId, Group>,
        ranges: &[(GroupId, SlotRange)],
    ) -> Result<(), Error> {
        let unread: Vec<GroupId> =
            ranges.iter().map(|(other, _)| *other).filter(|other| !groups.contains_key(other)).collect();
        if !unread.is_empty() {
            groups.extend(self.read_groups(&format!("{READ_GROUPS} FOR UPDATE"), unread.into_iter()).await?);
        }
        Ok(())
    }

    async fn read_groups(
        &self,
        query: &str,
        groups: impl Iterator<Item = GroupId>,
    ) -> Result<FlatMap<GroupId, Group>, Error> {
        let groups: Vec<i64> = groups.map(|group| group.0.into()).collect();
        let rows = self.client.query_typed(query, &[(&groups, Type::INT8_ARRAY)]).await?;
        let groups = rows.iter().map(|row| decode_group(row, &self.wanted));
        groups.collect::<Option<_>>().ok_or(Error::Unreadable { table: "groups" })
    }

    /// Whether another cluster has written some of the rows of a group.
    async fn has_others(&self, group: &Group, slots: SlotRange) -> Result<bool, Error> {
        if group.kept.term > 0 {
            return Ok(group.history != self.history);
        }
        let [first, last] = [slots.first, slots.last].map(|slot| i32::from(slot.0));
        let values: [(&(dyn ToSql + Sync), Type); 3] =
            [(&first, Type::INT4), (&last, Type::INT4), (&self.history, Type::INT8)];
        Ok(self.client.query_typed_one(HAS_OTHERS, &values).await?.get(0))
    }

    async fn put_groups(&self, groups: &[(GroupId, Kept)]) -> Result<u64, Error> {
        let values: [(&(dyn ToSql + Sync), Type); 8] = [
            (&column(groups, |(group, _)| i64::from(group.0)), Type::INT8_ARRAY),
            (&column(groups, |(_, kept)| signed(kept.loss_gen)), Type::INT8_ARRAY),
            (&column(groups, |(_, kept)| signed(kept.epoch.0)), Type::INT8_ARRAY),
            (&column(groups, |(_, kept)| signed(kept.term)), Type::INT8_ARRAY),
            (&column(groups, |(_, kept)| kept.mark.map(|mark| signed(mark.through.0))), Type::INT8_ARRAY),
            (&column(groups, |(_, kept)| kept.mark.map_or(0, |mark| signed(mark.latest.0))), Type::INT8_ARRAY),
            (&self.history, Type::INT8),
            (&self.wanted, Type::TEXT),
        ];
        Ok(self.client.execute_typed(PUT_GROUPS, &values).await?)
    }
}

fn decode_group(row: &tokio_postgres::Row, wanted: &str) -> Option<(GroupId, Group)> {
    let number = |name: &str| u64::try_from(row.try_get::<_, i64>(name).ok()?).ok();
    let mark = match row.try_get::<_, Option<i64>>("through").ok()? {
        // The mark is void if it was written for other key patterns.
        Some(_) if row.try_get::<_, &str>("wanted").ok()? == wanted => {
            Some(Mark { through: LogIndex(number("through")?), latest: LogIndex(number("latest")?) })
        }
        _ => None,
    };
    let kept = Kept { loss_gen: number("loss_gen")?, epoch: Epoch(number("epoch")?), term: number("term")?, mark };
    Some((GroupId(number("grp")?.try_into().ok()?), Group { history: row.try_get("history").ok()?, kept }))
}

/// A row without a usable value is returned with `stored: None`, so that the load fails with the name of its key.
fn decode_key(row: &tokio_postgres::Row) -> Option<Row> {
    let (slot, key): (i32, String) = (row.try_get(0).ok()?, row.try_get(1).ok()?);
    let (value, bytes): (Option<String>, Option<Vec<u8>>) = (row.try_get(2).ok()?, row.try_get(3).ok()?);
    let (fields, ends_at_us): (Option<&str>, Option<i64>) = (row.try_get(4).ok()?, row.try_get(5).ok()?);
    let value = value.map(String::into_bytes).or(bytes).map(StoredValue::Text).or_else(|| decode_hash(fields?));
    let stored = value.map(|value| Stored { value, ends_at_ns: ends_at_us.map(|us| us.saturating_mul(1000)) });
    Some(Row { slot: Slot(slot.try_into().ok()?), key: key.into_bytes(), stored })
}

fn decode_hash(json: &str) -> Option<StoredValue> {
    let fields: BTreeMap<String, &serde_json::value::RawValue> = serde_json::from_slice(json.as_bytes()).ok()?;
    // A row that was edited by hand may hold numbers, which keep their digits.
    let bytes = |json: &str| {
        serde_json::from_slice(json.as_bytes()).map_or_else(|_| json.as_bytes().to_vec(), String::into_bytes)
    };
    let pairs = fields.iter().map(|(field, value)| (field.as_bytes().to_vec(), bytes(value.get())));
    (!fields.is_empty()).then(|| StoredValue::Hash(pairs.collect()))
}

fn runtime() -> Result<Runtime, String> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())
}

fn block_on<T>(
    runtime: &Runtime,
    timeout: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, String> {
    let (mut work, mut result) = (pin!(work), None);
    drive(runtime, timeout, &mut |context| work.as_mut().poll(context).map(|output| result = Some(output)));
    match result {
        Some(result) => result.map_err(|error| error.to_string()),
        None => Err(format!("the database did not answer within {} s", timeout.as_secs())),
    }
}

/// Polls until ready or timed out. Not generic, so that the scheduler is compiled once.
fn drive(runtime: &Runtime, timeout: Duration, poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>) {
    let _ = runtime.block_on(async { tokio::time::timeout(timeout, poll_fn(poll)).await });
}

/// Returns one column of `rows`, as an array parameter.
fn column<'a, R, T>(rows: &'a [R], cell: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().map(cell).collect()
}

/// Returns bytes as the text that a column can hold.
fn text(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

/// Returns the server's message and SQLSTATE, or the cause of a connection error.
fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), std::error::Error::source(error)) {
        // The message may quote a value.
        (Some(error), _) => format!("{} ({})", error.message().replace(char::is_control, " "), error.code().code()),
        (None, Some(source)) => format!("{error}: {source}"),
        (None, None) => error.to_string(),
    }
}

/// Indexes and epochs stay far below 2^63.
fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_a_hash_keep_their_digits() {
        let json = r#"{"a": 101.78999999999999, "b": 123456789012345678901234, "c": 1.50, "d": "x\ty"}"#;
        let fields = [("a", "101.78999999999999"), ("b", "123456789012345678901234"), ("c", "1.50"), ("d", "x\ty")];
        let fields = fields.into_iter().map(|(field, value)| (field.as_bytes().to_vec(), value.as_bytes().to_vec()));
        assert_eq!(decode_hash(json), Some(StoredValue::Hash(fields.collect())));
    }

    #[test]
    fn the_rewrite_after_a_load_is_told_from_an_unfinished_copy() {
        let unmarked = |history, loss_gen, term| Group { history, kept: Kept { loss_gen, term, ..Kept::default() } };
        assert!(unmarked(7, 1, 2).is_claimed_since(7, 1));
        assert!(!unmarked(7, 0, 2).is_claimed_since(7, 1), "the loss interrupted this copy");
        assert!(!unmarked(8, 1, 2).is_claimed_since(7, 0), "another cluster began this copy");
        assert!(!unmarked(7, 0, 0).is_claimed_since(7, 0), "a refused claim left this record");
    }
}
