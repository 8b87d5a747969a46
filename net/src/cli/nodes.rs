//! Connections to all nodes of a cluster, for commands that keep running while nodes come and go.

use std::time::{Duration, Instant};

use quorate_engine::flat::FlatMap;
use quorate_server::report::{NodeStatus, Report};

use super::endpoint::ConnectArgs;
use super::resp_client::{AskError, Asker};

/// How long a node is not asked after it has let a request time out.
const SKIP_FOR: Duration = Duration::from_secs(10);

pub(super) struct Nodes<'a> {
    by_id: FlatMap<u16, Node<'a>>,
    /// The node that [`Nodes::ask_any`] has tried last.
    turn: u16,
    endpoint: &'a ConnectArgs,
    timeout: Duration,
}

pub(super) struct Node<'a> {
    address: String,
    asker: Option<Asker>,
    timed_out_at: Option<Instant>,
    endpoint: &'a ConnectArgs,
    timeout: Duration,
}

impl<'a> Nodes<'a> {
    /// Learns the nodes from the one that `endpoint` names.
    pub(super) fn open(endpoint: &'a ConnectArgs, timeout: Duration) -> Result<Self, AskError> {
        let asker = Some(endpoint.open_for(timeout)?);
        let mut first = Node { asker, ..Node::new(endpoint.address(), endpoint, timeout) };
        let report = first.ask(ask_node)?;
        let mut nodes = Self { by_id: [(report.node, first)].into(), turn: 0, endpoint, timeout };
        nodes.follow(&report);
        Ok(nodes)
    }

    /// Returns the status of some node, and follows its list of members.
    pub(super) fn refresh(&mut self) -> Result<Report, AskError> {
        self.ask_any(ask_node).inspect(|report| self.follow(report))
    }

    fn follow(&mut self, report: &Report) {
        let (endpoint, timeout) = (self.endpoint, self.timeout);
        self.by_id.retain(|id, _| report.nodes.iter().any(|node| node.id == *id));
        for node in &report.nodes {
            self.by_id.entry(node.id).or_insert_with(|| Node::new(&node.address, endpoint, timeout));
        }
    }

    /// Asks the nodes until one answers. Each call begins with another, so that one which is cut off is not always believed.
    pub(super) fn ask_any<T>(&mut self, ask: impl Fn(&mut Asker) -> Result<T, AskError>) -> Result<T, AskError> {
        let mut attempts = self.by_id.len();
        loop {
            self.turn = self.after(self.turn);
            attempts -= 1;
            match self.by_id.get_mut(&self.turn).expect("a node lists itself").ask(&ask) {
                Err(_) if attempts > 0 => {}
                result => return result,
            }
        }
    }

    /// Returns the next node in a circle.
    pub(super) fn after(&self, id: u16) -> u16 {
        self.by_id.keys().find(|other| **other > id).or(self.by_id.keys().next()).copied().unwrap_or(id)
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn get_mut(&mut self, id: u16) -> Option<&mut Node<'a>> {
        self.by_id.get_mut(&id)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (u16, &mut Node<'a>)> {
        self.by_id.iter_mut().map(|(id, node)| (*id, node))
    }
}

impl<'a> Node<'a> {
    fn new(address: &str, endpoint: &'a ConnectArgs, timeout: Duration) -> Self {
        Self { address: address.to_owned(), asker: None, timed_out_at: None, endpoint, timeout }
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Connects first if necessary. A connection that has failed is not used again.
    pub(super) fn ask<T>(&mut self, ask: impl FnOnce(&mut Asker) -> Result<T, AskError>) -> Result<T, AskError> {
        if self.timed_out_at.is_some_and(|at| at.elapsed() < SKIP_FOR) {
            return Err(AskError::Silent { address: self.address.clone(), timeout: self.timeout });
        }
        let started = Instant::now();
        let connected = self.asker.take().map_or_else(|| self.endpoint.open_at(&self.address, self.timeout), Ok);
        let result = connected.and_then(|mut asker| {
            let result = ask(&mut asker);
            self.asker = matches!(result, Ok(_) | Err(AskError::Refused { .. })).then_some(asker);
            result
        });
        self.timed_out_at = (self.asker.is_none() && started.elapsed() >= self.timeout).then(Instant::now);
        result
    }
}

/// Asks a question whose reply is JSON.
pub(super) fn ask_json<T: serde::de::DeserializeOwned>(asker: &mut Asker, question: &[&[u8]]) -> Result<T, AskError> {
    let text = asker.ask_text(question)?;
    let address = asker.address().to_owned();
    serde_json::from_slice(text.as_bytes())
        .map_err(|error| AskError::Refused { address, text: format!("unreadable reply: {error}") })
}

/// Asks one node for its state.
///
/// # Errors
/// See [`AskError`]; [`AskError::NotResp`] for a state that is none.
pub fn ask_node(asker: &mut Asker) -> Result<Report, AskError> {
    ask_status(asker).map(|status| status.report)
}

pub(super) fn ask_status(asker: &mut Asker) -> Result<NodeStatus, AskError> {
    let text = asker.ask_text(&[b"NODE", b"STATUS"])?;
    serde_json::from_slice(text.as_bytes()).map_err(|error| AskError::NotResp {
        address: asker.address().to_owned(),
        found: format!("a status that this release cannot read: {error}"),
    })
}
