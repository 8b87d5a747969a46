//! The cluster endpoint that a subcommand connects to, as given on the command line.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use clap::Args;

use super::login::Login;
use super::resp_client::{AskError, Asker};
use super::secrets::may_hold_password;
use crate::client::Security;

/// Which node to ask.
#[derive(Debug, Args)]
pub(crate) struct ConnectArgs {
    /// RESP addresses of nodes in the cluster, tried in turn
    #[arg(long, value_name = "HOST:PORT[,..]", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    connect: Vec<String>,
    /// The index of the address that has answered last. It guards no other memory, so every access is relaxed.
    #[arg(skip)]
    answered: AtomicUsize,
    #[command(flatten)]
    login: Login,
    /// The identity of the first cluster that was reached. The command uses no other.
    #[arg(skip)]
    identity: OnceLock<String>,
}

impl ConnectArgs {
    /// Returns the address that has answered last, or else the first.
    #[must_use]
    pub(crate) fn address(&self) -> &str {
        &self.connect[self.answered.load(Ordering::Relaxed)]
    }

    /// Returns all addresses that were given.
    pub(super) fn addresses(&self) -> &[String] {
        &self.connect
    }

    /// Returns the password, if one was given.
    #[must_use]
    pub(crate) fn password(&self) -> Option<&str> {
        self.login.password()
    }

    /// Connects, and logs in if there is a password.
    ///
    /// # Errors
    /// See [`AskError`].
    pub(crate) fn open(&self) -> Result<Asker, AskError> {
        self.open_for(TIMEOUT)
    }

    /// Connects to the first node that answers, from [`ConnectArgs::address`] on, for questions whose answers may take so long.
    ///
    /// # Errors
    /// See [`AskError`].
    pub(crate) fn open_for(&self, timeout: Duration) -> Result<Asker, AskError> {
        // A comma in a password splits it, and an error would quote the first part.
        if self.connect.iter().any(|address| may_hold_password(address)) {
            return Err(AskError::Url);
        } else if let [address] = &self.connect[..] {
            return self.open_at(address, timeout);
        }
        let (first, count) = (self.answered.load(Ordering::Relaxed), self.connect.len());
        let mut errors = Vec::new();
        for index in (first..count).chain(0..first) {
            match self.open_at(&self.connect[index], timeout) {
                Ok(asker) => {
                    self.answered.store(index, Ordering::Relaxed);
                    return Ok(asker);
                }
                Err(error) => errors.push(error),
            }
        }
        // A wrong password matters more than a node that is down.
        let refusal = errors.iter().position(|error| matches!(error, AskError::Refused { .. }));
        Err(errors.swap_remove(refusal.unwrap_or(0)))
    }

    pub(super) fn security(&self) -> Security {
        self.login.security()
    }

    /// Connects to any node of the cluster with the same credentials. Fails if the address has passed to another cluster.
    pub(super) fn open_at(&self, address: &str, timeout: Duration) -> Result<Asker, AskError> {
        let mut asker = Asker::connect_with(address, self.password(), timeout, &self.login.security())?;
        // No rule can deny a user this command.
        let greeting = match asker.ask(&[b"HELLO"]) {
            // Its own text advises options of `HELLO`.
            Err(AskError::Refused { address, text }) if text.starts_with("NOAUTH") => {
                return Err(AskError::Refused { address, text: "NOAUTH Authentication required.".to_owned() });
            }
            greeting => greeting?,
        };
        self.check_identity(address, &greeting.field("quorate_cluster_identity").text())?;
        Ok(asker)
    }

    fn check_identity(&self, address: &str, identity: &str) -> Result<(), AskError> {
        let found = (!identity.is_empty()).then_some(identity);
        let own = found.map(|found| self.identity.get_or_init(|| found.to_owned())).or_else(|| self.identity.get());
        let text = match (found, own) {
            (Some(found), Some(own)) if found != own => {
                format!("this address belongs to another cluster (identity {found}, not {own})")
            }
            (None, Some(own)) => {
                format!("this node is not in the cluster with identity {own}: it is still starting, or is in another")
            }
            _ => return Ok(()),
        };
        Err(AskError::Refused { address: address.to_owned(), text })
    }
}

/// How long to wait for one node; all but the first are asked at the same time.
pub const TIMEOUT: Duration = Duration::from_secs(1);
