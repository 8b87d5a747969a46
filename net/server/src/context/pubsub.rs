//! Pub/sub subscriptions.
//!
//! Messages reach subscribers on any node at most once. Only connected subscribers receive a
//! message, and those that may have missed one are disconnected.
//!
//! # Bounds
//! A connection has at most [`SUBSCRIPTIONS_MAX`] subscriptions; further ones are refused. A subscriber whose output
//! buffer fills is disconnected, with an error after its last message.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use dashmap::DashMap;
use dashmap::mapref::multiple::RefMulti;
use quorate_client::wire::Audience;
use quorate_resp::glob;

use crate::io::transport::ConnId;

/// The channel prefix reserved for keyspace notifications.
const RESERVED: &[u8] = b"__key";

/// Whether a subscription is about key events.
pub(crate) fn is_about_keys(name: &[u8]) -> bool {
    name.starts_with(RESERVED)
}

/// The channel on which a node plays Sentinel.
pub(crate) const SWITCH_MASTER: &[u8] = b"+switch-master";

/// Whether a subscription is told of gaps in the messages of committed writes. Those to a node's own channels are not.
pub(crate) fn is_about_writes(kind: Kind, name: &[u8]) -> bool {
    let is_key_event = [&b"__keyspace@"[..], b"__keyevent@", b"__key*"].iter().any(|start| name.starts_with(start));
    kind != Kind::Shard && name != SWITCH_MASTER && !is_key_event
}

/// Whether `pattern` matches `channel`. Keyspace channels match only patterns with their prefix, so that `*` does not
/// subscribe to every write.
pub(crate) fn matches(pattern: &[u8], channel: &[u8]) -> bool {
    (is_about_keys(pattern) || !is_about_keys(channel)) && glob::matches(pattern, channel)
}

/// Most channels, patterns and sharded channels of one connection, together.
pub(crate) const SUBSCRIPTIONS_MAX: usize = 10_000;

/// What a subscription names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    /// A channel.
    Channel,
    /// All channels that match a pattern.
    Pattern,
    /// A channel that belongs to a slot.
    Shard,
}

/// How many connections of a node listen to each channel, for `PUBSUB`.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    channels: DashMap<Vec<u8>, usize>,
    shards: DashMap<Vec<u8>, usize>,
    patterns: DashMap<Vec<u8>, usize>,
    /// Release after each change, and Acquire in [`Channels::change_count`]: whoever sees the count sees the change.
    change_count: AtomicU64,
}

impl Channels {
    fn of(&self, kind: Kind) -> &DashMap<Vec<u8>, usize> {
        match kind {
            Kind::Channel => &self.channels,
            Kind::Pattern => &self.patterns,
            Kind::Shard => &self.shards,
        }
    }

    /// Returns how many connections subscribe to `name`.
    pub(crate) fn count(&self, kind: Kind, name: &[u8]) -> usize {
        self.of(kind).get(name).map_or(0, |count| *count)
    }

    /// Returns how many subscriptions have begun or ended.
    pub(crate) fn change_count(&self) -> u64 {
        self.change_count.load(Ordering::Acquire)
    }

    /// Returns how many different names there are.
    pub(crate) fn len(&self, kind: Kind) -> usize {
        self.of(kind).len()
    }

    /// Returns the names that match `pattern`, sorted.
    pub(crate) fn names(&self, kind: Kind, pattern: Option<&[u8]>) -> Vec<Vec<u8>> {
        let is_wanted = |name: &[u8]| pattern.is_none_or(|pattern| glob::matches(pattern, name));
        let mut names: Vec<Vec<u8>> =
            self.of(kind).iter().filter(|row| is_wanted(row.key())).map(|row| row.key().clone()).collect();
        names.sort();
        names
    }

    /// Iterates over the names, each with its number of subscribers. A row holds a lock.
    pub(crate) fn counts(&self, kind: Kind) -> impl Iterator<Item = RefMulti<'_, Vec<u8>, usize>> {
        self.of(kind).iter()
    }

    pub(crate) fn add(&self, kind: Kind, name: &[u8]) {
        *self.of(kind).entry(name.to_vec()).or_insert(0) += 1;
        self.change_count.fetch_add(1, Ordering::Release);
    }

    fn remove(&self, kind: Kind, name: &[u8]) {
        if let Some(mut count) = self.of(kind).get_mut(name) {
            *count = count.saturating_sub(1);
        }
        self.of(kind).remove_if(name, |_, count| *count == 0);
        self.change_count.fetch_add(1, Ordering::Release);
    }

    /// Returns how many connections of the node a message reaches.
    pub(crate) fn audience(&self, audience: Audience, channel: &[u8]) -> usize {
        match audience {
            Audience::Shard => self.count(Kind::Shard, channel),
            Audience::Channel => {
                let patterns = self.patterns.iter().filter(|row| matches(row.key(), channel));
                self.count(Kind::Channel, channel) + patterns.map(|row| *row).sum::<usize>()
            }
        }
    }
}

/// The subscriptions of one CPU's connections.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    channels: HashMap<Vec<u8>, Vec<ConnId>>,
    shards: HashMap<Vec<u8>, Vec<ConnId>>,
    patterns: Vec<(Vec<u8>, Vec<ConnId>)>,
}

impl Subscriptions {
    /// Whether any subscription is for keyspace notifications.
    pub(crate) fn has_key_events(&self) -> bool {
        let mut names = self.channels.keys().chain(self.patterns.iter().map(|(pattern, _)| pattern));
        names.any(|name| is_about_keys(name))
    }

    /// Adds a subscription; returns whether it is new.
    pub(crate) fn add(&mut self, all: &Channels, kind: Kind, name: &[u8], conn: ConnId) -> bool {
        let listeners = match kind {
            Kind::Channel => self.channels.entry(name.to_vec()).or_default(),
            Kind::Shard => self.shards.entry(name.to_vec()).or_default(),
            Kind::Pattern => match self.patterns.iter().position(|(pattern, _)| pattern == name) {
                Some(position) => &mut self.patterns[position].1,
                None => {
                    self.patterns.push((name.to_vec(), Vec::new()));
                    &mut self.patterns.last_mut().expect("pushed above").1
                }
            },
        };
        if listeners.contains(&conn) {
            return false;
        }
        listeners.push(conn);
        all.add(kind, name);
        true
    }

    /// Removes a subscription; returns whether there was one.
    pub(crate) fn remove(&mut self, all: &Channels, kind: Kind, name: &[u8], conn: ConnId) -> bool {
        let map = match kind {
            Kind::Channel => &mut self.channels,
            Kind::Shard => &mut self.shards,
            Kind::Pattern => {
                let Some(at) = self.patterns.iter().position(|(pattern, _)| pattern == name) else { return false };
                let was_there = strike(&mut self.patterns[at].1, conn);
                if self.patterns[at].1.is_empty() {
                    self.patterns.swap_remove(at);
                }
                if was_there {
                    all.remove(kind, name);
                }
                return was_there;
            }
        };
        let Some(listeners) = map.get_mut(name) else { return false };
        let was_there = strike(listeners, conn);
        if listeners.is_empty() {
            map.remove(name);
        }
        if was_there {
            all.remove(kind, name);
        }
        was_there
    }

    /// Returns the connection of each subscription.
    pub(crate) fn conns(&self) -> impl Iterator<Item = ConnId> {
        let of_patterns = self.patterns.iter().map(|(_, listeners)| listeners);
        self.channels.values().chain(self.shards.values()).chain(of_patterns).flatten().copied()
    }

    /// Calls `deliver` for each connection that a message reaches, with the pattern that matched, if it was one.
    pub(crate) fn reach(&self, audience: Audience, channel: &[u8], mut deliver: impl FnMut(ConnId, Option<&[u8]>)) {
        let map = match audience {
            Audience::Channel => &self.channels,
            Audience::Shard => &self.shards,
        };
        for conn in map.get(channel).into_iter().flatten() {
            deliver(*conn, None);
        }
        if audience == Audience::Channel {
            for (pattern, listeners) in self.patterns.iter().filter(|(pattern, _)| matches(pattern, channel)) {
                listeners.iter().for_each(|conn| deliver(*conn, Some(pattern)));
            }
        }
    }
}

fn strike(listeners: &mut Vec<ConnId>, conn: ConnId) -> bool {
    let position = listeners.iter().position(|listener| *listener == conn);
    position.is_some_and(|position| {
        listeners.swap_remove(position);
        true
    })
}
