//! Request ids that the application chooses, such as order numbers. They need no session.
//!
//! The first write with an id stores its reply for a retention time. A retry within that time gets the reply, and a
//! later one executes again. The id is scoped by the hash tag of its key, so unrelated keys that share a slot do not
//! see each other's ids.
//!
//! ```text
//!  request id:  marker | retention (ms, u32) or deadline (ns, u64) | digest of the contents (u64) | 0 | digest of the tag (u64) | id
//!                                                                                                   └───── name of the record ─────┘
//! ```
//!
//! The node that receives a request fills in the retention, so replicas agree on it whatever their own configuration.
//!
//! What a script may read depends on its user, so the id of one is preceded by its owner. From feature
//! version 7, each user has ids [of its own](super::scope).
//!
//! # Time and units
//! Logged time, which pauses while a group has no leader.

pub mod lane;

use core::num::NonZeroU32;
use core::time::Duration;

use super::request::REQUEST_ID_BYTES_MAX;
use crate::base::slots::hash_tag;
use crate::base::time::{LogTime, nanos};
use crate::machine::keys::kv::digest_of_record;

/// Session ids begin with a digit, and source names with a letter.
const RETENTION: &[u8; 4] = b"\0app";
const DEADLINE: &[u8; 4] = b"\0end";
const OWNER: &[u8; 4] = b"\0own";
/// The bytes of a record's name before the application's id.
const SCOPE_BYTES: usize = 1 + size_of::<u64>();
/// The longest name of a record.
pub(super) const NAME_BYTES_MAX: usize = SCOPE_BYTES + REQUEST_ID_BYTES_MAX;

/// A digest of what a request asks for. Two requests with the same id must agree on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents(u64);

impl Contents {
    /// Returns the contents of a request that its number identifies, such as one attempt of a blocking command.
    pub(crate) fn numbered(number: u64) -> Self {
        Self(number)
    }

    /// Adds one argument of the request.
    #[must_use]
    pub fn with(self, argument: &[u8]) -> Self {
        Self(digest_of_record(0, &self.0.to_le_bytes(), argument))
    }

    /// Adds the contents of another command of the same transaction.
    #[must_use]
    pub fn then(self, next: Self) -> Self {
        self.with(&next.0.to_le_bytes())
    }
}

/// A request id of the application's own. Its encoding is passed as [`Carried::request`](crate::machine::carried::Carried).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApplicationId<'a> {
    lifetime: Lifetime,
    contents: Contents,
    name: &'a [u8],
    owner: Option<Owner>,
}

/// The user who sends a request. The record of its reply names that user.
///
/// ```text
///  marker | user (u32) | reads all (u8) | digest as sent (u64)
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Owner {
    /// A digest of the name; not 0.
    user: u32,
    /// Whether the user may have the replies of other users.
    reads_all: bool,
    /// The digest under which an earlier feature version has stored the reply.
    as_sent: Contents,
}

impl Owner {
    fn split(request: &[u8]) -> Option<(Self, &[u8])> {
        let (user, rest) = request.strip_prefix(OWNER)?.split_first_chunk()?;
        let (reads_all, rest) = rest.split_first()?;
        let (as_sent, rest) = rest.split_first_chunk()?;
        let (user, as_sent) = (u32::from_le_bytes(*user), Contents(u64::from_le_bytes(*as_sent)));
        Some((Self { user, reads_all: *reads_all != 0, as_sent }, rest))
    }
}

/// How long an id is remembered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Lifetime {
    /// For this long after its write, up to 49 days. A later retry executes again.
    For(Duration),
    /// Until this time of the group's log. A later attempt is refused with `FORGOTTEN`, so even a delayed one never executes twice.
    Until(LogTime),
}

impl<'a> ApplicationId<'a> {
    /// Encodes `id` for a write to `key`. Returns `None` unless it has 1 to [`REQUEST_ID_BYTES_MAX`] bytes.
    ///
    /// The retention is capped at 49 days.
    #[must_use]
    pub fn encode(key: &[u8], id: &[u8], contents: Contents, retention: Duration) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        Self::encode_into(key, id, contents, Lifetime::For(retention), &mut out);
        Self::is_valid(id).then_some(out)
    }

    /// Whether `id` has 1 to [`REQUEST_ID_BYTES_MAX`] bytes.
    #[must_use]
    pub fn is_valid(id: &[u8]) -> bool {
        (1..=REQUEST_ID_BYTES_MAX).contains(&id.len())
    }

    /// Appends the encoding of a [valid](Self::is_valid) id.
    pub fn encode_into(key: &[u8], id: &[u8], contents: Contents, lifetime: Lifetime, out: &mut Vec<u8>) {
        push_head(lifetime, contents, out);
        out.push(0);
        out.extend(digest_of_record(0, hash_tag(key), b"").to_le_bytes());
        out.extend_from_slice(id);
    }

    /// Decodes a request id; `None` if it is of another kind.
    #[inline]
    #[must_use]
    pub fn decode(request: &'a [u8]) -> Option<Self> {
        let (owner, request) = Owner::split(request).map_or((None, request), |(owner, rest)| (Some(owner), rest));
        let (lifetime, rest) = match request.split_first_chunk()? {
            (RETENTION, rest) => {
                let (ms, rest) = rest.split_first_chunk()?;
                (Lifetime::For(Duration::from_millis(u32::from_le_bytes(*ms).into())), rest)
            }
            (DEADLINE, rest) => {
                rest.split_first_chunk().map(|(ns, rest)| (Lifetime::Until(LogTime(u64::from_le_bytes(*ns))), rest))?
            }
            _ => return None,
        };
        let (contents, name) = rest.split_first_chunk()?;
        let is_lane = name.first() == Some(&lane::MARKER) && matches!(lifetime, Lifetime::Until(_));
        let is_valid = (name.first() == Some(&0) || is_lane) && Self::is_valid(name.get(SCOPE_BYTES..)?);
        is_valid.then_some(Self { lifetime, contents: Contents(u64::from_le_bytes(*contents)), name, owner })
    }

    /// Returns the id as the application gave it.
    #[must_use]
    pub fn id(&self) -> &'a [u8] {
        &self.name[SCOPE_BYTES..]
    }

    /// Returns how long it is remembered.
    #[must_use]
    pub fn lifetime(&self) -> Lifetime {
        self.lifetime
    }

    /// Whether both name the same request, whatever their contents.
    #[must_use]
    pub fn is_same(&self, other: &ApplicationId<'_>) -> bool {
        self.name == other.name
    }

    /// Encodes the same id for other contents.
    #[must_use]
    pub fn with_contents(&self, contents: Contents) -> Vec<u8> {
        let mut out = Vec::new();
        if let Some(Owner { user, reads_all, as_sent }) = self.owner {
            out.extend(
                OWNER.iter().chain(&user.to_le_bytes()).chain(&[reads_all.into()]).chain(&as_sent.0.to_le_bytes()),
            );
        }
        push_head(self.lifetime, contents, &mut out);
        out.extend_from_slice(self.name);
        out
    }

    /// Encodes the same id for a request whose reply is only for the user of this name, and for users who may read everything.
    /// `contents` replace those that it was sent with.
    #[must_use]
    pub fn for_user(&self, (name, reads_all): (&[u8], bool), contents: Contents) -> Vec<u8> {
        let [a, b, c, d, ..] = digest_of_record(0, name, b"").to_le_bytes();
        let owner = Owner { user: u32::from_le_bytes([a, b, c, d]).max(1), reads_all, as_sent: self.contents };
        Self { owner: Some(owner), ..*self }.with_contents(contents)
    }

    /// Encodes the same id for a write whose effect depends on its user, so that no other user's request is a retry of it.
    #[must_use]
    pub fn only_for(&self, user: &str) -> Vec<u8> {
        self.for_user((user.as_bytes(), false), self.contents)
    }

    /// Whether its name is that of a lane, and its digest a sequence number.
    pub(super) fn is_in_lane(&self) -> bool {
        self.name[0] == lane::MARKER
    }

    /// Whether it is [for a user](Self::for_user), which only a node may claim.
    #[must_use]
    pub fn has_owner(&self) -> bool {
        self.owner.is_some()
    }

    pub(super) fn user(&self) -> Option<NonZeroU32> {
        self.owner.and_then(|owner| NonZeroU32::new(owner.user))
    }

    /// Whether its request is to get the reply that is stored with this digest, for this user or for anyone.
    pub(super) fn repeats(&self, digest: u64, user: Option<NonZeroU32>) -> bool {
        let is_same = digest == self.digest();
        match user {
            Some(_) => is_same && (user == self.user() || self.owner.is_some_and(|owner| owner.reads_all)),
            None => is_same || self.owner.is_some_and(|owner| digest == owner.as_sent.0),
        }
    }

    pub(super) fn name(&self) -> &'a [u8] {
        self.name
    }

    pub(super) fn digest(&self) -> u64 {
        self.contents.0
    }

    /// Returns when the reply of a request that executes at `time` is forgotten.
    pub(super) fn until(&self, time: LogTime) -> LogTime {
        match self.lifetime {
            Lifetime::For(retention) => time.after(nanos(retention)),
            Lifetime::Until(deadline) => deadline,
        }
    }

    pub(super) fn has_expired(&self, time: LogTime) -> bool {
        matches!(self.lifetime, Lifetime::Until(deadline) if deadline <= time)
    }
}

fn push_head(lifetime: Lifetime, contents: Contents, out: &mut Vec<u8>) {
    match lifetime {
        Lifetime::For(retention) => {
            out.extend(RETENTION.iter().chain(&u32::try_from(retention.as_millis()).unwrap_or(u32::MAX).to_le_bytes()));
        }
        Lifetime::Until(deadline) => out.extend(DEADLINE.iter().chain(&deadline.0.to_le_bytes())),
    }
    out.extend(contents.0.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex};
    use crate::base::slots::{SlotMap, slot_of};
    use crate::machine::answer::{Answer, AnswerSink};
    use crate::machine::carried::Carried;
    use crate::machine::command::{Command, Op};
    use crate::machine::state::State;

    pub(super) const SECOND_NS: u64 = 1_000_000_000;

    pub(super) struct Replica {
        pub(super) state: State,
        index: u64,
    }

    fn increment(key: &[u8], id: &str, by: i64, fence: Option<EntryId>) -> Vec<u8> {
        let (mut write, mut bytes) = (Vec::new(), Vec::new());
        Command { number: by, ..Command::new(Op::Increment, key) }.encode_into(&mut write);
        let contents = Contents::default().with(key).with(&by.to_le_bytes());
        let id = ApplicationId::encode(key, id.as_bytes(), contents, Duration::from_secs(10));
        Carried { fence, request: id.as_deref() }.around(&write).encode_into(&mut bytes);
        bytes
    }

    impl Replica {
        pub(super) fn new() -> Self {
            Self { state: State::new(SlotMap::new(1).unwrap().slots_of(GroupId(0))), index: 0 }
        }

        /// Returns the number, or the error's code.
        pub(super) fn apply(&mut self, second: u64, bytes: &[u8]) -> String {
            self.index += 1;
            let (command, mut answer) = (Command::check(bytes).unwrap(), Vec::new());
            let (id, slot) = (EntryId { epoch: Epoch(1), index: LogIndex(self.index) }, slot_of(command.routing_key()));
            self.state.apply(id, slot, LogTime(second * SECOND_NS), &command, &mut AnswerSink::into(&mut answer));
            let (answer, _) = Answer::read(&answer).unwrap();
            if let Answer::Error(text) = answer {
                return String::from_utf8_lossy(text).split(' ').next().unwrap().to_owned();
            }
            format!("{answer:?}")
        }
    }

    #[test]
    fn a_retry_gets_the_first_reply_until_the_retention_ends() {
        let (mut replica, write) = (Replica::new(), increment(b"k", "order-1", 5, None));
        assert_eq!(replica.apply(100, &write), "Int(5)");
        assert_eq!(replica.apply(109, &write), "Int(5)");
        assert_eq!(replica.apply(109, &increment(b"k", "order-1", 6, None)), "DUPLICATE");
        assert_eq!(replica.apply(110, &write), "Int(10)");
        assert_eq!(replica.apply(111, &write), "Int(10)");
    }

    #[test]
    fn a_reply_is_for_its_user_and_one_from_before_owners_for_its_retry() {
        let write = |id: &[u8], user: Option<(&str, bool)>, [as_sent, contents]: [u64; 2]| {
            let (mut write, mut bytes) = (Vec::new(), Vec::new());
            Command { number: 1, ..Command::new(Op::Increment, b"k") }.encode_into(&mut write);
            let digest = |number: u64| Contents::default().with(&number.to_le_bytes());
            let mut id = ApplicationId::encode(b"k", id, digest(as_sent), Duration::from_secs(10)).unwrap();
            if let Some((name, reads_all)) = user {
                id = ApplicationId::decode(&id).unwrap().for_user((name.as_bytes(), reads_all), digest(contents));
            }
            Carried { fence: None, request: Some(&id) }.around(&write).encode_into(&mut bytes);
            bytes
        };
        let (mut replica, [ann, bob, admin]) = (Replica::new(), [("ann", false), ("bob", false), ("", true)].map(Some));
        for (id, user, contents, reply) in [
            ("new", ann, [1, 2], "Int(1)"),
            ("new", ann, [2, 2], "Int(1)"),
            ("new", bob, [1, 2], "DUPLICATE"),
            ("new", None, [2, 2], "DUPLICATE"),
            ("new", admin, [1, 2], "Int(1)"),
            ("new", admin, [3, 4], "DUPLICATE"),
            ("old", None, [1, 1], "Int(2)"),
            ("old", ann, [1, 2], "Int(2)"),
            ("old", ann, [3, 1], "Int(2)"),
            ("old", ann, [3, 4], "DUPLICATE"),
        ] {
            assert_eq!(replica.apply(1, &write(id.as_bytes(), user, contents)), reply, "{id} {user:?} {contents:?}");
        }
    }

    #[test]
    fn no_digest_without_a_user_opens_the_reply_of_one() {
        let (mut replica, mut write) = (Replica::new(), Vec::new());
        Command { number: 1, ..Command::new(Op::Increment, b"k") }.encode_into(&mut write);
        let plain = ApplicationId::encode(b"k", b"7", Contents(5), Duration::from_secs(10)).unwrap();
        let plain = ApplicationId::decode(&plain).unwrap();
        let owned = plain.for_user((b"ann", false), Contents(5));
        let user = u64::from(ApplicationId::decode(&owned).unwrap().user().unwrap().get());
        let replies = [owned, plain.with_contents(Contents(5)), plain.with_contents(Contents(5 ^ user))].map(|id| {
            let mut bytes = Vec::new();
            Carried { fence: None, request: Some(&id) }.around(&write).encode_into(&mut bytes);
            replica.apply(1, &bytes)
        });
        assert_eq!(replies, ["Int(1)", "DUPLICATE", "DUPLICATE"]);
    }

    #[test]
    fn an_id_with_a_deadline_never_executes_twice() {
        let (mut replica, [mut write, mut id, mut bytes]) = (Replica::new(), [const { Vec::new() }; 3]);
        Command { number: 1, ..Command::new(Op::Increment, b"k") }.encode_into(&mut write);
        ApplicationId::encode_into(b"k", b"7", Contents::default(), Lifetime::Until(LogTime(10 * SECOND_NS)), &mut id);
        Carried { fence: None, request: Some(&id) }.around(&write).encode_into(&mut bytes);
        assert_eq!([1, 9, 10].map(|second| replica.apply(second, &bytes)), ["Int(1)", "Int(1)", "FORGOTTEN"]);
    }

    #[test]
    fn ids_are_scoped_by_hash_tag_and_not_by_slot() {
        let mut replica = Replica::new();
        let twin = (0..).map(|n| format!("k{n}")).find(|key| slot_of(key.as_bytes()) == slot_of(b"a")).unwrap();
        assert_eq!(replica.apply(1, &increment(b"{a}x", "7", 1, None)), "Int(1)");
        assert_eq!(replica.apply(1, &increment(b"{a}y", "7", 1, None)), "DUPLICATE");
        assert_eq!(replica.apply(1, &increment(twin.as_bytes(), "7", 2, None)), "Int(2)");
    }

    #[test]
    fn a_fenced_write_does_not_use_up_its_id() {
        let (mut replica, stale) = (Replica::new(), EntryId { epoch: Epoch(1), index: LogIndex(1) });
        assert_eq!(replica.apply(1, &increment(b"k", "7", 1, Some(stale))), "FENCED");
        assert_eq!(replica.apply(1, &increment(b"k", "7", 1, None)), "Int(1)");
    }

    #[test]
    fn the_memory_of_an_id_is_returned_when_it_is_forgotten() {
        let (mut replica, mut ends) = (Replica::new(), Vec::new());
        let mut plain = Vec::new();
        Command { number: 1, ..Command::new(Op::Increment, b"k") }.encode_into(&mut plain);
        replica.apply(1, &plain);
        let before = replica.state.used_bytes();
        replica.apply(1, &increment(b"k", "7", 1, None));
        assert!(replica.state.used_bytes() > before);
        replica.state.ends_due(LogTime(13 * SECOND_NS), 10, |slot, end| {
            let mut bytes = Vec::new();
            end.encode_into(&mut bytes);
            ends.push((slot, bytes));
        });
        for (slot, bytes) in ends {
            let (id, end) = (EntryId { epoch: Epoch(1), index: LogIndex(9) }, Command::decode(&bytes).unwrap());
            replica.state.apply(id, slot, LogTime(13 * SECOND_NS), &end, &mut AnswerSink::discard());
        }
        assert_eq!(replica.state.used_bytes(), before);
    }

    #[test]
    fn a_session_id_is_no_application_id() {
        assert_eq!(ApplicationId::decode(b"1-2-x"), None);
    }
}
