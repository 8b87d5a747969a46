//! Key events: `SUBSCRIBE __keyspace@0__:match:1` and `PSUBSCRIBE __keyevent@0__:*`, as in Redis, without having to switch them on.
//!
//! They come from the log: in its order for each group, whoever wrote and whoever leads, from the node that is asked, for the groups that it
//! holds. Like all messages they reach whoever is connected, at most once; whoever must miss nothing reads streams.
//!
//! If a node cannot tell what has changed, `__keyevent@0__:reset` names the group. Writes that were held back under a lease take effect at one entry
//! that does not name their keys: then it is `__keyevent@0__:released`.

use quorate_engine::ids::GroupId;

use crate::access::needs::{Need, Right};
use crate::wire::{Audience, Publish};

use super::front::Front;

const KEYSPACE: &[u8] = b"__keyspace@0__:";
const KEYEVENT: &[u8] = b"__keyevent@0__:";

impl Front {
    /// Has the logs of this node looked at while somebody on this CPU listens to key events.
    pub(super) fn follow_for_listeners(&mut self) {
        let is_wanted = self.subscriptions.has_key_events();
        if is_wanted == self.tells_key_events {
            return;
        }
        self.tells_key_events = is_wanted;
        if is_wanted { self.begin_following() } else { self.end_following() }
    }

    /// Tells those on this CPU who listen what has happened to a key, or to a whole group.
    pub(super) fn tell_key_event(&mut self, event: &str, key: Option<&[u8]>, group: GroupId) {
        if !self.tells_key_events {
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
