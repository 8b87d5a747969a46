//! Hosts [`Versions`] on a CPU: routes requests to a replica, and carries messages between nodes.
//!
//! A message travels as a request frame that is never answered, so the wire format needs no new kind of frame.

use quorate_engine::ids::{GroupId, NodeId, ReplicaId};
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::Encoded;
use quorate_engine::router::Executor;
use quorate_engine::versions::{Error, Output, Submission};

use super::dispatch::encode_message;
use super::origin::Origin;
use super::outcome::{Ending, Failed};
use crate::io::clock;
use crate::protocol::wire::{About, RefusalCode};
use crate::server::cpu::front::Front;
use crate::server::cpu::{Cpu, Task};

impl Cpu {
    /// Serves a request at this node's replica, or forwards it once to another.
    #[inline(never)]
    pub(crate) fn execute_versioned(&mut self, origin: Origin, task: &Task<'_>) {
        let Some(key) = self.front.begin_task(origin, Executor::Here, task) else { return };
        let submission = Submission::new(key, task.group, task.command, clock::wall_clock_ns());
        if let Err(elsewhere) = self.versions.submit(&self.engine, self.front.now, &submission) {
            self.front.router.complete(key);
            self.front.forward_versioned(origin, task, elsewhere.replica.filter(|_| task.hops == 0));
        }
        self.perform_versions();
    }

    #[inline(never)]
    pub(crate) fn receive_versions(&mut self, from: ReplicaId, group: GroupId, message: &Command<'_>) {
        self.versions.receive(&mut self.engine, self.front.now, (from, group), message);
        self.perform_versions();
    }

    #[inline]
    pub(crate) fn end_versions_turn(&mut self) {
        if self.versions.wake_at().is_some() {
            if self.front.is_stopping {
                self.versions.resume();
            }
            self.versions.end_turn(&mut self.engine, self.front.now);
            self.perform_versions();
        }
    }

    /// Reacts to a change of configuration, members or connections.
    pub(crate) fn review_versions(&mut self) {
        self.versions.set_nodes(self.front.members.nodes().map(|(node, _)| node));
        self.versions.review();
    }

    fn perform_versions(&mut self) {
        while let Some(output) = self.versions.next_output() {
            match output {
                Output::Send { to, group, message } => self.front.send_versions(to, group, &message),
                Output::Reply { token, applied, result } => {
                    let Some(in_flight) = self.front.router.complete(token) else { continue };
                    let about = About { group: in_flight.group, epoch: applied.epoch };
                    let loss_gen = self.front.router.table().loss_gen(in_flight.group);
                    let result = result.or_else(refuse);
                    let ending = match &result {
                        Ok(answer) => Ending::Done { about, loss_gen, index: applied.index, answer },
                        Err(failed) => Ending::Failed(failed.clone()),
                    };
                    self.front.finish_request(&in_flight, &ending);
                }
                _ => {}
            }
        }
    }
}

impl Front {
    fn forward_versioned(&mut self, origin: Origin, task: &Task<'_>, replica: Option<NodeId>) {
        let Some(link) = replica.and_then(|node| Some((node, self.conn_to_leader(node, task.group)?))) else {
            let failed = Failed::never(RefusalCode::Unavailable, [0; 2], Error::Unavailable.to_string());
            return self.finish(origin, &Ending::Failed(failed));
        };
        self.pass_to_replica(origin, link, task);
    }

    /// Drops the message if the connection is congested: the log has priority, and pending writes are sent again.
    fn send_versions(&mut self, to: ReplicaId, group: GroupId, message: &Encoded) {
        let conn = self.peers.conn_to(to, group).filter(|conn| !self.is_above_high_water(*conn));
        if let Some(buffer) = conn.and_then(|conn| self.outbox.buffer(conn).ok()) {
            encode_message(buffer.as_vec(), group, &message.command());
        }
    }
}

/// What the node or the cluster cannot do is a refusal. What is wrong with the request is an error answer, as it is for
/// ordinary commands.
fn refuse(error: Error) -> Result<Vec<u8>, Failed> {
    let (code, details) = match error {
        Error::Limit(refusal) => return Err((&refusal).into()),
        Error::Unknown => return Err(Failed::unknown(RefusalCode::Timeout, error.to_string())),
        Error::NoQuorum { have, need } => (RefusalCode::NoQuorum, [have as u64, need as u64]),
        Error::ValueTooLarge { len, max } => (RefusalCode::TooLarge, [len as u64, max as u64]),
        Error::PendingFull => (RefusalCode::Overload, [100_000, 0]),
        Error::SlotFull => (RefusalCode::OutOfMemory, [0; 2]),
        Error::NoLeader | Error::Unavailable => (RefusalCode::Unavailable, [0; 2]),
        _ => {
            let mut answer = Vec::new();
            AnswerSink::into(&mut answer).error(&error.to_string());
            return Ok(answer);
        }
    };
    Err(Failed::never(code, details, error.to_string()))
}
