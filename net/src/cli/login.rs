//! The flags with which a command authenticates to a cluster.

use clap::Args;

use crate::client::{Security, TlsError};

#[derive(Debug, Args)]
pub(super) struct Login {
    /// Password, if the nodes require one
    #[arg(long, env = "QUORATE_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// User to log in as [default: default]
    #[arg(long, env = "QUORATE_USER", value_name = "NAME")]
    user: Option<String>,
    /// Connect with TLS, and trust the certificate authorities in this PEM file
    #[arg(long, env = "QUORATE_TLS_CA", value_name = "FILE", value_parser = trusting)]
    tls_ca: Option<Security>,
}

fn trusting(path: &str) -> Result<Security, TlsError> {
    Security::default().with_tls_ca(path)
}

impl Login {
    pub(super) fn password(&self) -> Option<&str> {
        self.password.as_deref()
    }

    pub(super) fn security(&self) -> Security {
        self.user.iter().fold(self.tls_ca.clone().unwrap_or_default(), Security::with_user)
    }
}
