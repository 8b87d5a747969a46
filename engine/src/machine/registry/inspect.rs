//! Properties of a whole command, derived from its [descriptor](crate::machine::descriptor) and those of the commands in it.

use std::collections::BTreeSet;

use crate::base::feature::UpgradeStage;
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::machine::caller;
use crate::machine::collections;
use crate::machine::command::{Change, Command, CommandError, Flags, Module, Op, Opcode, count_items, items};
use crate::machine::database;
use crate::machine::descriptor::{Access, Keys, Right};
use crate::machine::extension::{self, evaluation, transaction};
use crate::machine::keys::kv::digest_of_record;
use crate::machine::leases::lease::LeaseVerb;
use crate::machine::legacy::Rules;
use crate::machine::proposed;

impl<'a> Command<'a> {
    /// Checks what the type does not: that the items are what the operation takes.
    ///
    /// # Errors
    /// `Items`: they are not.
    #[inline]
    pub fn validate(&self) -> Result<(), CommandError> {
        // These take any key and value.
        if matches!(self.op, Op::Get | Op::Set | Op::Increment) { Ok(()) } else { self.validate_items() }
    }

    fn validate_items(&self) -> Result<(), CommandError> {
        let descriptor = self.descriptor();
        let is_list = |count: usize| count > 0 && count.is_multiple_of(descriptor.group_len);
        let is_valid = (descriptor.group_len == 0 || count_items(self.arguments()).is_some_and(is_list))
            && descriptor.is_valid.is_none_or(|is_valid| is_valid(self))
            && (!self.is_extension() || extension::is_valid(self, descriptor));
        if is_valid { Ok(()) } else { Err(CommandError::Items { op: self.op }) }
    }

    /// Whether a cluster at this stage must refuse this valid command, because some node may not understand it.
    #[inline]
    #[must_use]
    #[doc(hidden)]
    pub fn needs_upgrade(&self, upgrade: UpgradeStage) -> bool {
        upgrade == UpgradeStage::Pending && self.needs_version_7()
    }

    fn needs_version_7(&self) -> bool {
        let command = self.executed();
        command.descriptor().needs_upgrade
            || caller::has_scope(self)
            || Rules::of(&command).has_optional_token()
            || command.nested().any(|nested| nested.needs_version_7())
    }

    /// Whether only a leader may append the command, such as an expiry.
    #[must_use]
    #[inline]
    pub fn is_internal(&self) -> bool {
        if self.op == Op::Carry {
            return self.inner().is_none_or(|inner| inner.descriptor().access == Access::Internal);
        }
        self.descriptor().access == Access::Internal
    }

    /// Whether it, or what it carries, has an expiry in Unix time or needs the wall clock otherwise: see
    /// [`resolve_absolute`](crate::machine::command::resolve_absolute).
    #[must_use]
    #[inline]
    pub fn is_absolute(&self) -> bool {
        if self.may_wrap() { self.wraps_absolute() } else { self.flags.has(Flags::ABSOLUTE) }
    }

    /// Whether its operation is one that can hold other commands.
    #[inline]
    fn may_wrap(&self) -> bool {
        matches!(self.op, Op::Carry | Op::Settle | Op::Machine | Op::MachineInfo)
    }

    fn wraps_absolute(&self) -> bool {
        let has_it = |command: &Self| match command.opcode() {
            Opcode::Extension(..) => command.lacks_wall_clock() || command.nested().any(|nested| nested.is_absolute()),
            Opcode::Basic(op) => op != Op::Carry && command.flags.has(Flags::ABSOLUTE),
        };
        has_it(self) || self.inner().is_some_and(|inner| has_it(&inner))
    }

    /// Whether the leader runs it, or what it carries, and logs the effects.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn is_evaluated(&self) -> bool {
        self.may_wrap() && self.wraps_evaluated()
    }

    fn wraps_evaluated(&self) -> bool {
        let command = self.executed();
        let needs_leader = |it: Self| it.descriptor().is_evaluated || database::is_whole(&it);
        command.descriptor().is_evaluated || (command.is_transaction() && command.nested().any(needs_leader))
    }

    /// Whether it, or what it holds, may give a key a deadline. It may say so of one that does not.
    #[inline]
    pub(crate) fn may_set_deadline(&self) -> bool {
        (self.flags != Flags::default() || matches!(self.op, Op::Expire | Op::Carry))
            && (!self.may_wrap() || self.may_wrap_deadline())
    }

    #[inline(never)]
    fn may_wrap_deadline(&self) -> bool {
        let command = self.executed();
        !command.is_extension()
            || (command.descriptor().ttl)(&command).is_some()
            || command.nested().any(|nested| nested.may_set_deadline())
    }

    /// Whether it has no key, and can join a transaction of any slot.
    #[doc(hidden)]
    #[must_use]
    pub fn is_slotless(&self) -> bool {
        evaluation::is_publish(self)
            || (self.key.is_empty() && self.is_extension() && self.is_leaf() && self.own_keys().next().is_none())
    }

    /// As [`Op::reads_keys`], for collections too.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn reads_keys(&self) -> bool {
        self.op.reads_keys() || collections::is_plain_read(self)
    }

    /// Iterates over the keys that it names itself, each with the permission that it needs.
    #[doc(hidden)]
    pub fn key_rights(&self) -> impl Iterator<Item = (&'a [u8], Right)> + use<'a> {
        let descriptor = self.descriptor();
        let later = core::iter::repeat(descriptor.later_right.unwrap_or(descriptor.right));
        descriptor.keys.of(self).zip([descriptor.right].into_iter().chain(later))
    }

    /// Whether it still needs the wall clock in its `time`.
    pub(crate) fn lacks_wall_clock(&self) -> bool {
        self.time == 0 && self.descriptor().needs_wall_clock
    }

    /// Returns the timeout of a blocking command in nanoseconds, or 0 for any other.
    #[must_use]
    #[inline]
    pub fn patience_ns(&self) -> u64 {
        if self.time > 0 && self.descriptor().blocks { u64::try_from(self.time).unwrap_or(0) } else { 0 }
    }

    /// Returns the command that this one wraps or settles.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn inner(&self) -> Option<Command<'a>> {
        if matches!(self.op, Op::Carry | Op::Settle) { self.decode_inner() } else { None }
    }

    #[inline(never)]
    fn decode_inner(&self) -> Option<Command<'a>> {
        let is_settled = self.op == Op::Settle && self.flags.has(proposed::ACCEPTED);
        let write = if is_settled { Self::decode(self.value).ok()? } else { *self };
        if write.op == Op::Carry {
            return Self::decode(write.value).ok().filter(|inner| inner.op != Op::Carry);
        }
        is_settled.then_some(write)
    }

    /// Returns the keys by name that it may change or watches, each once, in their order.
    pub(crate) fn changed_keys(&self) -> Vec<&'a [u8]> {
        let (mut keys, mut known) = (Vec::new(), BTreeSet::new());
        self.changes(|change| {
            if let Change::Key(key) = change
                && known.insert(key)
            {
                keys.push(key);
            }
        });
        keys.extend(transaction::watches(self).map(|(key, _)| key).filter(|key| known.insert(key)));
        keys
    }

    /// Returns the command to execute, without its envelope.
    #[inline]
    #[must_use]
    pub fn executed(&self) -> Self {
        self.inner().unwrap_or(*self)
    }

    /// Returns the keys that a read names: none if it is about its whole group.
    pub fn read_keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.own_keys().chain(self.nested().filter(|nested| !nested.op.is_write()).flat_map(|read| read.own_keys()))
    }

    fn own_keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let keys = self.descriptor().keys;
        if self.is_leaf_with(keys) { keys } else { Keys::None }.of(self)
    }

    /// Returns the key of a read whose answer depends on what is kept under that key alone.
    #[must_use]
    pub fn only_key(&self) -> Option<&'a [u8]> {
        let mut keys = self.own_keys();
        keys.next().filter(|_| self.op.reads_keys() && keys.next().is_none())
    }

    /// Calls `visit` for each key, slot or group that the command may change.
    pub fn changes(&self, mut visit: impl FnMut(Change<'a>)) {
        let command = self.executed();
        if command.is_leaf() {
            command.own_changes(&mut visit);
        } else if !command.is_aborted() && !command.defers() {
            command.for_each_leaf(&mut |leaf| leaf.own_changes(&mut visit));
        }
    }

    fn own_changes(&self, visit: &mut impl FnMut(Change<'a>)) {
        let keys = self.descriptor().keys;
        if self.op == Op::Machine && (evaluation::is_script(self) || database::is_flush(self)) {
            visit(Change::Slot);
        } else if matches!(keys, Keys::Listed(_)) {
            self.key_rights().filter(|(_, right)| *right != Right::Read).for_each(|(key, _)| visit(Change::Key(key)));
        } else if keys.are_values() && self.op.is_write() {
            keys.of(self).for_each(|key| visit(Change::Key(key)));
        } else if self.op == Op::Flush {
            visit(Change::Group);
        } else if self.op == Op::Lease && LeaseVerb::of(self) == Some(LeaseVerb::Release) {
            // Staged writes take effect.
            visit(Change::Slot);
        }
    }

    /// Whether the command changes keys of all slots of its group.
    pub(crate) fn changes_all(&self) -> bool {
        self.inner().map_or(self.op, |inner| inner.op) == Op::Flush
    }

    /// Whether all keys of the command, if it names any, lie in `slot`.
    ///
    /// Cost: a checksum of each key.
    #[must_use]
    #[inline]
    pub fn lies_in(&self, slot: Slot) -> bool {
        if !self.may_wrap() && !self.op.keys_are_items() {
            return self.op.is_keyless() || slot_of(self.key) == slot;
        }
        self.has_all_keys_in(slot)
    }

    #[inline(never)]
    fn has_all_keys_in(&self, slot: Slot) -> bool {
        let command = self.executed();
        command.op.is_keyless()
            || (slot_of(command.routing_key()) == slot
                && (!command.may_name_several() || command.others_lie_in(Some(slot))))
            || matches!(self.opcode(), Opcode::Extension(Module::ConfirmedMark, _))
    }

    /// Whether all keys of the command lie in one slot.
    ///
    /// Cost: a checksum of each key if it can name several, else nothing.
    #[must_use]
    #[inline]
    pub fn is_together(&self) -> bool {
        !(self.may_wrap() || self.op.keys_are_items()) || self.are_keys_together()
    }

    fn are_keys_together(&self) -> bool {
        let command = self.executed();
        !command.may_name_several() || command.others_lie_in(None)
    }

    fn may_name_several(&self) -> bool {
        self.is_extension() || self.op.keys_are_items()
    }

    /// Whether the keys of an executed command, other than its routing key, lie in the slot of that, which may be `known`.
    #[inline(never)]
    fn others_lie_in(&self, mut known: Option<Slot>) -> bool {
        let (first, keys) = (self.routing_key(), self.descriptor().keys);
        let mut slot = || *known.get_or_insert_with(|| slot_of(first));
        let is_on_first = |it: &Self| !it.may_wrap() && !it.op.keys_are_items() && it.key == first;
        // The first key is the routing key.
        (!keys.are_in_arguments() || keys.of(self).skip(1).all(|key| slot_of(key) == slot()))
            && transaction::watches(self).all(|(key, _)| slot_of(key) == slot())
            && self.nested().all(|nested| is_on_first(&nested) || nested.is_slotless() || nested.lies_in(slot()))
    }

    /// Returns the key that decides the slot: `key`, or the first item.
    #[must_use]
    #[inline]
    pub fn routing_key(&self) -> &'a [u8] {
        if matches!(self.op, Op::Carry | Op::Settle) {
            return self.inner_routing_key();
        }
        if self.op.keys_are_items() { items(self.value).next().unwrap_or_default() } else { self.key }
    }

    #[inline(never)]
    fn inner_routing_key(&self) -> &'a [u8] {
        self.inner().map_or(self.key, |inner| inner.routing_key())
    }

    /// Whether it is a plain operation, or an envelope that accesses values itself and so has no nested commands.
    #[inline]
    pub(crate) fn is_leaf(&self) -> bool {
        !self.is_extension() || self.is_leaf_with(self.descriptor().keys)
    }

    /// As [`Command::is_leaf`], for a caller that has the `keys` of its descriptor.
    #[inline]
    pub(crate) fn is_leaf_with(&self, keys: Keys) -> bool {
        !self.is_extension() || keys.are_values() || database::is_flush(self)
    }

    /// Calls `visit` for the command if it is a leaf, and otherwise for the leaves in it.
    pub(crate) fn for_each_leaf(&self, visit: &mut dyn FnMut(&Self)) {
        if self.is_leaf() { visit(self) } else { self.nested().for_each(|nested| nested.for_each_leaf(visit)) }
    }

    /// Calls `visit` for each key that counts as used for eviction. A deletion does not count.
    #[inline]
    pub(crate) fn visit_used_keys(&self, mut visit: impl FnMut(&'a [u8])) {
        self.executed().for_each_leaf(&mut |leaf| {
            let keys = leaf.descriptor().keys;
            if keys.are_values() && leaf.op != Op::Delete {
                keys.of(leaf).for_each(&mut visit);
            }
        });
    }

    /// Whether it can be staged or proposed: a client's write to named keys.
    pub(in crate::machine) fn is_deferrable(&self) -> bool {
        let descriptor = self.descriptor();
        descriptor.access == Access::Write
            && (descriptor.keys.are_values() || descriptor.run.is_some())
            && !self.is_evaluated()
            && !database::is_flush(self)
    }

    /// Returns a digest that is equal for a request and its retries. It is stored, so it must never change.
    pub(in crate::machine) fn request_digest(&self) -> u64 {
        if let Some(digest) = self.descriptor().request_digest {
            return digest(self);
        }
        if self.is_extension() {
            let digest = extension::digest_with(self, self.arguments());
            return digest_of_record(self.module_id(), self.key, &digest.to_le_bytes());
        }
        // Nodes fill in the deadline, the value size limit and the random number on each attempt.
        let ends = matches!(self.op, Op::Set | Op::GetExpire | Op::Expire) && self.flags.has(Flags::TTL);
        let number = if ends || matches!(self.op, Op::Append | Op::RandomKey) { 0 } else { self.number };
        let content = digest_of_record(self.flags.0, self.key, self.value);
        digest_of_record(self.op as u8, &number.to_le_bytes(), &content.to_le_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::EntryId;
    use crate::machine::carried::Carried;
    use crate::machine::extension::Encoded;
    use crate::machine::extension::transaction::Transaction;

    fn collection(name: &str, args: &str) -> Encoded {
        collections::find(name).unwrap().encode(args.split(' ').map(str::as_bytes), 0)
    }

    fn transaction_of(commands: &[Command<'_>], watched: &[&str]) -> Encoded {
        let mut transaction = Transaction::default();
        commands.iter().for_each(|command| transaction.push(command));
        watched.iter().for_each(|key| transaction.watch(key.as_bytes(), EntryId::START));
        transaction.build()
    }

    #[test]
    fn an_envelope_sets_a_deadline_only_if_a_command_in_it_does() {
        let (set, push) = (Command::new(Op::Set, b"a"), collection("lpush", "a b"));
        let (expiring, expire) = (Command { flags: Flags::TTL, time: 1, ..set }, Command::new(Op::Expire, b"a"));
        for (encoded, has_deadline) in [
            (push.clone(), false),
            (transaction_of(&[set, push.command()], &[]), false),
            (transaction_of(&[set, expiring], &[]), true),
            (transaction_of(&[push.command(), expire], &[]), true),
        ] {
            let carried = Carried { fence: None, request: Some(b"1-2-x") }.around(encoded.as_bytes());
            for command in [encoded.command(), carried] {
                assert_eq!(command.may_set_deadline(), has_deadline, "{command:?}");
            }
        }
    }

    #[test]
    fn listed_nested_and_watched_keys_must_lie_in_the_slot() {
        let (set, apart) = (Command::new(Op::Set, b"a"), collection("smove", "a b member"));
        for (encoded, is_together) in [
            (collection("lpush", "a b"), true),
            (collection("smove", "a {a}b member"), true),
            (apart.clone(), false),
            (transaction_of(&[set, Command::new(Op::Set, b"{a}b")], &["{a}c"]), true),
            (transaction_of(&[set, Command::new(Op::Set, b"b")], &[]), false),
            (transaction_of(&[set, apart.command()], &[]), false),
            (transaction_of(&[set], &["b"]), false),
        ] {
            let command = encoded.command();
            assert_eq!(command.is_together(), is_together, "{command:?}");
            assert_eq!(command.lies_in(slot_of(b"a")), is_together, "{command:?}");
            assert!(!command.lies_in(slot_of(b"b")), "{command:?}");
        }
    }
}
