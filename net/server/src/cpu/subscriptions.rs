//! What clients wait for or are sent: pub/sub, change streams and invalidations.

pub(super) mod core_events;
pub(super) mod counts;
mod demand;
pub(super) mod destination;
pub(super) mod fan_out;
pub(super) mod feeds;
pub(super) mod gaps;
mod masters;
mod pubsub;
mod scripts;
pub(super) mod streams;
pub(super) mod writes;

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::feed::Contacts;
use quorate_engine::machine::command::Command;
use quorate_engine::router::RoutingTable;
use quorate_engine::scheduler::{Backlog, Job, Scheduler};
use quorate_engine::serving::{Changed, Invalidation, Position, Tracker};
use quorate_engine::time::Instant;
use quorate_engine::topology::Relays;
use quorate_resp::database::{Database, name_of};
use quorate_resp::session::Tracked;
use quorate_resp::{Encoder, Protocol};

use super::connections::Connections;
use super::connections::resp::Resp;
use super::connections::resp::meta::Meta;
use super::connections::resp::replies::Read;
use super::env::Env;
use super::origin::{Origin, Shard};
use crate::io::transport::ConnId;
use core_events::Watchers;
use pubsub::Channels;

/// Following the groups of other nodes takes a round trip to begin, so it outlasts the pause between two reads of a stream. Longer
/// than the shard waits for those nodes.
const FOLLOW_FOR: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    pub(super) channels: Channels,
    pub(super) demand: demand::Demand,
    pub(super) watchers: Watchers,
    pub(super) feeds: feeds::Feeds,
    pub(super) contacts: Contacts,
    pub(super) relays: Relays,
    pub(super) fan_out: fan_out::FanOut,
    tracker: Tracker<ConnId>,
    /// The shard follows changes until then even without consumers.
    follow_until: Instant,
    /// The requests that wait for it to begin, one per connection.
    followers: Vec<Origin>,
}

impl Subscriptions {
    /// Has the shard scan its logs while the node has consumers of changes.
    #[inline]
    pub(super) fn follow_changes(&mut self, env: &Env, shard: &mut Shard) {
        // Acquire: pairs with the increment in `begin_following`, which precedes that client's reads on this CPU.
        let has_consumers = env.shared.trackers.load(Ordering::Acquire) > 0;
        if has_consumers && shard.is_relaying() {
            self.follow_until = env.now.saturating_add(FOLLOW_FOR);
        }
        let is_wanted = has_consumers || env.now < self.follow_until || !self.followers.is_empty();
        if is_wanted != shard.is_following() {
            shard.follow_changes(is_wanted);
            if !is_wanted {
                self.tracker.forget_all();
            }
        }
    }

    /// Begins to follow changes for a connection that is about to subscribe. See [`Self::take_followers`].
    pub(super) fn await_following(&mut self, env: &Env, shard: &mut Shard, origin: Origin) {
        self.follow_until = env.now.saturating_add(FOLLOW_FOR);
        self.followers.push(origin);
        self.follow_changes(env, shard);
    }

    /// Takes the requests that have waited, once the shard misses no change.
    pub(super) fn take_followers(&mut self, now: Instant, shard: &Shard) -> Vec<Origin> {
        let is_due = !self.followers.is_empty() && shard.has_begun_following(now);
        if is_due { core::mem::take(&mut self.followers) } else { Vec::new() }
    }

    /// Passes a change to the clients of this CPU.
    pub(super) fn record_change(&mut self, env: &Env, conns: &mut Connections, changed: &Changed<'_>) {
        let (group, id) = changed.at;
        self.feeds.on_change(changed);
        self.channels.deliver_key_event(env, conns, changed);
        let is_exempt = |conn| conns.resp(conn).is_some_and(|resp| resp.own_writes.contains(&(group, id.index)));
        let reads_end = |conn| conns.resp(conn).map_or(0, |resp| resp.replies.behind_reads());
        self.tracker.record_change(env.now, changed, is_exempt, reads_end);
    }

    /// Handles the loss of messages and changes that another CPU had for this one.
    #[cold]
    pub(super) fn record_overflow(&mut self, env: &Env, conns: &mut Connections, table: &RoutingTable) {
        self.channels.disconnect(conns, &gaps::ChannelSet::all());
        for group in table.groups().filter(|group| !env.owns(*group)) {
            self.record_change(env, conns, &Changed::missed(table, group, ""));
        }
    }

    /// Applies a connection's `CLIENT TRACKING` setting.
    pub(super) fn update_tracking(&mut self, env: &Env, conn: ConnId, resp: &mut Resp) {
        resp.own_writes.clear();
        let Some(tracking) = &resp.session.record().tracking else { return self.stop_tracking(env, conn, resp) };
        let prefixes = match &tracking.tracked {
            // As in Redis, a prefix covers every database.
            Tracked::Prefixes(prefixes) if resp.session.database().is_some() => {
                Some(prefixes.iter().flat_map(|prefix| in_every_database(prefix)).collect())
            }
            Tracked::Prefixes(prefixes) => Some(prefixes.clone()),
            Tracked::Reads(_) => None,
        };
        self.tracker.set_prefixes(conn, prefixes);
        if !core::mem::replace(&mut resp.is_tracking, true) {
            env.begin_following();
        }
    }

    /// Starts tracking the keys that one part of a request is about to read.
    pub(super) fn begin_reads(
        &mut self,
        conns: &mut Connections,
        (conn, sequence, part): (ConnId, u64, u32),
        read: &Command<'_>,
    ) {
        read.read_keys().for_each(|key| self.tracker.begin_read(conn, key, |other| conns.resp(other).is_some()));
        if let Some(waiting) = conns.table.client(conn).replies.waiting(sequence) {
            waiting.kept.push((part, read.read_keys().map(<[u8]>::to_vec).collect()));
        }
    }

    /// Records the tracked reads whose replies have been written.
    pub(super) fn end_reads(&mut self, env: &Env, conn: ConnId, resp: &mut Resp) {
        while let Some(Read { keys, at }) = resp.replies.take_read() {
            let (seen, is_followed) =
                (at.map(|(_, index)| index), at.is_none_or(|(group, _)| env.shared.is_followed(group)));
            keys.iter().for_each(|key| self.tracker.end_read(env.now, (conn, key), seen, is_followed));
        }
    }

    /// Limits the memory of the tracked keys.
    pub(super) fn limit_tracking(&mut self, bytes: u64) {
        self.tracker.set_limit(usize::try_from(bytes).unwrap_or(usize::MAX));
    }

    /// Whether [`Self::reclaim_tracking`] has work to do.
    #[inline]
    pub(super) fn has_tracking_excess(&self) -> bool {
        self.tracker.has_excess()
    }

    /// Takes a slice of freeing tracked keys, if the scheduler grants one. The job must keep up with the reads.
    #[cold]
    pub(super) fn reclaim_tracking(&mut self, conns: &Connections, scheduler: &mut Scheduler) {
        if let Some(slice) = scheduler.try_enter(Job::Tracking, Backlog::FULL) {
            self.tracker.reclaim(scheduler.budget(), |conn| conns.resp(conn).is_some_and(|resp| resp.is_tracking));
            scheduler.leave(slice);
        }
    }

    pub(super) fn push_invalidations(&mut self, now: Instant, conns: &mut Connections, table: &RoutingTable) {
        let next_reply = |conn| conns.resp(conn).filter(|resp| resp.is_tracking).map(|resp| resp.replies.first());
        for (conn, due) in self.tracker.take_due(now, next_reply) {
            let session = &conns.table.client(conn).session;
            let (has_meta, database) = (session.record().has_meta, session.database());
            // With `CLIENT META`, one push covers only the keys of one entry.
            for batch in
                due.chunk_by(|one, next| one.key.is_some() && next.key.is_some() && (!has_meta || one.at == next.at))
            {
                let position = batch[0].at.filter(|_| has_meta).map(|(group, id)| Position::new(table, group, id));
                conns.push(conn, Protocol::V3, |out| write_invalidations(batch, position, database, out));
            }
        }
    }

    /// Ends what `RESET` ends, apart from tracking.
    pub(super) fn reset(&mut self, env: &Env, conn: ConnId, resp: &mut Resp) {
        self.channels.unsubscribe_all(env, conn, resp);
        self.watchers.remove(conn, resp);
    }

    /// Forgets a closed connection.
    pub(super) fn forget(&mut self, env: &Env, conn: ConnId, resp: &mut Resp) {
        self.reset(env, conn, resp);
        self.feeds.forget(env, conn);
        self.stop_tracking(env, conn, resp);
    }

    pub(super) fn wake_at(&self, maintenance_at: Instant) -> Option<Instant> {
        let has_waiting = self.fan_out.is_polling() || self.demand.has_waiting();
        let push_at = (self.watchers.has_events_left() || has_waiting).then_some(maintenance_at);
        [push_at, self.feeds.wake_at(), self.tracker.wake_at()].into_iter().flatten().min()
    }

    fn stop_tracking(&mut self, env: &Env, conn: ConnId, resp: &mut Resp) {
        if core::mem::take(&mut resp.is_tracking) {
            self.tracker.forget(conn);
            env.end_following();
        }
    }
}

fn in_every_database(prefix: &[u8]) -> Vec<Vec<u8>> {
    Database::all().map(|database| [database.prefix(), prefix].concat()).collect()
}

/// Writes the invalidations of some keys, or one of all keys. A connection with a database gets its own names for them.
fn write_invalidations(
    batch: &[Invalidation],
    position: Option<Position>,
    database: Option<Database>,
    out: &mut Encoder<'_, Vec<u8>>,
) {
    if let Some(position) = position.filter(|_| batch[0].key.is_some()) {
        Meta::At(position).write(out);
    }
    out.push(2);
    out.text("invalidate");
    if batch[0].key.is_none() {
        return out.null();
    }
    out.array(batch.len());
    for key in batch.iter().filter_map(|one| one.key.as_deref()) {
        out.bulk(if database.is_some() { name_of(key) } else { key });
    }
}
