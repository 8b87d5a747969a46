//! Reads of groups that live on another CPU of this node, answered from the lines that it has offered: without a word to it.
//!
//! The first such read of a key goes to its CPU like any other, which offers the key then. So it is again when the key has changed, or the lease
//! is about to end. Only `GET` is answered like this, and only where any node may answer it, in partitions that were never split.
//!
//! # Bounds
//! [`LINES_LEN`] lines on each CPU, or up to twice as many; none on a node that has one CPU only.

use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use quorate_engine::Level;
use quorate_engine::engine::Engine;
use quorate_engine::machine::command::Op;

use crate::clock;
use crate::context::Shared;

use super::origin::Origin;
use super::{Cpu, Task};

/// They take 4 MiB.
const LINES_LEN: usize = 32 << 10;

/// Has the other CPUs find the lines of an engine.
pub(super) fn share(engine: &mut Engine, shared: &Shared) {
    for (group, reader) in engine.begin_offers(LINES_LEN) {
        shared.lines[group.0 as usize].set(reader).expect("a group lives on one CPU");
    }
}

impl Cpu {
    /// Answers a read from a line of another CPU, if there is one for it. Returns whether it did.
    pub(super) fn read_line(&mut self, origin: Origin, task: &Task<'_>) -> bool {
        let Some(key) = key_of(task).filter(|_| self.may_read_line(origin, task)) else { return false };
        let lines = self.front.shared.lines.get(task.group.0 as usize).and_then(OnceLock::get);
        let Some(id) = lines.and_then(|lines| lines.read(key, &mut self.scratch, clock::now)) else { return false };
        // The answer names the loss generation of its epoch, and this CPU may have heard more of that than the other one, or less.
        let is_of_epoch = self.front.router.table().active(task.group).is_some_and(|config| config.epoch == id.epoch);
        if !is_of_epoch || id.index < task.after {
            return false;
        }
        self.front.shared.counters(self.front.id).line_reads.fetch_add(1, Ordering::Relaxed);
        self.front.finish_read(origin, task.group, id, &self.scratch);
        true
    }

    /// Has another CPU answer by itself from now on what it has asked for, as any node may.
    pub(super) fn offer(&mut self, task: &Task<'_>) {
        if let Some(key) = key_of(task) {
            self.engine.offer(self.front.now, task.group, key);
        }
    }

    /// Whoever may keep a copy asks the owner: that looks for changes from then on, and names the last entry there is.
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
