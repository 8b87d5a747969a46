//! Reads and writes that all nodes agree on: which ones are, and what a cache keeps of them.
//!
//! Whatever comes at [`Level::Coherent`] may be read at any node: see [`Engine::read`](quorate_engine::engine::Engine::read). Clients ask for that
//! with `READONLY` and `ACK COHERENT`, and for some keys it is always so: `reads.any`.

use quorate_engine::Level;
use quorate_engine::machine::command::{Change, Command};

use crate::resp::Args;
use crate::resp::glob::matches_any;
use crate::resp::plan::Parts;

use super::ending::Ending;
use super::front::Front;
use super::key_events::is_about_keys;
use super::requests::Effect;
use super::{Cpu, Key, Task};

/// Whether a read names keys, and one of the patterns matches each.
fn has_only(patterns: &[String], read: &Command<'_>) -> bool {
    !read.op.is_keyless() && read.read_keys().all(|key| matches_any(patterns, key))
}

impl Front {
    /// Whether a command reads nothing but keys that every node answers for.
    pub(super) fn is_read_anywhere(&self, command: &[u8]) -> bool {
        let patterns = self.facts.settings.reads_any();
        let read = || Command::decode(command).expect("checked where it entered");
        !patterns.is_empty() && !read().op.is_write() && has_only(patterns, &read())
    }

    /// Whether a command may change or show keys that every node answers for.
    pub(super) fn has_agreed_keys(&self, command: &[u8]) -> bool {
        let patterns = self.facts.settings.reads_any();
        if patterns.is_empty() {
            return false;
        }
        let command = Command::decode(command).expect("checked where it entered");
        if !command.op.is_write() {
            // What names no key may be about all of them.
            return command.op.is_keyless() || command.read_keys().any(|key| matches_any(patterns, key));
        }
        let mut has_any = false;
        command
            .changes(|change| has_any |= if let Change::Key(key) = change { matches_any(patterns, key) } else { true });
        has_any
    }

    /// Whether this node may answer some of a request by itself, though its connection has not asked for that.
    pub(super) fn may_read_some_here(&self, parts: &Parts) -> bool {
        !parts.has_writes() && (0..parts.len()).any(|number| self.is_read_anywhere(parts.get(number).command))
    }

    /// Returns at which level a task is executed: about keys that every node answers for all agree, unless nobody waits for them.
    pub(super) fn level_of(&self, task: &Task<'_>) -> Level {
        let is_waiting = task.level == Level::Commit || (task.level == Level::Accepted && task.effect == Effect::None);
        if is_waiting && self.has_agreed_keys(task.command) { Level::Coherent } else { task.level }
    }

    /// Whether this node is to answer for the keys of a command by itself: a cache is for some.
    pub(super) fn keeps(&self, command: &Command<'_>) -> bool {
        let cached = &self.facts.settings.node().cache;
        cached.is_empty() || has_only(cached, command)
    }

    /// Says why a cache does not do what a client wants: it hears of no changes but of keys that it keeps, and would be silent for ever.
    pub(super) fn refuse_at_cache(&self, args: Args<'_>) -> Option<String> {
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
    /// Has a cache keep what the leader has answered.
    pub(super) fn keep_copy(&mut self, key: Key, ending: &Ending<'_>) {
        if self.front.facts.settings.node().cache.is_empty() {
            return;
        }
        let Some((group, command)) = self.front.requests.agreed_read(key) else { return };
        let command = Command::decode(command).expect("checked where it entered");
        if let Ending::Done { about, index, answer, .. } = ending
            && self.front.keeps(&command)
        {
            let id = quorate_engine::ids::EntryId { epoch: about.epoch, index: *index };
            self.engine.keep(group, &command, id, answer);
        }
    }
}
