//! Has the shard follow the messages of committed writes while any CPU of the node has a subscriber for them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::time::Instant;

use crate::cpu::env::Env;
use crate::cpu::origin::{Origin, Shard};

/// Following takes a round trip to begin, so it outlasts the pause between two subscribers. Longer than a shard waits for leaders.
const LINGER: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Demand {
    follow_until: Instant,
    /// The requests that wait for the shard to begin, one per connection.
    waiting: Vec<Origin>,
}

impl Demand {
    /// Adds the request of a connection that is about to subscribe.
    pub(crate) fn add(&mut self, env: &Env, shard: &mut Shard, origin: Origin) {
        self.waiting.push(origin);
        self.review(env, shard);
    }

    #[inline]
    pub(crate) fn review(&mut self, env: &Env, shard: &mut Shard) {
        // Relaxed: a new subscriber's request has come first, and a shard that begins again reports what it has skipped.
        if self.has_waiting() || env.shared.subscribed_cpus.load(Ordering::Relaxed) > 0 {
            self.follow_until = env.now.saturating_add(LINGER);
        }
        shard.follow_messages(env.now, env.now < self.follow_until);
    }

    /// Takes the requests that have waited, once the shard misses no message.
    pub(crate) fn take_confirmed(&mut self, now: Instant, shard: &Shard) -> Vec<Origin> {
        let is_due = self.has_waiting() && shard.has_begun_messages(now);
        if is_due { core::mem::take(&mut self.waiting) } else { Vec::new() }
    }

    #[inline]
    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }
}
