//! Lets `PUBLISH` in a script count the subscribers that the client's node knows of, as a plain one does, although the leader runs it.
//!
//! # Bounds
//! A script that may publish carries a summary of at most [`BYTES_MAX`]: all those subscriptions if they fit, and otherwise
//! the counts for its first [`ARGUMENTS_MAX`] keys and arguments. For any other channel the leader counts those that it knows of.

use std::cell::RefCell;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use quorate_client::wire::Audience;
use quorate_resp::Args;
use quorate_resp::script_cache::Subscribers;
use serde::{Deserialize, Serialize};

use crate::context::Shared;
use crate::context::pubsub::{Channels, Kind, matches};
use crate::context::subscribers::RemoteSubscribers;
use crate::cpu::env::Env;

const BYTES_MAX: usize = 16 << 10;
const ARGUMENTS_MAX: usize = 32;
/// The most that the encoding adds to a name, and to the whole.
const OVERHEAD_BYTES: usize = 8;
/// How postcard begins a [`Summary::All`].
const ALL_TAG: u8 = 0;

thread_local! {
    /// The last summary, as bytes and decoded: each `PUBLISH` of a script asks about the same one.
    static LAST_DECODED: RefCell<(Vec<u8>, Option<Summary>)> = const { RefCell::new((Vec::new(), None)) };
}

type Counts = Vec<(Vec<u8>, usize)>;

/// Other nodes decode it, so its variants and their order are fixed.
#[derive(Serialize, Deserialize)]
enum Summary {
    All { channels: Counts, patterns: Counts },
    Replies(Counts),
}

#[derive(Debug)]
struct Node {
    shared: AssertUnwindSafe<Arc<Shared>>,
    bytes_max: usize,
}

pub(crate) fn subscribers_of(env: &Env) -> Arc<dyn Subscribers> {
    // The leader limits the summary like any argument.
    let bytes_max = BYTES_MAX.min(env.facts.settings.limits().value_bytes_max).saturating_sub(OVERHEAD_BYTES);
    Arc::new(Node { shared: AssertUnwindSafe(Arc::clone(&env.shared)), bytes_max })
}

/// Encodes a [`Summary::All`] without copying each name first. Returns `None` if it takes more than `room`.
fn encode_all(subscriptions: &Channels, remote: &RemoteSubscribers, mut room: usize) -> Option<Vec<u8>> {
    if (subscriptions.len(Kind::Channel) + subscriptions.len(Kind::Pattern)) * OVERHEAD_BYTES > room {
        return None;
    }
    let mut bytes = vec![ALL_TAG];
    for kind in [Kind::Channel, Kind::Pattern] {
        // Other CPUs subscribe meanwhile, so the length is known only afterwards.
        let (mut len, mut rows) = (0_usize, Vec::<u8>::new());
        let mut push = |name: &[u8], count: usize| {
            try_reserve(&mut room, name).then(|| {
                postcard::to_extend(&(name, count), &mut rows).expect("plain data");
                len += 1;
            })
        };
        subscriptions.counts(kind).try_for_each(|row| push(row.key(), *row.value()))?;
        remote.try_for_each(kind, push)?;
        postcard::to_extend(&len, &mut bytes).expect("plain data");
        bytes.append(&mut rows);
    }
    Some(bytes)
}

impl Subscribers for Node {
    fn count(&self, channel: &[u8]) -> usize {
        self.shared.audience(Audience::Channel, channel)
    }

    fn summary(&self, args: Args<'_>) -> Vec<u8> {
        encode_all(&self.shared.channels, &self.shared.remote_subscribers, self.bytes_max).unwrap_or_else(|| {
            let mut room = self.bytes_max;
            let names = args.iter().take(ARGUMENTS_MAX).filter(|name| try_reserve(&mut room, name));
            let summary = Summary::Replies(names.map(|name| (name.to_vec(), self.count(name))).collect());
            postcard::to_vec(&summary).expect("plain data")
        })
    }
}

fn try_reserve(room: &mut usize, name: &[u8]) -> bool {
    room.checked_sub(name.len() + OVERHEAD_BYTES).map(|left| *room = left).is_some()
}

/// Returns the reply to a `PUBLISH` at the node that made `summary`, if that tells.
///
/// Cost: allocates only if `summary` differs from the last one on this thread.
pub(super) fn count_in(summary: &[u8], channel: &[u8]) -> Option<usize> {
    LAST_DECODED.with_borrow_mut(|(bytes, decoded)| {
        if bytes.as_slice() != summary {
            (*bytes, *decoded) = (summary.to_vec(), Summary::decode_sorted(summary));
        }
        decoded.as_ref()?.count(channel)
    })
}

impl Summary {
    fn decode_sorted(bytes: &[u8]) -> Option<Self> {
        let mut summary: Self = postcard::from_bytes(bytes).ok()?;
        let (Self::All { channels, .. } | Self::Replies(channels)) = &mut summary;
        channels.sort_unstable();
        if let Self::All { channels, .. } = &mut summary {
            // A channel has a row for each node.
            channels.dedup_by(|next, kept| {
                let is_same = next.0 == kept.0;
                if is_same {
                    kept.1 = kept.1.saturating_add(next.1);
                }
                is_same
            });
        }
        Some(summary)
    }

    /// The channels must be sorted.
    fn count(&self, channel: &[u8]) -> Option<usize> {
        let (Self::All { channels, .. } | Self::Replies(channels)) = self;
        let count = channels.binary_search_by(|(name, _)| name.as_slice().cmp(channel)).ok().map(|at| channels[at].1);
        let Self::All { patterns, .. } = self else { return count };
        let matching = patterns.iter().filter(|(pattern, _)| matches(pattern, channel));
        Some(matching.fold(count.unwrap_or(0), |sum, (_, count)| sum.saturating_add(*count)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(counts: &[(&str, usize)]) -> Counts {
        counts.iter().map(|(name, count)| (name.as_bytes().to_vec(), *count)).collect()
    }

    #[test]
    fn all_subscriptions_are_encoded_as_their_summary_if_they_fit() {
        let subscriptions = Channels::default();
        [Kind::Channel, Kind::Channel, Kind::Pattern].into_iter().for_each(|kind| subscriptions.add(kind, b"c*"));
        let all = Summary::All { channels: counts(&[("c*", 2)]), patterns: counts(&[("c*", 1)]) };
        let (remote, room) = (RemoteSubscribers::default(), 2 * (2 + OVERHEAD_BYTES));
        assert_eq!(encode_all(&subscriptions, &remote, room), Some(postcard::to_vec(&all).unwrap()));
        assert_eq!(encode_all(&subscriptions, &remote, room - 1), None);
    }

    #[test]
    fn summary_is_decoded_once_until_another_arrives() {
        let all = Summary::All { channels: counts(&[("c", 1), ("b", 2), ("a", 3)]), patterns: counts(&[("c*", 4)]) };
        let [all, replies] = [all, Summary::Replies(counts(&[("c", 7)]))].map(|it| postcard::to_vec(&it).unwrap());
        assert_eq!([b"a", b"c", b"x"].map(|channel| count_in(&all, channel)), [Some(3), Some(5), Some(0)]);
        LAST_DECODED.with_borrow_mut(|(_, decoded)| *decoded = None);
        assert_eq!(count_in(&all, b"a"), None, "the same bytes are not decoded again");
        assert_eq!([b"a", b"c"].map(|channel| count_in(&replies, channel)), [None, Some(7)]);
        assert_eq!(count_in(b"", b"c"), None);
    }
}
