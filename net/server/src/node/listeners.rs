//! Opens the transport and the listeners of one CPU.

use std::sync::Arc;

use quorate_engine::ids::CpuId;

use super::binder::Binder;
use super::facts::Facts;
use super::{StartError, listen_exclusively};
use crate::config::{Io, ListenerName, Settings};
use crate::context::Shared;
use crate::context::bell::Wakeup;
use crate::context::greeting::ListenerKind;
use crate::cpu::{Cpu, Link};
use crate::driver::Driver;
use crate::io::transport::{self, Address, IoChoice, ListenOptions, PortSharing, Remote, TransportSettings};
use crate::scheduler;

/// Opens everything that belongs to one CPU, on its own thread.
pub(super) fn open_cpu(
    cpu: CpuId,
    facts: Arc<Facts>,
    shared: Arc<Shared>,
    links: Vec<Link>,
    bell: Arc<Wakeup>,
    binder: &Binder,
) -> Result<Driver, StartError> {
    if let Some(number) = facts.settings.node().cpus.pinned(usize::from(cpu.0)) {
        scheduler::reserve(&facts.settings.node().cpus);
        scheduler::pin(number);
    }
    let settings = transport_settings(&facts.settings);
    let choice = match facts.settings.node().io {
        Io::Auto => IoChoice::Auto,
        Io::Uring => IoChoice::Uring,
        Io::Mio => IoChoice::Mio,
    };
    let (mut transport, choice) = transport::open(choice, &settings)?;
    let _ = bell.waker.set(transport.waker());
    let _ = shared.io.set(choice);
    let mut state = Cpu::new(cpu, Arc::clone(&facts), Arc::clone(&shared), links, &settings);
    for (service, kind, key, remote) in [
        (ListenerName::Resp, ListenerKind::Resp, "listen.resp", Remote::Client),
        (ListenerName::Native, ListenerKind::Native, "listen.native", Remote::Client),
        (ListenerName::Peer, ListenerKind::Peer, "listen.peer", Remote::Node),
    ] {
        let addresses = addresses_of(&facts, service, cpu);
        let failed = |address: &Address, source| StartError::Listen { address: address.to_string(), key, source };
        // First, so that a peer which finds a Unix socket knows whether there is shared memory too.
        let shared_paths =
            addresses.iter().filter_map(|(address, _)| address.shared_path()).filter(|_| service != ListenerName::Resp);
        for path in shared_paths {
            if facts.settings.has_shared_memory() {
                let listener = binder.bind(|| transport.listen_shared(path.clone()));
                let address = Address::Unix(path);
                state.add_listener(listener.map_err(|source| failed(&address, source))?, kind, &address);
            } else {
                transport::remove_stale_socket(&path);
            }
        }
        for (address, port) in &addresses {
            let options = ListenOptions { port: *port, remote, ..ListenOptions::default() };
            let listener = binder.bind(|| transport.listen(address, options));
            state.add_listener(listener.map_err(|source| failed(address, source))?, kind, address);
        }
    }
    if let Some(bound) = facts.settings.standalone() {
        let (key, address) = ("listen.standalone", Address::Tcp(bound));
        let port = base_port_sharing(&facts);
        if port == PortSharing::Shared && cpu == CpuId(0) {
            // No exclusive port goes with this one, so another node at the same address would silently get half of the clients.
            drop(listen_exclusively(binder, bound, key)?);
        }
        let options = ListenOptions { port, remote: Remote::Client, ..ListenOptions::default() };
        let listener = binder.bind(|| transport.listen(&address, options));
        let listener = listener.map_err(|source| StartError::Listen { address: address.to_string(), key, source })?;
        state.add_listener(listener, ListenerKind::Resp, &address);
    }
    Ok(Driver::new(state, transport, bell, shared, facts.settings.node().poll))
}

/// Returns where one CPU listens: its own port, and for clients the base port, shared with the other CPUs.
fn addresses_of(facts: &Facts, service: ListenerName, cpu: CpuId) -> Vec<(Address, PortSharing)> {
    let listen = facts.settings.listen();
    // The control thread owns the base peer port.
    let base = (service != ListenerName::Peer).then(|| (Address::Tcp(listen.base(service)), base_port_sharing(facts)));
    // Sockets in the file system cannot be shared: the base one belongs to the first CPU.
    let has_base_socket = base.is_some() && cpu == CpuId(0);
    let base_socket = listen.unix_socket(service, None).filter(|_| has_base_socket);
    let mut addresses: Vec<(Address, PortSharing)> = base.into_iter().collect();
    addresses.push((Address::Tcp(listen.of_cpu(service, cpu)), PortSharing::Exclusive));
    // A node that waits for the ports of a running one must not get half of its clients meanwhile.
    addresses.sort_by_key(|(_, port)| *port == PortSharing::Shared);
    addresses.extend(base_socket.map(|path| (Address::Unix(path), PortSharing::Exclusive)));
    addresses.extend(listen.unix_socket(service, Some(cpu)).map(|path| (Address::Unix(path), PortSharing::Exclusive)));
    addresses
}

fn base_port_sharing(facts: &Facts) -> PortSharing {
    if facts.cpu_count == 1 { PortSharing::Exclusive } else { PortSharing::Shared }
}

pub(super) fn transport_settings(settings: &Settings) -> TransportSettings {
    let clients = u32::try_from(settings.limits().clients_len_max).unwrap_or(u32::MAX);
    let output = settings.limits().output_bytes_max;
    let default = TransportSettings::default();
    TransportSettings {
        connections_max: clients.saturating_add(64).min(1 << 20),
        send_bytes_max: output.max(default.send_high_bytes),
        ..default
    }
}
