//! A client's connection to a simulated node.

use super::{Reply, push_request};
use crate::io::clock;
use crate::node::simulation::{Simulation, Socket, WAIT_MAX};

pub(super) struct Connection {
    socket: Socket,
    has_ended: bool,
}

impl Connection {
    pub(super) fn new(socket: Socket) -> Self {
        Self { socket, has_ended: false }
    }

    /// Sends a pipeline whose requests are separated by `;`, and their arguments by spaces.
    pub(super) fn send(&mut self, pipeline: &str) {
        let mut bytes = Vec::new();
        for request in pipeline.split_terminator(';') {
            push_request(&mut bytes, &request.split_whitespace().collect::<Vec<_>>());
        }
        self.send_bytes(&bytes);
    }

    pub(super) fn send_bytes(&mut self, bytes: &[u8]) {
        self.socket.send(bytes);
    }

    /// Returns the replies that have arrived. A node sends only whole ones.
    pub(super) fn receive(&mut self) -> Vec<Reply> {
        let mut replies = Vec::new();
        while let Some(bytes) = self.socket.receive() {
            self.has_ended = bytes.is_empty();
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                replies.push(Reply::read(&mut rest).unwrap());
            }
        }
        replies
    }

    /// Sends a pipeline, and runs the cluster until it is answered.
    pub(super) fn ask(&mut self, simulation: &mut Simulation, pipeline: &str) -> Vec<Reply> {
        self.send(pipeline);
        let (began, mut replies) = (clock::now(), Vec::new());
        while replies.len() < pipeline.split_terminator(';').count() {
            assert!(clock::now().since(began) < WAIT_MAX, "{pipeline} has got only {replies:?}");
            simulation.step(|turn| turn());
            replies.extend(self.receive());
        }
        replies
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }
}
