//! Requests of [in-process handles](crate::server::node::Handle).

use std::collections::HashMap;
use std::sync::mpsc::SyncSender;

use quorate_engine::serving::Response;

use crate::server::cpu::frames;
use crate::server::cpu::origin::Origin;

/// The callers that wait for a reply.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    next: u64,
    waiting: HashMap<u64, SyncSender<Vec<u8>>>,
}

impl Callers {
    pub(crate) fn add(&mut self, reply: SyncSender<Vec<u8>>) -> Origin {
        self.next += 1;
        self.waiting.insert(self.next, reply);
        Origin::Handle { number: self.next }
    }

    pub(crate) fn finish(&mut self, number: u64, response: &Response<'_>) {
        if let Some(reply) = self.waiting.remove(&number) {
            let mut frame = Vec::new();
            frames::encode_response(&mut frame, number, response);
            // The caller may have timed out.
            let _ = reply.try_send(frame);
        }
    }
}
