//! Redis keyspace notifications, such as `SUBSCRIBE __keyspace@0__:match:1` and `PSUBSCRIBE __keyevent@0__:*`. They are
//! always enabled.
//!
//! A node derives events from the logs of the groups that it holds, in log order, whether or not it leads them. Like
//! all pub/sub messages, they reach connected clients at most once. Clients that must not miss a change should read
//! streams.
//!
//! If a node cannot determine what changed, it publishes the group on `__keyevent@0__:reset`. Writes staged under a
//! lease take effect at one entry that does not name their keys, which is published on `__keyevent@0__:released`.

use quorate_engine::ids::GroupId;

use crate::protocol::wire::{Audience, Publish};
use crate::server::access::needs::{Need, Right};

use crate::server::cpu::front::Front;

const KEYSPACE: &[u8] = b"__keyspace@0__:";
const KEYEVENT: &[u8] = b"__keyevent@0__:";

impl Front {
    /// Follows this node's logs while a client on this CPU subscribes to key events.
    pub(crate) fn follow_for_listeners(&mut self) {
        let is_wanted = self.subscriptions.has_key_events();
        if is_wanted == self.has_key_event_subscribers {
            return;
        }
        self.has_key_event_subscribers = is_wanted;
        if is_wanted { self.begin_following() } else { self.end_following() }
    }

    /// Publishes an event about a key, or a whole group, to this CPU's subscribers.
    pub(crate) fn publish_key_event(&mut self, event: &str, key: Option<&[u8]>, group: GroupId) {
        if !self.has_key_event_subscribers {
            return;
        }
        let group = group.to_string();
        let of_event = [KEYEVENT, event.as_bytes()].concat();
        let payload = key.unwrap_or(group.as_bytes());
        let need = key.map(|key| Need::Key(key, Right::Read));
        if let Some(key) = key {
            let of_key = [KEYSPACE, key].concat();
            self.deliver_to(
                need,
                &Publish { audience: Audience::Channel, channel: &of_key, payload: event.as_bytes() },
            );
        }
        self.deliver_to(need, &Publish { audience: Audience::Channel, channel: &of_event, payload });
    }
}
