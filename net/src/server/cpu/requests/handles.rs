//! Requests of [in-process handles](crate::server::node::Handle).

use std::collections::HashMap;
use std::sync::mpsc::SyncSender;

use super::origin::Origin;
use super::outcome::{Ending, Failed};
use crate::protocol::wire::{self, Body, DecodeError, Frame, RefusalCode, Stage};
use crate::server::context::exchange::Call;
use crate::server::cpu::Cpu;

/// The callers that wait for a reply.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    next: u64,
    waiting: HashMap<u64, SyncSender<Vec<u8>>>,
}

impl Callers {
    fn add(&mut self, reply: SyncSender<Vec<u8>>) -> Origin {
        self.next += 1;
        self.waiting.insert(self.next, reply);
        Origin::Handle { number: self.next }
    }

    pub(crate) fn finish(&mut self, number: u64, ending: &Ending<'_>) {
        if let Some(reply) = self.waiting.remove(&number) {
            let mut frame = Vec::new();
            ending.encode(number, &mut frame);
            // The caller may have timed out.
            let _ = reply.try_send(frame);
        }
    }
}

impl Cpu {
    pub(crate) fn handle_call(&mut self, call: Call) {
        let origin = self.front.callers.add(call.reply);
        let failed = match wire::decode(&call.frame, Stage::Client, &self.front.facts.body_limits()) {
            Ok((Frame { about, body: Body::Request(request), .. }, _)) => {
                return self.handle_client_request(origin, about.group, &request);
            }
            Ok((frame, _)) => unreachable!("a handle sends only requests, not {frame:?}"),
            Err(error @ DecodeError::TooLong { .. }) => {
                Failed::never(RefusalCode::TooLarge, [0; 2], format!("ERR {error}"))
            }
            Err(error) => Failed::never(RefusalCode::NotBuilt, [0; 2], format!("ERR {error}")),
        };
        self.front.finish(origin, &Ending::Failed(failed));
    }
}
