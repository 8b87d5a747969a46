//! The leader map, by which a native client sends each command straight to its leader.
//!
//! The answer is an array of the routing table's version and one string, with the first slot, node and CPU of each live group in
//! slot order, as 16 bits each, little-endian. It is `OK` if the client's version is current, and nil if the node gives no map.
//!
//! The answer to a query for [`FAILED_NODES`] is one string of node ids in the same encoding, or nil if the node cannot tell.

use super::Message;
use crate::base::ids::{CpuId, NodeId, Slot};
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::Command;
use crate::machine::extension::routing::Kind;

/// In place of a version, asks for the nodes that are down and lead no group. Earlier releases answer with their map.
pub const FAILED_NODES: u64 = u64::MAX >> 1;

/// Where the commands of a group go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leader {
    /// To the connection that was asked.
    Here,
    /// To this CPU of this node.
    At(NodeId, CpuId),
}

/// Returns the query of a client that has the map of `version`; 0 for none.
#[must_use]
pub fn query(version: u64) -> Command<'static> {
    // One empty item.
    Kind::Leaders.command(version.cast_signed(), &[0; 4])
}

/// Returns the client's version, if `command` is a query.
#[inline]
#[must_use]
pub fn known_version(command: &Command<'_>) -> Option<u64> {
    if let Message::Leaders { known_version } = Message::decode(command)? { Some(known_version) } else { None }
}

/// Returns the answer to a query. If a leader is unknown, the map has version 0, so that the client asks again.
pub fn encode(version: u64, known_version: u64, leaders: impl Iterator<Item = (Slot, Option<Leader>)>) -> Vec<u8> {
    let mut out = Vec::new();
    let mut answer = AnswerSink::into(&mut out);
    if version == known_version && version > 0 {
        answer.ok();
        return out;
    }
    let (mut version, mut bytes) = (version, Vec::new());
    for (first, leader) in leaders {
        version = leader.map_or(0, |_| version);
        let (node, cpu) = if let Some(Leader::At(node, cpu)) = leader { (node.0, cpu.0) } else { (0, 0) };
        bytes.extend([first.0, node, cpu].into_iter().flat_map(u16::to_le_bytes));
    }
    answer.array(2);
    answer.int(version.cast_signed());
    answer.bulk(&bytes);
    out
}

/// Returns the answer of a node that gives no map.
#[must_use]
pub fn encode_none() -> Vec<u8> {
    let mut out = Vec::new();
    AnswerSink::into(&mut out).nil();
    out
}

/// Returns the version, and the first slot and leader of each group, if `answer` is a map.
#[must_use]
pub fn decode(answer: Answer<'_>) -> Option<(u64, impl Iterator<Item = (Slot, Leader)>)> {
    let Answer::Array { count: 2, rest } = answer else { return None };
    let (Answer::Int(version), rest) = Answer::read(rest)? else { return None };
    let (Answer::Bulk(bytes), _) = Answer::read(rest)? else { return None };
    let group = |bytes: &[u8; 6]| {
        let [first, node, cpu] = [0, 2, 4].map(|at| u16::from_le_bytes([bytes[at], bytes[at + 1]]));
        (Slot(first), if node == 0 { Leader::Here } else { Leader::At(NodeId(node), CpuId(cpu)) })
    };
    Some((version.cast_unsigned(), bytes.as_chunks().0.iter().map(group)))
}

/// Returns the answer to a query for [`FAILED_NODES`].
pub fn encode_failed(nodes: impl Iterator<Item = NodeId>) -> Vec<u8> {
    let bytes: Vec<u8> = nodes.flat_map(|node| node.0.to_le_bytes()).collect();
    let mut out = Vec::new();
    AnswerSink::into(&mut out).bulk(&bytes);
    out
}

/// Returns the failed nodes, if `answer` lists them.
#[must_use]
pub fn decode_failed(answer: Answer<'_>) -> Option<Vec<NodeId>> {
    let Answer::Bulk(bytes) = answer else { return None };
    Some(bytes.as_chunks::<2>().0.iter().map(|id| NodeId(u16::from_le_bytes(*id))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(bytes: &[u8]) -> Option<(u64, Vec<(Slot, Leader)>)> {
        decode(Answer::read(bytes)?.0).map(|(version, leaders)| (version, leaders.collect()))
    }

    #[test]
    fn a_map_is_sent_only_if_it_is_newer_and_an_incomplete_one_has_no_version() {
        let leaders = [(Slot(0), Leader::Here), (Slot(900), Leader::At(NodeId(300), CpuId(2)))];
        let known = leaders.map(|(first, leader)| (first, Some(leader)));
        assert_eq!(decoded(&encode(7, 6, known.into_iter())), Some((7, leaders.to_vec())));
        assert_eq!(Answer::read(&encode(7, 7, known.into_iter())), Some((Answer::Ok, &[][..])));
        assert_eq!(decoded(&encode(7, 0, [(Slot(0), None), known[1]].into_iter())), Some((0, leaders.to_vec())));
        assert_eq!(decoded(&encode_none()), None);
    }

    #[test]
    fn the_map_of_an_earlier_release_is_not_taken_for_failed_nodes() {
        let failed = |bytes: &[u8]| decode_failed(Answer::read(bytes)?.0);
        let nodes = [NodeId(1), NodeId(300)];
        assert_eq!(failed(&encode_failed(nodes.into_iter())), Some(nodes.to_vec()));
        assert_eq!(failed(&encode(7, FAILED_NODES, [(Slot(0), Some(Leader::Here))].into_iter())), None);
    }

    #[test]
    fn a_query_is_a_valid_command() {
        let mut bytes = Vec::new();
        query(9).encode_into(&mut bytes);
        assert_eq!(known_version(&Command::check(&bytes).unwrap()), Some(9));
    }
}
