//! Serves reads of another CPU's groups from the values that it has published (lines), without messaging it.
//!
//! The first read of a key goes to the owning CPU, which then publishes the value. The same happens after the key
//! changes, or when the lease is about to expire. This applies only to a `GET` that any node may serve, in partitions
//! that were never split.
//!
//! # Bounds
//! Each CPU has between [`LINES_LEN`] and twice as many lines. A node with one CPU has none.

use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use quorate_engine::Level;
use quorate_engine::engine::Engine;
use quorate_engine::machine::command::Op;

use crate::io::clock;
use crate::server::context::Shared;

use crate::server::cpu::requests::origin::Origin;
use crate::server::cpu::{Cpu, Task};

/// They take 4 MiB.
const LINES_LEN: usize = 32 << 10;

/// Makes an engine's published values readable by the other CPUs.
pub(crate) fn share(engine: &mut Engine, shared: &Shared) {
    for (group, reader) in engine.begin_offers(LINES_LEN) {
        shared.lines[group.0 as usize].set(reader).expect("a group lives on one CPU");
    }
}

impl Cpu {
    /// Answers a read from a line of another CPU, if there is one for it. Returns whether it did.
    pub(crate) fn read_line(&mut self, origin: Origin, task: &Task<'_>) -> bool {
        let Some(key) = key_of(task).filter(|_| self.may_read_line(origin, task)) else { return false };
        let lines = self.front.shared.lines.get(task.group.0 as usize).and_then(OnceLock::get);
        let Some(id) = lines.and_then(|lines| lines.read(key, &mut self.scratch, clock::now)) else { return false };
        // The answer carries the loss generation of its epoch, and the two CPUs may be at different epochs.
        let is_of_epoch = self.front.router.table().active(task.group).is_some_and(|config| config.epoch == id.epoch);
        if !is_of_epoch || id.index < task.after {
            return false;
        }
        self.front.shared.counters(self.front.id).line_reads.fetch_add(1, Ordering::Relaxed);
        self.front.finish_read(origin, task.group, id, &self.scratch);
        true
    }

    /// Publishes the value that another CPU requested, so that it can serve later reads itself.
    pub(crate) fn offer(&mut self, task: &Task<'_>) {
        if let Some(key) = key_of(task) {
            self.engine.offer(self.front.now, task.group, key);
        }
    }

    /// Whether a published value may answer this read. A client that may cache the result must go to the owning CPU,
    /// which starts following changes and reports its latest entry.
    fn may_read_line(&mut self, origin: Origin, task: &Task<'_>) -> bool {
        match origin {
            Origin::Resp { conn, .. } => {
                (task.level == Level::Coherent || self.front.is_read_anywhere(&task.command))
                    && self.front.conns.resp_mut(conn).is_some_and(|resp| !resp.is_tracking)
            }
            Origin::Native { .. } | Origin::Handle { .. } => task.level == Level::Coherent,
            Origin::Cpu { .. }
            | Origin::Listing
            | Origin::Gather { .. }
            | Origin::Settled { .. }
            | Origin::Loaded { .. }
            | Origin::Poll { .. } => false,
        }
    }
}

/// Returns the key that a client of this node asks for, if a line can hold the answer.
fn key_of<'a>(task: &Task<'a>) -> Option<&'a [u8]> {
    (task.command.op == Op::Get && task.hops == 0).then_some(task.command.key)
}
