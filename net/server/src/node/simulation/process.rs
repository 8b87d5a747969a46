//! One simulated node: a CPU and a control thread, which take turns. Dropping it kills the node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::ids::CpuId;
use quorate_engine::scheduler::Budget;
use quorate_engine::time::Instant;

use crate::config::ListenerName;
use crate::context::Shared;
use crate::context::bell::Wakeup;
use crate::context::facts::Facts;
use crate::context::greeting::ListenerKind;
use crate::control::Control;
use crate::cpu::Cpu;
use crate::io::clock;
use crate::io::transport::memory::{MemoryTransport, Network};
use crate::io::transport::{Address, Handler as _, Outbox, TransportSettings};
use crate::node::{Birth, load_control};
use crate::script;

/// Nothing wakes a simulated control thread for the requests of its CPU, so it polls for them.
const CONTROL_POLL: Duration = Duration::from_millis(5);

pub(super) struct Process {
    shared: Arc<Shared>,
    bell: Arc<Wakeup>,
    cpu: Cpu,
    cpu_transport: MemoryTransport,
    /// When the CPU runs without input; `None` for never.
    cpu_at: Option<Instant>,
    control: Control,
    control_transport: MemoryTransport,
    control_at: Instant,
}

impl Process {
    pub(super) fn start(facts: Facts, birth: Birth, settings: &TransportSettings, network: &mut Network) -> Self {
        let (facts, bell, now) = (Arc::new(facts), Wakeup::new(), clock::now());
        let shared = Arc::new(Shared::new(&facts, std::slice::from_ref(&bell), None));
        let listen = facts.settings.listen();
        let mut cpu = Cpu::new(CpuId(0), Arc::clone(&facts), Arc::clone(&shared), Vec::new(), settings);
        let mut cpu_transport = MemoryTransport::default();
        for (kind, address) in [
            (ListenerKind::Resp, Some(listen.resp)),
            (ListenerKind::Resp, facts.settings.standalone()),
            (ListenerKind::Peer, Some(listen.of_cpu(ListenerName::Peer, CpuId(0)))),
        ] {
            let Some(address) = address.map(Address::Tcp) else { continue };
            cpu.add_listener(cpu_transport.listen(network, address.clone()), kind, &address);
        }
        let mut control_transport = MemoryTransport::default();
        control_transport.listen(network, Address::Tcp(listen.peer));
        let outbox = Outbox::new(&TransportSettings::default());
        let control = load_control(facts, Arc::clone(&shared), (birth, None), fastrand::u64(..), outbox);
        let control = control.unwrap_or_else(|error| panic!("{error}"));
        shared.memory.forgo_compaction();
        Self { shared, bell, cpu, cpu_transport, cpu_at: Some(now), control, control_transport, control_at: now }
    }

    /// Opens the native listener. It is closed at first, since this transport polls each listener in every turn.
    pub(super) fn listen_native(&mut self, network: &mut Network) {
        let address = Address::Tcp(self.cpu.facts().settings.listen().native);
        self.cpu.add_listener(self.cpu_transport.listen(network, address.clone()), ListenerKind::Native, &address);
    }

    /// Runs a turn of the CPU unless it sleeps, as with `node.poll = "park"`.
    pub(super) fn turn_cpu(&mut self, network: &mut Network, measure: fn(&mut dyn FnMut())) {
        let now = clock::now();
        let is_due = self.bell.doorbell.take() != 0 || self.cpu_at.is_some_and(|at| at <= now);
        measure(&mut || {
            let has_received = self.cpu_transport.deliver(&mut self.cpu);
            if has_received {
                collect_script_garbage();
            }
            if has_received || is_due {
                let has_worked = self.cpu.end_turn(has_received);
                self.cpu.take_load();
                self.cpu_at = if has_worked { Some(now) } else { self.cpu.park_until().unwrap_or(Some(now)) };
            }
        });
        collect_script_garbage();
        self.cpu_transport.flush(network, self.cpu.outbox());
    }

    pub(super) fn turn_control(&mut self, network: &mut Network) {
        let (control, now) = (&mut self.control, clock::now());
        if self.control_transport.deliver(control) || self.control_at <= now {
            self.control_at = control.begin_turn(None).min(now.saturating_add(CONTROL_POLL));
            if control.has_backlog() {
                control.handle_backlog();
                self.control_at = now;
            }
            self.control_transport.flush(network, control.outbox());
        }
    }

    /// Panics if the node has failed, or has contained a panic.
    pub(super) fn check(&self) {
        let termination = &self.shared.termination;
        assert!(termination.failure().is_none(), "{:?}", termination.failure());
        assert_eq!(termination.replica_panics.load(Ordering::Relaxed), 0, "a replica has panicked");
    }

    pub(super) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    /// Wakes the CPU and returns it.
    #[cfg(test)]
    pub(super) fn wake_cpu(&mut self) -> &mut Cpu {
        self.cpu_at = Some(clock::now());
        &mut self.cpu
    }
}

/// Leaves nothing to the background job. The interpreters of a thread outlive a simulation, so the next run of a seed would
/// find other garbage in them, and take other turns.
fn collect_script_garbage() {
    while script::has_garbage() {
        script::collect_garbage(&mut { Budget::UNLIMITED });
    }
}
