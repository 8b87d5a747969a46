//! The reads of changes in progress on one CPU, of the feed and of single logs: when each steps, blocks and ends.
//!
//! Before a request blocks, it subscribes to the node's changes and asks all groups once more, so it misses nothing in between.
//! Most blocking requests for the feed go to the engine's [`SharedReads`] instead of getting a read of their own.
//!
//! # Time and units
//! This node's monotonic clock.
//!
//! # Bounds
//! One read per outstanding request, and [`NATIVE_READS_MAX`] per native connection. Each change costs a pass over all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, RangeInclusive};

use quorate_engine::feed::{Batch, Delivery, Event, Page, Query, RESCAN_EVERY, Read, SharedReads, Step, Work};
use quorate_engine::ids::GroupId;
use quorate_engine::machine::answer::Answer;
use quorate_engine::router::RoutingTable;
use quorate_engine::serving::{Changed, Response};
use quorate_engine::time::Instant;
use quorate_resp::Encoder;
use tokio::sync::oneshot;

use super::streams::{Positions, Reader};
use crate::context::exchange::FeedRequest;
use crate::cpu::env::{Env, STOPPING};
use crate::io::transport::ConnId;

/// The queries of a shared read have [`ConnId::NONE`], and its number plus this as their sequence number.
pub(crate) const SHARED_SEQUENCE: u64 = 1 << 63;

pub(crate) const NATIVE_READS_MAX: usize = 64;

/// A request's connection and sequence number. Those of other threads have [`ConnId::NONE`].
type Name = (ConnId, u64);
/// A request that shares a read, with its number if it is native.
pub(crate) type Sharer = (Name, Option<u64>);

#[derive(Debug, Default)]
pub(crate) struct Feeds {
    pub(crate) shared: SharedReads<Sharer>,
    /// Whether the shared reads have subscribed to changes.
    is_shared_following: bool,
    all: BTreeMap<Name, Feed>,
    due: BTreeSet<Name>,
    /// What is left of the current pass over the due ones. A read that becomes due again waits for the next.
    pass: BTreeSet<Name>,
    /// The same for the shared reads.
    shared_pass: BTreeSet<u64>,
    timers: BTreeSet<(Instant, Name)>,
    positions: Positions,
    /// For requests that bring none: native clients choose their numbers, and may repeat them.
    last_sequence: u64,
}

#[derive(Debug)]
struct Feed {
    reading: Reading,
    /// Until when it waits for a change.
    until: Instant,
    /// Its last entry in [`Feeds::timers`].
    wake_at: Option<Instant>,
    /// When it next asks all groups; `None` until it has subscribed to changes.
    rescan_at: Option<Instant>,
}

/// What a request reads.
#[derive(Debug)]
pub(crate) enum Reading {
    Feed(Box<Read>, Client),
    /// The logs of single groups, for a RESP request that holds the answers.
    Streams(Reader),
}

/// Who gets a batch of the feed.
#[derive(Debug)]
pub(crate) enum Client {
    Resp,
    /// With the number of its request.
    Native(u64),
    /// Another thread of this node.
    Thread(oneshot::Sender<Result<Batch, String>>),
}

/// What a CPU does for a read.
pub(crate) enum Action {
    Ask {
        queries: Vec<(GroupId, Query)>,
        is_resp: bool,
    },
    Reply(Client, Result<Batch, String>),
    /// Sends one query for each stream, and passes all answers to [`Feeds::record_scan`].
    Scan(Vec<(GroupId, Vec<u8>)>),
    /// Tells a reader of streams that there are no changes.
    ReplyEmpty,
}

impl Feeds {
    pub(crate) fn add(&mut self, name: Name, reading: Reading, until: Instant) {
        self.all.insert(name, Feed { reading, until, wake_at: None, rescan_at: None });
        self.due.insert(name);
    }

    /// Returns `false` if the connection has too many.
    pub(crate) fn add_native(
        &mut self,
        now: Instant,
        (conn, number): (ConnId, u64),
        read: Read,
        until: Instant,
    ) -> bool {
        if self.all.range(names_of(conn)).count() + self.shared.count(sharers_of(conn)) >= NATIVE_READS_MAX {
            return false;
        }
        self.last_sequence += 1;
        let name = (conn, self.last_sequence);
        if read.is_shareable() {
            self.shared.add(now, read, ((name, Some(number)), until));
        } else {
            self.add(name, Reading::Feed(Box::new(read), Client::Native(number)), until);
        }
        true
    }

    /// Begins a read for another thread, and ends those that it has abandoned.
    pub(crate) fn add_for_thread(&mut self, env: &Env, table: &RoutingTable, request: FeedRequest) {
        let own = self.all.range(names_of(ConnId::NONE));
        let abandoned: Vec<Name> = own.filter(|(_, feed)| feed.is_abandoned()).map(|(name, _)| *name).collect();
        abandoned.into_iter().for_each(|name| _ = self.remove(env, name));
        let FeedRequest { start, options, block, reply } = request;
        // The thread may have stopped waiting.
        match env.check_started() {
            _ if env.is_stopping => _ = reply.send(Err(STOPPING.to_owned())),
            Err(error) => _ = reply.send(Err(error.to_string())),
            Ok(()) => {
                let reading = Reading::Feed(Box::new(Read::new(start, options, table)), Client::Thread(reply));
                self.last_sequence += 1;
                self.add((ConnId::NONE, self.last_sequence), reading, env.now.saturating_add(block));
            }
        }
    }

    /// Takes the reads that must step.
    pub(crate) fn begin_pass(&mut self, now: Instant) {
        while self.timers.first().is_some_and(|(at, _)| *at <= now) {
            self.due.extend(self.timers.pop_first().map(|(_, name)| name));
        }
        if self.pass.is_empty() {
            self.pass = core::mem::take(&mut self.due);
        }
        if self.shared_pass.is_empty() {
            self.shared_pass = self.shared.take_due(now);
        }
    }

    pub(crate) fn pop_due(&mut self) -> Option<Name> {
        self.pass.pop_first()
    }

    pub(crate) fn pop_due_shared(&mut self) -> Option<u64> {
        self.shared_pass.pop_first()
    }

    pub(crate) fn step(&mut self, env: &Env, table: &RoutingTable, name: Name) -> Option<Action> {
        let feed = self.all.get_mut(&name)?;
        let may_wait = env.now < feed.until;
        let error = loop {
            let step = match &mut feed.reading {
                Reading::Feed(read, _) => read.step(env.now, table),
                Reading::Streams(reader) if reader.is_scanning() => Step::Wait(None),
                Reading::Streams(reader) if env.now < reader.retry_at() => Step::Wait(Some(reader.retry_at())),
                Reading::Streams(reader) => match reader.begin_scan(may_wait) {
                    Some(queries) => return Some(Action::Scan(queries)),
                    None => Step::CaughtUp,
                },
            };
            let wake_at = match step {
                Step::Ask(queries) => {
                    let is_resp = matches!(feed.reading, Reading::Feed(_, Client::Resp));
                    // The next step sets the timer for a replica that does not answer.
                    self.due.insert(name);
                    return Some(Action::Ask { queries, is_resp });
                }
                Step::Wait(at) => at,
                Step::CaughtUp if may_wait => match feed.rescan_at.filter(|at| env.now < *at) {
                    Some(rescan_at) => Some(rescan_at.min(feed.until)),
                    None => {
                        feed.rescan(env);
                        continue;
                    }
                },
                Step::CaughtUp | Step::Done => break None,
                Step::Failed(error) => break Some(error),
            };
            if let Some(at) = core::mem::replace(&mut feed.wake_at, wake_at) {
                self.timers.remove(&(at, name));
            }
            self.timers.extend(wake_at.map(|at| (at, name)));
            return None;
        };
        let Some((read, client)) = self.remove(env, name) else { return Some(Action::ReplyEmpty) };
        Some(Action::Reply(client, error.map_or_else(|| Ok(read.finish()), Err)))
    }

    /// Steps a shared read. The first one subscribes to changes before its queries are sent.
    pub(crate) fn step_shared(&mut self, env: &Env, table: &RoutingTable, number: u64) -> Work<Sharer> {
        let work = self.shared.step(env.now, table, number);
        let is_wanted = !self.shared.is_empty();
        match (core::mem::replace(&mut self.is_shared_following, is_wanted), is_wanted) {
            (false, true) => env.begin_following(),
            (true, false) => env.end_following(),
            _ => {}
        }
        work
    }

    /// Takes the answers of a scan, or its error. If that ends the read, returns the answer to reply with in their place, if any.
    pub(crate) fn record_scan(
        &mut self,
        env: &Env,
        name: Name,
        answers: Result<Vec<&[u8]>, &str>,
    ) -> ControlFlow<Option<Vec<u8>>> {
        let Some(Feed { reading: Reading::Streams(reader), until, .. }) = self.all.get_mut(&name) else {
            return ControlFlow::Break(None);
        };
        let continues = match &answers {
            Ok(answers) => reader.record_scan(answers, env.now < *until),
            Err(error) => reader.record_failure(env.now, error, env.now < *until),
        };
        if continues {
            self.due.insert(name);
            return ControlFlow::Continue(());
        }
        let range = answers.ok().and_then(|_| reader.take_range());
        self.remove(env, name);
        ControlFlow::Break(range)
    }

    /// Takes a replica's response to a query of the feed.
    pub(crate) fn record(&mut self, now: Instant, name: Name, group: GroupId, response: &Response<'_>) {
        let page = match response {
            Response::Failed(failed) => Err(failed.text.clone()),
            Response::Done(_, answer)
                if let Some((Answer::Bulk(bytes), _)) = Answer::read(answer)
                    && let Some(page) = Page::decode(bytes) =>
            {
                Ok(page)
            }
            Response::Done(..) | Response::Accepted(_) => {
                Err(format!("ERR a replica of group {group} sent a malformed page"))
            }
        };
        if let Some(number) = name.1.checked_sub(SHARED_SEQUENCE) {
            self.shared.record(now, number, group, page);
        } else if let Some(Feed { reading: Reading::Feed(read, _), .. }) = self.all.get_mut(&name)
            && read.record(now, group, page)
        {
            self.due.insert(name);
        }
    }

    /// Notes that a key has changed, or any of its group.
    pub(crate) fn on_change(&mut self, changed: &Changed<'_>) {
        let concerned = self.all.iter_mut().filter_map(|(name, feed)| feed.record_change(changed).then_some(*name));
        self.due.extend(concerned);
        self.shared.record_change(changed);
    }

    /// Has the reads of a connection stop waiting for changes.
    pub(crate) fn unblock(&mut self, conn: ConnId) {
        self.shared.unblock(sharers_of(conn));
        for (name, feed) in self.all.range_mut(names_of(conn)) {
            feed.until = Instant(0);
            self.due.insert(*name);
        }
    }

    /// Forgets a closed connection.
    pub(crate) fn forget(&mut self, env: &Env, conn: ConnId) {
        while let Some((name, _)) = self.all.range(names_of(conn)).next() {
            self.remove(env, *name);
        }
        self.shared.forget(&sharers_of(conn));
        self.positions.forget(conn);
    }

    #[inline]
    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty() || !self.pass.is_empty() || !self.shared_pass.is_empty() || self.shared.has_due()
    }

    #[inline]
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at).into_iter().chain(self.shared.wake_at()).min()
    }

    pub(crate) fn positions(&self) -> &Positions {
        &self.positions
    }

    /// Ends a read. Returns it if it is one of the feed.
    fn remove(&mut self, env: &Env, name: Name) -> Option<(Read, Client)> {
        let feed = self.all.remove(&name)?;
        if let Some(at) = feed.wake_at {
            self.timers.remove(&(at, name));
        }
        if feed.rescan_at.is_some() {
            env.end_following();
        }
        match feed.reading {
            Reading::Feed(read, client) => Some((*read, client)),
            Reading::Streams(reader) => {
                self.positions.record(name.0, reader);
                None
            }
        }
    }
}

impl Feed {
    fn is_abandoned(&self) -> bool {
        matches!(&self.reading, Reading::Feed(_, Client::Thread(reply)) if reply.is_closed())
    }

    fn record_change(&mut self, changed: &Changed<'_>) -> bool {
        match &mut self.reading {
            Reading::Feed(read, _) => read.record_change(changed),
            Reading::Streams(reader) => reader.record_change(changed),
        }
    }

    fn rescan(&mut self, env: &Env) {
        if self.rescan_at.replace(env.now.saturating_add(RESCAN_EVERY)).is_none() {
            env.begin_following();
        }
        match &mut self.reading {
            Reading::Feed(read, _) => read.rescan(),
            Reading::Streams(reader) => reader.rescan(),
        }
    }
}

fn names_of(conn: ConnId) -> RangeInclusive<Name> {
    (conn, 0)..=(conn, u64::MAX)
}

fn sharers_of(conn: ConnId) -> RangeInclusive<Sharer> {
    ((conn, 0), None)..=((conn, u64::MAX), None)
}

/// Writes the reply to `FEED.READ`.
pub(crate) fn write_batch(batch: &Batch, out: &mut Encoder<'_, Vec<u8>>) {
    write_reply((&batch.next.to_string(), batch.has_more), &mut batch.events.iter(), out);
}

/// As [`write_batch`], for a shared read.
pub(crate) fn write_delivery(delivery: &Delivery, out: &mut Encoder<'_, Vec<u8>>) {
    write_reply((&delivery.next, delivery.has_more), &mut delivery.events.iter().map(|event| &**event), out);
}

fn write_reply(
    (next, has_more): (&str, bool),
    events: &mut dyn ExactSizeIterator<Item = &Event>,
    out: &mut Encoder<'_, Vec<u8>>,
) {
    out.map(3);
    out.text("next");
    out.text(next);
    out.text("events");
    out.array(events.len());
    for event in events {
        out.map(event.fields().len());
        for (name, value) in event.fields() {
            out.text(name);
            out.bulk(value);
        }
    }
    out.text("more");
    out.integer(has_more.into());
}
