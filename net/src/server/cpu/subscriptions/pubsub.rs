//! `SUBSCRIBE` and its family: what a connection listens to, and how a message reaches it.

use crate::io::transport::{ConnId, Outbox, Refused};
use crate::protocol::resp::session::Subscriptions as Tally;
use crate::protocol::resp::table::CommandId;
use crate::protocol::resp::{Args, Encoder};
use crate::protocol::wire::{Audience, Publish};
use crate::server::access::needs::{self, Need};

use crate::server::context::pubsub::is_about_keys;
use crate::server::context::pubsub::{Kind, SUBSCRIPTIONS_MAX};
use crate::server::cpu::Cpu;
use crate::server::cpu::connections::resp::Step;
use crate::server::cpu::front::Front;

impl Cpu {
    /// Answers the commands about channels; `None` if it is none of them.
    pub(crate) fn serve_channels(&mut self, conn: ConnId, id: CommandId, args: Args<'_>) -> Option<Step> {
        match id {
            CommandId::Subscribe => self.front.subscribe(conn, Kind::Channel, b"", args),
            CommandId::Psubscribe => self.front.subscribe(conn, Kind::Pattern, b"", args),
            CommandId::Ssubscribe => self.front.subscribe(conn, Kind::Shard, b"", args),
            CommandId::LeaseWatch => self.front.subscribe(conn, Kind::Channel, LEASES, args),
            CommandId::SmWatch => self.front.subscribe(conn, Kind::Channel, MACHINES, args),
            CommandId::Unsubscribe => self.front.unsubscribe(conn, Kind::Channel, args),
            CommandId::Punsubscribe => self.front.unsubscribe(conn, Kind::Pattern, args),
            CommandId::Sunsubscribe => self.front.unsubscribe(conn, Kind::Shard, args),
            // A subscriber that reacts to the message must see the writes sent before it.
            CommandId::Publish | CommandId::Spublish
                if self.front.conns.resp_mut(conn).is_some_and(|resp| resp.replies.session().has_writes()) =>
            {
                return Some(Step::Stall);
            }
            CommandId::Publish => self.front.publish(conn, Audience::Channel, args),
            CommandId::Spublish => self.front.publish(conn, Audience::Shard, args),
            CommandId::PubsubChannels => self.front.list_channels(conn, Kind::Channel, args),
            CommandId::PubsubShardchannels => self.front.list_channels(conn, Kind::Shard, args),
            CommandId::PubsubNumsub => self.front.count_listeners(conn, Kind::Channel, args),
            CommandId::PubsubShardnumsub => self.front.count_listeners(conn, Kind::Shard, args),
            CommandId::PubsubNumpat => {
                let count = self.front.shared.channels.len(Kind::Pattern) as u64;
                self.front.reply_now(conn, |out| out.count(count));
            }
            _ => return None,
        }
        Some(Step::Handled)
    }
}

impl Front {
    /// Subscribes to channels; `before` is what the name of each begins with.
    fn subscribe(&mut self, conn: ConnId, kind: Kind, before: &[u8], args: Args<'_>) {
        for name in args.iter().skip(1) {
            let name = &[before, name].concat()[..];
            let Some(resp) = self.conns.resp_mut(conn) else { return };
            if resp.subscriptions.len() >= SUBSCRIPTIONS_MAX {
                let text = format!("ERR a connection may have {SUBSCRIPTIONS_MAX} subscriptions; open another one");
                return self.reply_now(conn, |out| out.error(&text));
            }
            if self.subscriptions.add(&self.shared.channels, kind, name, conn) {
                resp.subscriptions.push((kind, name.to_vec()));
            }
            self.confirm(conn, kind, verb(kind, "subscribe"), Some(name));
            if is_about_keys(name) {
                self.follow_for_listeners();
            }
        }
    }

    fn unsubscribe(&mut self, conn: ConnId, kind: Kind, args: Args<'_>) {
        let Some(resp) = self.conns.resp_mut(conn) else { return };
        let named: Vec<Vec<u8>> = if args.len() > 1 {
            args.iter().skip(1).map(<[u8]>::to_vec).collect()
        } else {
            resp.subscriptions.iter().filter(|(known, _)| *known == kind).map(|(_, name)| name.clone()).collect()
        };
        if named.is_empty() {
            return self.confirm(conn, kind, verb(kind, "unsubscribe"), None);
        }
        for name in named {
            self.subscriptions.remove(&self.shared.channels, kind, &name, conn);
            if let Some(resp) = self.conns.resp_mut(conn) {
                resp.subscriptions.retain(|(known, other)| *known != kind || *other != name);
            }
            self.confirm(conn, kind, verb(kind, "unsubscribe"), Some(&name));
            if is_about_keys(&name) {
                self.follow_for_listeners();
            }
        }
    }

    /// Says what a subscription has become, and how many of its sort there are now.
    fn confirm(&mut self, conn: ConnId, kind: Kind, verb: &str, name: Option<&[u8]>) {
        let Some(resp) = self.conns.resp_mut(conn) else { return };
        let count_of = |wanted: Kind| resp.subscriptions.iter().filter(|(known, _)| *known == wanted).count();
        let [channels, patterns, shards] = [Kind::Channel, Kind::Pattern, Kind::Shard].map(count_of);
        let count = if kind == Kind::Shard { shards } else { channels + patterns };
        let narrow = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let tally = Tally { channels: narrow(channels), patterns: narrow(patterns), shard_channels: narrow(shards) };
        if let Some(session) = resp.session_mut() {
            session.record_subscriptions(tally);
        }
        self.update_client_row(conn);
        self.reply_now(conn, |out| {
            out.push(3);
            out.text(verb);
            match name {
                Some(name) => out.bulk(name),
                None => out.null(),
            }
            out.count(count as u64);
        });
    }

    /// Ends all subscriptions of a connection without confirmations.
    pub(crate) fn unsubscribe_all(&mut self, conn: ConnId) {
        let Some(resp) = self.conns.resp_mut(conn) else { return };
        let ended = core::mem::take(&mut resp.subscriptions);
        if let Some(session) = resp.session_mut() {
            session.record_subscriptions(Tally::default());
        }
        self.update_client_row(conn);
        self.drop_subscriptions(conn, &ended);
    }

    pub(crate) fn drop_subscriptions(&mut self, conn: ConnId, ended: &[(Kind, Vec<u8>)]) {
        for (kind, name) in ended {
            self.subscriptions.remove(&self.shared.channels, *kind, name, conn);
        }
        if ended.iter().any(|(_, name)| is_about_keys(name)) {
            self.follow_for_listeners();
        }
    }

    fn publish(&mut self, conn: ConnId, audience: Audience, args: Args<'_>) {
        let publish = Publish { audience, channel: &args[1], payload: &args[2] };
        // Counts this node's subscribers only, to avoid waiting for other nodes.
        let count = self.shared.channels.audience(audience, publish.channel) as u64;
        self.deliver(&publish);
        self.spread(&publish, true);
        self.reply_now(conn, |out| out.count(count));
    }

    /// Brings a message to the subscribers on this CPU.
    pub(crate) fn deliver(&mut self, publish: &Publish<'_>) {
        self.deliver_to(needs::of_message(publish.channel), publish);
    }

    /// Brings it only to those whose user has `need`.
    pub(crate) fn deliver_to(&mut self, need: Option<Need<'_>>, publish: &Publish<'_>) {
        let Self { subscriptions, conns, outbox, .. } = self;
        subscriptions.reach(publish.audience, publish.channel, |conn, pattern| {
            let Some(resp) = conns.resp_mut(conn) else { return };
            if resp.user.as_ref().zip(need).is_some_and(|(user, need)| !user.allows(need)) {
                return;
            }
            let protocol = resp.protocol;
            match outbox.buffer(conn) {
                Ok(buffer) => {
                    let mut out = Encoder::new(buffer.as_vec(), protocol);
                    out.push(if pattern.is_some() { 4 } else { 3 });
                    out.text(match (publish.audience, pattern) {
                        (_, Some(_)) => "pmessage",
                        (Audience::Channel, None) => "message",
                        (Audience::Shard, None) => "smessage",
                    });
                    if let Some(pattern) = pattern {
                        out.bulk(pattern);
                    }
                    out.bulk(publish.channel);
                    out.bulk(publish.payload);
                }
                Err(refused) => drop_listener(outbox, conn, &refused),
            }
        });
    }

    fn list_channels(&mut self, conn: ConnId, kind: Kind, args: Args<'_>) {
        let names = self.shared.channels.names(kind, args.get(2));
        self.reply_now(conn, |out| {
            out.array(names.len());
            names.iter().for_each(|name| out.bulk(name));
        });
    }

    fn count_listeners(&mut self, conn: ConnId, kind: Kind, args: Args<'_>) {
        let shared = std::sync::Arc::clone(&self.shared);
        self.reply_now(conn, |out| {
            out.array(2 * (args.len() - 2));
            for name in args.iter().skip(2) {
                out.bulk(name);
                out.count(shared.channels.count(kind, name) as u64);
            }
        });
    }
}

/// Disconnects a subscriber that has missed a message, and reports why.
#[cold]
pub(crate) fn drop_listener(outbox: &mut Outbox, conn: ConnId, refused: &Refused) {
    let Refused::Full { queued, limit } = *refused else { return };
    tracing::warn!(queued, limit, "disconnected a slow subscriber: output buffer full; see limits.output_max");
    let why = b"-DROPPED output buffer full: messages were lost and unanswered requests may have taken effect; \
                reconnect and reload cached keys, or use XREAD\r\n";
    outbox.dismiss(conn, why);
}

/// Prefixes of the channels for lease and state machine events.
const LEASES: &[u8] = b"lease:";
const MACHINES: &[u8] = b"sm:";

/// Returns the word for a change of a subscription.
fn verb(kind: Kind, plain: &'static str) -> &'static str {
    match (kind, plain) {
        (Kind::Channel, plain) => plain,
        (Kind::Pattern, "subscribe") => "psubscribe",
        (Kind::Pattern, _) => "punsubscribe",
        (Kind::Shard, "subscribe") => "ssubscribe",
        (Kind::Shard, _) => "sunsubscribe",
    }
}
