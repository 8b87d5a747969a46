//! The addresses that this node gives to clients and other nodes. They are never wildcards.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use nix::net::if_::InterfaceFlags;
use quorate_engine::control::directory::Location;

use crate::config::{Endpoint, ListenerName, Settings};

pub(crate) fn location_of(settings: &Settings) -> Location {
    let address = |listener| {
        let bound = settings.listen().base(listener);
        settings.advertised(listener).unwrap_or_else(|| without_wildcard(settings, bound)).to_string()
    };
    let [peer, resp, native] = [ListenerName::Peer, ListenerName::Resp, ListenerName::Native].map(address);
    let is_explicit =
        settings.advertised(ListenerName::Resp).is_some() || settings.advertised(ListenerName::Native).is_some();
    Location { peer, resp, native, is_explicit, has_joined: settings.has_joined() }
}

/// Returns where clients reach `listen.standalone`, if it is set.
pub(super) fn standalone_of(settings: &Settings) -> Option<Endpoint> {
    let bound = settings.standalone()?;
    Some(settings.advertised_standalone().unwrap_or_else(|| without_wildcard(settings, bound)))
}

fn without_wildcard(settings: &Settings, bound: SocketAddr) -> Endpoint {
    let ip = if bound.ip().is_unspecified() { own_ip(settings, bound) } else { bound.ip() };
    Endpoint::Ip(SocketAddr::new(ip, bound.port()))
}

/// Returns `listen.advertise`, or else the address from which other nodes are reached, or else that of the first interface.
fn own_ip(settings: &Settings, bound: SocketAddr) -> IpAddr {
    let peers = settings.peers().iter().map(|peer| peer.peer.clone()).chain(settings.seeds());
    let source = |peer: Endpoint| {
        let Endpoint::Ip(peer) = peer else { return None };
        // Connecting a UDP socket chooses a route and sends nothing.
        let socket = UdpSocket::bind((bound.ip(), 0)).ok()?;
        socket.connect(peer).and_then(|()| socket.local_addr()).ok().map(|own| own.ip().to_canonical())
    };
    let found = settings.listen().advertise.or_else(|| peers.into_iter().find_map(source));
    found.or_else(|| first_interface(bound)).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

fn first_interface(bound: SocketAddr) -> Option<IpAddr> {
    let is_usable = |flags: InterfaceFlags| {
        flags.contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING)
            && !flags.contains(InterfaceFlags::IFF_LOOPBACK)
    };
    let addresses = nix::ifaddrs::getifaddrs().ok()?.filter(|it| is_usable(it.flags)).filter_map(|it| it.address);
    let ips = addresses.filter_map(|address| match (address.as_sockaddr_in(), address.as_sockaddr_in6()) {
        (Some(v4), _) => Some(IpAddr::V4(v4.ip())),
        (_, Some(v6)) => (bound.is_ipv6() && !v6.ip().is_unicast_link_local()).then(|| IpAddr::V6(v6.ip())),
        (None, None) => None,
    });
    ips.min_by_key(|ip| ip.is_ipv4() != bound.is_ipv4())
}
