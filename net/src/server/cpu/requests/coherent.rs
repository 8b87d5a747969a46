//! Decides which reads and writes are coherent, and which results a cache node keeps.
//!
//! Any node may serve a read at [`Level::Coherent`]; see [`Engine::read`](quorate_engine::engine::Engine::read).
//! Clients select that level with `READONLY` and `ACK COHERENT`. Keys that match `reads.any` get it by default.

use quorate_engine::Level;
use quorate_engine::machine::command::{Change, Command};
use quorate_engine::router::Effect;

use crate::protocol::resp::Args;
use crate::protocol::resp::glob::matches_any;
use crate::protocol::resp::plan::{Part, Parts};

use super::outcome::Ending;
use crate::server::context::pubsub::is_about_keys;
use crate::server::cpu::front::Front;
use crate::server::cpu::{Cpu, Task, Token};

/// Whether a read names keys, and one of the patterns matches each.
fn has_only(patterns: &[String], read: &Command<'_>) -> bool {
    !read.op.is_keyless() && read.read_keys().all(|key| matches_any(patterns, key))
}

impl Front {
    /// Whether a command is a read of `reads.any` keys only.
    pub(crate) fn is_read_anywhere(&self, command: &Command<'_>) -> bool {
        let patterns = self.facts.settings.reads_any();
        !patterns.is_empty() && !command.op.is_write() && has_only(patterns, command)
    }

    /// Whether a command may read or write a `reads.any` key.
    pub(crate) fn has_agreed_keys(&self, command: &Command<'_>) -> bool {
        let patterns = self.facts.settings.reads_any();
        if patterns.is_empty() {
            return false;
        }
        if !command.op.is_write() {
            // A keyless command may read any key.
            return command.op.is_keyless() || command.read_keys().any(|key| matches_any(patterns, key));
        }
        let mut has_any = false;
        command
            .changes(|change| has_any |= if let Change::Key(key) = change { matches_any(patterns, key) } else { true });
        has_any
    }

    /// Whether this node may answer some of a request by itself, though its connection has not asked for that.
    pub(crate) fn may_read_some_here(&self, parts: &Parts) -> bool {
        let is_anywhere = |part: Part<'_>| Command::decode(part.command).is_ok_and(|read| self.is_read_anywhere(&read));
        !self.facts.settings.reads_any().is_empty() && !parts.has_writes() && parts.iter().any(is_anywhere)
    }

    /// Returns the level at which a task runs. Tasks on `reads.any` keys become coherent, except writes that do not
    /// wait for their commit.
    pub(crate) fn level_of(&self, task: &Task<'_>) -> Level {
        let is_waiting =
            task.level == Level::Commit || (task.level == Level::Accepted && task.effect() == Effect::None);
        if is_waiting && self.has_agreed_keys(&task.command) { Level::Coherent } else { task.level }
    }

    /// Whether this node is configured to keep the command's keys. A cache keeps only those that match its patterns.
    pub(crate) fn keeps(&self, command: &Command<'_>) -> bool {
        let cached = &self.facts.settings.node().cache;
        cached.is_empty() || has_only(cached, command)
    }

    /// Returns an error if this node is a cache and the command needs every change. A cache receives changes only for
    /// the keys that it keeps.
    pub(crate) fn refuse_at_cache(&self, args: Args<'_>) -> Option<String> {
        if self.facts.settings.node().cache.is_empty() {
            return None;
        }
        let has = |word: &[u8]| args.iter().any(|arg| arg.eq_ignore_ascii_case(word));
        let is = |name: &[u8]| args.first().is_some_and(|first| first.eq_ignore_ascii_case(name));
        let what = if is(b"client") && has(b"tracking") && has(b"bcast") {
            "CLIENT TRACKING with BCAST"
        } else if (is(b"subscribe") || is(b"psubscribe")) && args.iter().skip(1).any(is_about_keys) {
            "key events"
        } else {
            return None;
        };
        let nodes: Vec<String> = self.facts.settings.core_nodes().iter().map(ToString::to_string).collect();
        let nodes = nodes.join(" or ");
        Some(format!(
            "ERR this node is a cache and does not receive every change; for {what} connect to node \
                      {nodes}"
        ))
    }
}

impl Cpu {
    /// On a cache node, stores the leader's answer to a forwarded coherent read.
    pub(crate) fn keep_copy(&mut self, key: Token, ending: &Ending<'_>) {
        if self.front.facts.settings.node().cache.is_empty() {
            return;
        }
        let is_agreed_read = |task: &Task<'_>| task.level == Level::Coherent && task.effect() == Effect::None;
        let Some(Task { group, command, .. }) = self.front.router.forwarded(key).filter(is_agreed_read) else { return };
        if let Ending::Done { about, index, answer, .. } = ending
            && self.front.keeps(&command)
        {
            let id = quorate_engine::ids::EntryId { epoch: about.epoch, index: *index };
            self.engine.keep(group, &command, id, answer);
        }
    }
}
