//! TLS and the user name of a client.

use std::io;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;

use crate::tls::{Session, explained, server_name};
use crate::trust::{TlsError, client_config, read_roots};

/// How a client secures its connections. The default is plaintext, as the user `default`.
///
/// ```no_run
/// use quorate_client::{blocking::Client, ClientOptions, Security};
///
/// let security = Security::default().with_tls_ca("certs/ca.crt")?.with_user("pricing");
/// let options = ClientOptions { password: std::env::var("PRICING_PASSWORD")?, ..ClientOptions::default() };
/// let mut client = Client::connect_with(options, &security)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Security {
    tls: Option<Arc<AssertUnwindSafe<Arc<ClientConfig>>>>,
    user: Option<String>,
}

impl Security {
    /// Uses TLS on TCP connections, and trusts the authorities in a PEM file. A node's certificate must name the host that is
    /// connected to.
    ///
    /// # Errors
    /// The file cannot be read, or holds no certificate.
    pub fn with_tls_ca(self, path: impl AsRef<Path>) -> Result<Self, TlsError> {
        let config = client_config(Arc::new(read_roots(path.as_ref())?), None);
        Ok(Self { tls: Some(Arc::new(AssertUnwindSafe(config))), ..self })
    }

    /// Logs in as a user created with `ACL SETUSER`.
    #[must_use]
    pub fn with_user(self, user: impl Into<String>) -> Self {
        Self { user: Some(user.into()), ..self }
    }

    #[doc(hidden)]
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    #[doc(hidden)]
    pub fn tls(&self) -> Option<Arc<ClientConfig>> {
        self.tls.as_ref().map(|config| Arc::clone(&config.0))
    }

    /// Begins a TLS connection to `HOST:PORT`, if TLS is on.
    pub(super) fn begin(&self, address: &str) -> Result<Option<Tunnel>, io::Error> {
        let Some(config) = self.tls() else { return Ok(None) };
        let session = server_name(address).and_then(|name| Session::client(config, name)).map_err(explained)?;
        Ok(Some(Tunnel { session: AssertUnwindSafe(session), plain: Vec::new(), decrypted: Vec::new() }))
    }
}

/// The TLS state of one connection.
#[derive(Debug)]
pub(super) struct Tunnel {
    session: AssertUnwindSafe<Session>,
    /// Output that is not encrypted yet.
    pub(super) plain: Vec<u8>,
    decrypted: Vec<u8>,
}

impl Tunnel {
    pub(super) fn encrypt(&mut self, wire: &mut Vec<u8>) {
        if self.session.send(&self.plain, wire) {
            self.plain.clear();
        }
    }

    pub(super) fn has_output(&self) -> bool {
        !self.plain.is_empty() && !self.session.is_handshaking()
    }

    pub(super) fn decrypt(&mut self, bytes: &[u8], wire: &mut Vec<u8>) -> Result<&[u8], io::Error> {
        self.decrypted.clear();
        self.session.receive(bytes, &mut self.decrypted, wire).map_err(explained)?;
        Ok(&self.decrypted)
    }
}
