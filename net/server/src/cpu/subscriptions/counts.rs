//! `PUBSUB`: the subscriptions of one node as a message, and the sum of such messages as a reply.

use quorate_engine::flat::FlatMap;
use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_resp::Encoder;
use serde::{Deserialize, Serialize};

use crate::context::pubsub::{Channels, Kind};

#[derive(Serialize, Deserialize)]
pub(crate) enum Query {
    /// The subscribers of these channels.
    Subscribers { is_sharded: bool, names: Vec<Vec<u8>> },
    /// The channels that match.
    Channels { is_sharded: bool, pattern: Option<Vec<u8>> },
    /// The number of patterns.
    Patterns,
}

impl Query {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data")
    }
}

/// Answers a query with names and their subscribers on this node.
pub(crate) fn answer(channels: &Channels, query: &[u8], answer: &mut Vec<u8>) {
    let kind = |is_sharded| if is_sharded { Kind::Shard } else { Kind::Channel };
    let (kind, mut names) = match postcard::from_bytes(query) {
        Ok(Query::Subscribers { is_sharded, names }) => (kind(is_sharded), names),
        Ok(Query::Channels { is_sharded, pattern }) => {
            (kind(is_sharded), channels.names(kind(is_sharded), pattern.as_deref()))
        }
        Ok(Query::Patterns) => (Kind::Pattern, channels.names(Kind::Pattern, None)),
        Err(_) => (Kind::Channel, Vec::new()),
    };
    names.sort();
    names.dedup();
    let counts: Vec<(&[u8], usize)> = names.iter().map(|name| (&name[..], channels.count(kind, name))).collect();
    AnswerSink::into(answer).bulk(&postcard::to_vec(&counts).expect("plain data"));
}

/// Writes the reply to `query`. Each node has answered with a position and its counts, or with an error.
pub(crate) fn write(answers: &[&[u8]], query: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    let mut all = Vec::new();
    for (first, rest) in answers.iter().filter_map(|answer| Answer::read(answer)) {
        match (first, Answer::read(rest)) {
            // A node that is lost meanwhile counts as little as one that was not connected.
            (Answer::Error(text), _) if !text.starts_with(b"UNAVAILABLE") => {
                return out.error(&String::from_utf8_lossy(text));
            }
            (_, Some((Answer::Bulk(bytes), _))) => {
                let counts: Vec<(Vec<u8>, usize)> = postcard::from_bytes(bytes).unwrap_or_default();
                all.extend(counts);
            }
            _ => {}
        }
    }
    // In this order the map only appends, however many names there are.
    all.sort_unstable();
    let mut sums: FlatMap<Vec<u8>, u64> = FlatMap::new();
    all.into_iter().for_each(|(name, count)| *sums.entry(name).or_default() += count as u64);
    match postcard::from_bytes(query).expect("this CPU has encoded it") {
        Query::Patterns => out.count(sums.len() as u64),
        Query::Channels { .. } => {
            out.array(sums.len());
            sums.keys().for_each(|name| out.bulk(name));
        }
        Query::Subscribers { names, .. } => {
            out.array(2 * names.len());
            for name in &names {
                out.bulk(name);
                out.count(sums.get(name).copied().unwrap_or(0));
            }
        }
    }
}
