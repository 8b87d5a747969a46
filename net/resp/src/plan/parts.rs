//! The encoded engine commands of one request.

use std::sync::Arc;
use std::time::Duration;

use quorate_engine::feature::UpgradeStage;
use quorate_engine::ids::{EntryId, Slot};
use quorate_engine::machine::application::{ApplicationId, Contents};
use quorate_engine::machine::caller;
use quorate_engine::machine::command::{Command, HEAD_BYTES, push_item};
use quorate_engine::machine::extension::{Encoded, decimal};
use quorate_engine::machine::scope::Scope;
use quorate_engine::slots::slot_of;

use super::PlanError;
use crate::Args;
use crate::database::Database;
use crate::render::QueuedReply;
use crate::script_cache::{Scripting, Subscribers};

/// A reusable buffer for the encoded engine commands of one request.
///
/// # Bounds
/// Capacity beyond 1 MiB or 4,096 parts is released when the buffer is cleared.
#[derive(Debug, Default)]
pub struct Parts {
    /// All commands, one behind the other.
    bytes: Vec<u8>,
    /// Slot of each command, and where it ends in `bytes`.
    ends: Vec<(Slot, usize)>,
    pattern: Vec<u8>,
    has_writes: bool,
    has_illegal: bool,
    fence: Option<EntryId>,
    request: Vec<u8>,
    /// For `EXEC`: how each element of the reply is made.
    queued: Option<Arc<[QueuedReply]>>,
    upgrade: UpgradeStage,
    /// Whether the node has yet to register, and so may not know that the upgrade is finalized.
    is_starting: bool,
    /// How long application ids are remembered, if not for the default time.
    id_retention: Option<Duration>,
    /// That of a standalone connection, whose keys have their prefix already.
    pub database: Option<Database>,
    pub scripting: Scripting,
}

/// One engine command, for the keys of one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part<'a> {
    /// The slot that decides which group it goes to.
    pub slot: Slot,
    /// The encoded command.
    pub command: &'a [u8],
}

impl Parts {
    /// Creates parts that may hold the commands which a cluster allows at this stage. The default is a pending upgrade.
    #[must_use]
    pub fn at(upgrade: UpgradeStage) -> Self {
        Self { upgrade, ..Self::default() }
    }

    pub fn set_upgrade(&mut self, upgrade: UpgradeStage, is_starting: bool) {
        (self.upgrade, self.is_starting) = (upgrade, is_starting);
    }

    pub fn set_id_retention(&mut self, retention: Duration) {
        self.id_retention = Some(retention);
    }

    /// Resets the buffer for the next request.
    #[inline]
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
        self.pattern.clear();
        if self.bytes.capacity().max(self.pattern.capacity()) > KEPT_BYTES_MAX || self.ends.capacity() > KEPT_PARTS_MAX
        {
            self.shrink();
        }
        self.has_writes = false;
        self.has_illegal = false;
        self.fence = None;
        self.request.clear();
        self.queued = None;
    }

    #[cold]
    fn shrink(&mut self) {
        self.bytes.shrink_to(KEPT_BYTES_MAX);
        self.ends.shrink_to(KEPT_PARTS_MAX);
        self.pattern.shrink_to(KEPT_BYTES_MAX);
    }

    /// Copies its commands and their fencing token, for a request that is submitted over several turns.
    #[must_use]
    pub fn copy_commands(&self) -> Self {
        let Self { has_writes, fence, .. } = *self;
        Self { bytes: self.bytes.clone(), ends: self.ends.clone(), has_writes, fence, ..Self::default() }
    }

    /// Whether it holds nothing but commands.
    #[inline]
    pub fn is_plain(&self) -> bool {
        self.pattern.is_empty() && self.fence.is_none() && self.request.is_empty() && self.queued.is_none()
    }

    /// Returns the number of parts.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether there are no parts.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns part `n`, from 0.
    ///
    /// # Panics
    /// If `n` is out of range.
    #[inline]
    #[must_use]
    pub fn get(&self, n: usize) -> Part<'_> {
        let start = n.checked_sub(1).map_or(0, |before| self.ends[before].1);
        let (slot, end) = self.ends[n];
        Part { slot, command: &self.bytes[start..end] }
    }

    /// Iterates over the parts in their order.
    pub fn iter(&self) -> impl Iterator<Item = Part<'_>> {
        (0..self.len()).map(|n| self.get(n))
    }

    /// Whether any part goes through the log. The command table does not know: GETEX writes with some options only.
    #[must_use]
    pub fn has_writes(&self) -> bool {
        self.has_writes
    }

    /// Returns the pattern of `KEYS` and `MATCH`, which the shape applies to the answers; empty if nothing is filtered.
    #[must_use]
    pub fn pattern(&self) -> &[u8] {
        &self.pattern
    }

    /// Returns the request's fencing token, if it has one.
    #[must_use]
    pub fn fence(&self) -> Option<EntryId> {
        self.fence
    }

    /// Returns the request's idempotency id, if it has one.
    #[must_use]
    pub fn request(&self) -> Option<&[u8]> {
        (!self.request.is_empty()).then_some(&self.request[..])
    }

    /// Returns the length of all commands.
    pub fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn set_request(&mut self, id: &[u8]) {
        self.request = id.to_vec();
    }

    /// Attaches an id of the application's own to a write to `key`.
    pub fn set_application_id(&mut self, key: &[u8], id: &[u8], contents: Contents) -> Result<(), PlanError> {
        let encoded = ApplicationId::encode(key, id, contents, self.id_retention.unwrap_or(ID_RETENTION_DEFAULT));
        self.request =
            encoded.ok_or(PlanError::Terms { fault: "an ID has 1 to 64 bytes; use a hash of a longer one" })?;
        let user = self.only_command().and_then(|write| caller::user_of(&write));
        if let Some((user, id)) = user.zip(ApplicationId::decode(&self.request)) {
            self.request = id.only_for(user);
        }
        Ok(())
    }

    /// Puts the name of the client's user into the planned command, if that takes one.
    pub fn attribute_to_user(&mut self) {
        if let Some(bytes) =
            self.user().and_then(|user| caller::attribute(&self.only_command()?, Some(user), self.upgrade))
        {
            self.bytes.clone_from(&bytes);
            self.ends[0].1 = bytes.len();
        }
    }

    /// Returns a request id as it is logged for the client's user.
    #[must_use]
    pub fn scope_id(&self, id: Vec<u8>) -> Vec<u8> {
        Scope::encode(&id, self.user(), self.upgrade).unwrap_or(id)
    }

    fn user(&self) -> Option<&str> {
        self.scripting.caller.as_deref()?.split(' ').next()
    }

    fn only_command(&self) -> Option<Command<'_>> {
        Command::decode(&self.bytes).ok().filter(|_| self.len() == 1)
    }

    /// Returns the subscribers at the planning node, or `None` outside a node.
    pub fn subscribers(&self) -> Option<&dyn Subscribers> {
        self.scripting.subscribers.as_deref()
    }

    /// Reserves the reply to a request with scripts for its user. `contents` name each script by its digest.
    pub fn bind_id_to_user(&mut self, contents: Contents) {
        let name = self.user().unwrap_or_default();
        if let Some(id) = ApplicationId::decode(&self.request).filter(|_| self.subscribers().is_some()) {
            self.request = id.for_user((name.as_bytes(), self.scripting.reads_all), contents);
        }
    }

    pub fn queued(&self) -> Option<&Arc<[QueuedReply]>> {
        self.queued.as_ref()
    }

    pub(super) fn set_queued(&mut self, replies: Arc<[QueuedReply]>) {
        self.queued = Some(replies);
    }

    /// Appends an extension command. Planners add them only this way, so that the feature version is checked.
    pub fn push_extension(&mut self, extension: &Encoded) -> Result<(), PlanError> {
        let command = extension.command();
        self.check_extension(&command)?;
        self.append(slot_of(command.key), &command);
        Ok(())
    }

    /// Replaces its contents with an extension command, which is not copied.
    pub(super) fn set_extension(&mut self, extension: Encoded) -> Result<(), PlanError> {
        self.clear();
        let command = extension.command();
        self.check_extension(&command)?;
        self.has_writes = command.op.is_write();
        self.ends.push((slot_of(command.key), command.encoded_len()));
        self.bytes = extension.into_bytes();
        Ok(())
    }

    #[inline(always)]
    fn check_extension(&self, command: &Command<'_>) -> Result<(), PlanError> {
        self.check_allowed(command)?;
        if command.encoded_len() > EXTENSION_BYTES_MAX || command.validate().is_err() {
            return Err(PlanError::TooLarge);
        }
        if command.is_together() { Ok(()) } else { Err(PlanError::CrossSlot) }
    }

    /// Checks that every node understands a command.
    #[inline]
    pub(super) fn check_allowed(&self, command: &Command<'_>) -> Result<(), PlanError> {
        if !command.needs_upgrade(self.upgrade) {
            Ok(())
        } else if self.is_starting {
            Err(PlanError::Starting)
        } else {
            Err(PlanError::NeedsUpgrade)
        }
    }

    /// Appends a floating-point increment, in decimal arithmetic.
    pub(super) fn push_float(&mut self, increment: &Command<'_>) {
        self.push(slot_of(increment.key), &decimal::exact(increment).command());
    }

    pub fn set_fence(&mut self, token: EntryId) {
        self.fence = Some(token);
    }

    /// Whether any command fails validation, so that another node would reject it if it were forwarded.
    pub(super) fn has_illegal(&self) -> bool {
        self.has_illegal
    }

    pub(super) fn push(&mut self, slot: Slot, command: &Command<'_>) {
        self.has_illegal |= command.validate().is_err();
        self.append(slot, command);
    }

    /// Appends a command that has been validated.
    fn append(&mut self, slot: Slot, command: &Command<'_>) {
        command.encode_into(&mut self.bytes);
        self.has_writes |= command.op.is_write();
        self.ends.push((slot, self.bytes.len()));
    }

    /// Makes room for a command with these arguments. Growing would copy a large one several times.
    pub(super) fn reserve(&mut self, args: Args<'_>) {
        self.bytes.reserve(HEAD_BYTES + args.iter().map(|arg| size_of::<u32>() + arg.len()).sum::<usize>());
    }

    /// Appends `command` with its value replaced by `items`, which are packed in place.
    pub(super) fn push_list<'a>(&mut self, slot: Slot, command: Command<'_>, items: impl Iterator<Item = &'a [u8]>) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; HEAD_BYTES]);
        let key = start + HEAD_BYTES;
        self.bytes.extend_from_slice(command.key);
        let value = key + command.key.len();
        items.for_each(|item| push_item(&mut self.bytes, item));
        let head = Command { value: &self.bytes[value..], ..command }.head();
        self.bytes[start..key].copy_from_slice(&head);
        self.has_writes |= command.op.is_write();
        self.ends.push((slot, self.bytes.len()));
    }

    #[cfg(test)]
    pub(super) fn capacity_bytes(&self) -> usize {
        self.bytes.capacity() + self.ends.capacity() * size_of::<(Slot, usize)>() + self.pattern.capacity()
    }

    pub(super) fn set_pattern(&mut self, pattern: &[u8]) {
        self.pattern.clear();
        self.pattern.extend_from_slice(pattern);
    }
}

/// Bytes of buffer kept from one request to the next: more than almost any request needs.
const KEPT_BYTES_MAX: usize = 1 << 20;

const ID_RETENTION_DEFAULT: Duration = Duration::from_secs(600);

/// Parts for which there is room from one request to the next.
const KEPT_PARTS_MAX: usize = 4096;
/// The largest command that one node can forward to another.
const EXTENSION_BYTES_MAX: usize = 32 << 20;
