//! Challenge and response with `cluster.secret`, with the cluster's password, or with the key of its members.
//!
//! ```text
//!   dialer   ── MAGIC, nonce ──▶  listener
//!            ◀── MAGIC, nonce ──
//!            ─────── proof ────▶            so a stranger who connects learns nothing to test guesses against
//!            ◀────── proof ─────
//! ```
//!
//! A proof is the HMAC-SHA256 of the prover's role, the listener's node id and both challenges. So it cannot be replayed,
//! reflected, or passed on to another node. Later bytes are not protected.
//!
//! A dialer that has several keys sends a proof for each, and the listener answers with the first key that they share.

use quorate_engine::ids::NodeId;
use ring::hmac;
use ring::rand::{SystemRandom, generate};

/// What an exchange proves.
#[derive(Debug)]
pub(super) struct Credential {
    /// Differs in its first byte from those of the others, from TLS and from a frame.
    pub(super) magic: [u8; 4],
    absent: &'static str,
    wrong: &'static str,
    /// For an exchange that the other end has not finished.
    pub(super) closed: &'static str,
}

pub(super) const SECRET: Credential = Credential {
    magic: [0xA8, b'Q', b'R', b'S'],
    absent: "the other node does not use cluster.secret; set the same one on all nodes",
    wrong: "wrong cluster.secret; set the same one on all nodes",
    closed: "the handshake was closed or timed out; check that cluster.secret is the same on all nodes",
};

pub(super) const PASSWORD: Credential = Credential {
    magic: [0xAA, b'Q', b'R', b'P'],
    absent: "the other node has no security.requirepass",
    wrong: "wrong security.requirepass; a node with an empty node.data_dir needs the cluster's current password",
    closed: "the handshake was closed or timed out; check that security.requirepass is the cluster's current password",
};

/// The key of the members, or else the password.
pub(super) const KEY_OR_PASSWORD: Credential = Credential { magic: [0xAB, b'Q', b'R', b'K'], ..PASSWORD };

/// Longer than a frame header, so that a node without a secret rejects it at once.
const CHALLENGE_BYTES: usize = SECRET.magic.len() + 32;
pub(super) const PROOF_BYTES: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Dialer,
    Listener,
}

#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) credential: &'static Credential,
    /// Equally many at both ends. `None` for one that this end lacks.
    keys: Vec<Option<hmac::Key>>,
    side: Side,
    listener: NodeId,
    challenge: Vec<u8>,
    /// The other end's challenge, then its proofs.
    received: Vec<u8>,
    output: Vec<u8>,
}

impl Exchange {
    pub(super) fn new(
        (credential, keys): (&'static Credential, Vec<Option<hmac::Key>>),
        side: Side,
        listener: NodeId,
    ) -> Result<Self, &'static str> {
        let nonce: [u8; 32] =
            generate(&SystemRandom::new()).map_err(|_| "the system gives no random numbers")?.expose();
        let challenge = [&credential.magic[..], &nonce].concat();
        Ok(Self { credential, keys, side, listener, output: challenge.clone(), challenge, received: Vec::new() })
    }

    pub(super) fn drain_output(&mut self, wire: &mut Vec<u8>) {
        wire.append(&mut self.output);
    }

    /// Returns the bytes behind the exchange once the other end has proved one of the keys.
    pub(super) fn receive<'a>(&mut self, bytes: &'a [u8]) -> Result<Option<&'a [u8]>, &'static str> {
        let before = self.received.len();
        let proofs_bytes = PROOF_BYTES * if self.side == Side::Dialer { 1 } else { self.keys.len() };
        let (taken, rest) = bytes.split_at(bytes.len().min(CHALLENGE_BYTES + proofs_bytes - before));
        self.received.extend_from_slice(taken);
        if self.received.iter().zip(self.credential.magic).any(|(byte, expected)| *byte != expected) {
            return Err(self.credential.absent);
        }
        let Some((theirs, proofs)) = self.received.split_at_checked(CHALLENGE_BYTES) else { return Ok(None) };
        let (challenges, other) = match self.side {
            Side::Dialer => ([&self.challenge[..], theirs], Side::Listener),
            Side::Listener => ([theirs, &self.challenge[..]], Side::Dialer),
        };
        let signed =
            |prover: Side| [&[prover as u8][..], &self.listener.0.to_le_bytes(), &challenges.concat()].concat();
        let (own, expected) = (signed(self.side), signed(other));
        if self.side == Side::Dialer && before < CHALLENGE_BYTES {
            for key in &self.keys {
                let proof = key.as_ref().map(|key| hmac::sign(key, &own));
                self.output.extend_from_slice(proof.as_ref().map_or(&[0; PROOF_BYTES][..], |proof| proof.as_ref()));
            }
        }
        if proofs.len() < proofs_bytes {
            return Ok(None);
        }
        // The listener's one proof may be for any key.
        let mut pairs = self.keys.iter().zip(proofs.chunks(PROOF_BYTES).cycle());
        let shared =
            pairs.find_map(|(key, proof)| key.as_ref().filter(|key| hmac::verify(key, &expected, proof).is_ok()));
        let key = shared.ok_or(self.credential.wrong)?;
        if self.side == Side::Listener {
            self.output.extend_from_slice(hmac::sign(key, &own).as_ref());
        }
        Ok(Some(rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(secrets: &str, side: Side, listener: u16) -> Exchange {
        let key = |text: &str| (!text.is_empty()).then(|| hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes()));
        Exchange::new((&SECRET, secrets.split(',').map(key).collect()), side, NodeId(listener)).unwrap()
    }

    /// Passes the output of `from` to `to` byte by byte. Returns it, and whether `to` has accepted.
    fn pass(from: &mut Exchange, to: &mut Exchange) -> Result<(Vec<u8>, bool), &'static str> {
        let mut wire = Vec::new();
        from.drain_output(&mut wire);
        let is_accepted = wire.iter().try_fold(false, |_, byte| to.receive(&[*byte]).map(|rest| rest.is_some()))?;
        Ok((wire, is_accepted))
    }

    /// Returns what the dialer has sent.
    fn run(mut dialer: Exchange, mut listener: Exchange) -> Result<Vec<u8>, &'static str> {
        let (challenge, _) = pass(&mut dialer, &mut listener)?;
        assert_eq!(pass(&mut listener, &mut dialer)?.0.len(), CHALLENGE_BYTES, "the listener proves nothing yet");
        let (proof, is_accepted) = pass(&mut dialer, &mut listener)?;
        assert!(is_accepted && pass(&mut listener, &mut dialer)?.1);
        Ok([challenge, proof].concat())
    }

    #[test]
    fn a_proof_holds_for_one_secret_one_listener_and_one_connection() {
        let recorded = run(end("a", Side::Dialer, 2), end("a", Side::Listener, 2)).unwrap();
        assert!(end("a", Side::Listener, 2).receive(&recorded).is_err());
        assert!(run(end("b", Side::Dialer, 2), end("a", Side::Listener, 2)).is_err());
        assert!(run(end("a", Side::Dialer, 3), end("a", Side::Listener, 2)).is_err());
    }

    #[test]
    fn one_shared_key_is_enough_but_none_that_both_lack() {
        for (dialer, listener, is_accepted) in
            [("k,a", "k,b", true), ("k,a", ",a", true), ("k,", "k,a", true), ("k,", "l,", false), ("k,a", ",", false)]
        {
            let result = run(end(dialer, Side::Dialer, 2), end(listener, Side::Listener, 2));
            assert_eq!(result.is_ok(), is_accepted, "{dialer} to {listener}");
        }
    }

    #[test]
    fn a_dialer_does_not_accept_its_own_proof() {
        let (mut dialer, mut wire) = (end("a", Side::Dialer, 2), Vec::new());
        dialer.drain_output(&mut wire);
        assert_eq!(dialer.receive(&std::mem::take(&mut wire)), Ok(None));
        dialer.drain_output(&mut wire);
        assert!(dialer.receive(&wire).is_err());
    }
}
