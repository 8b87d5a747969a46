//! Authenticates a reader, and does so again whenever users or the node's password change.

use std::net::SocketAddr;

use super::request::{Credentials, Refusal};
use crate::io::clock;
use crate::protocol::resp::session::{AclLogEntry, AclLogRecord, DEFAULT_USER, Password};
use crate::server::access::in_use::RightsInUse;
use crate::server::access::needs::{Need, Right};
use crate::server::access::{Denial, Users};
use crate::server::context::Shared;

const COMMAND: &str = "feed.read";

/// Credentials that may read a prefix.
pub(super) struct Login {
    credentials: Credentials,
    /// What they were last checked against.
    checked: Basis,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Basis {
    /// The index of the users.
    Users(u64),
    /// The password of `default`.
    Password(Option<Password>),
}

enum Failure {
    WrongPassword,
    Denied(Denial),
}

impl Login {
    /// Records a failure in `ACL LOG`.
    pub(super) fn new(
        shared: &Shared,
        credentials: Credentials,
        prefix: &[u8],
        remote: SocketAddr,
    ) -> Result<Self, Refusal> {
        let login = Self { checked: Basis::of(shared, &credentials), credentials };
        if login.checked == Basis::Users(0) {
            return Err(Refusal::unavailable("this node has not loaded the users yet; retry"));
        }
        let Credentials { user, password } = &login.credentials;
        let (reason, object, refusal) = match login.check(shared, prefix) {
            Ok(()) => return Ok(login),
            Err(Failure::WrongPassword) if user.is_none() && password.is_empty() => {
                return Err(Refusal::unauthorized("authentication required; add user and password to the URL"));
            }
            Err(Failure::WrongPassword) => {
                ("auth", b"AUTH".to_vec(), Refusal::forbidden("wrong user or password, or the user is disabled"))
            }
            Err(Failure::Denied(Denial { reason, object, text })) => (reason, object, Refusal::forbidden(text)),
        };
        let entry = AclLogEntry {
            reason,
            object: COMMAND,
            username: String::from_utf8_lossy(user.as_deref().unwrap_or(DEFAULT_USER)).into_owned(),
            at_us: clock::wall_clock_ns() / 1000,
            client: format!("protocol=http addr={remote}"),
        };
        shared.denials.lock().record(AclLogRecord { object, ..AclLogRecord::new(entry) });
        Err(refusal)
    }

    /// Whether the node has let it in because it has no password.
    pub(super) fn is_anonymous(&self) -> bool {
        self.checked == Basis::Password(None)
    }

    /// Whether a new request with these credentials would be admitted.
    pub(super) fn is_valid(&mut self, shared: &Shared, prefix: &[u8]) -> bool {
        let basis = Basis::of(shared, &self.credentials);
        std::mem::replace(&mut self.checked, basis) == basis || self.check(shared, prefix).is_ok()
    }

    fn check(&self, shared: &Shared, prefix: &[u8]) -> Result<(), Failure> {
        let Credentials { user, password } = &self.credentials;
        let Some(name) = user else {
            let is_right = shared.password.read().is_none_or(|known| known.is(password));
            return if is_right { Ok(()) } else { Err(Failure::WrongPassword) };
        };
        let users = shared.users.newer_than(&Users::default()).unwrap_or_default();
        let user = users.authenticate(name, password).ok_or(Failure::WrongPassword)?;
        let needs = [Need::Command(COMMAND), Need::Prefix(prefix, Right::Read)];
        needs.into_iter().try_for_each(|need| RightsInUse::default().check(user, need)).map_err(Failure::Denied)
    }
}

impl Basis {
    fn of(shared: &Shared, credentials: &Credentials) -> Self {
        match credentials.user {
            Some(_) => Self::Users(shared.users.index()),
            None => Self::Password(*shared.password.read()),
        }
    }
}
