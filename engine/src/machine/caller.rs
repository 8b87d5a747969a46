//! The authenticated user of a write whose effect may depend on it: a call to a machine, or a party's response in the waiting list.
//!
//! The node that has authenticated a client writes the user's name into the command, so that it is forwarded and logged with it. The
//! commands of `default` and of an embedding process name no user. From feature version 7, the
//! node also puts every request id into the [scope](super::scope) of its user, and marks who submits or cancels in the waiting list.
//!
//! # Invariants
//! I1. A host refuses a client's command that already [names a user or a scope](is_stated).
//! I2. No extension envelope may contain one of these writes, so at most a [`Carried`] is around it.

use super::application::ApplicationId;
use super::carried::Carried;
use super::command::{Command, Op};
use super::order::{Position, encode_envelope};
use super::scope::Scope;
use super::{custom, floor, pending};
use crate::base::feature::UpgradeStage;

/// Returns the user that a valid command names, carried or not.
#[inline]
#[must_use]
pub fn user_of<'a>(command: &Command<'a>) -> Option<&'a str> {
    let write = command.executed();
    if write.op == Op::Pending { pending::user_of(&write) } else { custom::user_of(&write) }
}

/// Whether a valid command says whose it is, which only a node may do.
#[inline]
#[must_use]
pub fn is_stated(command: &Command<'_>) -> bool {
    has_scope(command) || user_of(command).is_some() || pending::sender_of(&command.executed()).is_some()
}

/// Whether the request id of a valid command has a scope, or the source that it is about.
#[inline]
pub(super) fn has_scope(command: &Command<'_>) -> bool {
    let id = if floor::is_command(command) { Some(command.arguments()) } else { Carried::request_of(command) };
    id.is_some_and(|id| Scope::split(id).0.is_some())
}

/// Encodes a valid command, carried or not, as sent by a named user or else by `default`, as far as `version` allows. Returns
/// `None` if that changes nothing.
///
/// Cost: it copies a command that takes a user or has an id of the application's choice.
#[inline]
#[must_use]
pub fn attribute(command: &Command<'_>, user: Option<&str>, upgrade: UpgradeStage) -> Option<Vec<u8>> {
    if command.op == Op::Carry {
        attribute_carried(command, user, upgrade)
    } else if floor::is_command(command) && upgrade == UpgradeStage::Finalized {
        Some(floor::in_scope(command, Scope::of(user))?.into_bytes())
    } else if let Some(number) = pending::sender_mark(command, user, upgrade) {
        Some(encode(&Command { number, ..*command }))
    } else {
        let value = value_for(command, Some(user?))?;
        let time = if command.op == Op::Pending { pending::response_mark(upgrade) } else { command.time };
        Some(encode(&Command { value: &value, time, ..*command }))
    }
}

fn attribute_carried(command: &Command<'_>, user: Option<&str>, upgrade: UpgradeStage) -> Option<Vec<u8>> {
    let write = user.and_then(|_| attribute(&Carried::read(command)?.1, user, upgrade));
    let id = Carried::request_of(command);
    let names_user = |bytes: &[u8]| Command::decode(bytes).is_ok_and(|write| user_of(&write).is_some());
    let reserved = user
        .filter(|_| write.as_deref().is_some_and(names_user))
        .and_then(|user| Some(ApplicationId::decode(id?)?.only_for(user)));
    let id = reserved.as_deref().or(id);
    let scoped = id.and_then(|id| Scope::encode(id, user, upgrade));
    if write.is_none() && scoped.is_none() {
        return None;
    }
    let carried = Carried { request: scoped.as_deref().or(id), ..Carried::read(command)?.0 };
    Some(encode_envelope(carried, Position::of(command), write.as_deref().unwrap_or(command.value)))
}

/// Returns the request digest that a write has without its user, if it names one. Stored replies may have such a digest.
pub(super) fn digest_without_user(write: &Command<'_>) -> Option<u64> {
    let value = user_of(write).and_then(|_| value_for(write, None))?;
    Some(Command { value: &value, ..*write }.request_digest())
}

fn value_for(write: &Command<'_>, user: Option<&str>) -> Option<Vec<u8>> {
    if write.op == Op::Pending { pending::value_for(write, user) } else { custom::value_for(write, user) }
}

fn encode(command: &Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_into(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::base::ids::EntryId;
    use crate::base::time::LogTime;
    use crate::machine::application::lane;
    use crate::machine::command::Flags;
    use crate::machine::custom::Call;
    use crate::machine::extension::transaction::Transaction;
    use crate::machine::pending::{PendingVerb, Said, Terms};

    fn confirmation(trailing: &[u8]) -> Vec<u8> {
        let mut value = Vec::new();
        Said { id: b"1", by: b"bob", refusal: None, fields: b"" }.encode(&mut value);
        value.extend_from_slice(trailing);
        encode(&Command { flags: Flags(PendingVerb::Confirm as u8), value: &value, ..Command::new(Op::Pending, b"k") })
    }

    #[test]
    fn a_write_with_a_user_is_still_a_retry_of_one_without() {
        for sent in [confirmation(b""), encode(&Call::new(b"k", "book", b"buy 1").encode().command())] {
            let sent = Command::check(&sent).unwrap();
            let logged = attribute(&sent, Some("ann"), UpgradeStage::Pending).unwrap();
            let logged = Command::check(&logged).unwrap();
            assert_eq!([user_of(&sent), user_of(&logged)], [None, Some("ann")]);
            assert!(!logged.needs_upgrade(UpgradeStage::Pending));
            assert_eq!(Call::arguments_of(&logged), Call::arguments_of(&sent));
            assert_ne!(logged.request_digest(), sent.request_digest());
            assert_eq!(digest_without_user(&logged), Some(sent.request_digest()));
            assert!(!Transaction::accepts(&logged), "I2");
        }
    }

    #[test]
    fn a_carried_call_keeps_its_token_and_reserves_its_id() {
        let call = Call::new(b"k", "book", b"").with_fence(EntryId::START);
        let call = call.with_id(b"7", Duration::from_secs(1)).unwrap();
        let logged = attribute(&call.command(&mut Vec::new()), Some("ann"), UpgradeStage::Pending).unwrap();
        let logged = Command::check(&logged).unwrap();
        assert_eq!(user_of(&logged), Some("ann"));
        assert_eq!(Carried::read(&logged).unwrap().0.fence, Some(EntryId::START));
        assert!(ApplicationId::decode(logged.key).is_some_and(|id| id.has_owner() && id.id() == b"7"));
    }

    #[test]
    fn the_id_of_a_lane_is_reserved_too() {
        let (id, write) = (lane::encode(b"a", 1, LogTime(1)), confirmation(b""));
        let logged =
            attribute(&Carried { fence: None, request: Some(&id) }.around(&write), Some("ann"), UpgradeStage::Pending)
                .unwrap();
        assert!(ApplicationId::decode(Command::check(&logged).unwrap().key).is_some_and(|id| id.has_owner()));
    }

    #[test]
    fn bytes_behind_a_confirmation_do_not_become_part_of_its_user() {
        let sent = confirmation(&[10, 0, 0, 0, b'b', b'o', b'b']);
        let logged = attribute(&Command::check(&sent).unwrap(), Some("ann"), UpgradeStage::Pending).unwrap();
        assert_eq!(user_of(&Command::check(&logged).unwrap()), Some("ann"));
    }

    #[test]
    fn a_cancellation_has_its_sender_from_version_7_and_is_still_a_retry_of_one_without() {
        let sent = Command { flags: Flags(PendingVerb::Cancel as u8), value: b"1", ..Command::new(Op::Pending, b"k") };
        assert_eq!(attribute(&sent, Some("ann"), UpgradeStage::Pending), None);
        assert_eq!(attribute(&sent, None, UpgradeStage::Finalized), None);
        let logged = attribute(&sent, Some("ann"), UpgradeStage::Finalized).unwrap();
        let logged = Command::check(&logged).unwrap();
        assert!(is_stated(&logged) && logged.needs_upgrade(UpgradeStage::Pending));
        assert_eq!(logged.request_digest(), sent.request_digest());
    }

    #[test]
    fn other_commands_take_no_user() {
        assert_eq!(attribute(&Command::new(Op::Set, b"k"), Some("ann"), UpgradeStage::Pending), None);
        assert_eq!(
            attribute(&Call::query(b"k", "book", b"").encode().command(), Some("ann"), UpgradeStage::Pending),
            None
        );
    }

    #[test]
    fn a_machine_name_cannot_state_a_user() {
        for name in ["book ann", "book\u{ff}ann"] {
            assert!(Call::new(b"k", name, b"").encode().command().validate().is_err());
        }
    }

    #[test]
    fn authenticated_terms_decode_like_plain_ones() {
        let terms =
            Terms { id: b"1", payload: b"", need: 1, keep: 1, parties: b"", must: b"", matching: b"", fields: b"" };
        let mut value = Vec::new();
        terms.encode_authenticated(&mut value);
        assert_eq!(Terms::read(&value), Some(terms));
        assert!(Terms::is_authenticated(&value));
    }
}
