//! Checks for missing keys and for conflicts between individually valid settings.
//!
//! A check is skipped if one of its inputs is missing or invalid, to avoid follow-on errors.

use std::net::{IpAddr, SocketAddr};

use quorate_engine::control::balance::Preference;
use quorate_engine::ids::NodeId;

use super::error::{ConfigError, Conflict, Origin, Problem};
use super::keys::{ENTRY_OVERHEAD, Fallback, KEYS, Key, KeyId, LOG_SHARE, PEERS, SECTIONS};
use super::security::{self, Protection};
use super::types::{Endpoint, ListenerName};
use super::value::{Raw, Value, cut};
use super::{Config, PeerEntries, http, standalone};

/// Returns all conflicts and missing keys.
pub(super) fn check(config: &Config) -> Vec<ConfigError> {
    let mut errors = Vec::new();
    check_missing(config, &mut errors);
    check_quorum(config, &mut errors);
    check_peers(config, &mut errors);
    check_listeners(config, &mut errors);
    check_sizes(config, &mut errors);
    check_leaders(config, &mut errors);
    if config.joins() {
        check_join(config, &mut errors)
    } else {
        check_core(config, &mut errors)
    }
    // The rest of [sink] may be inherited.
    if !config.joins() || config.inherited.is_some() {
        check_sink(config, &mut errors);
    }
    security::check(config, &mut errors);
    http::check(config, &mut errors);
    standalone::check(config, &mut errors);
    if let Some((Value::Flag(true), origin)) = config.value(KeyId::ListenSharedMemory)
        && !(cfg!(target_os = "linux") && config.entries.contains_key(&KeyId::ListenUnix))
    {
        errors.push(ConfigError { origin, problem: Problem::Conflict(Conflict::SharedMemoryUnavailable) });
    }
    errors
}

fn check_join(config: &Config, errors: &mut Vec<ConfigError>) {
    let Some((Value::Patterns(seeds), origin)) = config.value(KeyId::ClusterJoin) else { return };
    if !config.peers.is_empty() || config.origin(KeyId::Core) != Origin::Default {
        push(errors, origin.clone(), Conflict::JoinWithPeers);
    }
    for seed in seeds.iter().filter(|seed| Endpoint::parse(seed).is_none()) {
        // It may be a URL with a password.
        push(errors, origin.clone(), Conflict::JoinAddress { found: cut(seed.rsplit('@').next().unwrap_or_default()) });
    }
}

fn check_leaders(config: &Config, errors: &mut Vec<ConfigError>) {
    let Some((Value::Patterns(names), origin)) = config.value(KeyId::BalanceLeaders) else { return };
    for name in names.iter().filter(|name| leader_preference(name).is_none()) {
        push(errors, origin.clone(), Conflict::LeaderPreference { found: cut(name) });
    }
}

/// Reads an element of `balance.leaders`. Digits name a node, unless `zone:` precedes them.
pub(super) fn leader_preference(name: &str) -> Option<Preference> {
    if name.bytes().all(|byte| byte.is_ascii_digit()) {
        return name.parse().ok().filter(|id| *id > 0).map(|id| Preference::Node(NodeId(id)));
    }
    let zone = name.strip_prefix("zone:").unwrap_or(name);
    Key::of(KeyId::NodeZone).read(&Raw::Text(zone.to_owned())).is_ok().then(|| Preference::Zone(zone.to_owned()))
}

fn check_sink(config: &Config, errors: &mut Vec<ConfigError>) {
    let has_tables = config.value(KeyId::SinkTables).is_some();
    let has_server =
        matches!(config.value(KeyId::SinkDatabase), Some((Value::Database(address), _)) if address.is_postgres());
    if has_tables && !has_server {
        push(errors, config.origin(KeyId::SinkTables), Conflict::TablesWithoutServer);
    }
    if let Some((_, origin)) = config.value(KeyId::SinkReadThrough).filter(|_| !has_server) {
        push(errors, origin, Conflict::ReadThroughWithoutServer);
    }
    if let Some((Value::Patterns(read_only), origin)) = config.value(KeyId::SinkReadOnly) {
        let cached = config.value(KeyId::SinkReadThrough);
        if !matches!(cached, Some((Value::Patterns(cached), _)) if read_only.iter().all(|it| cached.contains(it))) {
            push(errors, origin, Conflict::ReadOnlyWithoutReadThrough);
        }
    }
    for id in [KeyId::SinkGroup, KeyId::SinkSync] {
        if config.value(id).is_some() && config.value(KeyId::SinkDatabase).is_none() {
            push(errors, config.origin(id), Conflict::ModeWithoutDatabase);
        }
    }
}

/// Returns the nodes of the consistent core, ascending: those that are marked, else the 5, 3 or 1 with the smallest numbers.
pub(super) fn core_nodes(config: &Config) -> Vec<u64> {
    let own = (count(config, KeyId::NodeId).map(|(id, _)| id), config.value(KeyId::Core));
    let peers = config.peers.iter().map(|peer| {
        let id = match peer.value(KeyId::PeerId) {
            Some((Value::Count(id), _)) => Some(id),
            _ => None,
        };
        (id, peer.value(KeyId::PeerCore))
    });
    let mut nodes: Vec<(u64, Option<bool>)> = [own]
        .into_iter()
        .chain(peers)
        .filter_map(|(id, mark)| match mark {
            Some((Value::Flag(is_core), _)) => Some((id?, Some(is_core))),
            _ => Some((id?, None)),
        })
        .collect();
    nodes.sort();
    if nodes.iter().any(|(_, mark)| *mark == Some(true)) {
        return nodes.into_iter().filter(|(_, mark)| *mark == Some(true)).map(|(id, _)| id).collect();
    }
    nodes.retain(|(_, mark)| mark.is_none());
    let size = [5, 3, 1].into_iter().find(|size| *size <= nodes.len()).unwrap_or(0);
    nodes.into_iter().take(size).map(|(id, _)| id).collect()
}

fn check_core(config: &Config, errors: &mut Vec<ConfigError>) {
    // The node list is incomplete if this node has no id or loading had errors.
    if count(config, KeyId::NodeId).is_none() || !config.errors.is_empty() {
        return;
    }
    let core = core_nodes(config);
    let is_core = count(config, KeyId::NodeId).is_some_and(|(id, _)| core.contains(&id));
    if is_core && config.value(KeyId::Cache).is_some() {
        push(errors, config.origin(KeyId::Cache), Conflict::CacheInCore);
    }
    if ![1, 3, 5].contains(&core.len()) {
        push(errors, config.origin(KeyId::Core), Conflict::CoreSize { count: core.len() });
    }
}

/// Returns W, which defaults to a majority.
pub(super) fn write_quorum(config: &Config) -> Option<(u64, Origin)> {
    match config.entries.get(&KeyId::WriteQuorum) {
        Some(_) => count(config, KeyId::WriteQuorum),
        None => count(config, KeyId::Replicas).map(|(replicas, _)| (replicas / 2 + 1, Origin::Default)),
    }
}

/// Returns the inclusive port range of a listener.
pub(super) fn listener_ports(listener: ListenerName, port: u16, cpus: u16) -> (u16, u16) {
    (port, port.saturating_add(if listener.is_per_cpu() { cpus } else { 0 }))
}

/// Returns the key that sets a listener's address.
pub(super) fn listener_key(listener: ListenerName) -> KeyId {
    match listener {
        ListenerName::Resp => KeyId::ListenResp,
        ListenerName::Native => KeyId::ListenNative,
        ListenerName::Peer => KeyId::ListenPeer,
        ListenerName::Admin => KeyId::ListenAdmin,
    }
}

/// Derives another node's listener port, assuming the same offset from the peer port as on this node. Returns `None` if
/// the result is out of range.
pub(super) fn port_beside(peer_port: u16, own_peer: SocketAddr, own_listener: SocketAddr) -> Option<u16> {
    let distance = i32::from(own_listener.port()) - i32::from(own_peer.port());
    u16::try_from(i32::from(peer_port) + distance).ok().filter(|port| *port != 0)
}

fn check_missing(config: &Config, errors: &mut Vec<ConfigError>) {
    if config.errors.iter().any(|error| hides_keys(&error.problem)) {
        return;
    }
    for key in KEYS {
        let Fallback::Required(what_to_write) = key.default else { continue };
        let mut missing = |origin: Origin| {
            errors.push(ConfigError { origin, problem: Problem::Missing { key, what_to_write } });
        };
        if key.section == PEERS {
            let without = config.peers.iter().filter(|peer| !peer.entries.contains_key(&key.id));
            without.for_each(|peer| missing(peer.origin.clone()));
        } else if !config.entries.contains_key(&key.id) && !config.joins() {
            debug_assert!(SECTIONS.iter().any(|(section, _)| *section == key.section));
            missing(Origin::Default);
        }
    }
}

fn check_quorum(config: &Config, errors: &mut Vec<ConfigError>) {
    let Some((replicas, replicas_origin)) = count(config, KeyId::Replicas) else { return };
    if let Some((write_quorum, origin)) = write_quorum(config)
        && write_quorum > replicas
    {
        push(errors, origin, Conflict::QuorumAboveReplicas { write_quorum, replicas });
    }
    let peers = u64::try_from(config.peers.len()).expect("at most PEERS_MAX");
    // Peers that could not be read are not missing.
    let all_peers_read = !config.errors.iter().any(|error| is_about_peers(&error.problem));
    if replicas > peers + 1 && all_peers_read && !config.joins() {
        push(errors, replicas_origin, Conflict::PeersMissing { replicas, peers });
    }
}

fn is_about_peers(problem: &Problem) -> bool {
    match problem {
        Problem::Value { key, .. } => key.section == PEERS,
        Problem::UnknownSection { nearest, .. } => *nearest == Some(PEERS),
        Problem::NotASection { section, .. } => *section == PEERS,
        Problem::NotAPeer { .. } | Problem::TooManyPeers { .. } => true,
        other => hides_keys(other),
    }
}

/// Whether this problem may have prevented keys from being read.
fn hides_keys(problem: &Problem) -> bool {
    matches!(problem, Problem::Unreadable { .. } | Problem::TooLong | Problem::NotUtf8 | Problem::Syntax { .. })
}

fn check_peers(config: &Config, errors: &mut Vec<ConfigError>) {
    let own_id = count(config, KeyId::NodeId).map(|(id, _)| id);
    let own_listeners = own_listeners(config);
    let mut seen: Vec<(u64, Origin, Option<Endpoint>)> = Vec::with_capacity(config.peers.len());
    for peer in &config.peers {
        let Some((Value::Count(id), id_origin)) = peer.value(KeyId::PeerId) else { continue };
        if own_id == Some(id) {
            push(errors, id_origin.clone(), Conflict::PeerIsSelf { id });
        } else if let Some((_, first, _)) = seen.iter().find(|(other, ..)| *other == id) {
            push(errors, id_origin.clone(), Conflict::PeerTwice { id, first: first.clone() });
        }
        let address = peer_address(peer);
        if let Some((endpoint, origin)) = &address {
            if let Some((other, ..)) = seen.iter().find(|(.., seen)| seen.as_ref() == Some(endpoint)) {
                let conflict = Conflict::PeerAddressTwice { id, other: *other, address: endpoint.to_string() };
                push(errors, origin.clone(), conflict);
            }
            if let Some((listener, first, last)) = own_listener_at(&own_listeners, endpoint) {
                let address = endpoint.to_string();
                push(errors, origin.clone(), Conflict::PeerOnOwnPort { id, address, listener, first, last });
            }
        }
        if let Some((endpoint, origin)) = &address {
            check_derived_ports(config, peer, (id, endpoint, origin), errors);
        }
        seen.push((id, id_origin, address.map(|(endpoint, _)| endpoint)));
    }
}

fn check_derived_ports(
    config: &Config,
    peer: &PeerEntries,
    (id, endpoint, origin): (u64, &Endpoint, &Origin),
    errors: &mut Vec<ConfigError>,
) {
    let own = |listener: ListenerName| match config.value(listener_key(listener)) {
        Some((Value::Address(address), _)) => Some(address),
        _ => None,
    };
    let Some(own_peer) = own(ListenerName::Peer) else { return };
    for (listener, key) in [(ListenerName::Resp, KeyId::PeerResp), (ListenerName::Native, KeyId::PeerNative)] {
        let Some(own_listener) = own(listener).filter(|_| !peer.entries.contains_key(&key)) else {
            continue;
        };
        if port_beside(endpoint.port(), own_peer, own_listener).is_none() {
            let conflict = Conflict::PeerListenerUnknown { id, listener, address: endpoint.to_string() };
            push(errors, origin.clone(), conflict);
        }
    }
}

fn peer_address(peer: &PeerEntries) -> Option<(Endpoint, Origin)> {
    match peer.value(KeyId::PeerAddress) {
        Some((Value::Endpoint(endpoint), origin)) => Some((endpoint, origin)),
        _ => None,
    }
}

/// Returns this node's listener at `endpoint`, if any, with its port range.
fn own_listener_at(listeners: &[OwnListener], endpoint: &Endpoint) -> Option<(ListenerName, u16, u16)> {
    let Endpoint::Ip(address) = endpoint else { return None };
    listeners
        .iter()
        .find(|own| own.address.ip() == address.ip() && (own.first..=own.last).contains(&address.port()))
        .map(|own| (own.kind, own.first, own.last))
}

/// A listener with its inclusive port range.
pub(super) struct OwnListener {
    pub(super) kind: ListenerName,
    pub(super) address: SocketAddr,
    pub(super) first: u16,
    pub(super) last: u16,
    origin: Origin,
}

pub(super) fn own_listeners(config: &Config) -> Vec<OwnListener> {
    let Some(cpus) = cpu_count(config) else { return Vec::new() };
    let own = |listener: ListenerName| match config.value(listener_key(listener)) {
        Some((Value::Address(address), origin)) => {
            let (first, last) = listener_ports(listener, address.port(), cpus);
            Some(OwnListener { kind: listener, address, first, last, origin })
        }
        _ => None,
    };
    ListenerName::ALL.into_iter().filter_map(own).collect()
}

fn check_listeners(config: &Config, errors: &mut Vec<ConfigError>) {
    let Some(cpus) = cpu_count(config) else { return };
    let listeners = own_listeners(config);
    for (index, own) in listeners.iter().enumerate() {
        let (listener, port) = (own.kind, own.first);
        if listener.is_per_cpu() && port > u16::MAX - cpus {
            push(errors, own.origin.clone(), Conflict::PortTooHigh { listener, port, cpus });
        }
        let overlapping = listeners[..index].iter().find(|other| {
            may_share(other.address.ip(), own.address.ip()) && other.first <= own.last && own.first <= other.last
        });
        if let Some(other) = overlapping {
            let (first, second) = ((other.kind, other.first, other.last), (listener, own.first, own.last));
            // Report the error at an explicit setting rather than at a default.
            let origin = if own.origin == Origin::Default { &other.origin } else { &own.origin };
            push(errors, origin.clone(), Conflict::ListenersOverlap { first, second, cpus });
        }
    }
    let has_password = config.entries.contains_key(&KeyId::Requirepass);
    let is_insecure = matches!(config.value(KeyId::Insecure), Some((Value::Flag(true), _)) | None);
    if is_insecure {
        return;
    }
    for own in listeners.iter().filter(|own| !own.address.ip().is_loopback()) {
        let address = own.address.to_string();
        match own.kind {
            // The admin listener has no authentication.
            ListenerName::Admin => push(errors, own.origin.clone(), Conflict::AdminUnprotected { address }),
            ListenerName::Peer if Protection::of(config).authenticates_peers() => {}
            listener if !has_password => push(errors, own.origin.clone(), Conflict::Unprotected { listener, address }),
            _ => {}
        }
    }
}

/// Whether sockets on both addresses would compete for a port.
pub(super) fn may_share(a: IpAddr, b: IpAddr) -> bool {
    a == b || a.is_unspecified() || b.is_unspecified()
}

/// What the log of a node needs for each partition: four of the smallest segments.
const LOG_BYTES_EACH: u64 = 1024;

fn check_sizes(config: &Config, errors: &mut Vec<ConfigError>) {
    let (Some((key_max, key_origin)), Some((value_max, value_origin))) =
        (size(config, KeyId::KeyMax), size(config, KeyId::ValueMax))
    else {
        return;
    };
    let entry_bytes = key_max + value_max + ENTRY_OVERHEAD;
    // Report the error at a key that was set explicitly.
    let place = |other: Origin| {
        [value_origin.clone(), other, key_origin.clone()]
            .into_iter()
            .find(|origin| *origin != Origin::Default)
            .unwrap_or(Origin::Default)
    };
    if let (Some((log_memory, origin)), Some(cpus)) = (size(config, KeyId::LogMemory), cpu_count(config)) {
        let divisor = LOG_SHARE * u64::from(cpus);
        let share_bytes = log_memory / divisor;
        if entry_bytes > share_bytes {
            let log_memory_min = (entry_bytes * divisor).next_multiple_of(MIB);
            let origin = if origin == Origin::Default { place(config.origin(KeyId::Cpus)) } else { place(origin) };
            push(errors, origin, Conflict::EntryBeyondLog { entry_bytes, share_bytes, cpus, log_memory_min });
        }
    }
    if let (Some((log_memory, origin)), Some((partitions, other))) =
        (size(config, KeyId::LogMemory), count(config, KeyId::Partitions))
        && log_memory < partitions * LOG_BYTES_EACH
    {
        let log_memory_min = (partitions * LOG_BYTES_EACH).next_multiple_of(MIB);
        let origin = if origin == Origin::Default { other } else { origin };
        push(errors, origin, Conflict::LogBelowPartitions { partitions, log_memory, log_memory_min });
    }
    for id in [KeyId::WindowBytes, KeyId::OutputMax, KeyId::MemoryMax] {
        let Some((room_bytes, origin)) = size(config, id) else { continue };
        if entry_bytes > room_bytes {
            let room_bytes_min = entry_bytes.next_multiple_of(MIB);
            let key = NAMES_OF_ROOMS.iter().find(|(key, _)| *key == id).expect("the same three keys").1;
            push(errors, place(origin), Conflict::EntryBeyondRoom { key, entry_bytes, room_bytes, room_bytes_min });
        }
    }
}

pub(super) fn count(config: &Config, id: KeyId) -> Option<(u64, Origin)> {
    match config.value(id) {
        Some((Value::Count(count), origin)) => Some((count, origin)),
        _ => None,
    }
}

pub(super) fn size(config: &Config, id: KeyId) -> Option<(u64, Origin)> {
    match config.value(id) {
        Some((Value::Size(bytes), origin)) => Some((bytes, origin)),
        _ => None,
    }
}

fn cpu_count(config: &Config) -> Option<u16> {
    config.cpu_plan().map(|plan| plan.count())
}

fn push(errors: &mut Vec<ConfigError>, origin: Origin, conflict: Conflict) {
    errors.push(ConfigError { origin, problem: Problem::Conflict(conflict) });
}

const MIB: u64 = 1 << 20;

const NAMES_OF_ROOMS: [(KeyId, &str); 3] = [
    (KeyId::WindowBytes, "replication.window_bytes"),
    (KeyId::OutputMax, "limits.output_max"),
    (KeyId::MemoryMax, "node.memory_max"),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::keys::Key;

    #[test]
    fn rooms_are_named_as_in_the_table() {
        for (id, name) in NAMES_OF_ROOMS {
            assert_eq!(Key::of(id).full_name(), name);
        }
    }
}
