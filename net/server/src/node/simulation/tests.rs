//! Sends the mixed pipelines through simulated nodes, across failovers and planned stops. `QUORATE_SEED` chooses another run.

#[expect(dead_code, reason = "the tests with processes use the rest")]
#[path = "../../../../tests/cluster/mixed_pipelines/client.rs"]
mod client;
mod connection;
mod feed;
#[path = "../../../../tests/cluster/mixed_pipelines/grammar.rs"]
mod grammar;
#[expect(unreachable_pub, reason = "it is public in the `quorate` crate")]
#[path = "../../../../src/cli/resp_client/head.rs"]
mod head;
mod links;
mod load;
mod order;
#[expect(dead_code, reason = "the tests with processes use the rest")]
#[path = "../../../../tests/support/reply.rs"]
mod reply;
mod slices;
mod statistics;

use std::cell::RefCell;
use std::panic::catch_unwind;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use quorate_engine::ids::CpuId;
use quorate_engine::slots::slot_of;

use super::process::Process;
use super::{NODES, Options, Simulation, WAIT_MAX, address};
use crate::context::census::Census;
use crate::cpu::Gate;
use crate::io::clock;
use crate::node::{Birth, grace, handover};
use head::Head;
use load::Load;
use reply::{Reply, push_request};

const STANDALONE_PORT: u16 = 6379;

#[test]
fn pipelines_keep_their_order_across_failovers_and_planned_stops() {
    run(seed());
}

#[test]
fn that_test_fails_without_any_one_gate() {
    for gate in Gate::ALL {
        let _removed = gate.remove();
        let Err(panic) = catch_unwind(|| run(seed())) else { panic!("nothing fails without {gate:?}") };
        let message = panic.downcast_ref::<String>().unwrap();
        assert!(message.contains(order::rule_of(gate)), "without {gate:?}: {message}");
    }
}

#[test]
fn a_seed_repeats_its_run() {
    let outcome = || {
        let mut run = Run::new(seed());
        run.survive(Fault::Kill);
        format!("{:?} at {:?}", run.load.into_tally(), clock::now())
    };
    assert_eq!(outcome(), outcome());
}

fn seed() -> u64 {
    std::env::var("QUORATE_SEED").map_or(1, |text| text.parse().expect("QUORATE_SEED is a number"))
}

fn run(seed: u64) {
    println!("seed {seed}");
    let mut run = Run::new(seed);
    NODES.into_iter().for_each(|node| order::check(&mut run.simulation, node));
    let mut faults = [Fault::Kill, Fault::Freeze, Fault::Stop];
    run.rng.shuffle(&mut faults);
    for fault in faults {
        let node = run.survive(fault);
        order::check(&mut run.simulation, node);
    }
    let nodes = run.simulation.settle("the replicas have applied the same entries", |nodes| {
        nodes.iter().all(|node| states(node).map(|state| state.0).eq(states(&nodes[0]).map(|state| state.0)))
    });
    assert!(nodes.iter().all(|node| states(node).eq(states(&nodes[0]))), "the replicas differ");
    let tally = run.load.into_tally();
    println!("{tally:#?}");
    tally.check();
}

/// Returns the applied index and the digest of each replica.
fn states(node: &Census) -> impl Iterator<Item = (u64, u64)> {
    node.groups.iter().flat_map(|group| &group.held).map(|status| (status.applied.0, status.digest))
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    /// The node stands still for longer than a failover takes, and then goes on.
    Freeze,
    Stop,
}

struct Run {
    simulation: Simulation,
    load: Load,
    rng: Rng,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut simulation = Simulation::new(Options {
            seed,
            step: Duration::from_micros(500),
            delay_max: Duration::from_micros(1500),
            has_scrub: true,
            send_total_bytes_max: None,
            settings: |node| format!("listen.standalone = '{}'", address(node, STANDALONE_PORT)),
        });
        simulation.settle("the cluster has formed", |_| true);
        let mut rng = Rng::with_seed(seed);
        Self { simulation, load: Load::new(rng.fork()), rng }
    }

    /// Has a fault hit the leader of the clients' counters under load, and runs until the cluster is whole again. Returns that node.
    fn survive(&mut self, fault: Fault) -> u8 {
        let node = self.leader_of_counters(1);
        self.load.begin();
        let warm_up = Duration::from_millis(self.rng.u64(50..150));
        self.run_for(warm_up);
        println!("{fault:?} of node {node} at {:?}", clock::now());
        match fault {
            Fault::Kill => self.load.record_kill(node),
            Fault::Freeze => {}
            Fault::Stop => self.stop(node),
        }
        let frozen = self.simulation.slot(node).take().filter(|_| matches!(fault, Fault::Freeze));
        self.run_for(Duration::from_millis(500));
        assert_ne!(self.leader_of_counters(node % 3 + 1), node, "there was no failover");
        match frozen {
            Some(process) => *self.simulation.slot(node) = Some(process),
            None => self.simulation.start(node, Birth::Join),
        }
        self.run_for(Duration::from_millis(100));
        self.load.end();
        self.run_until("the clients have finished", |run| run.load.is_finished());
        self.simulation.settle("the node is back", |_| true);
        node
    }

    /// Takes a node through a planned stop, up to its exit.
    fn stop(&mut self, node: u8) {
        let (facts, shared) = (Arc::clone(self.process(node).wake_cpu().facts()), self.process(node).shared());
        let run = RefCell::new(&mut *self);
        let sleep = |duration| run.borrow_mut().run_for(duration);
        shared.stop.begin();
        assert!(handover::run(&facts, &shared, &sleep), "node {node} still leads");
        grace::run(&facts, &shared, true, &sleep);
        shared.stop.drain();
        self.process(node).wake_cpu().stop_accepting();
        self.run_until("the node has drained", |run| run.process(node).wake_cpu().is_finished());
    }

    /// Asks a node which one leads the clients' counters.
    fn leader_of_counters(&mut self, node: u8) -> u8 {
        let mut answer = self.process(node).shared().exchange.request_census(CpuId(0));
        self.run_until("the node has answered", |_| !answer.is_empty());
        let mut held = answer.try_recv().unwrap().groups.into_iter().filter_map(|group| group.held);
        let status = held.find(|status| status.slots.contains(slot_of(client::COUNTER_PREFIX.as_bytes())));
        status.unwrap().leader.0.try_into().unwrap()
    }

    fn process(&mut self, node: u8) -> &mut Process {
        self.simulation.slot(node).as_mut().unwrap()
    }

    fn run_for(&mut self, duration: Duration) {
        let began = clock::now();
        self.run_until("the time has passed", |_| clock::now().since(began) >= duration);
    }

    fn run_until(&mut self, what: &str, is_done: impl Fn(&mut Self) -> bool) {
        let began = clock::now();
        while !is_done(self) {
            assert!(clock::now().since(began) < WAIT_MAX, "timed out waiting until {what}");
            self.simulation.step(|turn| turn());
            self.load.poll(&mut self.simulation);
        }
    }
}
