//! The cluster endpoint that a subcommand connects to, as given on the command line.

use std::time::Duration;

use clap::Args;

use super::login::Login;
use super::resp_client::{AskError, Asker};
use crate::client::Security;

/// Which node to ask.
#[derive(Debug, Args)]
pub struct Door {
    /// RESP address of any node in the cluster
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7400")]
    connect: String,
    #[command(flatten)]
    login: Login,
}

impl Door {
    /// Returns the address.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.connect
    }

    /// Returns the password, if one was given.
    #[must_use]
    pub fn password(&self) -> Option<&str> {
        self.login.password()
    }

    /// Connects, and logs in if there is a password.
    ///
    /// # Errors
    /// See [`AskError`].
    pub fn open(&self) -> Result<Asker, AskError> {
        self.open_for(TIMEOUT)
    }

    /// Connects for questions whose answers may take so long.
    ///
    /// # Errors
    /// See [`AskError`].
    pub fn open_for(&self, timeout: Duration) -> Result<Asker, AskError> {
        self.open_at(&self.connect, timeout)
    }

    pub(super) fn security(&self) -> Security {
        self.login.security()
    }

    /// Connects to another node of the cluster with the same credentials.
    pub(super) fn open_at(&self, address: &str, timeout: Duration) -> Result<Asker, AskError> {
        Asker::connect_with(address, self.password(), timeout, &self.login.security())
    }
}

/// How long to wait for one node; all but the first are asked at the same time.
pub const TIMEOUT: Duration = Duration::from_secs(1);
