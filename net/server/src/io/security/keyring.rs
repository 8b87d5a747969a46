//! What a node knows of its cluster's [password and key](quorate_engine::control::passwords), and `keyring.json` in
//! `node.data_dir`, which keeps that across a restart.
//!
//! A node needs both before it reaches the core: to connect at all, and to refuse an outdated password meanwhile.
//!
//! # Threads
//! The control thread writes. Any thread reads, when a connection begins or logs in.

use std::io;
use std::path::PathBuf;
use std::sync::OnceLock;

use parking_lot::RwLock;
use quorate_engine::control::operation::Operation;
use quorate_engine::control::passwords::{Change, Digest, Passwords};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::NodeId;
use quorate_resp::session::Password;
use ring::hmac;
use ring::rand::{SystemRandom, generate};

use crate::config::Settings;
use crate::io::private_file;

#[derive(Debug)]
pub(crate) struct Keyring {
    node: NodeId,
    /// `security.requirepass`.
    configured: Option<Password>,
    /// Set by [`Keyring::open`].
    file: OnceLock<PathBuf>,
    known: RwLock<Known>,
}

#[derive(Debug, Default)]
struct Known {
    cluster: Passwords,
    /// What this node asks of clients.
    password: Option<Password>,
    /// Whether the core has confirmed this node's configuration to this process.
    is_recorded: bool,
    /// Whether the cluster is known to admit releases that prove nothing to a member.
    admits_old_releases: bool,
}

/// Why the keyring of a node cannot be read.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot read {path}: {source}; make it readable, or delete it and set security.requirepass to the cluster's current \
     password"
)]
pub struct KeyringError {
    path: PathBuf,
    source: io::Error,
}

impl Keyring {
    pub(super) fn new(settings: &Settings) -> Self {
        let configured = settings.security().requirepass.as_ref().map(|text| Password::new(text.expose().as_bytes()));
        let known = RwLock::new(Known { password: configured, ..Known::default() });
        Self { node: settings.node().id, configured, file: OnceLock::new(), known }
    }

    pub(super) fn for_node(self, node: NodeId) -> Self {
        Self { node, ..self }
    }

    /// Reads the file, if there is one.
    pub(crate) fn open(&self, settings: &Settings) -> Result<(), KeyringError> {
        let path = self.file.get_or_init(|| settings.node().data_dir.join("keyring.json"));
        // Other uses of the directory report what is wrong with it.
        if path.exists() {
            // The parser's own error could quote the file.
            let damaged = |_| io::Error::other("it is damaged");
            let saved = std::fs::read(path).and_then(|bytes| serde_json::from_slice(&bytes).map_err(damaged));
            self.adopt(saved.map_err(|source| KeyringError { path: path.clone(), source })?, false);
        }
        Ok(())
    }

    /// Takes a report of the core, unless a newer one is known. Waits for the disk if it changes what this node enforces.
    pub(crate) fn record(&self, report: &Passwords) {
        let (known, own) = (self.known.read().cluster.clone(), self.configured.map(digest));
        // Another key belongs to a core that was created anew.
        if report.key().is_none() || (report.key() == known.key() && report.revision() < known.revision()) {
            return;
        }
        let [was_recorded, is_recorded] = [&known, report].map(|it| it.is_recorded(self.node, own.as_ref()));
        let has_changed = (known.key(), known.current(), was_recorded) != (report.key(), report.current(), is_recorded);
        if let Some(path) = self.file.get().filter(|_| has_changed)
            && let Err(error) = private_file::replace(path, &crate::json::to_vec(report))
        {
            let path = path.display();
            tracing::warn!(%path, %error, "cannot save the keyring; the next start may need the current password in security.requirepass");
        }
        self.adopt(report.clone(), is_recorded);
    }

    /// Takes the version of the core's state. It stays the lowest until the cluster is formed.
    pub(crate) fn record_version(&self, version: FeatureVersion) {
        self.known.write().admits_old_releases = FeatureVersion::default() < version && version < FeatureVersion::V7;
    }

    /// Whether the core has yet to record this node's configuration. A simulated node has no file for a key, and reports none.
    pub(crate) fn is_unrecorded(&self, version: FeatureVersion) -> bool {
        version >= FeatureVersion::V7 && !self.known.read().is_recorded && self.file.get().is_some()
    }

    /// Returns the operation that reports this node's configuration, unless the core has it.
    pub(crate) fn next_step(&self, version: FeatureVersion) -> Option<Operation> {
        if !self.is_unrecorded(version) {
            return None;
        }
        let random: [u8; 32] = generate(&SystemRandom::new()).ok()?.expose();
        let change =
            Change::Configure { password: self.configured.map(digest), random: digest(Password::new(&random)) };
        Some(change.operation())
    }

    /// Returns the password of the user `default`.
    pub(crate) fn password(&self) -> Option<Password> {
        self.known.read().password
    }

    /// Whether every other node must prove the key or the password.
    pub(super) fn demands_proof(&self) -> bool {
        let known = self.known.read();
        known.password.is_some() && (known.cluster.key().is_some() || !known.admits_old_releases)
    }

    /// Returns the key of the members, for a proof.
    pub(super) fn member_key(&self) -> Option<hmac::Key> {
        self.known.read().cluster.key().map(hmac_key)
    }

    /// Returns the password, for a proof. If a client has removed it, a new node is still configured with it, and demands it.
    pub(super) fn password_key(&self) -> Option<hmac::Key> {
        self.password().or(self.configured).map(|password| hmac_key(&digest(password)))
    }

    /// A changed configuration holds on this node at once. A removed password holds until the core has decided.
    fn adopt(&self, cluster: Passwords, is_recorded: bool) {
        let own = self.configured.filter(|own| cluster.would_apply(self.node, Some(&digest(*own))));
        // A digest that cannot be read must not turn the password off.
        let parse = |Digest(hex): &Digest| Password::from_hex(hex.as_bytes()).unwrap_or(Password::new(hex.as_bytes()));
        let password = own.or(cluster.current().map(parse));
        let mut known = self.known.write();
        (known.cluster, known.password, known.is_recorded) = (cluster, password, is_recorded);
    }
}

/// Returns a password as the core keeps it.
pub(crate) fn digest(password: Password) -> Digest {
    Digest(password.to_hex())
}

fn hmac_key(Digest(hex): &Digest) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, hex.as_bytes())
}
