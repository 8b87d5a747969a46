//! `SUBSCRIBE` and its family, and keyspace notifications such as `__keyspace@0__:match:1`, which are enabled by default.
//!
//! A node derives key events from its own logs, and has the leaders of other groups relay theirs, in log order. Like
//! all messages, they reach connected clients at most once. Clients that must not miss a change should read streams.
//!
//! If a node cannot determine what changed, it publishes the group on `__keyevent@0__:reset`. Writes staged under a
//! lease take effect at one entry that does not name their keys, which is published on `__keyevent@0__:released`.
//!
//! A standalone connection gets only the events of its databases, each under that number and without the prefix. One on a
//! per-CPU port gets those of that [master](super::masters).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use quorate_client::wire::{Audience, Publish};
use quorate_engine::machine::database::{Database, FLUSH_EVENT};
use quorate_engine::serving::Changed;
use quorate_resp::Args;
use quorate_resp::session::Subscriptions as Tally;
use quorate_resp::table::needs::{Need, Right};

use super::gaps::ChannelSet;
use super::masters::Masters;
use crate::access::needs;
use crate::context::pubsub::{Kind, SUBSCRIPTIONS_MAX, SWITCH_MASTER, Subscriptions, is_about_keys, is_about_writes};
use crate::cpu::connections::resp::{Resp, Scope};
use crate::cpu::connections::{Connections, clients};
use crate::cpu::env::Env;
use crate::io::transport::ConnId;

/// The subscribers on one CPU.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    subscriptions: Subscriptions,
    has_key_events: bool,
    pub(crate) masters: Masters,
    /// The connections that follow the messages of committed writes.
    write_followers: BTreeSet<ConnId>,
    /// Those of them that are told of gaps.
    guarded: BTreeSet<ConnId>,
}

impl Channels {
    /// Subscribes to channels, each named with a prefix.
    pub(crate) fn subscribe(
        &mut self,
        env: &Env,
        (conns, conn): (&mut Connections, ConnId),
        (kind, prefix): (Kind, &[u8]),
        args: Args<'_>,
    ) -> Result<(), String> {
        for name in args.iter().skip(1).map(|name| [prefix, name].concat()) {
            let own = &mut conns.table.client(conn).subscriptions;
            if own.len() >= SUBSCRIPTIONS_MAX {
                return Err(format!("ERR a connection may have {SUBSCRIPTIONS_MAX} subscriptions; open another one"));
            } else if self.subscriptions.add(&env.shared.channels, kind, &name, conn) {
                own.push((kind, name.clone()));
            }
            confirm(env, (conns, conn), (kind, "subscribe"), Some(&name));
            self.review_writes(env, conn, conns.table.client(conn));
            self.review_key_events(env, &name);
        }
        Ok(())
    }

    pub(crate) fn unsubscribe(
        &mut self,
        env: &Env,
        (conns, conn): (&mut Connections, ConnId),
        kind: Kind,
        args: Args<'_>,
    ) {
        let mut names: Vec<Vec<u8>> = args.iter().skip(1).map(<[u8]>::to_vec).collect();
        if names.is_empty() {
            let own = conns.table.client(conn).subscriptions.iter();
            names.extend(own.filter(|(known, _)| *known == kind).map(|(_, name)| name.clone()));
        }
        if names.is_empty() {
            confirm(env, (conns, conn), (kind, "unsubscribe"), None);
        }
        for name in names {
            self.subscriptions.remove(&env.shared.channels, kind, &name, conn);
            conns.table.client(conn).subscriptions.retain(|(known, other)| *known != kind || *other != name);
            confirm(env, (conns, conn), (kind, "unsubscribe"), Some(&name));
            self.review_writes(env, conn, conns.table.client(conn));
            self.review_key_events(env, &name);
        }
    }

    /// Brings a message of Sentinel's `+switch-master` to the standalone subscribers on this CPU.
    pub(crate) fn deliver_switch(&mut self, conns: &mut Connections, text: &str) {
        let publish = Publish { audience: Audience::Channel, channel: SWITCH_MASTER, payload: text.as_bytes() };
        self.deliver_to(conns, &|_, resp: &Resp| resp.session.database().is_some(), &publish);
    }

    /// Ends all subscriptions of a connection without confirmations.
    pub(crate) fn unsubscribe_all(&mut self, env: &Env, conn: ConnId, resp: &mut Resp) {
        let ended = core::mem::take(&mut resp.subscriptions);
        ended.iter().for_each(|(kind, name)| _ = self.subscriptions.remove(&env.shared.channels, *kind, name, conn));
        ended.iter().find(|(_, name)| is_about_keys(name)).inspect(|(_, name)| self.review_key_events(env, name));
        self.review_writes(env, conn, resp);
        recount(env, resp);
    }

    /// Brings a message to the subscribers on this CPU.
    pub(crate) fn deliver(&mut self, conns: &mut Connections, publish: &Publish<'_>) {
        let need = needs::of_message(publish.channel);
        // Clients of other listeners may use that name among themselves.
        let is_reserved = publish.channel == SWITCH_MASTER;
        let is_meant = |_, resp: &Resp| is_allowed(resp, need) && (!is_reserved || resp.session.database().is_none());
        self.deliver_to(conns, &is_meant, publish);
    }

    /// Disconnects the subscribers on this CPU that may have missed a message of these channels.
    #[cold]
    pub(crate) fn disconnect(&self, conns: &mut Connections, channels: &ChannelSet) {
        let mut concerned = BTreeSet::new();
        match channels.names() {
            None => concerned.extend(self.subscriptions.conns()),
            Some(names) => {
                for audience in [Audience::Channel, Audience::Shard] {
                    for name in names {
                        self.subscriptions.reach(audience, name, |conn, _| _ = concerned.insert(conn));
                    }
                }
            }
        }
        dismiss(conns, concerned);
    }

    /// Publishes the events about a key, or a whole group, to this CPU's subscribers.
    pub(super) fn deliver_key_event(&mut self, env: &Env, conns: &mut Connections, changed: &Changed<'_>) {
        let Changed { slots, key, event, at } = *changed;
        if !self.has_key_events || event.is_empty() {
            return;
        }
        let (group, selection) = (at.0.to_string(), env.shared.key_events.load());
        // An event about a whole group may stand for one of any class.
        for event in event.split(' ').filter(|event| key.is_none() || selection.includes(event.as_bytes())) {
            let mut deliver = |database: Option<Database>, key: Option<&[u8]>| {
                let number = database.map_or(0, Database::number);
                let of_key = key.filter(|_| selection.has_keyspace());
                let of_key = of_key.map(|key| (channel_of("space", number, key), event.as_bytes()));
                let of_event = selection.has_keyevent().then(|| channel_of("event", number, event.as_bytes()));
                let of_event = of_event.map(|channel| (channel, key.unwrap_or(group.as_bytes())));
                let is_meant = |conn, resp: &Resp| {
                    resp.session.database().is_some() == database.is_some()
                        && self.masters.reports(env.facts.node, conn, changed)
                        && is_allowed(resp, key.map(|key| Need::Key(key, Right::Read)))
                };
                for (channel, payload) in of_key.into_iter().chain(of_event) {
                    self.deliver_to(
                        conns,
                        &is_meant,
                        &Publish { audience: Audience::Channel, channel: &channel, payload },
                    );
                }
            };
            deliver(None, key);
            if let Some((database, name)) = key.and_then(Database::split) {
                deliver(Some(database), Some(name));
            } else if key.is_none() && !["flushall", FLUSH_EVENT].contains(&event) {
                // Redis announces no flush.
                Database::all().filter(|it| slots.contains(it.slot())).for_each(|it| deliver(Some(it), None));
            }
        }
    }

    /// Brings a message to those subscribers that are meant.
    fn deliver_to(&self, conns: &mut Connections, is_meant: &impl Fn(ConnId, &Resp) -> bool, publish: &Publish<'_>) {
        self.subscriptions.reach(publish.audience, publish.channel, |conn, pattern| {
            let Some(resp) = conns.resp(conn).filter(|resp| is_meant(conn, resp)) else { return };
            conns.push(conn, resp.protocol, |out| {
                out.push(if pattern.is_some() { 4 } else { 3 });
                out.text(match (publish.audience, pattern) {
                    (_, Some(_)) => "pmessage",
                    (Audience::Channel, None) => "message",
                    (Audience::Shard, None) => "smessage",
                });
                pattern.into_iter().chain([publish.channel, publish.payload]).for_each(|field| out.bulk(field));
            });
        });
    }

    /// Whether a subscriber on this CPU has waited for all CPUs to follow the messages of committed writes.
    pub(crate) fn follows_writes(&self) -> bool {
        !self.guarded.is_empty()
    }

    /// Disconnects the subscribers on this CPU that may have missed a message of a committed write.
    pub(crate) fn miss_writes(&self, conns: &mut Connections) {
        dismiss(conns, self.guarded.clone());
    }

    /// The subscriptions of a connection have changed.
    fn review_writes(&mut self, env: &Env, conn: ConnId, resp: &Resp) {
        if resp.scope == Scope::Shard && !resp.has_key_events() {
            self.masters.remove_subscriber(conn);
        }
        if resp.subscriptions.iter().any(|(kind, name)| is_about_writes(*kind, name)) {
            self.guarded.insert(conn);
        } else {
            self.guarded.remove(&conn);
        }
        // Relaxed: see `Demand::review`.
        if resp.subscriptions.iter().any(|(kind, _)| *kind != Kind::Shard) {
            if self.write_followers.insert(conn) && self.write_followers.len() == 1 {
                env.shared.subscribed_cpus.fetch_add(1, Ordering::Relaxed);
                env.shared.exchange.wake_cpus();
            }
        } else if self.write_followers.remove(&conn) && self.write_followers.is_empty() {
            env.shared.subscribed_cpus.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Follows this node's logs while a client on this CPU subscribes to key events. The subscription to `name` has changed.
    fn review_key_events(&mut self, env: &Env, name: &[u8]) {
        if is_about_keys(name) && self.subscriptions.has_key_events() != self.has_key_events {
            self.has_key_events ^= true;
            if self.has_key_events { env.begin_following() } else { env.end_following() }
        }
    }
}

fn dismiss(conns: &mut Connections, mut concerned: BTreeSet<ConnId>) {
    concerned.retain(|conn| conns.outbox.is_open(*conn));
    if !concerned.is_empty() {
        tracing::warn!(count = concerned.len(), "disconnected subscribers that may have missed messages");
    }
    let why = b"-DROPPED this node fell behind or lost a connection: messages may have been lost and unanswered \
                requests may have taken effect; reconnect and subscribe again, or use XREAD\r\n";
    concerned.into_iter().for_each(|conn| conns.outbox.dismiss(conn, why));
}

fn is_allowed(resp: &Resp, need: Option<Need<'_>>) -> bool {
    resp.user.as_ref().zip(need).is_none_or(|(user, need)| user.allows(need))
}

/// Returns a name such as `__keyspace@0__:k`.
fn channel_of(kind: &str, database: u8, name: &[u8]) -> Vec<u8> {
    let digits = [b'0' + database / 10, b'0' + database % 10];
    [&b"__key"[..], kind.as_bytes(), b"@", &digits[usize::from(database < 10)..], b"__:", name].concat()
}

/// Updates a connection's counts of subscriptions, and returns them.
fn recount(env: &Env, resp: &mut Resp) -> Tally {
    let count = |kind| resp.subscriptions.iter().map(|(known, _)| u32::from(*known == kind)).sum();
    let counts =
        Tally { channels: count(Kind::Channel), patterns: count(Kind::Pattern), shard_channels: count(Kind::Shard) };
    resp.session.record_subscriptions(counts);
    clients::update_row(env, resp.session.record());
    counts
}

/// Replies what a subscription has become, and how many of its sort there are now.
fn confirm(env: &Env, (conns, conn): (&mut Connections, ConnId), (kind, verb): (Kind, &str), name: Option<&[u8]>) {
    let counts = recount(env, conns.table.client(conn));
    let (prefix, count) = match kind {
        Kind::Channel => ("", counts.channels + counts.patterns),
        Kind::Pattern => ("p", counts.channels + counts.patterns),
        Kind::Shard => ("s", counts.shard_channels),
    };
    conns.reply_now(conn, |out| {
        out.push(3);
        out.text(&format!("{prefix}{verb}"));
        match name {
            Some(name) => out.bulk(name),
            None => out.null(),
        }
        out.count(count.into());
    });
}
