//! Authenticates a reader, and does so again whenever users or the password change.

use std::net::SocketAddr;

use quorate_resp::session::{AclLogEntry, AclLogRecord, DEFAULT_USER, Password};
use quorate_resp::table::needs::{Denial, Need, Right};

use super::request::{Credentials, Refusal};
use crate::access::Users;
use crate::access::in_use::RightsInUse;
use crate::context::Shared;

const COMMAND: &str = "feed.read";
const ANONYMOUS: &str =
    "a login is required; add user to the URL, or set http.anonymous = true to let anyone read all keys";

/// Credentials that may read a prefix.
pub(super) struct Login {
    credentials: Credentials,
    anonymous: Anonymous,
    /// What they were last checked against.
    checked: Basis,
}

/// Whether a request may come without a login in a cluster without a password. Being local is not enough, since a proxy can look the same.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Anonymous {
    Allowed,
    Refused,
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
    Anonymous,
    Denied(Denial),
}

impl Login {
    /// Records a failure in `ACL LOG`.
    pub(super) fn new(
        shared: &Shared,
        (credentials, anonymous): (Credentials, Anonymous),
        prefix: &[u8],
        remote: SocketAddr,
    ) -> Result<Self, Refusal> {
        let login = Self { checked: Basis::of(shared, &credentials), credentials, anonymous };
        if login.checked == Basis::Users(0) {
            return Err(Refusal::unavailable("this node has not loaded the users yet; retry"));
        }
        let Credentials { user, password } = &login.credentials;
        let (reason, object, refusal) = match login.check(shared, prefix) {
            Ok(()) => return Ok(login),
            Err(Failure::Anonymous) => return Err(Refusal::forbidden(ANONYMOUS)),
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
            at_us: shared.cluster_time.refresh().1 / 1000,
            client: format!("protocol=http addr={remote}"),
        };
        shared.denials.lock().record(AclLogRecord { object, ..AclLogRecord::new(entry) });
        Err(refusal)
    }

    /// Whether a new request with these credentials would be admitted.
    pub(super) fn is_valid(&mut self, shared: &Shared, prefix: &[u8]) -> bool {
        let basis = Basis::of(shared, &self.credentials);
        std::mem::replace(&mut self.checked, basis) == basis || self.check(shared, prefix).is_ok()
    }

    fn check(&self, shared: &Shared, prefix: &[u8]) -> Result<(), Failure> {
        let Credentials { user, password } = &self.credentials;
        let users = shared.users.newer_than(&Users::default()).unwrap_or_default();
        let Some(name) = user else {
            return match (shared.password(), self.anonymous) {
                (Some(known), _) => known.is(password).then_some(()).ok_or(Failure::WrongPassword),
                (None, Anonymous::Allowed) => Ok(()),
                (None, Anonymous::Refused) => Err(Failure::Anonymous),
            };
        };
        let user = users.authenticate(name, password).ok_or(Failure::WrongPassword)?;
        let needs = [Need::Command(COMMAND), Need::Prefix(prefix, Right::Read)];
        needs.into_iter().try_for_each(|need| RightsInUse::default().check(user, need)).map_err(Failure::Denied)
    }
}

impl Basis {
    fn of(shared: &Shared, credentials: &Credentials) -> Self {
        match credentials.user {
            Some(_) => Self::Users(shared.users.index()),
            None => Self::Password(shared.password()),
        }
    }
}
