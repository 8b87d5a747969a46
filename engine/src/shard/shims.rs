//! Entry points for a host that does not match on [`Message`] itself.

use super::router::{Message, Router};
use super::{Host, Shard};
use crate::base::ids::NodeId;
use crate::machine::command::Command;

impl<O: Copy> Shard<O> {
    /// Does nothing: a shard always relays changes.
    pub fn relay_changes(&mut self) {}

    /// Does nothing: a shard always relays messages.
    pub fn relay_messages(&mut self) {}

    /// Returns `true`: all nodes understand relay messages.
    #[must_use]
    pub fn can_relay(&self) -> bool {
        true
    }

    /// Handles a command from another node if it is a relay or eviction message. Returns whether it is.
    pub fn receive_relayed(&mut self, host: &mut impl Host<O>, from: NodeId, command: &Command<'_>) -> bool {
        if let Some(Message::Relay(bytes)) = Message::decode(command) {
            self.receive_relay(host, from, bytes);
        } else if let Some(Message::Eviction(bytes)) = Message::decode(command) {
            self.receive_eviction(host.now(), bytes);
        } else {
            return false;
        }
        true
    }

    /// Handles a read index query or its reply. Returns the reply to send back.
    pub fn receive_read_index_from(
        &mut self,
        host: &mut impl Host<O>,
        from: NodeId,
        command: &Command<'_>,
    ) -> Option<Command<'_>> {
        if let Some(Message::ReadIndexQuery(query)) = Message::decode(command) {
            return Some(self.answer_read_index(host, from, query));
        } else if let Some(Message::ReadIndexReply(reply)) = Message::decode(command) {
            self.receive_read_index(reply);
        }
        None
    }

    /// Returns the kind and content of a query that another node has sent with [`Shard::ask_node`].
    #[inline]
    #[must_use]
    pub fn query_in<'a>(command: &Command<'a>) -> Option<(u8, &'a [u8])> {
        if let Message::HostQuery { kind, query } = Message::decode(command)? { Some((kind, query)) } else { None }
    }
}

impl<O: Copy> Router<O> {
    /// Whether a command from another node is a read index query or its reply.
    #[inline]
    #[must_use]
    pub fn is_message(command: &Command<'_>) -> bool {
        matches!(Message::decode(command), Some(Message::ReadIndexQuery(_) | Message::ReadIndexReply(_)))
    }
}
