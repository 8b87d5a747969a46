//! Encrypts connections and authenticates nodes: TLS for clients, and mutual TLS, a shared secret or both between nodes.
//!
//! Each port takes every method that is enabled, and tells them apart by the first byte. A node dials with its strongest
//! method. While weaker ones are still allowed, a failed handshake makes it use the next for a moment, so that a cluster can be
//! switched over node by node.
//!
//! Where neither is required, a node that has a password takes no plaintext from other nodes, and sends none. Both ends prove the
//! password, or the key that the core gives to its members, which outlasts changes of the password. A member that knows
//! of no password is asked:
//!
//! ```text
//!   dialer ── Hello ──▶ listener       the listener rejects it with `WrongPassword` and its own id
//!          ── proof, Hello ──▶         on a new connection
//! ```
//!
//! Before feature version 7 there is no key, and older releases prove the password only on request and to a control listener. A node
//! that knows its cluster to be that old therefore asks only those that are not members.
//!
//! # Bounds
//! A warning is repeated at most once per `WARN_EVERY`, and `WARNINGS_MAX` different ones are logged in that time. The
//! owner of a connection closes it if `Layer::is_handshaking` stays true.
//!
//! # Threads
//! Shared by all threads of a node. The locks are taken once per connection.

pub mod certificates;
mod handshake;
pub(crate) mod keyring;
mod secret;
mod secret_in_tls;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use quorate_client::TlsError;
use quorate_client::wire::{Reject, RejectCode};
use quorate_engine::ids::NodeId;
use quorate_engine::time::Instant;
use ring::hmac;

use crate::config::security::{Mode, Protection};
use crate::config::{ListenerName, Settings};
use crate::io::clock;
use crate::io::transport::{Layer, PeerAddr};
use certificates::Credentials;
use handshake::Handshake;
use keyring::Keyring;

/// Asks a peer listener for its node's id, which comes in a rejection. Longer than a frame header, so that a node without
/// credentials rejects it too.
pub(crate) const IDENTIFY: [u8; 48] = [0xA9; 48];
/// Longer than the pause between two attempts to dial.
const FALL_BACK_FOR: Duration = Duration::from_secs(3);
const WARN_EVERY: Duration = Duration::from_secs(10);
const WARNINGS_MAX: usize = 32;
const PORTS: [&str; 5] = ["resp", "native", "peer", "admin", "http"];

/// How the other end of a connection is authenticated, strongest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Method {
    Tls,
    Secret,
    KeyOrPassword,
    Password,
    Plaintext,
}

/// Whether the other end of an accepted connection has passed a handshake. It outlasts the layer. Relaxed: one thread uses it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Proof(Arc<AtomicBool>);

impl Proof {
    fn record(self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_given(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
pub struct Security {
    node: NodeId,
    protection: Protection,
    secret: Option<hmac::Key>,
    keyring: Keyring,
    /// Whether a node was refused because its release cannot prove the secret inside TLS. Relaxed: it guards no other memory.
    has_refused_old_release: AtomicBool,
    credentials: RwLock<Option<Credentials>>,
    /// The weakest method that has failed with a node, and until when it is skipped.
    failed: Mutex<HashMap<NodeId, (Method, Instant)>>,
    /// The nodes that want the key or the password on the next connection to their control listeners.
    challengers: Mutex<HashSet<NodeId>>,
    /// In the order of [`PORTS`].
    failure_counts: [AtomicU64; PORTS.len()],
    warned: Mutex<HashMap<String, Instant>>,
}

impl Security {
    /// Reads no files; see [`Security::load`].
    pub fn new(settings: &Settings) -> Self {
        let protection = settings.protection().clone();
        let key = |secret: &crate::config::Secret| hmac::Key::new(hmac::HMAC_SHA256, secret.expose().as_bytes());
        Self {
            node: settings.node().id,
            secret: protection.secret.as_ref().map(key),
            protection,
            keyring: Keyring::new(settings),
            has_refused_old_release: AtomicBool::new(false),
            credentials: RwLock::default(),
            failed: Mutex::default(),
            challengers: Mutex::default(),
            failure_counts: Default::default(),
            warned: Mutex::default(),
        }
    }

    /// Returns the security settings of a node which is about to join, and may know its id.
    pub(crate) fn for_node(self, node: Option<NodeId>) -> Self {
        let node = node.unwrap_or(self.node);
        Self { node, keyring: self.keyring.for_node(node), ..self }
    }

    pub(crate) fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Returns the id in a node's certificate, if nodes use TLS with each other.
    pub(crate) fn certified_id(settings: &Settings) -> Result<Option<NodeId>, TlsError> {
        let files = settings.protection().files.as_ref().filter(|_| settings.protection().peer_tls != Mode::Off);
        files.map(certificates::node_in).transpose()
    }

    pub(crate) fn has_peer_credentials(&self) -> bool {
        self.allows(ListenerName::Peer, Method::Tls) || self.allows(ListenerName::Peer, Method::Secret)
    }

    pub(crate) fn requires_peer_credentials(&self) -> bool {
        self.protection.authenticates_peers()
    }

    /// Whether a node without a certificate or the secret must prove the key or the password.
    pub(crate) fn requires_password(&self) -> bool {
        self.allows(ListenerName::Peer, Method::Password) && self.keyring.demands_proof()
    }

    /// Reads the files of `[tls]` for new connections; `false` if there are none. After an error the previous ones stay in use.
    pub fn load(&self) -> Result<bool, TlsError> {
        let Some(files) = &self.protection.files else { return Ok(false) };
        let credentials = Credentials::load(files, (self.protection.peer_tls != Mode::Off).then_some(self.node))?;
        credentials.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        *self.credentials.write() = Some(credentials);
        Ok(true)
    }

    pub(crate) fn has_refused_old_release(&self) -> bool {
        self.has_refused_old_release.load(Ordering::Relaxed)
    }

    /// Returns the layer for a connection that `listener` has accepted, if it needs one.
    pub(crate) fn accept(self: &Arc<Self>, listener: ListenerName, peer: PeerAddr) -> Option<Box<dyn Layer>> {
        // File permissions guard a Unix socket.
        let is_local_client = peer == PeerAddr::Unix && listener != ListenerName::Peer;
        let is_protected = self.allows(listener, Method::Tls)
            || self.allows(listener, Method::Secret)
            || (listener == ListenerName::Peer && self.password_method().is_some());
        (is_protected && !is_local_client).then(|| Box::new(Handshake::accept(Arc::clone(self), listener, peer)) as _)
    }

    /// Returns the layer for a connection to `node`, if it needs one.
    pub(crate) fn dial(self: &Arc<Self>, node: NodeId) -> Option<Box<dyn Layer>> {
        let failed = self.recent_failure(node);
        let weakest = self.password_method().filter(|_| self.requires_password()).unwrap_or(Method::Plaintext);
        let allowed =
            [Method::Tls, Method::Secret, weakest].into_iter().filter(|it| self.allows(ListenerName::Peer, *it));
        let method = allowed.clone().find(|method| Some(*method) > failed).or(allowed.max())?;
        (method != Method::Plaintext).then(|| Box::new(Handshake::dial(Arc::clone(self), node, method)) as _)
    }

    /// As [`Self::accept`], for the control listener. Also returns the proof that a new node owes, if it owes one.
    pub(crate) fn accept_control(self: &Arc<Self>, peer: PeerAddr) -> (Option<Box<dyn Layer>>, Option<Proof>) {
        if self.keyring.password().is_none() || self.requires_peer_credentials() {
            return (self.accept(ListenerName::Peer, peer), None);
        }
        let proof = Proof::default();
        let handshake = Handshake::accept(Arc::clone(self), ListenerName::Peer, peer).with_proof(proof.clone());
        (Some(Box::new(handshake)), Some(proof))
    }

    /// As [`Self::dial`], for a control listener. If that has asked for the password, this connection answers it.
    pub(crate) fn dial_control(self: &Arc<Self>, node: NodeId) -> Option<Box<dyn Layer>> {
        let is_asked = self.challengers.lock().remove(&node);
        match self.password_method().filter(|_| is_asked) {
            Some(method) => Some(Box::new(Handshake::dial(Arc::clone(self), node, method))),
            None => self.dial(node),
        }
    }

    /// Returns the rejection that asks a node for the password. It has the id that the proof is for.
    pub(crate) fn challenge(&self) -> Reject<'static> {
        let text = "the cluster's nodes have security.requirepass, which is not inherited; set their current password on \
                    this node, and run the current release, which can prove it";
        Reject { code: RejectCode::WrongPassword, theirs: 0, ours: self.node.0.into(), text }
    }

    /// Takes a rejection by the control listener of `node`. Returns whether the next connection can answer it.
    pub(crate) fn record_rejection(&self, node: NodeId, code: RejectCode) -> bool {
        let can_answer = code == RejectCode::WrongPassword && self.password_method().is_some();
        if can_answer {
            self.challengers.lock().insert(node);
        }
        can_answer
    }

    pub(crate) fn client_tls(&self) -> Mode {
        self.protection.client_tls
    }

    pub fn credentials(&self) -> Option<Credentials> {
        self.credentials.read().clone()
    }

    pub(crate) fn failure_counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        PORTS.into_iter().zip(self.failure_counts.iter().map(|count| count.load(Ordering::Relaxed)))
    }

    /// Counts and logs a failed handshake. `why` must not depend on the other end's address.
    pub(crate) fn record_failure(&self, listener: ListenerName, from: &dyn std::fmt::Display, why: &str) {
        self.record_failure_at(listener.name(), from, why);
    }

    /// As [`Self::record_failure`], for the listener of that name.
    pub(crate) fn record_failure_at(&self, port: &str, from: &dyn std::fmt::Display, why: &str) {
        if let Some(index) = PORTS.iter().position(|known| *known == port) {
            self.failure_counts[index].fetch_add(1, Ordering::Relaxed);
        }
        self.warn(from, format!("handshake failed on the {port} port: {why}"));
    }

    fn warn(&self, from: &dyn std::fmt::Display, text: String) {
        let (now, mut warned) = (clock::now(), self.warned.lock());
        warned.retain(|_, at| now.since(*at) < WARN_EVERY);
        if warned.len() < WARNINGS_MAX && !warned.contains_key(&text) {
            tracing::warn!(remote = %from, "{text}");
            warned.insert(text, now);
        }
    }

    fn allows(&self, listener: ListenerName, method: Method) -> bool {
        let protection = &self.protection;
        match (listener, method) {
            (ListenerName::Peer, Method::Tls) => protection.peer_tls != Mode::Off,
            (ListenerName::Peer, Method::Secret) => self.secret.is_some() && protection.peer_tls != Mode::Required,
            (ListenerName::Peer, Method::KeyOrPassword | Method::Password) => !protection.authenticates_peers(),
            (ListenerName::Peer, Method::Plaintext) => {
                !protection.authenticates_peers() && !self.keyring.demands_proof()
            }
            (_, Method::Tls) => protection.client_tls != Mode::Off,
            (_, Method::Secret | Method::KeyOrPassword | Method::Password) => false,
            (_, Method::Plaintext) => protection.client_tls != Mode::Required,
        }
    }

    /// Returns how this node proves that it belongs to a cluster with a password. Older releases know only [`Method::Password`].
    fn password_method(&self) -> Option<Method> {
        let method = match self.keyring.member_key() {
            Some(_) => Method::KeyOrPassword,
            None => self.keyring.password_key().map(|_| Method::Password)?,
        };
        self.allows(ListenerName::Peer, method).then_some(method)
    }

    fn recent_failure(&self, node: NodeId) -> Option<Method> {
        self.failed.lock().get(&node).filter(|(_, until)| clock::now() < *until).map(|(method, _)| *method)
    }

    /// The time is not extended by repeated failures, so that the strongest method is tried again.
    fn fall_back(&self, node: NodeId, method: Method) {
        if self.recent_failure(node) < Some(method) {
            self.failed.lock().insert(node, (method, clock::now().saturating_add(FALL_BACK_FOR)));
        }
    }
}
