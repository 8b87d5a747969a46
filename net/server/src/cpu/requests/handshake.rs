//! The handshake of native connections, of both clients and peers.
//!
//! Each end identifies itself in its first frame. After that, only the frame kinds for its role are accepted. A violation is
//! answered with a `Reject` that gives the remedy, and the connection is closed.

use quorate_client::wire::{
    AddressList, Body, DecodeError, Frame, Hello, Reject, RejectCode, Role, Stage, WIRE_VERSION, push_address,
};
use quorate_engine::ids::ReplicaId;

use crate::context::greeting::{self, ListenerKind, Rejection};
use crate::cpu::connections::native::{Party, join};
use crate::cpu::connections::{Connections, permissions};
use crate::cpu::env::Env;
use crate::cpu::front::Front;
use crate::cpu::origin::Shard;
use crate::cpu::peers::Greeted;
use crate::cpu::subscriptions::fan_out::FanOut;
use crate::io::transport::{Close, ConnId};

/// Handles a frame of the handshake. Returns the connection's next stage, or `None` to close it.
#[cold]
pub(super) fn handle(shard: &mut Shard, front: &mut Front, conn: ConnId, frame: &Frame<'_>) -> Option<Stage> {
    let Front { env, conns, peers, .. } = front;
    let (node, incarnation, cpu, cpu_count) = match (&frame.body, conns.table.native_mut(conn)?.party) {
        (Body::Hello(hello), Party::Unidentified { listener }) => {
            welcome(env, conns, (conn, listener), hello)?;
            if hello.role != Role::Peer {
                conns.table.native_mut(conn)?.party = Party::Client;
                return (hello.role == Role::Client).then_some(Stage::Client);
            }
            (hello.node, hello.incarnation, hello.cpu, hello.cpu_count)
        }
        (Body::Welcome(welcome), Party::Dialled { node }) => {
            if !greeting::is_expected(&env.facts, welcome, node) {
                let (expected, found) = (node.0, welcome.node.0);
                tracing::warn!(expected, found, "peer identity or settings do not match; check [[peers]]");
                return None;
            }
            (node, welcome.incarnation, welcome.cpu, welcome.cpu_count)
        }
        (Body::Reject(Reject { code, text, .. }), party) => {
            let is_fault = match party {
                Party::Dialled { node } if is_usual_at_start(*code) => peers.on_too_early(&env.facts, node, env.now),
                _ => true,
            };
            if is_fault {
                tracing::warn!(cpu = env.id.0, ?code, text, "peer rejected the handshake");
            } else {
                tracing::debug!(cpu = env.id.0, ?code, text, "peer is not ready for connections");
            }
            return None;
        }
        // The stage of the reader lets nothing else through.
        _ => return None,
    };
    let peer = ReplicaId { node, incarnation };
    conns.table.native_mut(conn)?.party = Party::Peer { replica: peer };
    conns.outbox.prefer(conn);
    let (change, replaced) = peers.on_greeted(&env.facts, env.id, Greeted { peer, cpu, cpu_count, conn, at: env.now });
    for old in replaced {
        // A peer that dialled only to learn this node's CPU count must still receive the greeting.
        conns.outbox.close(old, if old == conn { Close::AfterFlush } else { Close::Now });
    }
    FanOut::introduce(env, conns, conn);
    front.on_peer_change(shard, change);
    Some(Stage::Peer)
}

/// Tells the other end that its bytes are not a valid frame.
#[cold]
pub(super) fn reject_malformed(env: &Env, conns: &mut Connections, conn: ConnId, error: &DecodeError) {
    let (code, versions) = match error {
        DecodeError::Version { theirs, .. } => {
            (RejectCode::WrongVersion, [u64::from(*theirs), u64::from(WIRE_VERSION)])
        }
        _ => (RejectCode::Malformed, [0; 2]),
    };
    reject(env, conns, conn, (code, versions, error.to_string()));
}

fn welcome(
    env: &Env,
    conns: &mut Connections,
    (conn, listener): (ConnId, ListenerKind),
    hello: &Hello<'_>,
) -> Option<()> {
    let too_early = || {
        let text = format!("node {} has not been registered with the consistent core yet", env.facts.node);
        (hello.role == Role::Peer && env.own.is_none()).then_some((RejectCode::NotRegistered, [0; 2], text))
    };
    let rejection = greeting::rejection((&env.facts, &env.shared), &env.members, hello, listener)
        .or_else(|| greeting::check_certificate(&conns.outbox, conn, hello))
        .or_else(too_early);
    let login = rejection.map_or_else(|| permissions::log_in(env, hello), Err);
    let user = login.map_err(|rejection| reject(env, conns, conn, rejection)).ok()?;
    conns.table.native_mut(conn)?.user = user;
    let mut addresses = Vec::new();
    for (node, at) in env.members.nodes().filter(|_| hello.role == Role::Client) {
        let shared = conns.outbox.is_shared(conn).then(|| env.facts.shared_address(node)).flatten();
        push_address(&mut addresses, node, &shared.unwrap_or_else(|| join(&at.host, at.native_port)));
    }
    let identity = env.shared.identity().filter(|_| hello.role == Role::Client);
    conns.send_frame(conn, |out| {
        greeting::welcome(&env.facts, env.own, env.id, AddressList::new(&addresses)).with_identity(identity).encode(out)
    });
    Some(())
}

fn reject(env: &Env, conns: &mut Connections, conn: ConnId, (code, [theirs, ours], text): Rejection) {
    // The dialler logs it if a node stays without the identity.
    if is_usual_at_start(code) && (env.own.is_none() || code == RejectCode::NotRegistered) {
        tracing::debug!(cpu = env.id.0, ?code, text, "connection refused while starting");
    } else {
        tracing::warn!(cpu = env.id.0, ?code, text, "connection refused");
    }
    conns.send_frame(conn, |out| Reject { code, theirs, ours, text: &text }.encode(out));
}

/// Whether a healthy node gives this rejection until the core has sent it its registration and the member list.
fn is_usual_at_start(code: RejectCode) -> bool {
    matches!(code, RejectCode::NotRegistered | RejectCode::UnknownNode)
}
