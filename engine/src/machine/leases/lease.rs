//! Leases: the exclusive, time-limited right to write a resource, proved by a fencing token.
//!
//! A resource is a name. Its lease protects the key of that name and all keys with that `{tag}`. While the lease is
//! held, writes to them must carry its token (`FENCE`). The token is checked at apply, so a holder that was paused and
//! lost the lease is refused however late its write arrives. A token is the id of the grant's log entry, so tokens only
//! increase.
//!
//! With [`LeaseVerb::Stage`], the holder's writes are buffered and applied atomically on release; see
//! [`staged`](super::staged).
//!
//! The name of a *session lease* has a hash tag. Such a name is never the tag of a key, so the lease protects nothing.
//!
//! # Invariants
//! Fencing: an accepted fenced write carries the largest token ever granted for its resource: it matches the current lease,
//! which any later grant would have replaced.
//!
//! # Time and units
//! Log time, in nanoseconds. A lease expires through an entry, which the leader appends once the deadline has passed
//! without a [renewal](super::renewals). It cannot be granted to another holder until that entry is applied. Only the
//! holder measures the lease on a local clock. It must count from when it *sent* its request, and subtract the clock
//! drift bound given in the reply.
//!
//! # Source
//! Gray and Cheriton, "Leases", SOSP 1989; fencing tokens after Burrows, "The Chubby lock service", OSDI 2006, section 2.4
//! (sequencers).

use core::time::Duration;

use super::renewals::Renewals;
use crate::base::ids::{EntryId, Epoch, LogIndex, Slot};
use crate::base::planted;
use crate::base::slots::hash_tag;
use crate::base::time::{LogTime, held_ns, nanos};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::database;
use crate::machine::descriptor::Fencing;
use crate::machine::keys::key::Key;
use crate::machine::legacy::Rules;
use crate::machine::table::{Record, Table, numbers};

/// The minimum lease duration. A lease shorter than the message delay under load would be useless.
pub const LEASE_TTL_MIN: Duration = Duration::from_millis(10);
/// The maximum lease duration, so that a dead holder's lease eventually expires.
pub const LEASE_TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The longest key of a lease or pending request, in bytes. Each waiter holds a copy of the key.
pub const NAME_BYTES_MAX: usize = 1024;
/// Longest name of a holder, in bytes.
pub const HOLDER_BYTES_MAX: usize = 128;

/// The flags of a [`LeaseVerb::Grant`] of a session lease, whose name must have a hash tag. It lives in that slot and protects no
/// key.
pub const GRANT_SESSION: Flags = Flags(9);

/// A lease subcommand. The numbers are part of the log and wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum LeaseVerb {
    /// Grants the lease to holder `value` for `number` nanoseconds, unless another holder has it.
    Grant,
    /// Renews the lease for `number` nanoseconds, or for its previous duration if 0. Needs its token.
    KeepAlive,
    /// Releases the lease. Needs its token.
    Release,
    /// Transfers the lease to holder `value`. Needs its token.
    Transfer,
    /// Requires a token for writes even while the lease is not held.
    Protect,
    /// Reverses `Protect`.
    Unprotect,
    /// Expires the lease at its deadline, `time`; appended by the leader only.
    End,
    /// As [`LeaseVerb::Grant`], and what the holder writes takes effect when it releases the lease.
    Stage,
    /// Releases the lease and drops its staged writes. Needs its token.
    Discard,
}

impl LeaseVerb {
    /// Decodes the subcommand from a command's flags.
    #[must_use]
    pub fn of(command: &Command<'_>) -> Option<Self> {
        const ALL: [LeaseVerb; 9] = [
            LeaseVerb::Grant,
            LeaseVerb::KeepAlive,
            LeaseVerb::Release,
            LeaseVerb::Transfer,
            LeaseVerb::Protect,
            LeaseVerb::Unprotect,
            LeaseVerb::End,
            LeaseVerb::Stage,
            LeaseVerb::Discard,
        ];
        ALL.get(usize::from(command.flags.0)).copied().or((command.flags == GRANT_SESSION).then_some(Self::Grant))
    }

    /// Whether `command` asks for a lease.
    #[must_use]
    pub fn asks(command: &Command<'_>) -> bool {
        command.op == Op::Lease && matches!(Self::of(command), Some(Self::Grant | Self::Stage))
    }
}

/// One resource that is leased or protected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::machine) struct Lease {
    held: Option<Held>,
    is_protected: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Held {
    holder: Key,
    token: EntryId,
    ttl: u64,
    /// The deadline according to the log.
    until: LogTime,
    /// When the leader next checks for expiry: at `until`, or later after an unlogged renewal. Local to this replica.
    due: LogTime,
    /// Whether the holder's writes are staged until release.
    is_staging: bool,
}

/// The entry, slot and log time at which a command is applied.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) struct At {
    pub(in crate::machine) id: EntryId,
    pub(in crate::machine) slot: Slot,
    pub(in crate::machine) time: LogTime,
}

/// A notification that a lease changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseEvent {
    /// The slot of the resource.
    pub slot: Slot,
    /// The resource.
    pub resource: Vec<u8>,
    /// The change.
    pub what: LeaseChange,
}

impl LeaseEvent {
    /// Returns the message for the channel `lease:RESOURCE`.
    pub(crate) fn message(&self) -> Vec<u8> {
        let given = |verb: &str, grant: &Grant| {
            let mut text = format!("{verb} {} {} ", grant.token, grant.ttl / 1000).into_bytes();
            text.extend_from_slice(&grant.holder);
            text
        };
        // How many staged writes have taken effect, or never will.
        let ended = |verb: &str, token: &EntryId, staged: usize| match staged {
            0 => format!("{verb} {token}").into_bytes(),
            _ => format!("{verb} {token} {staged}").into_bytes(),
        };
        match &self.what {
            LeaseChange::Granted(grant) => given("granted", grant),
            LeaseChange::Transferred(grant) => given("transferred", grant),
            LeaseChange::Released { token, written } => ended("released", token, *written),
            LeaseChange::Expired { token, dropped } => ended("expired", token, *dropped),
        }
    }
}

/// A change in the ownership of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// The lease was granted, possibly to the same holder again.
    Granted(Grant),
    /// The lease was transferred by its holder.
    Transferred(Grant),
    /// The lease was released by its holder.
    Released {
        /// Its fencing token.
        token: EntryId,
        /// How many writes were staged under it, and have taken effect now.
        written: usize,
    },
    /// Its holder did not renew it.
    Expired {
        /// Its fencing token.
        token: EntryId,
        /// How many writes were staged under it, and never take effect.
        dropped: usize,
    },
}

/// A granted lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The holder's name.
    pub holder: Vec<u8>,
    /// The fencing token.
    pub token: EntryId,
    /// The duration, in nanoseconds.
    pub ttl: u64,
}

const HELD: u8 = 1;
const PROTECTED: u8 = 2;
const STAGING: u8 = 4;

impl Record for Lease {
    const KIND: u8 = 1;

    fn encode(&self, out: &mut Vec<u8>) {
        let protected = if self.is_protected { PROTECTED } else { 0 };
        let Some(Held { holder, token, ttl, until, due: _, is_staging }) = &self.held else {
            return out.push(protected);
        };
        out.push(protected | HELD | if *is_staging { STAGING } else { 0 });
        for number in [token.epoch.0, token.index.0, *ttl, until.0] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(holder.as_bytes());
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (&flags, rest) = bytes.split_first()?;
        let is_protected = flags & PROTECTED != 0;
        if flags & !(HELD | PROTECTED | STAGING) != 0 {
            return None;
        }
        if flags & HELD == 0 {
            return (rest.is_empty() && flags == PROTECTED).then_some(Self { held: None, is_protected });
        }
        let ([epoch, index, ttl, until], holder) = numbers(rest)?;
        let token = EntryId { epoch: Epoch(epoch), index: LogIndex(index) };
        let is_staging = flags & STAGING != 0;
        let until = LogTime(until);
        let held = Held { holder: Key::new(holder), token, ttl, until, due: until, is_staging };
        Some(Self { held: Some(held), is_protected })
    }

    fn due(&self) -> Option<LogTime> {
        self.held.as_ref().map(|held| held.due)
    }

    fn delay(&mut self, ns: u64) {
        if let Some(held) = &mut self.held {
            (held.until, held.due) = (held.until.after(ns), held.due.after(ns));
        }
    }

    fn postpone(&mut self, due: LogTime) {
        if let Some(held) = &mut self.held {
            held.due = due;
        }
    }

    fn is_running(&self) -> bool {
        self.held.is_some()
    }

    fn owner(&self) -> Option<&[u8]> {
        self.held.as_ref().map(|held| held.holder.as_bytes())
    }
}

/// Returns who has a resource.
fn held_of(lease: Option<&Lease>) -> Option<&Held> {
    lease?.held.as_ref()
}

/// Why a write is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::machine) enum Fenced {
    #[error(
        "LEASEREQUIRED {resource} is leased to {holder}: a write needs the token of that lease (LEASE.USE resource token, or SET … FENCE token)"
    )]
    Held { resource: String, holder: String },
    #[error(
        "OPLEASEHELD {resource} is being rewritten by {holder}, whose writes take effect together when it releases its lease: try \
         again then"
    )]
    Rewriting { resource: String, holder: String },
    #[error("LEASEREQUIRED {resource} is protected, and nobody has its lease: ask for it (LEASE.GRANT)")]
    Protected { resource: String },
    #[error("FENCED the token {token} of {resource} is over: {now} was granted since")]
    Passed { resource: String, token: EntryId, now: EntryId },
    #[error("FENCED the token {token} of {resource} is over: its lease has ended")]
    Ended { resource: String, token: EntryId },
    #[error("FENCED {token} is not the token of {resource}, which is {now}")]
    Foreign { resource: String, token: EntryId, now: EntryId },
    #[error("LEASEREQUIRED nobody has the lease of {resource}: ask for it (LEASE.GRANT)")]
    Free { resource: String },
    #[error(
        "LEASEREQUIRED {resource} is leased to {holder}: only the token of that lease renews it, hands it on or ends it (FENCE token, \
         or LEASE.USE resource token)"
    )]
    Unproved { resource: String, holder: String },
}

/// Shows a name in an error.
pub(in crate::machine) fn shown(name: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 64;
    String::from_utf8_lossy(&name[..name.len().min(SHOWN_BYTES_MAX)]).into_owned()
}

/// Returns the name of the lease that a command is about, or that protects its first key.
#[must_use]
pub fn resource_of<'a>(command: &Command<'a>) -> &'a [u8] {
    if matches!(command.op, Op::Lease | Op::LeaseInfo) { command.key } else { hash_tag(command.routing_key()) }
}

/// Checks that `fence` authorizes writing every key of `command`.
pub(in crate::machine) fn check(
    leases: &Table<Lease>,
    at: At,
    fence: Option<EntryId>,
    command: &Command<'_>,
) -> Result<(), Fenced> {
    let descriptor = command.descriptor();
    let is_optional = Rules::of(command).has_optional_token();
    match if is_optional { Fencing::Optional } else { descriptor.fencing } {
        Fencing::Required if database::is_flush(command) => check_key(leases, at, fence, command.key),
        Fencing::Required => descriptor.keys.of(command).try_for_each(|key| check_key(leases, at, fence, key)),
        Fencing::Optional if fence.is_some() => check_key(leases, at, fence, command.key),
        Fencing::Deferring => {
            check_key(leases, at, fence, command.key)?;
            command.nested().try_for_each(|nested| check(leases, at, fence, &nested))
        }
        Fencing::Nested => command.nested().try_for_each(|nested| check(leases, at, fence, &nested)),
        Fencing::Optional | Fencing::Exempt => Ok(()),
    }
}

fn check_key(leases: &Table<Lease>, at: At, fence: Option<EntryId>, key: &[u8]) -> Result<(), Fenced> {
    let tag = hash_tag(key);
    let lease = leases.get(at.slot, tag);
    match held_of(lease) {
        None if fence.is_none() && lease.is_some_and(|lease| lease.is_protected) => {
            Err(Fenced::Protected { resource: shown(tag) })
        }
        None if fence.is_none() => Ok(()),
        held => prove(held, fence, tag),
    }
}

/// Checks a token against the current lease.
fn prove(held: Option<&Held>, fence: Option<EntryId>, resource: &[u8]) -> Result<(), Fenced> {
    let resource = || shown(resource);
    match (held, fence) {
        (Some(held), Some(token)) if token == held.token || planted::is(planted::common::STALE_TOKEN_ACCEPTED) => {
            Ok(())
        }
        (Some(held), Some(token)) if token < held.token => {
            Err(Fenced::Passed { resource: resource(), token, now: held.token })
        }
        (Some(held), Some(token)) => Err(Fenced::Foreign { resource: resource(), token, now: held.token }),
        (Some(held), None) => {
            let (resource, holder) = (resource(), shown(held.holder.as_bytes()));
            Err(if held.is_staging {
                Fenced::Rewriting { resource, holder }
            } else {
                Fenced::Held { resource, holder }
            })
        }
        (None, Some(token)) => Err(Fenced::Ended { resource: resource(), token }),
        (None, None) => Err(Fenced::Free { resource: resource() }),
    }
}

/// Returns the resource under whose lease a write, whose token was checked, is to be staged.
pub(in crate::machine) fn staging<'a>(leases: &Table<Lease>, at: At, command: &Command<'a>) -> Option<&'a [u8]> {
    let tag = hash_tag(command.routing_key());
    let held = held_of(leases.get(at.slot, tag));
    held.filter(|held| held.is_staging).map(|_| tag)
}

/// Whether a write to a key needs a token.
pub(in crate::machine) fn protects(leases: &Table<Lease>, at: At, key: &[u8]) -> bool {
    check_key(leases, at, None, key).is_err()
}

/// Returns whether the holder named in `command` already has the lease, or `None` if the lease is free.
pub(in crate::machine) fn is_held_by_requester(
    leases: &Table<Lease>,
    slot: Slot,
    command: &Command<'_>,
) -> Option<bool> {
    let held = held_of(leases.get(slot, command.key));
    held.map(|held| held.holder.as_bytes() == command.value)
}

/// Returns the holder of a lease if `token` is its token.
pub(in crate::machine) fn holder_with<'a>(
    leases: &'a Table<Lease>,
    (slot, name): (Slot, &[u8]),
    token: EntryId,
) -> Option<&'a [u8]> {
    held_of(leases.get(slot, name)).filter(|held| held.token == token).map(|held| held.holder.as_bytes())
}

/// Returns for how many nanoseconds a write grants or renews a lease; the least, if it renews several.
pub(in crate::machine) fn renewed_for(leases: &Table<Lease>, slot: Slot, write: &Command<'_>) -> Option<u64> {
    if write.op == Op::LeaseRenew {
        return leases.owned_by(write.value).filter_map(|(.., lease)| Some(lease.held.as_ref()?.ttl)).min();
    }
    let verb = LeaseVerb::of(write).filter(|_| write.op == Op::Lease)?;
    let renews = matches!(verb, LeaseVerb::Grant | LeaseVerb::Stage | LeaseVerb::KeepAlive | LeaseVerb::Transfer);
    let given = u64::try_from(write.number).ok().filter(|ttl| *ttl > 0);
    given.or_else(|| Some(held_of(leases.get(slot, write.key))?.ttl)).filter(|_| renews)
}

/// Whether the arguments of a command about a lease are within their bounds.
pub(super) fn is_valid(command: &Command<'_>) -> bool {
    let ttl_range = nanos(LEASE_TTL_MIN)..=nanos(LEASE_TTL_MAX);
    let is_ttl = u64::try_from(command.number).is_ok_and(|ttl| ttl_range.contains(&ttl));
    let is_holder = (1..=HOLDER_BYTES_MAX).contains(&command.value.len());
    // A lease on a tagged name protects nothing, so the client must say that it wants that.
    let has_tag = hash_tag(command.key) != command.key;
    let is_resource = has_tag == (command.flags == GRANT_SESSION) && command.key.len() <= NAME_BYTES_MAX;
    match LeaseVerb::of(command) {
        Some(LeaseVerb::Grant | LeaseVerb::Stage) => is_resource && is_ttl && is_holder,
        Some(LeaseVerb::KeepAlive) => (is_ttl || command.number == 0) && command.value.is_empty(),
        Some(LeaseVerb::Transfer) => (is_ttl || command.number == 0) && is_holder,
        Some(LeaseVerb::Protect) => is_resource && command.value.is_empty(),
        Some(LeaseVerb::Release | LeaseVerb::Discard | LeaseVerb::Unprotect | LeaseVerb::End) => {
            command.value.is_empty()
        }
        None => false,
    }
}

/// Refuses a lease that is held. The reply omits the remaining time, which depends on unlogged renewals.
fn refuse_held(held: &Held, resource: &[u8], answer: &mut AnswerSink<'_>) {
    answer.error_with(|| {
        let (resource, holder, ttl_ms) = (shown(resource), shown(held.holder.as_bytes()), held.ttl / 1_000_000);
        format!(
            "LEASEHELD {resource} is leased to {holder}, who has it for {ttl_ms} ms from each renewal: LEASE.TTL tells what is left of \
             that, WAIT waits for it"
        )
    });
}

/// Refuses a lease to a client whose wait has ended without a grant.
pub(in crate::machine) fn refuse(leases: &Table<Lease>, slot: Slot, resource: &[u8], answer: &mut AnswerSink<'_>) {
    match held_of(leases.get(slot, resource)) {
        Some(held) => refuse_held(held, resource, answer),
        None => answer.error_with(|| format!("LEASEHELD {} is about to be leased to somebody else", shown(resource))),
    }
}

/// Applies a lease command and returns the notification to publish, if any. After a release, the caller handles the
/// staged writes and writes the reply.
pub(super) fn apply(
    leases: &mut Table<Lease>,
    at: At,
    fence: Option<EntryId>,
    command: &Command<'_>,
    answer: &mut AnswerSink<'_>,
) -> Option<LeaseEvent> {
    let Some(verb) = LeaseVerb::of(command) else {
        answer.error("ERR nothing of that kind is done to leases");
        return None;
    };
    let adds_one = matches!(verb, LeaseVerb::Grant | LeaseVerb::Stage | LeaseVerb::Protect);
    if adds_one && leases.is_full(at.slot) && leases.get(at.slot, command.key).is_none() {
        answer.error("OVERLOAD the leases of this slot take too much memory: release one first");
        return None;
    }
    let change = leases.change(at.slot, command.key, |lease| match verb {
        LeaseVerb::Grant => grant(lease, at, command, false, answer),
        LeaseVerb::Stage => grant(lease, at, command, true, answer),
        LeaseVerb::Protect | LeaseVerb::Unprotect => {
            let held = lease.take().and_then(|lease| lease.held);
            let is_protected = verb == LeaseVerb::Protect;
            *lease = (is_protected || held.is_some()).then_some(Lease { held, is_protected });
            answer.ok();
            None
        }
        LeaseVerb::End => {
            let until = LogTime(u64::try_from(command.time).unwrap_or(0));
            let held = held_of(lease.as_ref());
            let is_over =
                held.is_some_and(|held| held.until <= until || planted::is(planted::common::RENEWED_LEASE_EXPIRED));
            answer.int(i64::from(is_over));
            is_over.then(|| end(lease)).flatten().map(|token| LeaseChange::Expired { token, dropped: 0 })
        }
        LeaseVerb::Release | LeaseVerb::Discard => match proved(lease, fence, command.key).map(|held| held.token) {
            Err(fenced) => refuse_fenced(&fenced, answer),
            Ok(token) => {
                end(lease);
                Some(LeaseChange::Released { token, written: 0 })
            }
        },
        LeaseVerb::KeepAlive | LeaseVerb::Transfer => match proved(lease, fence, command.key) {
            Err(fenced) => refuse_fenced(&fenced, answer),
            Ok(held) => {
                if let Ok(ttl @ 1..) = u64::try_from(command.number) {
                    held.ttl = ttl;
                }
                held.renew(at.time);
                let is_transfer = verb == LeaseVerb::Transfer;
                if is_transfer {
                    (held.holder, held.token) = (Key::new(command.value), at.id);
                }
                answer_held(held, at.time, answer);
                is_transfer.then(|| LeaseChange::Transferred(held.granted()))
            }
        },
    });
    change.map(|what| LeaseEvent { slot: at.slot, resource: command.key.to_vec(), what })
}

fn grant(
    lease: &mut Option<Lease>,
    at: At,
    command: &Command<'_>,
    is_staging: bool,
    answer: &mut AnswerSink<'_>,
) -> Option<LeaseChange> {
    let held = held_of(lease.as_ref());
    if let Some(held) = held.filter(|held| held.holder.as_bytes() != command.value) {
        refuse_held(held, command.key, answer);
        return None;
    }
    // A repeated request under the same name means a lost token or a new process, so it replaces the old grant.
    let ttl = u64::try_from(command.number).unwrap_or(0);
    let is_protected = lease.as_ref().is_some_and(|lease| lease.is_protected);
    let until = at.time.after(ttl);
    let held = Held { holder: Key::new(command.value), token: at.id, ttl, until, due: until, is_staging };
    answer_held(&held, at.time, answer);
    let granted = held.granted();
    *lease = Some(Lease { held: Some(held), is_protected });
    Some(LeaseChange::Granted(granted))
}

fn refuse_fenced(fenced: &Fenced, answer: &mut AnswerSink<'_>) -> Option<LeaseChange> {
    answer.error_with(|| fenced.to_string());
    None
}

/// Returns the current lease if `fence` is its token.
fn proved<'a>(lease: &'a mut Option<Lease>, fence: Option<EntryId>, resource: &[u8]) -> Result<&'a mut Held, Fenced> {
    let held = held_of(lease.as_ref());
    if let (Some(held), None) = (held, fence) {
        let (resource, holder) = (shown(resource), shown(held.holder.as_bytes()));
        return Err(Fenced::Unproved { resource, holder });
    }
    prove(held, fence, resource)?;
    Ok(lease.as_mut().and_then(|lease| lease.held.as_mut()).expect("it was proved just now"))
}

/// Ends a lease and returns its token.
fn end(lease: &mut Option<Lease>) -> Option<EntryId> {
    let held = lease.as_mut()?.held.take();
    lease.take_if(|lease| !lease.is_protected);
    held.map(|held| held.token)
}

/// Renews all leases of a holder by an entry; answers how many.
///
/// Cost: as changing each of them.
pub(super) fn renew(leases: &mut Table<Lease>, time: LogTime, holder: &[u8], answer: &mut AnswerSink<'_>) {
    let his: Vec<(Slot, Key)> = leases.owned_by(holder).map(|(slot, name, _)| (slot, Key::new(name))).collect();
    for (slot, name) in &his {
        leases.change(*slot, name.as_bytes(), |lease| {
            if let Some(held) = lease.as_mut().and_then(|lease| lease.held.as_mut()) {
                held.renew(time);
            }
        });
    }
    answer.count(his.len());
}

/// Counts a holder's leases. Returns `None` if one is overdue at `time`, because only log order can decide between its
/// expiry and its renewal.
///
/// Cost: linear in the holder's leases.
pub(in crate::machine) fn count_of(
    leases: &Table<Lease>,
    renewals: &Renewals,
    time: LogTime,
    holder: &[u8],
) -> Option<usize> {
    let heard_at = renewals.heard_at(holder);
    let mut his = leases.owned_by(holder).filter_map(|(.., lease)| lease.held.as_ref());
    his.try_fold(0, |count, held| (held.ends(heard_at) > time).then_some(count + 1))
}

/// Returns a due lease's logged deadline if it has expired at `time`, counting renewals. Otherwise postpones the check.
pub(super) fn check_expiry(
    leases: &mut Table<Lease>,
    renewals: &Renewals,
    time: LogTime,
    (slot, name): (Slot, &[u8]),
) -> Option<LogTime> {
    let held = held_of(leases.get(slot, name))?;
    let (until, ends) = (held.until, held.ends(renewals.heard_at(held.holder.as_bytes())));
    if ends > time {
        leases.postpone(slot, name, ends);
    }
    (ends <= time).then_some(until)
}

/// As [`check_expiry`], for any lease and without postponing it.
pub(in crate::machine) fn overdue(
    leases: &Table<Lease>,
    renewals: &Renewals,
    time: LogTime,
    (slot, name): (Slot, &[u8]),
) -> Option<LogTime> {
    held_of(leases.get(slot, name)).filter(|held| held.is_over(renewals, time)).map(|held| held.until)
}

/// Answers a resource's lease status, or nil if it is neither leased nor protected.
pub(super) fn read(
    (leases, renewals): (&Table<Lease>, &Renewals),
    slot: Slot,
    time: LogTime,
    name: &[u8],
    answer: &mut AnswerSink<'_>,
) {
    let Some(lease) = leases.get(slot, name) else { return answer.nil() };
    match &lease.held {
        None => {
            answer.map(1);
            answer.word("protected");
            answer.int(1);
        }
        Some(held) => {
            answer.map(4);
            answer_lease_fields(held, renewals, time, answer);
            answer.word("protected");
            answer.int(i64::from(lease.is_protected));
        }
    }
}

/// Answers all held leases with their resources.
pub(super) fn list(leases: &Table<Lease>, renewals: &Renewals, time: LogTime, answer: &mut AnswerSink<'_>) {
    let held = || leases.iter().filter_map(|(_, name, lease)| Some((name, lease.held.as_ref()?)));
    let held = || held().filter(|(_, held)| !held.is_over(renewals, time));
    answer.array(held().count());
    for (name, held) in held() {
        answer.map(4);
        answer.word("resource");
        answer.bulk(name);
        answer_lease_fields(held, renewals, time, answer);
    }
}

/// Answers three pairs.
fn answer_lease_fields(held: &Held, renewals: &Renewals, time: LogTime, answer: &mut AnswerSink<'_>) {
    answer.word("holder");
    answer.bulk(held.holder.as_bytes());
    answer.word("token");
    answer.bulk(held.token.to_string().as_bytes());
    answer.word("ttl_us");
    let ends = held.ends(renewals.heard_at(held.holder.as_bytes()));
    answer.int(micros(ends.0.saturating_sub(time.0)));
}

/// Answers what a holder has to know: its token, and how long it may act, counted from when it asked.
fn answer_held(held: &Held, time: LogTime, answer: &mut AnswerSink<'_>) {
    let ttl = held.until.0 - time.0;
    answer.map(3);
    answer.word("token");
    answer.bulk(held.token.to_string().as_bytes());
    answer.word("ttl_us");
    answer.int(micros(ttl));
    answer.word("clock_bound_us");
    answer.int(micros(ttl - held_ns(ttl)));
}

fn micros(ns: u64) -> i64 {
    i64::try_from(ns / 1000).unwrap_or(i64::MAX)
}

impl Held {
    /// Restarts the lease's duration at `time`.
    fn renew(&mut self, time: LogTime) {
        self.until = time.after(self.ttl);
        self.due = self.until;
    }

    /// Returns the deadline, given the holder's last renewal.
    fn ends(&self, heard_at: Option<LogTime>) -> LogTime {
        heard_at.map_or(self.until, |at| at.after(self.ttl).max(self.until))
    }

    fn is_over(&self, renewals: &Renewals, time: LogTime) -> bool {
        self.due <= time && self.ends(renewals.heard_at(self.holder.as_bytes())) <= time
    }

    fn granted(&self) -> Grant {
        Grant { holder: self.holder.as_bytes().to_vec(), token: self.token, ttl: self.ttl }
    }
}
