//! Instances whose replicas differ.

use std::cell::Cell;

use quorate_engine::config::Config;
use quorate_engine::control::balance::Order;
use quorate_engine::ids::NodeId;
use quorate_engine::machine::custom::{
    Call, Context, Machine, Machines, Maintenance, OutputStream, RestoreError, SnapshotPart,
};
use quorate_engine::output::Event;
use quorate_engine::testing::cluster::Cluster;

use crate::support::{A, B, C, G, config};

const KEY: &[u8] = b"{k}";
const ALL: &[NodeId] = &[A, B, C];

thread_local! {
    /// How many replicas have applied an input with three steps. The leader is the first.
    static TURN: Cell<usize> = const { Cell::new(0) };
}

/// An input has one step for all replicas, or one for each: a digit to add, a letter to emit, or `!` to panic.
struct Sum(u64);

impl Machine for Sum {
    const NAME: &'static str = "sum";

    fn create(_version: u32) -> Self {
        Self(0)
    }

    fn output_streams(_version: u32, _key: &[u8]) -> Vec<OutputStream> {
        vec![OutputStream::new("{k}:events", 100)]
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        match input[if input.len() == 1 { 0 } else { TURN.replace(TURN.get() + 1) % 3 }] {
            b'!' => panic!("as asked"),
            digit @ b'0'..=b'9' => self.0 += u64::from(digit - b'0'),
            letter => context.append(0, &[(&b"letter"[..], &[letter][..])]),
        }
        self.query(input, reply);
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.0.to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        self.query(b"", out);
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(str::from_utf8(snapshot)?.parse()?))
    }

    fn used_bytes(&self) -> usize {
        size_of::<Self>()
    }
}

fn start(config: Config) -> Cluster {
    TURN.set(0);
    let mut cluster = Cluster::start_with_machines(config, Machines::default().with::<Sum>());
    for node in [A, B, C] {
        cluster.engine_mut(node).set_machine_versions([(Sum::NAME.to_owned(), 1)].into());
    }
    cluster.run_for(5);
    cluster
}

fn input(cluster: &mut Cluster, input: &str) -> String {
    let token = cluster.submit(Call::new(KEY, Sum::NAME, input.as_bytes()).command(&mut Vec::new()));
    cluster.run_for(5);
    cluster.told(token)
}

fn lead(cluster: &mut Cluster, node: NodeId) {
    cluster.order(&Order::MoveLeader(G, node));
    cluster.plan();
    cluster.run_for(300);
    assert_eq!(cluster.record(G).active().leader, node);
}

#[track_caller]
fn assert_freezes(cluster: &mut Cluster, reason: &str) {
    assert!(cluster.run_chores(ALL, 40, |_| {}).is_empty());
    let error = input(cluster, "0");
    assert!(error.contains("FROZEN") && error.contains(reason), "{error}");
}

#[test]
fn a_follower_that_differs_or_panics_is_repaired_while_clients_go_on() {
    for (steps, mut sum) in [("112", 1), ("11!", 1), ("aab", 0)] {
        let mut cluster = start(config());
        input(&mut cluster, steps);
        let repairs = cluster.run_chores(ALL, 60, |cluster| {
            sum += 1;
            assert_eq!(input(cluster, "1"), sum.to_string());
        });
        assert!(repairs == [B] || repairs == [C], "{steps}: {repairs:?}");
        lead(&mut cluster, repairs[0]);
        assert_eq!(input(&mut cluster, "0"), sum.to_string());
        cluster.check();
    }
}

#[test]
fn an_outvoted_leader_gives_up_the_lead_and_is_repaired() {
    for steps in ["211", "!11"] {
        let mut cluster = start(config());
        assert_eq!(input(&mut cluster, steps).contains("may have taken effect"), steps == "!11");
        assert!(cluster.run_chores(ALL, 40, |_| {}).is_empty());
        assert_eq!([A, B, C].map(|node| cluster.unled(node).len()), [1, 0, 0]);
        input(&mut cluster, "4");
        lead(&mut cluster, B);
        assert_eq!(cluster.run_chores(ALL, 20, |_| {}), [A]);
        lead(&mut cluster, A);
        assert_eq!(input(&mut cluster, "0"), "5");
        cluster.check();
    }
}

#[test]
fn without_a_sound_majority_it_stays_frozen_until_a_snapshot_is_loaded() {
    // In the last, the stream has an event that the majority has not emitted.
    for (steps, reason) in [("123", "1=A 2=B 3=C"), ("1!!", "2=fault 3=fault"), ("abb", "2=fault 3=fault")] {
        let mut cluster = start(config());
        input(&mut cluster, steps);
        input(&mut cluster, "1");
        assert_freezes(&mut cluster, reason);
        cluster.submit(Maintenance::Resume.encode(KEY).command());
        assert_freezes(&mut cluster, "cannot be resumed");

        cluster.submit(SnapshotPart { offset: 0, total: 2, bytes: b"70" }.encode(KEY).command());
        cluster.submit(Maintenance::Resume.encode(KEY).command());
        cluster.run_chores(ALL, 100, |cluster| assert_eq!(input(cluster, "0"), "70"));
        lead(&mut cluster, C);
        assert_eq!(input(&mut cluster, "1"), "71");
        assert!(cluster.run_chores(ALL, 40, |_| {}).is_empty());
        cluster.check();
    }
}

#[test]
fn an_instance_that_keeps_differing_is_frozen() {
    let mut cluster = start(config());
    for _ in 0..3 {
        input(&mut cluster, "112");
        assert_eq!(cluster.run_chores(ALL, 40, |_| {}).len(), 1);
    }
    input(&mut cluster, "112");
    assert_freezes(&mut cluster, "keeps differing");
}

#[test]
fn an_instance_is_frozen_if_repair_is_off() {
    let mut cluster = start(Config { repair: false, ..config() });
    input(&mut cluster, "112");
    assert_freezes(&mut cluster, "repair is off");
}

#[test]
fn without_chores_a_follower_that_fails_an_audit_stops_its_instance() {
    let mut cluster = start(config());
    cluster.engine_mut(A).disable_chores();
    input(&mut cluster, "122");
    cluster.run_for(1_500);
    assert_eq!([A, B, C].map(|node| cluster.engine(node).instance_counts().frozen), [0, 1, 1]);
}

#[test]
fn two_members_that_differ_do_not_wait_for_the_third_for_ever() {
    let mut cluster = start(config());
    cluster.isolate(C);
    input(&mut cluster, "121");
    assert!(cluster.run_chores(&[A, B], 240, |_| {}).is_empty());
    let error = input(&mut cluster, "0");
    assert!(error.contains("FROZEN") && error.contains("1=A 2=B"), "{error}");
}

#[test]
fn a_load_reserves_what_the_state_may_take() {
    let mut cluster = start(Config { memory_bytes_max: 12 << 20, ..config() });
    assert_eq!(input(&mut cluster, "1"), "1");
    cluster.submit(Maintenance::Freeze.encode(KEY).command());
    let token = cluster.submit(SnapshotPart { offset: 0, total: 1, bytes: b"7" }.encode(KEY).command());
    cluster.run_for(5);
    assert!(cluster.told(token).starts_with("OOM"), "{}", cluster.told(token));
}

#[test]
fn a_majority_that_stopped_before_a_freeze_does_not_undo_answered_inputs() {
    let mut cluster = start(config());
    assert_eq!(input(&mut cluster, "1!!"), "1");
    cluster.submit(Maintenance::Freeze.encode(KEY).command());
    cluster.submit(Maintenance::Resume.encode(KEY).command());
    assert_freezes(&mut cluster, "cannot be resumed");
}

#[test]
fn new_instances_do_not_cause_snapshots_for_ever() {
    let (mut cluster, mut round, mut was_frozen) = (start(config()), 0_u32, false);
    let repairs = cluster.run_chores(ALL, 600, |cluster| {
        if round.is_multiple_of(20) {
            was_frozen |= input(cluster, "0").contains("too many repairs");
            cluster.submit(Maintenance::Delete.encode(KEY).command());
            input(cluster, "11!");
        }
        round += 1;
    });
    assert!(was_frozen && (12..=24).contains(&repairs.len()), "{repairs:?}");
}

#[test]
fn a_leader_stays_if_every_member_is_outvoted_on_some_instance() {
    let mut cluster = start(config());
    for (key, steps) in [("{k}b", "1!1"), ("{k}c", "11!"), ("{k}", "!11")] {
        cluster.submit(Call::new(key.as_bytes(), Sum::NAME, steps.as_bytes()).command(&mut Vec::new()));
        cluster.run_for(5);
    }
    assert_eq!(cluster.run_chores(ALL, 40, |_| {}).len(), 2);
    assert!(cluster.unled(A).is_empty());
    assert!(input(&mut cluster, "0").contains("every member needs a repair"));
}

#[test]
fn a_repair_is_cancelled_when_the_write_quorum_needs_its_receiver() {
    assert_eq!(input(&mut interrupt_repair(None), "1"), "2");
}

#[test]
fn a_repair_is_cancelled_when_its_instance_is_frozen_or_deleted() {
    assert!(input(&mut interrupt_repair(Some(Maintenance::Freeze)), "1").contains("FROZEN"));
    assert_eq!(input(&mut interrupt_repair(Some(Maintenance::Delete)), "1"), "1");
}

/// Once a slow repair has begun, applies `maintenance` and cuts off the sound follower.
fn interrupt_repair(maintenance: Option<Maintenance>) -> Cluster {
    let mut cluster = start(Config { copy_rate: 128 << 10, has_adaptive_copy_rate: false, ..config() });
    for key in 0..100_u8 {
        cluster.set(&[key], &[0; 16_000]);
        cluster.run_for(1);
    }
    input(&mut cluster, "11!");
    let mut is_cut = false;
    let repairs = cluster.run_chores(ALL, 60, |cluster| {
        let receiver = cluster
            .events()
            .iter()
            .find_map(|(_, event)| if let Event::SnapshotStarted { to, .. } = event { Some(to.node) } else { None });
        if let Some(receiver) = receiver.filter(|_| !is_cut) {
            if let Some(maintenance) = maintenance {
                cluster.submit(maintenance.encode(KEY).command());
                cluster.run_for(20);
            }
            cluster.isolate(if receiver == B { C } else { B });
            is_cut = true;
        }
    });
    assert!(is_cut && repairs.is_empty(), "{repairs:?}");
    cluster
}
