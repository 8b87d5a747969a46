//! Chooses the level at which a request runs, from what the client asks for and how its keys are configured.
//!
//! Any node may serve a read at [`Level::Coherent`]. Clients select that level with `READONLY` and `ACK COHERENT`; keys that
//! match `reads.any` get it by default. Writes to keys that a database backs may have to wait for it.

use super::router::{Effect, Task};
use super::sink::Wanted;
use super::{Code, Failed, Unwritable};
use crate::base::planted;
use crate::group::{Guard, Level};
use crate::machine::classified::Classified;
use crate::machine::collections;
use crate::machine::command::{Change, Command, Op};
use crate::machine::custom::may_add_events;
use crate::machine::extension::eviction::is_eviction;
use crate::machine::extension::transaction::watches;
use crate::machine::leases::lease::LeaseVerb;
use crate::machine::proposed;
use crate::machine::read_through::visit_needs;

/// The error for a request that needs a database.
pub const NO_DATABASE: &str = "ERR no database is configured on this node; set sink.database";

const NOT_STORED: &str = "ERR the database stores only strings and hashes, so collections, scripts and commands on several keys \
    take no ACK SINK, and a key in group or sync mode holds no collection; use a key outside sink.group and sink.sync";
const EVALUATED_SYNC: &str = "ERR a script or a command on several keys cannot write a key in sync mode (sink.mode, \
    sink.sync), so nothing was done; write it with a command of its own";
const EVALUATED_UNWRITABLE: &str = "ERR this attempt had no effect, because the database cannot store a key that it \
    writes; SINK STATUS at the key's leader has the reason";

/// The keys that are configured to be treated specially; by default, none.
#[derive(Debug, Default)]
pub struct KeyRules {
    /// The keys that any node may read.
    pub read_anywhere: Option<Wanted>,
    /// The keys that this node keeps, if it is a cache.
    pub cached: Option<Wanted>,
    /// The keys that the database gets, the strictest mode first. Empty without a database.
    pub sink: Vec<(SinkMode, Wanted)>,
    /// Those of them that it cannot store.
    pub unwritable: Unwritable,
}

/// When a write to a database-backed key is acknowledged. Stricter modes compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SinkMode {
    /// When a quorum holds it.
    Behind,
    /// When the database has it too.
    Group,
    /// When the database has accepted it. Until then it is invisible.
    Sync,
}

/// What the reply to a write waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Until {
    /// That the database has the entry.
    Written,
    /// That the database has agreed to what the entry proposes.
    Settled,
}

impl KeyRules {
    /// Returns the level at which a task is routed. Tasks on `reads.any` keys become coherent, except writes that do not wait
    /// for their commit.
    #[inline]
    pub(super) fn level_of(&self, task: &Task<'_>) -> Level {
        let is_read = task.effect() == Effect::None;
        let is_waiting = task.level == Level::Commit || (task.level == Level::Accepted && is_read);
        let is_exempt = !is_read && planted::is(planted::router::WRITE_NOT_COHERENT);
        if is_waiting && !is_exempt && self.has_coherent_keys(&task.command) { Level::Coherent } else { task.level }
    }

    /// Returns the level at which the leader executes a task, and what the reply then waits for.
    #[inline]
    pub(super) fn level_at_leader(&self, task: &Task<'_>) -> Result<(Level, Option<Until>), Failed> {
        // An inquiry is about a write that may have taken effect at an earlier leader.
        if let Some(text) = self.unwritable_refusal(&task.command)
            && task.level != Level::Restored
            && !task.serial.is_inquiry()
        {
            return Err(Failed::refused(Code::NotBuilt, text));
        } else if task.level != Level::Sink && self.strictest() <= Some(SinkMode::Behind) {
            return Ok((task.level, None));
        } else if !self.has_sink() {
            // A later leader may have one.
            return Err(Failed::refused(Code::Unavailable, NO_DATABASE));
        }
        let until = self.wait_of(task).map_err(|text| Failed::refused(Code::NotBuilt, text))?;
        let level = match until {
            Some(Until::Settled) => Level::Decided,
            Some(Until::Written) if self.has_coherent_keys(&task.command) => Level::Coherent,
            Some(Until::Written) if task.level == Level::Commit => Level::Sink,
            Some(Until::Written) | None => task.level,
        };
        Ok((level, until))
    }

    /// Whether every task at [`Level::Commit`] runs at that level, and its reply waits for nothing else.
    #[inline]
    pub(super) fn keeps_levels(&self) -> bool {
        self.read_anywhere.is_none() && self.strictest() <= Some(SinkMode::Behind)
    }

    /// Whether a replica may answer a read without asking the leader.
    #[inline]
    pub(super) fn may_read_locally(&self, task: &Task<'_>) -> bool {
        task.level == Level::Coherent
            || self
                .read_anywhere
                .as_ref()
                .is_some_and(|keys| task.effect() == Effect::None && reads_only(keys, &task.command))
    }

    /// Whether a command may read or write a `reads.any` key.
    #[inline]
    fn has_coherent_keys(&self, command: &Command<'_>) -> bool {
        self.read_anywhere.as_ref().is_some_and(|keys| touches(keys, command))
    }

    /// Returns whether one of these reads has a `reads.any` key, and whether one has no others.
    #[inline]
    pub(super) fn classify_reads<'a>(&self, reads: impl Iterator<Item = &'a [u8]> + Clone) -> (bool, bool) {
        let Some(keys) = &self.read_anywhere else { return (false, false) };
        let mut reads = reads.filter_map(|bytes| Command::decode(bytes).ok());
        (reads.clone().any(|read| touches(keys, &read)), reads.any(|read| reads_only(keys, &read)))
    }

    /// Whether this node is configured to keep the keys of a read.
    pub(super) fn keeps(&self, read: &Command<'_>) -> bool {
        self.cached.as_ref().is_none_or(|keys| reads_only(keys, read))
    }

    #[inline]
    pub(super) fn is_cache(&self) -> bool {
        self.cached.is_some()
    }

    pub(super) fn has_sink(&self) -> bool {
        !self.sink.is_empty()
    }

    /// Whether a command may read or write a key that the database gets.
    pub(super) fn needs_rows(&self, command: &Command<'_>) -> bool {
        self.sink.iter().any(|(_, keys)| {
            let mut has_any = touches(keys, command);
            visit_needs(Classified::of(command).inner(), &mut |key, _| has_any |= keys.has(key));
            has_any
        })
    }

    /// Whether a key is in group or sync mode.
    pub(super) fn waits_for_database(&self, key: &[u8]) -> bool {
        self.sink.iter().any(|(mode, keys)| *mode > SinkMode::Behind && keys.has(key))
    }

    /// Whether some writes take effect later than at their entry.
    #[inline]
    pub(super) fn defers_writes(&self) -> bool {
        self.strictest() == Some(SinkMode::Sync)
    }

    #[inline]
    fn strictest(&self) -> Option<SinkMode> {
        self.sink.first().map(|(mode, _)| *mode)
    }

    /// Returns the check of each write within an evaluated request.
    pub(super) fn guard(&self) -> Box<Guard> {
        let rules = Self { sink: self.sink.clone(), unwritable: self.unwritable.clone(), ..Self::default() };
        Box::new(move |write| match rules.mode_of(write) {
            Ok(Some(SinkMode::Sync)) | Err(_) => Some(EVALUATED_SYNC),
            _ if rules.unwritable_refusal(write).is_some() => Some(EVALUATED_UNWRITABLE),
            _ => rules.check_stored(write, Level::Commit).err(),
        })
    }

    fn unwritable_refusal(&self, command: &Command<'_>) -> Option<&str> {
        self.unwritable.refusal(command, |key| self.sink.iter().any(|(_, keys)| keys.has(key)))
    }

    /// Refuses a write to a collection whose reply would promise that the database has it.
    fn check_stored(&self, command: &Command<'_>, level: Level) -> Result<(), &'static str> {
        let mut is_promised = level == Level::Sink && command.is_evaluated();
        Classified::of(command).inner().for_each_leaf(&mut |leaf| {
            is_promised |= collections::writes_collection(leaf)
                && (level == Level::Sink || self.mode_of(leaf) > Ok(Some(SinkMode::Behind)));
        });
        if is_promised { Err(NOT_STORED) } else { Ok(()) }
    }

    fn wait_of(&self, task: &Task<'_>) -> Result<Option<Until>, &'static str> {
        if task.effect() == Effect::None || task.level == Level::Restored {
            return Ok(None);
        }
        let executed = *Classified::of(&task.command).inner();
        self.check_stored(&task.command, task.level)?;
        if is_eviction(&executed) {
            // It changes no row.
            return Ok(None);
        } else if executed.is_evaluated() {
            // The guard sees its writes. Only a script's entry tells whether its reply has to stay held.
            return Ok((self.mode_of(&executed) > Ok(Some(SinkMode::Behind))).then_some(Until::Written));
        }
        if self.defers_writes() && executed.op == Op::Lease && LeaseVerb::of(&executed) == Some(LeaseVerb::Stage) {
            return Err("ERR no PREFIX leases can be granted while any key is in sync mode (sink.mode, sink.sync); \
                        use a lease without PREFIX");
        }
        // The database could no longer refuse a write that is stored for later.
        let mut deferred = executed.defers().then(|| executed.nested()).into_iter().flatten();
        if deferred.any(|write| matches!(self.mode_of(&write), Ok(Some(SinkMode::Sync)) | Err(_))) {
            return Err(
                "ERR DO cannot write a key in sync mode (sink.mode, sink.sync); write it when reading the event",
            );
        }
        let is_audited =
            || executed.descriptor().name == "sm.apply" && self.sink.iter().any(|(_, keys)| keys.has(executed.key));
        match self.mode_of(&task.command)? {
            None | Some(SinkMode::Behind) if task.level != Level::Sink => Ok(None),
            None if is_audited() => Ok(Some(Until::Written)),
            None => Err("ERR this key is not written to the database; add it to sink.keys"),
            Some(SinkMode::Sync) if proposed::is_apt(&task.command) => Ok(Some(Until::Settled)),
            Some(_) => Ok(Some(Until::Written)),
        }
    }

    /// Returns the strictest mode of the keys that a command may change; `None` if the database gets none of them.
    fn mode_of(&self, command: &Command<'_>) -> Result<Option<SinkMode>, &'static str> {
        let of_key = |key| self.sink.iter().find(|(_, keys)| keys.has(key)).map(|(mode, _)| *mode);
        let (mut strictest, mut has_others) = (None, false);
        command.changes(|change| {
            let mode = if let Change::Key(key) = change { of_key(key) } else { self.strictest() };
            strictest = strictest.max(mode);
            has_others |= mode != Some(SinkMode::Sync);
        });
        has_others |= watches(command).any(|(key, _)| of_key(key) != Some(SinkMode::Sync));
        // It would take effect late for all its keys, but only later writes to sync keys queue behind it.
        if has_others && strictest == Some(SinkMode::Sync) {
            return Err("ERR the write mixes keys in sync mode (sink.mode, sink.sync) with others; use two commands");
        }
        Ok(strictest)
    }
}

/// Whether a read names keys, and all are among `keys`.
fn reads_only(keys: &Wanted, read: &Command<'_>) -> bool {
    !read.op.is_keyless() && read.read_keys().all(|key| keys.has(key))
}

/// Whether a command may read or write one of `keys`.
fn touches(keys: &Wanted, command: &Command<'_>) -> bool {
    if may_add_events(command) {
        // Only the leader knows the streams of an instance. Even a query may reveal an input whose events a later read must see.
        return true;
    } else if !command.op.is_write() {
        return command.op.is_keyless() || command.read_keys().any(|key| keys.has(key));
    }
    let mut has_any = false;
    command.changes(|change| has_any |= if let Change::Key(key) = change { keys.has(key) } else { true });
    has_any
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::base::ids::{GroupId, Slot};
    use crate::machine::custom::Call;

    #[test]
    fn an_unwritable_key_takes_only_the_writes_that_change_no_row() {
        let mut rules = KeyRules { sink: vec![(SinkMode::Behind, Wanted::all())], ..KeyRules::default() };
        rules.unwritable.add(Wanted::new(|key| key == b"{k}"), "its table is a view");
        let encode = |command: Command<'_>| {
            let mut bytes = Vec::new();
            command.encode_into(&mut bytes);
            bytes
        };
        let error = |task: &Task<'_>| rules.level_at_leader(task).err().map(|failed| failed.text);
        let set = encode(Command::new(Op::Set, b"{k}"));
        let task = Task::new(GroupId(0), Slot(0), &set);
        assert!(error(&task).is_some_and(|text| text.ends_with("its table is a view")));
        assert!(rules.guard()(&task.command).is_some());
        assert_eq!(error(&Task { level: Level::Restored, ..task }), None);
        let expire = |time| encode(Command { time, ..Command::new(Op::Expire, b"{k}") });
        assert!(error(&Task::new(GroupId(0), Slot(0), &expire(0))).is_some());
        let call = encode(Call::new(b"{k}", "book", b"").command(&mut Vec::new()));
        for other in [encode(Command::new(Op::Set, b"{k}:other")), expire(1), call] {
            assert_eq!(error(&Task::new(GroupId(0), Slot(0), &other)), None);
        }
    }

    #[test]
    fn a_call_is_coherent_if_any_node_may_read_its_stream() {
        let streams = Wanted::new(|key| key.ends_with(b":events"));
        let rules = KeyRules { read_anywhere: Some(streams), ..KeyRules::default() };
        let input = Call::new(b"{k}", "book", b"");
        for call in [input, input.with_id(b"id", Duration::from_secs(1)).unwrap(), Call::query(b"{k}", "book", b"")] {
            let mut bytes = Vec::new();
            call.command(&mut Vec::new()).encode_into(&mut bytes);
            let task = Task::new(GroupId(0), Slot(0), &bytes);
            assert_eq!(rules.level_of(&task), Level::Coherent);
            assert_eq!(KeyRules::default().level_of(&task), Level::Commit);
        }
    }
}
