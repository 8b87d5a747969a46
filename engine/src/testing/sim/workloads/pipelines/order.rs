//! Checks that requests took effect in the order of their connections, across keys and groups.
//!
//! Every write appends a byte that is unique in its key. So the final value of a key lists the writes that took effect, in the
//! order of their log, and the length of a read's value gives its place among them. Those writes and the answered reads are the
//! nodes of a graph with three kinds of [edges](Edge). One sequential order explains the history if and only if there is no cycle.
//!
//! The writes that took effect must also be a prefix of those that their connection sent and that were not refused.
//!
//! # Time and units
//! Moments count the sends and replies that were recorded.
//!
//! # Bounds
//! The graph has at most two nodes and six edges for each request.
//!
//! # Source
//! K. Kingsbury, P. Alvaro, "Elle: inferring isolation anomalies from experimental observations", VLDB 2020.

use core::fmt;
use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use petgraph::algo::{astar, kosaraju_scc};
use petgraph::graph::{DiGraph, EdgeReference, NodeIndex};
use petgraph::visit::EdgeRef as _;

/// The report shows the shortest of the cycles through this many edges.
const CYCLE_SEARCHES_MAX: usize = 64;

/// What all clients have sent and received.
#[derive(Debug, Default)]
pub(super) struct History {
    requests: BTreeMap<RequestId, Request>,
    moment: u64,
}

impl History {
    /// Records a request. `connection` tells the successive connections of its client apart.
    pub(super) fn record_sent(&mut self, id: RequestId, connection: u64, verb: Verb) {
        self.moment += 1;
        self.requests.insert(id, Request { id, connection, verb, sent_at: self.moment, end: None });
    }

    /// Records how a request has ended, unless that is known already or the request was not recorded.
    pub(super) fn record_end(&mut self, id: RequestId, end: End) {
        self.moment += 1;
        if let Some(request) = self.requests.get_mut(&id) {
            request.end.get_or_insert((self.moment, end));
        }
    }

    /// Checks the requests for the keys that have a final value in `values`. Returns how many of them took effect.
    pub(super) fn check(&self, values: &Values, after_unknown: AfterUnknown) -> Result<usize, Violation> {
        let requests: Vec<&Request> = self.requests.values().filter(|it| values.contains_key(&it.verb.key())).collect();
        let mut graph = Precedence::default();
        graph.add_keys(&requests, values)?;
        graph.add_time(&requests);
        for connection in
            requests.chunk_by(|one, next| (one.id.client, one.connection) == (next.id.client, next.connection))
        {
            graph.add_connection(connection, after_unknown)?;
        }
        graph.find_cycle().map_or(Ok(graph.nodes.len()), |cycle| Err(Violation::Cycle(cycle)))
    }
}

/// The final value of each key.
pub(super) type Values = BTreeMap<usize, Vec<u8>>;

/// A client's requests compare in the order in which it sent them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestId {
    pub(super) client: usize,
    pub(super) sequence: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Verb {
    Append { key: usize, byte: u8 },
    Get { key: usize },
}

impl Verb {
    fn key(self) -> usize {
        let (Self::Append { key, .. } | Self::Get { key }) = self;
        key
    }
}

/// How a request has ended.
#[derive(Debug)]
pub(super) enum End {
    /// With the value, if it is a read.
    Done(Vec<u8>),
    /// It must have no effect, and its connection goes on without it.
    Refused,
    /// Its client chose not to wait for the commit, so later requests need not follow it.
    Accepted,
    /// The reply says that it may have taken effect, or may do so later.
    Unknown,
    /// Its connection ended before the reply. It keeps its place in the order and in the prefix.
    Disconnected,
}

/// What a connection promises of the requests behind a write that was answered [`End::Unknown`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterUnknown {
    /// They follow it, and the writes among them take effect only if it does.
    Ordered,
    /// They follow only the requests before it.
    Released,
}

/// Why one request must take effect before another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Edge {
    /// The values of their key say so.
    Key,
    /// One connection sent them in this order.
    Connection,
    /// The first was answered before the second was sent.
    Time,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Violation {
    /// Each request, and why it precedes the next one. The last precedes the first.
    Cycle(Vec<(String, Edge)>),
    /// A write took effect without an earlier one of its connection that was not refused.
    Gap { missing: String, later: String },
    /// The replies of one key contradict its final value.
    Value(String),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cycle(steps) => {
                writeln!(f, "no order explains these requests:")?;
                for (request, edge) in steps {
                    let reason = match edge {
                        Edge::Key => "precedes, in the order of its key,",
                        Edge::Connection => "precedes, on its connection,",
                        Edge::Time => "was answered before the sending of",
                    };
                    writeln!(f, "  {request} {reason}")?;
                }
                write!(f, "  the first of them")
            }
            Self::Gap { missing, later } => write!(f, "{later} took effect without {missing}, which was not refused"),
            Self::Value(text) => f.write_str(text),
        }
    }
}

#[derive(Debug)]
struct Request {
    id: RequestId,
    connection: u64,
    verb: Verb,
    sent_at: u64,
    end: Option<(u64, End)>,
}

impl Request {
    /// Returns when it was answered and with which value, if it succeeded.
    fn answer(&self) -> Option<(u64, &[u8])> {
        if let Some((at, End::Done(value))) = &self.end { Some((*at, value.as_slice())) } else { None }
    }

    fn is_refused(&self) -> bool {
        matches!(self.end, Some((_, End::Refused)))
    }

    /// Whether the later requests of its connection must follow it.
    fn binds(&self, after_unknown: AfterUnknown) -> bool {
        match self.end {
            Some((_, End::Refused | End::Accepted)) => false,
            Some((_, End::Unknown)) => after_unknown == AfterUnknown::Ordered,
            Some((_, End::Done(_) | End::Disconnected)) | None => true,
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {} #{} ", self.id.client, self.id.sequence)?;
        match self.verb {
            Verb::Append { key, byte } => write!(f, "(APPEND p{key} {byte})"),
            Verb::Get { key } => match self.answer().and_then(|(_, value)| value.last()) {
                Some(byte) => write!(f, "(GET p{key}: up to {byte})"),
                None => write!(f, "(GET p{key}: nil)"),
            },
        }
    }
}

/// Which requests must take effect before which.
#[derive(Default)]
struct Precedence<'a> {
    /// A node without a request is the moment of an answer.
    graph: DiGraph<Option<&'a Request>, Edge>,
    /// The requests that took effect.
    nodes: BTreeMap<RequestId, NodeIndex>,
}

impl<'a> Precedence<'a> {
    /// Adds the requests that took effect, in the order of their keys.
    fn add_keys(&mut self, requests: &[&'a Request], values: &Values) -> Result<(), Violation> {
        let as_write = |request: &&'a Request| match request.verb {
            Verb::Append { key, byte } => Some(((key, byte), *request)),
            Verb::Get { .. } => None,
        };
        let mut unplaced: BTreeMap<(usize, u8), &'a Request> = requests.iter().filter_map(as_write).collect();
        let mut writes: BTreeMap<usize, Vec<NodeIndex>> = BTreeMap::new();
        for (key, value) in values {
            let placed = writes.entry(*key).or_default();
            for byte in value {
                let Some(write) = unplaced.remove(&(*key, *byte)).filter(|write| !write.is_refused()) else {
                    let text = format!("write {byte} of p{key} ran twice, was refused or was never sent: {value:?}");
                    return Err(Violation::Value(text));
                };
                let node = self.add_request(write);
                self.link(placed.last().copied(), node, Edge::Key);
                placed.push(node);
            }
        }
        if let Some(lost) = unplaced.values().find(|write| write.answer().is_some()) {
            return Err(Violation::Value(format!("{lost} was acknowledged and is lost")));
        }
        for read in requests.iter().copied() {
            let (Verb::Get { key }, Some((_, seen))) = (read.verb, read.answer()) else { continue };
            if !values[&key].starts_with(seen) {
                return Err(Violation::Value(format!("{read} saw {seen:?}, but the key ends as {:?}", values[&key])));
            }
            let (node, (before, after)) = (self.add_request(read), writes[&key].split_at(seen.len()));
            self.link(before.last().copied(), node, Edge::Key);
            if let Some(next) = after.first() {
                self.graph.add_edge(node, *next, Edge::Key);
            }
        }
        Ok(())
    }

    /// Leads each answer to all later sends, through a chain of moments.
    fn add_time(&mut self, requests: &[&'a Request]) {
        let mut events: BTreeMap<u64, (NodeIndex, bool)> = BTreeMap::new();
        for request in requests {
            let Some(node) = self.nodes.get(&request.id).copied() else { continue };
            events.insert(request.sent_at, (node, false));
            events.extend(request.answer().map(|(at, _)| (at, (node, true))));
        }
        let mut latest = None;
        for (node, is_answer) in events.into_values() {
            if is_answer {
                let moment = self.graph.add_node(None);
                self.graph.add_edge(node, moment, Edge::Time);
                self.link(latest.replace(moment), moment, Edge::Time);
            } else {
                self.link(latest, node, Edge::Time);
            }
        }
    }

    /// Adds the order of one connection, and checks that its writes are a prefix.
    fn add_connection(&mut self, requests: &[&'a Request], after_unknown: AfterUnknown) -> Result<(), Violation> {
        let mut previous: Option<NodeIndex> = None;
        let mut missing: Option<&Request> = None;
        for request in requests.iter().copied() {
            let (is_write, binds) = (matches!(request.verb, Verb::Append { .. }), request.binds(after_unknown));
            let Some(node) = self.nodes.get(&request.id).copied() else {
                missing = missing.or((is_write && binds).then_some(request));
                continue;
            };
            if let Some(missing) = missing.filter(|_| is_write) {
                return Err(Violation::Gap { missing: missing.to_string(), later: request.to_string() });
            }
            self.link(previous, node, Edge::Connection);
            if binds {
                previous = Some(node);
            }
        }
        Ok(())
    }

    /// Returns a short cycle, if there is any.
    fn find_cycle(&self) -> Option<Vec<(String, Edge)>> {
        let graph = &self.graph;
        let component = kosaraju_scc(graph).into_iter().filter(|nodes| nodes.len() > 1).min_by_key(Vec::len)?;
        let component: BTreeSet<NodeIndex> = component.into_iter().collect();
        let cost = |edge: EdgeReference<'_, Edge>| usize::from(graph[edge.source()].is_some());
        let (_, path) = component
            .iter()
            .flat_map(|node| graph.edges(*node))
            .filter(|edge| component.contains(&edge.target()))
            .take(CYCLE_SEARCHES_MAX)
            .filter_map(|edge| astar(graph, edge.target(), |node| node == edge.source(), cost, |_| 0))
            .min_by_key(|(len, _)| *len)
            .expect("each edge of a component lies on a cycle");
        let step = |(from, to): (NodeIndex, NodeIndex)| Some((graph[from]?, graph[graph.find_edge(from, to)?]));
        let steps: Vec<(&Request, Edge)> =
            path.iter().copied().circular_tuple_windows::<(_, _)>().filter_map(step).collect();
        // Each kind of edge is transitive, so the first request of a run stands for all of it.
        let runs = steps.iter().circular_tuple_windows::<(_, _)>().filter(|(one, next)| one.1 != next.1);
        let mut steps: Vec<(&Request, Edge)> = runs.map(|(_, next)| *next).collect();
        let first = steps.iter().position_min_by_key(|(request, _)| request.id).unwrap_or(0);
        steps.rotate_left(first);
        Some(steps.into_iter().map(|(request, edge)| (request.to_string(), edge)).collect())
    }

    fn add_request(&mut self, request: &'a Request) -> NodeIndex {
        let node = self.graph.add_node(Some(request));
        self.nodes.insert(request.id, node);
        node
    }

    fn link(&mut self, from: Option<NodeIndex>, to: NodeIndex, edge: Edge) {
        if let Some(from) = from {
            self.graph.add_edge(from, to, edge);
        }
    }
}

#[cfg(test)]
mod tests;
