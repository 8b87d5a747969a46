//! One request to the control listener of a member whose id is not known. Blocks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::wire::{Body, BodyLimits, FrameReader, Hello, RejectCode, Role, Stage};
use quorate_engine::control::upgrade::TooOld;
use quorate_engine::ids::{CpuId, Incarnation, NodeId};

use super::{Application, ClusterMap, Reply, Step};
use crate::config::Settings;
use crate::config::inherit::SharedSettings;
use crate::control::messages::{FromCore, ToCore, encode};
use crate::io::clock;
use crate::io::security::{IDENTIFY, Security};
use crate::io::transport::{
    self, Address, CloseReason, ConnId, Handler, IoChoice, Layer, ListenerId, Outbox, PeerAddr, TransportSettings, Wait,
};

const TIMEOUT: Duration = Duration::from_secs(2);
/// Where several methods of authentication are allowed, each failure moves on to the next.
const METHODS: usize = 4;
/// What an earlier release says in a cluster that nodes cannot join.
const NEEDS_VERSION_3: &str = "joining needs feature version 3";

pub(super) struct Accepted {
    pub(super) node: Option<NodeId>,
    pub(super) settings: SharedSettings,
    pub(super) cluster: ClusterMap,
    /// The member that has answered.
    pub(super) listener: Option<NodeId>,
    /// See [`Reply::Accepted`].
    pub(super) leads: Vec<String>,
}

/// The cause and the remedy.
pub(super) enum Failure {
    Final(String),
    Transient(String),
}

enum Ending {
    /// With the id in the listener's welcome.
    Reply(Option<NodeId>, Reply),
    /// With the listener's id, if it was asked for.
    Rejected(RejectCode, u64, String),
    Malformed,
    Closed(CloseReason),
    Silent,
}

/// One connection.
struct Exchange<'a> {
    outbox: Outbox,
    layer: Option<Box<dyn Layer>>,
    request: &'a [u8],
    reader: FrameReader,
    listener: Option<NodeId>,
    ending: Option<Ending>,
}

pub(super) fn call(
    own: &Settings,
    security: &Arc<Security>,
    address: SocketAddr,
    application: &Application,
) -> Result<Accepted, Failure> {
    if own.listen().peer.ip().is_loopback() && !address.ip().is_loopback() {
        let text =
            "listen.peer is on loopback, where other machines cannot reach it; set --peer-listen, --resp and --native";
        return Err(Failure::Final(text.to_owned()));
    }
    // A proof or a certificate is for one node.
    let mut listener = match security.has_peer_credentials().then(|| exchange(address, None, &IDENTIFY)).transpose()? {
        Some(Ending::Rejected(_, id, _)) => node_id(id),
        Some(ending) => return interpret(ending, application.step),
        None => None,
    };
    if listener.is_none() && security.requires_peer_credentials() {
        let text = "this is not its listen.peer, or it has neither cluster.secret nor [tls], or runs an older release";
        return Err(Failure::Final(text.to_owned()));
    }
    let request = request(own, application);
    for _ in 0..METHODS {
        let layer = listener.and_then(|node| security.dial_control(node));
        let is_unproved = layer.is_none() && security.requires_password();
        match exchange(address, layer, &request)? {
            Ending::Rejected(code, id, _) if node_id(id).is_some_and(|node| security.record_rejection(node, code)) => {
                listener = node_id(id);
            }
            // A node without a password does not ask for one, but must prove it too.
            Ending::Reply(node, _) if is_unproved => listener = node,
            Ending::Closed(_) if listener.is_some() => {}
            ending => return interpret(ending, application.step),
        }
    }
    let text = if security.requires_password() {
        "wrong security.requirepass; set the cluster's current password, or none if it has none"
    } else {
        "authentication failed; check cluster.secret, [tls] and security.requirepass, and see the log of that node"
    };
    Err(Failure::Final(text.to_owned()))
}

fn node_id(number: u64) -> Option<NodeId> {
    u16::try_from(number).ok().filter(|id| *id > 0).map(NodeId)
}

fn request(own: &Settings, application: &Application) -> Vec<u8> {
    let (mut frames, node) = (Vec::new(), application.node.unwrap_or(NodeId(u16::MAX)));
    // The settings are placeholders that pass the decoder's checks. No cluster has this id, so older releases reject it.
    let hello = Hello {
        cluster: "?",
        identity: None,
        role: Role::Control,
        node,
        incarnation: Incarnation(0),
        cpu: CpuId(0),
        cpu_count: own.node().cpus.count(),
        partitions: 1,
        replicas: 1,
        write_quorum: 1,
        fingerprint: 0,
        password: b"",
    };
    hello.encode(&mut frames);
    frames.extend(encode(&ToCore::Join(application.clone())));
    frames
}

fn interpret(ending: Ending, step: Step) -> Result<Accepted, Failure> {
    Err(match ending {
        Ending::Reply(listener, Reply::Accepted { node, settings, cluster, leads })
            if node.is_some() || step == Step::Inquire =>
        {
            return Ok(Accepted { node, settings, cluster: *cluster, listener, leads });
        }
        // An earlier release answers so at version 1, but also while it starts.
        Ending::Reply(_, Reply::Later(why)) if why.contains(NEEDS_VERSION_3) => {
            Failure::Transient(format!("{why}; if this lasts, {}", TooOld(1)))
        }
        Ending::Reply(_, Reply::Later(why)) => Failure::Transient(why),
        Ending::Rejected(RejectCode::WrongCluster, ..) => {
            Failure::Final(format!("this is not its listen.peer, or {}", TooOld("1 or 2")))
        }
        // The refusal of a later release in a cluster that has never been finalized beyond version 2.
        Ending::Reply(_, Reply::Refused(why)) if why.starts_with(NEEDS_VERSION_3) => {
            Failure::Final(TooOld(2).to_string())
        }
        Ending::Reply(_, Reply::Refused(why)) | Ending::Rejected(.., why) => Failure::Final(why),
        Ending::Reply(_, Reply::Accepted { .. }) | Ending::Malformed => Failure::Final(
            "it does not answer like a peer listener; name its listen.peer, by default port 7600".to_owned(),
        ),
        Ending::Closed(reason) => {
            Failure::Transient(format!("{reason}; is the node running, and is this its listen.peer?"))
        }
        Ending::Silent => Failure::Transient("no answer; is the node running, and is this its listen.peer?".to_owned()),
    })
}

fn exchange(address: SocketAddr, layer: Option<Box<dyn Layer>>, request: &[u8]) -> Result<Ending, Failure> {
    let settings = TransportSettings { connections_max: 4, ..TransportSettings::default() };
    let (mut transport, _) =
        transport::open(IoChoice::Mio, &settings).map_err(|error| Failure::Final(error.to_string()))?;
    let reader = FrameReader::new(Stage::Answering, BodyLimits::DEFAULT);
    let mut exchange =
        Exchange { outbox: Outbox::new(&settings), layer, request, reader, listener: None, ending: None };
    let deadline = clock::now().saturating_add(TIMEOUT);
    let is_dialled = exchange.outbox.connect(Address::Tcp(address)).is_ok();
    while is_dialled && exchange.ending.is_none() && clock::now() < deadline {
        transport.turn(&mut exchange, Wait::Until(Some(deadline)));
    }
    Ok(exchange.ending.unwrap_or(Ending::Silent))
}

impl Handler for Exchange<'_> {
    fn fetched(&mut self) {}

    fn accepted(&mut self, _: ListenerId, _: ConnId, _: PeerAddr) {}

    fn connected(&mut self, conn: ConnId) {
        self.layer.take().into_iter().for_each(|layer| self.outbox.add_layer(conn, layer));
        // If this fails, the exchange times out.
        let _ = self.outbox.send(conn, self.request);
    }

    fn received(&mut self, _: ConnId, bytes: &[u8]) {
        let mut frames = self.reader.frames(bytes);
        while self.ending.is_none()
            && let Some(frame) = frames.next()
        {
            match frame.map(|frame| frame.body) {
                Ok(Body::Welcome(welcome)) => {
                    self.listener = Some(welcome.node);
                    frames.enter(Stage::Core);
                }
                Ok(Body::Reject(reject)) => {
                    self.ending = Some(Ending::Rejected(reject.code, reject.ours, reject.text.to_owned()))
                }
                Ok(Body::Control(control))
                    if let Ok(FromCore::Join(reply)) = serde_json::from_slice(control.json.as_bytes()) =>
                {
                    self.ending = Some(Ending::Reply(self.listener, reply));
                }
                _ => self.ending = Some(Ending::Malformed),
            }
        }
    }

    fn drained(&mut self, _: ConnId) {}

    fn closed(&mut self, _: ConnId, reason: CloseReason) {
        self.ending.get_or_insert(Ending::Closed(reason));
    }

    fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_may_be_at_version_1_is_retried_with_the_step_to_take() {
        let explain = |why: &str| match interpret(Ending::Reply(None, Reply::Later(why.to_owned())), Step::Inquire) {
            Err(Failure::Transient(text)) => text,
            Ok(_) | Err(Failure::Final(_)) => panic!("it is not retried"),
        };
        let old =
            "the cluster is not ready; if it is being upgraded: joining needs feature version 3; upgrade every node";
        assert!(explain(old).ends_with(&TooOld(1).to_string()));
        assert_eq!(explain("the cluster is not ready"), "the cluster is not ready");
    }
}
