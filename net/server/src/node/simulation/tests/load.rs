//! Drives a client of the mixed pipelines at each simulated node.

use std::time::Duration;

use fastrand::Rng;
use quorate_engine::time::Instant;

use super::Reply;
use super::client::{Client, Pipeline, Tally, without_push};
use super::connection::Connection;
use crate::context::stage::Stage;
use crate::io::clock;
use crate::node::simulation::{NODES, Simulation, WAIT_MAX};

/// The pause between two pipelines during the grace period of a stop, which would otherwise take most of the test's time.
const GRACE_PAUSE: Duration = Duration::from_millis(600);

pub(super) struct Load {
    callers: [Caller; 3],
    rng: Rng,
    /// Whether the clients send further pipelines.
    is_on: bool,
}

struct Caller {
    node: u8,
    client: Client,
    session: Option<Session>,
}

struct Session {
    connection: Connection,
    /// The pipeline in flight, and its replies so far.
    pipeline: Option<Pipeline>,
    replies: Vec<Reply>,
    sent_at: Instant,
    is_node_killed: bool,
    has_node_begun_closing: bool,
}

impl Load {
    pub(super) fn new(mut rng: Rng) -> Self {
        let seed = rng.u64(..);
        let callers = NODES.map(|node| Caller { node, client: Client::new(seed, node.into(), "0"), session: None });
        Self { callers, rng, is_on: false }
    }

    pub(super) fn begin(&mut self) {
        self.is_on = true;
    }

    pub(super) fn end(&mut self) {
        self.is_on = false;
    }

    pub(super) fn record_kill(&mut self, node: u8) {
        self.callers[usize::from(node - 1)].session.iter_mut().for_each(|session| session.is_node_killed = true);
    }

    /// Checks the replies that have arrived, and sends the next pipelines.
    pub(super) fn poll(&mut self, simulation: &mut Simulation) {
        let stages = simulation.processes.each_ref().map(|process| process.as_ref()?.shared().stop.phase().stage());
        let pause = if stages.contains(&Some(Stage::Redirecting)) { GRACE_PAUSE } else { Duration::ZERO };
        for (caller, stage) in self.callers.iter_mut().zip(stages) {
            if self.is_on && caller.session.is_none() && stage.is_some_and(|stage| stage < Stage::Closing) {
                caller.client.begin_connection();
                caller.session = Some(Session::new(Connection::new(simulation.connect(caller.node))));
            }
            let Some(session) = &mut caller.session else { continue };
            session.has_node_begun_closing |= stage == Some(Stage::Closing);
            session.receive(&mut caller.client);
            if session.connection.has_ended() {
                session.end(&mut caller.client);
                caller.session = None;
            } else if self.is_on && session.pipeline.is_none() && clock::now().since(session.sent_at) >= pause {
                session.send(caller.client.next_pipeline(), &mut self.rng);
            }
        }
    }

    /// Whether no pipeline is in flight.
    pub(super) fn is_finished(&self) -> bool {
        self.callers.iter().flat_map(|caller| &caller.session).all(|session| session.pipeline.is_none())
    }

    pub(super) fn into_tally(self) -> Tally {
        self.callers.into_iter().map(|caller| caller.client.into_tally()).fold(Tally::default(), Tally::merge)
    }
}

impl Session {
    fn new(connection: Connection) -> Self {
        let (replies, sent_at) = (Vec::new(), Instant(0));
        Self { connection, pipeline: None, replies, sent_at, is_node_killed: false, has_node_begun_closing: false }
    }

    /// Sends a pipeline in two pieces, which are cut anywhere.
    fn send(&mut self, pipeline: Pipeline, rng: &mut Rng) {
        let bytes = pipeline.encode();
        let (first, second) = bytes.split_at(bytes.len() * rng.usize(..=100) / 100);
        self.connection.send_bytes(first);
        self.connection.send_bytes(second);
        (self.pipeline, self.sent_at) = (Some(pipeline), clock::now());
    }

    fn receive(&mut self, client: &mut Client) {
        self.replies.extend(self.connection.receive().into_iter().filter_map(without_push));
        if let Some(pipeline) = self.pipeline.take_if(|pipeline| pipeline.is_answered(&self.replies)) {
            client.check(&pipeline, &std::mem::take(&mut self.replies));
        }
        let is_stuck = self.pipeline.is_some() && clock::now().since(self.sent_at) > WAIT_MAX / 2;
        assert!(!is_stuck, "{:?} has got only {:?}", self.pipeline, self.replies);
    }

    /// Checks a connection that the node has closed.
    fn end(&self, client: &mut Client) {
        match &self.pipeline {
            Some(pipeline) if self.is_node_killed => client.check_interrupted(pipeline, &self.replies),
            // A planned stop answers all of a pipeline or executes none of it. The next increment would show an effect.
            Some(_) if self.has_node_begun_closing && self.replies.is_empty() => {}
            Some(pipeline) => client.check(pipeline, &self.replies),
            None => assert!(self.is_node_killed || self.has_node_begun_closing, "an idle connection was closed"),
        }
    }
}
