//! The [`Layer`] of one connection: chooses the method, runs its handshake, and reports a failure.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_client::wire::{Reject, RejectCode};
use quorate_engine::ids::NodeId;

use super::certificates::{is_for_node, node_name};
use super::secret::{Exchange, KEY_OR_PASSWORD, PASSWORD, SECRET, Side};
use super::secret_in_tls::{EXPORTER_LABEL, PROTOCOL, Proofs};
use super::{Method, Proof, Security};
use crate::client::tls::{self, Session};
use crate::config::ListenerName;
use crate::io::transport::{Layer, PeerAddr, Progress};

#[derive(Debug)]
pub(super) struct Handshake {
    security: Arc<Security>,
    listener: ListenerName,
    remote: Remote,
    stage: Stage,
    proof: Option<Proof>,
}

#[derive(Clone, Copy, Debug)]
enum Remote {
    Accepted(PeerAddr),
    Dialled(NodeId, Method),
}

#[derive(Debug)]
enum Stage {
    /// Nothing was received yet.
    Silent,
    Tls(Box<Session>, SecretCheck),
    Secret(Box<Exchange>),
    /// It has been removed, or its failure has been reported.
    Over,
}

/// How far `cluster.secret` is checked inside TLS.
#[derive(Debug)]
enum SecretCheck {
    AwaitsTls,
    AwaitsProof(Box<Proofs>),
    /// It has passed or is not required, or the other end is a client.
    Done,
}

impl SecretCheck {
    fn is_pending(&self) -> bool {
        matches!(self, Self::AwaitsTls | Self::AwaitsProof(_))
    }
}

impl Handshake {
    pub(super) fn accept(security: Arc<Security>, listener: ListenerName, peer: PeerAddr) -> Self {
        Self { security, listener, remote: Remote::Accepted(peer), stage: Stage::Silent, proof: None }
    }

    /// Reports to `proof` that the other end has passed any handshake.
    pub(super) fn with_proof(mut self, proof: Proof) -> Self {
        self.proof = Some(proof);
        self
    }

    pub(super) fn dial(security: Arc<Security>, node: NodeId, method: Method) -> Self {
        let remote = Remote::Dialled(node, method);
        let mut handshake = Self { security, listener: ListenerName::Peer, remote, stage: Stage::Silent, proof: None };
        if let Err(why) = handshake.begin(method) {
            handshake.fail(&why);
        }
        handshake
    }

    fn begin(&mut self, method: Method) -> Result<(), String> {
        let (security, keyring) = (&self.security, &self.security.keyring);
        let keys = match method {
            Method::Secret => Some((&SECRET, vec![security.secret.clone()])),
            Method::KeyOrPassword => Some((&KEY_OR_PASSWORD, vec![keyring.member_key(), keyring.password_key()])),
            Method::Password => Some((&PASSWORD, vec![keyring.password_key()])),
            Method::Tls | Method::Plaintext => None,
        };
        if let Some(keys) = keys {
            let exchange = match self.remote {
                Remote::Accepted(_) => Exchange::new(keys, Side::Listener, security.node),
                Remote::Dialled(node, _) => Exchange::new(keys, Side::Dialer, node),
            };
            self.stage = Stage::Secret(Box::new(exchange?));
            return Ok(());
        }
        let credentials = security.credentials().ok_or("no certificate is loaded")?;
        let session = match (self.remote, credentials.peers.filter(|_| self.listener == ListenerName::Peer)) {
            (Remote::Dialled(node, _), Some((_, config))) => Session::client(config, node_name(node)),
            (Remote::Accepted(_), Some((config, _))) => Session::server(config),
            (_, None) => Session::server(credentials.clients),
        };
        let check = if self.listener == ListenerName::Peer { SecretCheck::AwaitsTls } else { SecretCheck::Done };
        self.stage = Stage::Tls(Box::new(session.map_err(|error| tls::explain(&error))?), check);
        Ok(())
    }

    fn advance(&mut self, bytes: &[u8], plain: &mut Vec<u8>, wire: &mut Vec<u8>) -> Result<Progress, String> {
        let is_peer = self.listener == ListenerName::Peer;
        match &mut self.stage {
            Stage::Silent if is_peer && bytes[0] == super::IDENTIFY[0] && self.security.has_peer_credentials() => {
                let (ours, text) = (self.security.node.0.into(), "authenticate to this node");
                Reject { code: RejectCode::UnknownNode, theirs: 0, ours, text }.encode(wire);
                self.stage = Stage::Over;
                Ok(Progress::Fail)
            }
            Stage::Silent => {
                let method = match bytes[0] {
                    byte if is_peer && byte == KEY_OR_PASSWORD.magic[0] => Method::KeyOrPassword,
                    byte if is_peer && byte == PASSWORD.magic[0] => Method::Password,
                    // The owner of the connection rejects what is no frame, as it does without a layer.
                    _ if is_peer && !self.security.has_peer_credentials() => Method::Plaintext,
                    tls::FIRST_BYTE => Method::Tls,
                    byte if byte == SECRET.magic[0] => Method::Secret,
                    _ => Method::Plaintext,
                };
                if !self.security.allows(self.listener, method) {
                    return Err(self.refuse(method, wire).to_owned());
                }
                if method == Method::Plaintext {
                    plain.extend_from_slice(bytes);
                    return Ok(Progress::Remove);
                }
                self.begin(method)?;
                self.advance(bytes, plain, wire)
            }
            Stage::Tls(session, check) => {
                let has_ended = session.receive(bytes, plain, wire).map_err(|error| tls::explain(&error))?;
                if !matches!(check, SecretCheck::Done) && !session.is_handshaking() {
                    self.check_secret(plain, wire)?;
                }
                self.proof.take_if(|_| !plain.is_empty()).into_iter().for_each(Proof::record);
                Ok(if has_ended { Progress::End } else { Progress::Continue })
            }
            Stage::Secret(exchange) => {
                let rest = exchange.receive(bytes)?;
                exchange.drain_output(wire);
                plain.extend_from_slice(rest.unwrap_or_default());
                self.proof.take_if(|_| rest.is_some()).into_iter().for_each(Proof::record);
                Ok(if rest.is_some() { Progress::Remove } else { Progress::Continue })
            }
            Stage::Over => Ok(Progress::Fail),
        }
    }

    /// Advances the check of the secret after the TLS handshake. `plain` stays empty until it is over.
    fn check_secret(&mut self, plain: &mut Vec<u8>, wire: &mut Vec<u8>) -> Result<(), String> {
        let Self { security, remote, stage: Stage::Tls(session, check), .. } = self else { return Ok(()) };
        let side = if let Remote::Dialled(..) = remote { Side::Dialer } else { Side::Listener };
        let is_required = security.protection.is_secret_required;
        match check {
            SecretCheck::AwaitsTls if session.protocol() == Some(PROTOCOL) => {
                let material = session.keying_material(EXPORTER_LABEL).map_err(|error| tls::explain(&error))?;
                let proofs = Proofs::new(security.secret.clone(), side, material);
                if side == Side::Dialer {
                    session.send(&proofs.own(), wire);
                }
                *check = SecretCheck::AwaitsProof(Box::new(proofs));
            }
            SecretCheck::AwaitsTls if is_required => {
                let text = "an older release cannot prove cluster.secret over TLS; stop every node and start them all with \
                            this build, or upgrade them to 0.1.6 and run `quorate upgrade finalize` first";
                security.has_refused_old_release.store(true, Ordering::Relaxed);
                let mut frame = Vec::new();
                Reject { code: RejectCode::WrongVersion, theirs: 0, ours: 0, text }.encode(&mut frame);
                session.send(&frame, wire);
                return Err(text.to_owned());
            }
            SecretCheck::AwaitsTls => *check = SecretCheck::Done,
            _ => {}
        }
        if let SecretCheck::AwaitsProof(proofs) = check
            && proofs.receive(plain)
        {
            if is_required && !proofs.is_proved() {
                return Err("wrong or missing cluster.secret; set the same one on all nodes".to_owned());
            }
            if side == Side::Listener {
                session.send(&proofs.own(), wire);
            }
            *check = SecretCheck::Done;
        }
        Ok(())
    }

    /// Tells the other end, in the protocol of the port, that it has used the wrong method.
    fn refuse(&self, method: Method, wire: &mut Vec<u8>) -> &'static str {
        if method == Method::Plaintext && self.security.allows(self.listener, Method::Password) {
            self.security.challenge().encode(wire);
            return "the other node has not proved the cluster's password; set security.requirepass there";
        }
        let text = match (self.listener, method) {
            (ListenerName::Peer, Method::Tls) => "this node does not use TLS between nodes; set [tls] on all nodes",
            (ListenerName::Peer, _) if self.security.allows(ListenerName::Peer, Method::Secret) => {
                "this node requires cluster.secret; set the same one on all nodes"
            }
            (ListenerName::Peer, _) => "this node requires TLS with a node certificate; set [tls] on all nodes",
            _ => {
                "this port requires TLS; connect with TLS and the cluster's CA (--tls-ca, or redis-cli --tls --cacert)"
            }
        };
        match self.listener {
            ListenerName::Resp => wire.extend_from_slice(format!("-ERR {text}\r\n").as_bytes()),
            _ => Reject { code: RejectCode::WrongListener, theirs: 0, ours: 0, text }.encode(wire),
        }
        text
    }

    fn fail(&mut self, why: &str) {
        self.stage = Stage::Over;
        self.security.record_failure(self.listener, &self.remote, why);
        if let Remote::Dialled(node, method @ (Method::Tls | Method::Secret)) = self.remote {
            self.security.fall_back(node, method);
        }
    }
}

impl Layer for Handshake {
    fn receive(&mut self, bytes: &[u8], plain: &mut Vec<u8>, wire: &mut Vec<u8>) -> Progress {
        let progress = self.advance(bytes, plain, wire).unwrap_or_else(|why| {
            self.fail(&why);
            Progress::Fail
        });
        if progress == Progress::Remove {
            self.stage = Stage::Over;
        }
        progress
    }

    fn send(&mut self, plain: &[u8], wire: &mut Vec<u8>) -> bool {
        match &mut self.stage {
            Stage::Tls(session, check) if check.is_pending() => session.drain(wire),
            Stage::Tls(session, _) => return session.send(plain, wire),
            Stage::Secret(exchange) => exchange.drain_output(wire),
            Stage::Silent | Stage::Over => {}
        }
        false
    }

    fn close(&mut self, wire: &mut Vec<u8>) {
        if let Stage::Tls(session, _) = &mut self.stage {
            session.close(wire);
        }
    }

    fn is_handshaking(&self) -> bool {
        match &self.stage {
            // A plaintext client may be idle from the start.
            Stage::Silent => !self.security.allows(self.listener, Method::Plaintext),
            Stage::Tls(session, check) => session.is_handshaking() || check.is_pending(),
            Stage::Secret(_) | Stage::Over => true,
        }
    }

    fn permits(&self, node: NodeId) -> bool {
        let Stage::Tls(session, _) = &self.stage else { return false };
        session.peer_certificate().is_some_and(|certificate| is_for_node(certificate, node))
    }
}

/// Reports a connection that has ended or timed out during its handshake. One that has sent nothing is a port check.
impl Drop for Handshake {
    fn drop(&mut self) {
        match &self.stage {
            Stage::Tls(session, _) if session.is_handshaking() => {
                self.fail("the TLS handshake was closed or timed out")
            }
            Stage::Secret(exchange) => {
                let why = exchange.credential.closed;
                self.fail(why);
            }
            Stage::Tls(_, SecretCheck::AwaitsProof(_)) => self.fail(SECRET.closed),
            _ => {}
        }
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Accepted(address) => address.fmt(f),
            Self::Dialled(node, _) => write!(f, "node {node}"),
        }
    }
}
