//! Per-connection fencing tokens and idempotency key, which are attached to writes.
//!
//! # Bounds
//! A connection uses up to [`TOKENS_MAX`] leases at a time; one more is refused.

use quorate_engine::ids::EntryId;
use quorate_engine::machine::application::ApplicationId;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::lease::{LeaseVerb, resource_of};
use quorate_engine::machine::request::session_of;
use quorate_engine::machine::source::source_of;
use quorate_resp::plan::{Parts, PlanError, token};

/// Maximum number of fencing tokens per connection.
const TOKENS_MAX: usize = 64;

/// A connection's fencing tokens and the id of its next request.
#[derive(Debug, Default)]
pub(crate) struct WriteOptions {
    /// By resource.
    tokens: Vec<(Vec<u8>, EntryId)>,
    request: Option<Vec<u8>>,
}

impl WriteOptions {
    /// Takes the id that was given for the next command.
    pub(crate) fn take_request(&mut self) -> Option<Vec<u8>> {
        self.request.take()
    }

    pub(crate) fn request(&self) -> Option<&[u8]> {
        self.request.as_deref()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tokens.is_empty() && self.request.is_none()
    }

    pub(crate) fn set_request(&mut self, id: Option<Vec<u8>>) {
        self.request = id;
    }

    /// Returns the token of the command's lease. A request for a lease gets none.
    fn token_for(&self, command: &Command<'_>) -> Option<EntryId> {
        let asks = LeaseVerb::asks(command);
        let name = resource_of(command);
        let known = self.tokens.iter().find(|(resource, _)| !asks && resource == name);
        known.map(|(_, token)| *token)
    }

    /// Writes the command to `out` in an envelope with its token and request id, if it needs one. Returns whether it
    /// did. `fence` overrides the connection's token.
    #[inline]
    pub(crate) fn wrap(&self, bytes: &[u8], fence: Option<EntryId>, request: Option<&[u8]>, out: &mut Vec<u8>) -> bool {
        if self.tokens.is_empty() && fence.is_none() && request.is_none() {
            return false;
        }
        let Ok(command) = Command::decode(bytes) else { return false };
        let carried = Carried { fence: fence.or_else(|| self.token_for(&command)), request };
        if carried.is_empty() || !command.op.is_write() || command.op.is_keyless() {
            return false;
        }
        out.clear();
        carried.around(bytes).encode_into(out);
        true
    }

    /// `REQUEST.ID id`. After an invalid id, the next command is refused.
    pub(crate) fn use_request_id(&mut self, id: &[u8]) -> Result<(), PlanError> {
        let valid = Some(id).filter(|id| is_request_id(id));
        self.request = Some(valid.unwrap_or_default().to_vec());
        valid.map(drop).ok_or(PlanError::RequestId)
    }

    /// `LEASE.USE resource token | OFF`.
    pub(crate) fn use_token(&mut self, resource: &[u8], text: &[u8]) -> Result<(), String> {
        let known = self.tokens.iter().position(|(other, _)| other == resource);
        if text.eq_ignore_ascii_case(b"off") {
            known.map(|known| self.tokens.swap_remove(known));
            return Ok(());
        }
        let token = token(text).map_err(|error| error.to_string())?;
        match known {
            Some(known) => self.tokens[known].1 = token,
            None if self.tokens.len() < TOKENS_MAX => self.tokens.push((resource.to_vec(), token)),
            None => {
                return Err(format!(
                    "ERR this connection already uses {TOKENS_MAX} leases, which is the limit; drop one with \
                     LEASE.USE resource OFF"
                ));
            }
        }
        Ok(())
    }
}

pub(crate) fn is_request_id(id: &[u8]) -> bool {
    session_of(id).is_some() || source_of(id).is_some()
}

/// Why a command cannot have the id that it was given.
pub(crate) fn refuse_request(id: &[u8], parts: &Parts, command: &[u8]) -> Option<&'static str> {
    if id.is_empty() {
        return Some("ERR the REQUEST.ID before this was refused; nothing was done");
    }
    if parts.request().is_some_and(|own| own != id && ApplicationId::decode(own).is_some()) {
        return Some("ERR the write has both a REQUEST.ID and an ID, so nothing was done; give one of them");
    }
    let command = Command::decode(command).ok()?;
    if parts.len() != 1 || command.op.is_keyless() {
        return Some("ERR REQUEST.ID is for commands on keys of one slot; nothing was done");
    }
    (command.op == Op::Lease).then_some(
        "ERR this lease command takes no request id, so nothing was done; send it without one, as the same holder \
         can safely retry",
    )
}
