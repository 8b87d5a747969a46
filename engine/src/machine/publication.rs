//! The pub/sub messages of one log entry. Every replica derives the same ones when it applies the entry.

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::command::{items, push_item};
use crate::base::ids::LogIndex;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Publication {
    index: LogIndex,
    /// Items: channel, payload, and so on.
    #[serde(with = "serde_bytes")]
    messages: Vec<u8>,
}

impl Publication {
    /// Adds a message of the entry at `index`, which is the last one in `list` or follows it.
    pub(crate) fn push(list: &mut Vec<Self>, index: LogIndex, message @ [channel, payload]: [&[u8]; 2]) {
        let mut last = list.pop_if(|last| last.index == index).unwrap_or(Self { index, messages: Vec::new() });
        last.messages.reserve(2 * size_of::<u32>() + channel.len() + payload.len());
        message.into_iter().for_each(|item| push_item(&mut last.messages, item));
        list.push(last);
    }

    pub(crate) fn index(&self) -> LogIndex {
        self.index
    }

    /// Iterates over the channels and payloads.
    pub(crate) fn messages(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        items(&self.messages).tuples()
    }

    pub(crate) fn len_bytes(&self) -> usize {
        self.messages.len()
    }

    /// Returns about how much memory it takes, including its places in queues.
    pub(crate) fn used_bytes(&self) -> usize {
        128 + self.messages.capacity()
    }
}
