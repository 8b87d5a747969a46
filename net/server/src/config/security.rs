//! `[tls]` and `cluster.secret`: how connections are encrypted, and how nodes authenticate each other.

use std::path::PathBuf;

use super::Config;
use super::error::{ConfigError, Conflict, Problem};
use super::keys::{Key, KeyId};
use super::types::Secret;
use super::value::Value;

/// An eavesdropper can test guesses offline.
const SECRET_BYTES_MIN: usize = 16;

#[derive(Clone, Debug)]
pub(crate) struct Protection {
    pub(crate) files: Option<TlsFiles>,
    /// `Off` without `files`, like `peer_tls`.
    pub(crate) client_tls: Mode,
    pub(crate) peer_tls: Mode,
    pub(crate) secret: Option<Secret>,
    pub(crate) is_secret_required: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct TlsFiles {
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
    pub(crate) ca: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Off,
    Optional,
    Required,
}

impl Protection {
    pub(super) fn of(config: &Config) -> Self {
        let value = |key| config.value(key).map(|(value, _)| value);
        let path = |key| if let Some(Value::Path(path)) = value(key) { Some(path) } else { None };
        let mode = |key| match value(key).filter(|_| path(KeyId::TlsCert).is_some()) {
            Some(Value::Word("required")) => Mode::Required,
            Some(Value::Word("optional")) => Mode::Optional,
            _ => Mode::Off,
        };
        let ca = path(KeyId::TlsCa);
        let secret = if let Some(Value::Secret(secret)) = value(KeyId::ClusterSecret) { Some(secret) } else { None };
        Self {
            files: path(KeyId::TlsCert).zip(path(KeyId::TlsKey)).map(|(cert, key)| TlsFiles { cert, key, ca }),
            client_tls: mode(KeyId::TlsClients),
            peer_tls: mode(KeyId::TlsPeers),
            is_secret_required: secret.is_some() && value(KeyId::ClusterSecretRequired) == Some(Value::Flag(true)),
            secret,
        }
    }

    /// Whether a node must present a certificate or prove the secret.
    pub(crate) fn authenticates_peers(&self) -> bool {
        self.peer_tls == Mode::Required || self.is_secret_required
    }
}

/// Refuses half a configuration, which would look protected and not be.
pub(super) fn check(config: &Config, errors: &mut Vec<ConfigError>) {
    let protection = Protection::of(config);
    let entry = |key| config.entries.get(&key);
    let mut refuse = |key, conflict| {
        errors.extend(
            entry(key).map(|at| ConfigError { origin: at.origin.clone(), problem: Problem::Conflict(conflict) }),
        );
    };
    let says = |key, value: Value| entry(key).is_some_and(|entry| entry.value == Some(value));
    for (key, is_used, needed) in [
        (KeyId::TlsCert, true, KeyId::TlsKey),
        (KeyId::TlsCert, protection.peer_tls != Mode::Off, KeyId::TlsCa),
        (KeyId::TlsKey, true, KeyId::TlsCert),
        (KeyId::TlsCa, true, KeyId::TlsCert),
        // `config print` writes the default, so only `optional` shows an intent.
        (KeyId::TlsClients, says(KeyId::TlsClients, Value::Word("optional")), KeyId::TlsCert),
        (KeyId::TlsPeers, says(KeyId::TlsPeers, Value::Word("optional")), KeyId::TlsCert),
    ] {
        if is_used && entry(needed).is_none() {
            refuse(key, Conflict::Requires { key: Key::of(key).full_name(), needed: Key::of(needed).full_name() });
        }
    }
    if protection.secret.is_some_and(|secret| secret.expose().len() < SECRET_BYTES_MIN) {
        refuse(KeyId::ClusterSecret, Conflict::ShortSecret { bytes_min: SECRET_BYTES_MIN });
    }
}
