//! The application's state machines: in the test helper, in an embedded cluster, and in the consistent core.

mod clock;
mod output;
mod repair;
mod saving;
pub(crate) mod wall_time;

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU8, Ordering};

use quorate_engine::control::operation::{Decision, Operation, Outcome};
use quorate_engine::control::state::{Birth, Command, MachineError, State};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::NodeId;
use quorate_engine::machine::custom::{Context, Machine, Machines, RestoreError};
use quorate_engine::slots::SlotMap;
use quorate_engine::testing::machine::check;

pub(crate) const SOUND: u8 = 0;
const HASH_ORDER: u8 = 1;
const FORGETFUL: u8 = 2;
const GLOBAL: u8 = 3;
const CAPACITY: u8 = 4;
const PANICKING: u8 = 5;
const STALE_DIGEST: u8 = 6;
const BLIND_DIGEST: u8 = 7;

/// A list of bytes, with one of the mistakes above.
#[derive(Default)]
pub(crate) struct List<const MISTAKE: u8, const LAST: u32 = 1> {
    bytes: Vec<u8>,
    inputs: u8,
}

impl<const MISTAKE: u8, const LAST: u32> Machine for List<MISTAKE, LAST> {
    const NAME: &'static str = "list";
    const VERSIONS: RangeInclusive<u32> = 1..=LAST;

    fn create(_version: u32) -> Self {
        Self::default()
    }

    #[expect(clippy::disallowed_types, reason = "the mistake under test")]
    fn apply(&mut self, _context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        static CALLS: AtomicU8 = AtomicU8::new(0);
        self.bytes.extend(input);
        self.inputs = self.inputs.wrapping_add(1);
        match MISTAKE {
            HASH_ORDER => reply.extend(self.bytes.iter().collect::<std::collections::HashSet<_>>()),
            FORGETFUL => reply.push(self.inputs),
            GLOBAL | BLIND_DIGEST => self.bytes.push(CALLS.fetch_add(1, Ordering::Relaxed)),
            PANICKING => assert!(self.bytes.len() < 10, "too long"),
            _ => reply.extend(self.bytes.len().to_le_bytes()),
        }
    }

    fn query(&self, _input: &[u8], _reply: &mut Vec<u8>) {}

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        out.extend(&self.bytes);
    }

    fn state_digest(&self, _version: u32) -> Option<u64> {
        match MISTAKE {
            STALE_DIGEST => Some(self.inputs.into()),
            BLIND_DIGEST => Some(0),
            _ => None,
        }
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self { bytes: snapshot.into(), inputs: 0 })
    }

    fn used_bytes(&self) -> usize {
        if MISTAKE == CAPACITY { self.bytes.capacity() } else { self.bytes.len() }
    }
}

fn finding<const MISTAKE: u8>() -> String {
    check::<List<MISTAKE, 2>>(0..2, |random| vec![random.to_le_bytes()[0]])
        .map_or_else(|it| it.problem, |()| "none".into())
}

#[test]
fn the_helper_passes_a_sound_machine_and_names_each_mistake() {
    assert_eq!(finding::<SOUND>(), "none");
    for (finding, expected) in [
        (finding::<HASH_ORDER>(), "different replies"),
        (finding::<FORGETFUL>(), "snapshot leaves something out"),
        (finding::<GLOBAL>(), "different states"),
        (finding::<CAPACITY>(), "used_bytes differs"),
        (finding::<PANICKING>(), "apply panicked: too long"),
        (finding::<STALE_DIGEST>(), "state_digest"),
        (finding::<BLIND_DIGEST>(), "different states"),
    ] {
        assert!(finding.starts_with("at input ") && finding.contains(expected), "{finding}");
    }
}

#[test]
fn an_in_process_cluster_runs_a_machine_and_finds_replicas_that_differ() {
    use quorate_engine::embed::Cluster;
    use quorate_engine::machine::{answer::Answer, custom::Call};

    /// Returns the replies to two inputs, and whether the replicas agree.
    fn run<M: Machine>() -> (Vec<Vec<u8>>, bool) {
        let (mut driver, mut replies) = (Cluster::builder().machine::<M>().build_driven().unwrap(), Vec::new());
        for tag in 0..2 {
            driver.submit(tag, Call::new(b"key", "list", b"abc").command(&mut Vec::new())).unwrap();
        }
        while driver.in_flight() > 0 {
            driver.turn(|completion| match completion.result.unwrap().answer() {
                Answer::Bulk(reply) => replies.push(reply.to_vec()),
                other => panic!("{other:?}"),
            });
            std::thread::yield_now();
        }
        (replies, driver.stop().digests_agree())
    }
    assert_eq!(run::<List<SOUND, 2>>(), ([3_usize, 6].map(|len| len.to_le_bytes().to_vec()).into(), true));
    assert!(!run::<List<GLOBAL>>().1);
}

fn log(state: &mut State, operation: Operation) -> Outcome {
    let Operation::Set { key, value, version } = operation else { panic!("{operation:?}") };
    let (caller, number) = (state.current(NodeId(1)).expect("it is registered"), state.journal().next() + 1);
    let decision = Decision::Set { key, value, version };
    state.apply(&Command::Operate { caller, number, decision }).outcome.expect("the number is new")
}

/// Starts a node with a program, and logs what it submits.
fn start(state: &mut State, node: u16, machines: &Machines) {
    while let Some(step) = state.machine_status().and_then(|status| status.next_step(NodeId(node), machines)) {
        assert!(matches!(log(state, step), Outcome::Stored { .. }));
    }
}

#[test]
fn a_version_is_activated_only_when_every_data_node_has_it() {
    let (slots, nodes) = (SlotMap::new(1).unwrap(), (1..=3).map(NodeId).collect());
    let mut state = State::new(Birth { slots, nodes, replicas: 3, write_quorum: 2 });
    for node in 1..=4 {
        let nonce = FeatureVersion::LATEST.nonce(node.into());
        state.apply(&Command::Register { node: NodeId(node), nonce, is_cache: node == 4 });
    }
    let (old, new) = (Machines::default().with::<List<SOUND>>(), Machines::default().with::<List<SOUND, 2>>());
    let status = |state: &State| state.machine_status().unwrap();
    let active = |state: &State| status(state).active_versions().get("list").copied();
    start(&mut state, 1, &new);
    start(&mut state, 2, &new);
    assert_eq!(active(&state), None);
    start(&mut state, 3, &old);
    assert_eq!(active(&state), Some(1));
    assert_eq!(status(&state).missing_from(&Machines::default()), Some(("list", 1)));
    assert_eq!(status(&state).activate("list", None), Err(MachineError::Unsupported { version: 2, nodes: vec![3] }));

    start(&mut state, 3, &new);
    assert_eq!(active(&state), Some(1), "an upgrade waits for the operator");
    let activation = status(&state).activate("list", None).unwrap();
    let mut rolled_back = state.clone();
    start(&mut rolled_back, 2, &old);
    assert!(matches!(log(&mut rolled_back, activation.clone()), Outcome::Refused(_)));
    log(&mut state, activation);
    assert_eq!((active(&state), status(&state).missing_from(&old)), (Some(2), Some(("list", 2))));

    let retirement = status(&state).retire("list").unwrap();
    log(&mut state, retirement);
    start(&mut state, 1, &new);
    assert_eq!((active(&state), status(&state).missing_from(&old)), (None, None));
    assert_eq!(status(&state).activate("list", Some(1)), Err(MachineError::Downgrade { active: 2 }));
}
