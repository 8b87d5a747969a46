//! Converts a checked configuration into [`Settings`].

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quorate_engine::ids::NodeId;

use super::{
    ClusterSettings, Limits, ListenSettings, NodeSettings, Note, PeerSettings, ReplicationSettings, SecuritySettings,
    Settings, SinkSettings,
};
use crate::config::check::{core_nodes, listener_key, port_beside, write_quorum};
use crate::config::error::Origin;
use crate::config::keys::{KEYS, Key, KeyId};
use crate::config::security::Protection;
use crate::config::types::{DatabaseAddress, Durability, Io, ListenerName, Poll, SinkMode};
use crate::config::value::Value;
use crate::config::{Config, PeerEntries};

impl Settings {
    /// Converts a configuration that has passed [`crate::config::check`].
    pub(in crate::config) fn from_checked(config: &Config) -> Self {
        let listen = listen(config);
        let peers = config.peers.iter().map(|peer| peer_settings(peer, &listen)).collect();
        let mut settings = Self {
            cluster: cluster(config),
            node: node(config),
            listen,
            security: security(config),
            protection: Protection::of(config),
            limits: limits(config),
            replication: ReplicationSettings {
                window_bytes: size(config, KeyId::WindowBytes),
                copy_rate: size(config, KeyId::CopyRate),
                read_lease: span(config, KeyId::ReadLease),
                suspicion: span(config, KeyId::Suspicion),
                repair: flag(config, KeyId::Repair),
            },
            reads_any: patterns(config, KeyId::ReadsAny).unwrap_or_default(),
            sink: sink(config),
            peers,
            core: match &config.inherited {
                Some(shared) => shared.first_voters.clone(),
                None if config.joins() => Vec::new(),
                None => core_nodes(config).into_iter().map(|id| NodeId(narrow(id))).collect(),
            },
            entries: config.entries.clone(),
            peer_entries: config.peers.clone(),
            inherited: config.inherited.clone(),
            notes: Vec::new(),
            values: KEYS.iter().filter_map(|key| Some((key.id, config.value(key.id)?.0))).collect(),
        };
        settings.notes = notes(&settings);
        settings
    }
}

fn cluster(config: &Config) -> ClusterSettings {
    let id = match config.value(KeyId::ClusterId) {
        Some((Value::Name(id), _)) => id,
        other => unreachable!("the table says cluster.id is a name: {other:?}"),
    };
    let (write_quorum, _) = write_quorum(config).expect("checked: the quorum was read or follows from the replicas");
    ClusterSettings {
        id,
        partitions: narrow(count(config, KeyId::Partitions)),
        replicas: narrow(count(config, KeyId::Replicas)),
        write_quorum: narrow(write_quorum),
    }
}

fn node(config: &Config) -> NodeSettings {
    let cpus = config.cpu_plan().expect("node.cpus has a default");
    let poll = match word(config, KeyId::Poll) {
        "spin" => Poll::Spin,
        "adaptive" => Poll::Adaptive,
        "park" => Poll::Park,
        other => unreachable!("the table has no such word for node.poll: {other}"),
    };
    let io = match word(config, KeyId::Io) {
        "auto" => Io::Auto,
        "uring" => Io::Uring,
        "mio" => Io::Mio,
        other => unreachable!("the table has no such word for node.io: {other}"),
    };
    let durability = match word(config, KeyId::Durability) {
        "memory" => Durability::Memory,
        "async" => Durability::Async,
        "sync" => Durability::Sync,
        other => unreachable!("the table has no such word for node.durability: {other}"),
    };
    // A node that joins has no id yet, and finds its directory by its port.
    let id = config.value(KeyId::NodeId).map(|_| NodeId(narrow(count(config, KeyId::NodeId))));
    let name = id.map_or_else(|| format!("quorate-port-{}", listen(config).peer.port()), |id| format!("quorate-{id}"));
    NodeSettings {
        id: id.unwrap_or(NodeId(u16::MAX)),
        cpus,
        memory_bytes_max: size(config, KeyId::MemoryMax),
        log_bytes: size(config, KeyId::LogMemory),
        poll,
        io,
        data_dir: path(config.value(KeyId::DataDir)).unwrap_or_else(|| name.into()),
        cache: patterns(config, KeyId::Cache).unwrap_or_default(),
        durability,
    }
}

fn listen(config: &Config) -> ListenSettings {
    let address = |listener: ListenerName| match config.value(listener_key(listener)) {
        Some((Value::Address(address), _)) => address,
        other => unreachable!("the table says listen.{} is an address: {other:?}", listener.name()),
    };
    ListenSettings {
        resp: address(ListenerName::Resp),
        native: address(ListenerName::Native),
        peer: address(ListenerName::Peer),
        admin: address(ListenerName::Admin),
        unix: path(config.value(KeyId::ListenUnix)),
        advertise: match config.value(KeyId::ListenAdvertise) {
            Some((Value::Ip(ip), _)) => Some(ip),
            _ => None,
        },
    }
}

fn security(config: &Config) -> SecuritySettings {
    let requirepass = match config.value(KeyId::Requirepass) {
        Some((Value::Secret(secret), _)) => Some(secret),
        _ => None,
    };
    SecuritySettings { requirepass, has_debug_commands: flag(config, KeyId::DebugCommands) }
}

fn limits(config: &Config) -> Limits {
    Limits {
        key_bytes_max: narrow(size(config, KeyId::KeyMax)),
        value_bytes_max: narrow(size(config, KeyId::ValueMax)),
        arguments_len_max: narrow(count(config, KeyId::ArgumentsMax)),
        clients_len_max: narrow(count(config, KeyId::ClientsMax)),
        pipeline_len_max: narrow(count(config, KeyId::PipelineMax)),
        waiters_len_max: narrow(count(config, KeyId::WaitersMax)),
        request_timeout: span(config, KeyId::RequestTimeout),
        output_bytes_max: narrow(size(config, KeyId::OutputMax)),
    }
}

fn sink(config: &Config) -> Option<SinkSettings> {
    let Some((Value::Database(mut database), _)) = config.value(KeyId::SinkDatabase) else { return None };
    if let DatabaseAddress::Redb(path) = &mut database
        && path.as_os_str().is_empty()
    {
        *path = node(config).data_dir.join("keys.redb");
    }
    let mut keys = patterns(config, KeyId::SinkKeys);
    let tables = match config.value(KeyId::SinkTables) {
        Some((Value::Tables(tables), _)) => tables,
        _ => Vec::new(),
    };
    let mode = match word(config, KeyId::SinkMode) {
        "behind" => SinkMode::Behind,
        "group" => SinkMode::Group,
        "sync" => SinkMode::Sync,
        other => unreachable!("the table has no such word for sink.mode: {other}"),
    };
    let mut stricter = Vec::new();
    for (own, id) in [(SinkMode::Sync, KeyId::SinkSync), (SinkMode::Group, KeyId::SinkGroup)] {
        let named = patterns(config, id).unwrap_or_default();
        if let Some(keys) = &mut keys {
            keys.extend_from_slice(&named);
        }
        if own > mode && !named.is_empty() {
            stricter.push((own, named));
        }
    }
    if let (Some(keys), Some((Value::Patterns(cached), _))) = (&mut keys, config.value(KeyId::SinkReadThrough)) {
        keys.extend(cached);
    }
    Some(SinkSettings { database, keys, tables, mode, stricter, interval: span(config, KeyId::SinkInterval) })
}

fn peer_settings(peer: &PeerEntries, own: &ListenSettings) -> PeerSettings {
    let endpoint = |id: KeyId| match peer.value(id) {
        Some((Value::Endpoint(endpoint), _)) => Some(endpoint),
        _ => None,
    };
    let id = match peer.value(KeyId::PeerId) {
        Some((Value::Count(id), _)) => NodeId(narrow(id)),
        other => unreachable!("checked: every peer has an id: {other:?}"),
    };
    let address = endpoint(KeyId::PeerAddress).expect("checked: every peer has an address");
    let beside = |listener: SocketAddr| {
        let port = port_beside(address.port(), own.peer, listener);
        address.with_port(port.expect("checked: the port that follows exists where none was given"))
    };
    PeerSettings {
        id,
        resp: endpoint(KeyId::PeerResp).unwrap_or_else(|| beside(own.resp)),
        native: endpoint(KeyId::PeerNative).unwrap_or_else(|| beside(own.native)),
        unix: path(peer.value(KeyId::PeerUnix)),
        peer: address,
    }
}

fn notes(settings: &Settings) -> Vec<Note> {
    let ClusterSettings { replicas, write_quorum, .. } = *settings.cluster();
    let majority = replicas / 2 + 1;
    let mut notes = Vec::new();
    if write_quorum < majority {
        notes.push(Note::FlexibleQuorum { write_quorum, replicas });
    } else if write_quorum > majority {
        notes.push(Note::StrictQuorum { write_quorum, replicas });
    } else if replicas.is_multiple_of(2) {
        notes.push(Note::EvenReplicas { replicas });
    }
    let address = settings.listen().peer;
    if !address.ip().is_loopback() && !settings.protection.authenticates_peers() {
        notes.push(Note::PeerListenerOpen { address });
    }
    notes
}

fn count(config: &Config, id: KeyId) -> u64 {
    match config.value(id) {
        Some((Value::Count(count), _)) => count,
        other => unreachable!("checked: {} is a count: {other:?}", Key::of(id).full_name()),
    }
}

fn size(config: &Config, id: KeyId) -> u64 {
    match config.value(id) {
        Some((Value::Size(bytes), _)) => bytes,
        other => unreachable!("checked: {} is a size: {other:?}", Key::of(id).full_name()),
    }
}

fn span(config: &Config, id: KeyId) -> Duration {
    match config.value(id) {
        Some((Value::Span(span), _)) => span,
        other => unreachable!("checked: {} is a duration: {other:?}", Key::of(id).full_name()),
    }
}

fn flag(config: &Config, id: KeyId) -> bool {
    match config.value(id) {
        Some((Value::Flag(flag), _)) => flag,
        other => unreachable!("checked: {} is true or false: {other:?}", Key::of(id).full_name()),
    }
}

fn word(config: &Config, id: KeyId) -> &'static str {
    match config.value(id) {
        Some((Value::Word(word), _)) => word,
        other => unreachable!("checked: {} is a word: {other:?}", Key::of(id).full_name()),
    }
}

fn patterns(config: &Config, id: KeyId) -> Option<Vec<String>> {
    match config.value(id) {
        Some((Value::Patterns(patterns), _)) => Some(patterns),
        _ => None,
    }
}

fn path(value: Option<(Value, Origin)>) -> Option<PathBuf> {
    match value {
        Some((Value::Path(path), _)) => Some(path),
        _ => None,
    }
}

/// Narrows a number that the table's range keeps small.
fn narrow<T: TryFrom<u64>>(number: u64) -> T {
    T::try_from(number).unwrap_or_else(|_| unreachable!("the range of the key fits its type: {number}"))
}
