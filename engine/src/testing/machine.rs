//! Tests an application's [`Machine`] for determinism, without a cluster.

use core::ops::Range;

use fastrand::Rng;

use super::sim::{self, Subject};
use crate::base::ids::{EntryId, Epoch, LogIndex};
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::custom::Machines;
use crate::machine::custom::{Call, EmitScope, Emitter, Instances, Machine, Versioned};
use crate::machine::snapshot::SnapshotSender;
use crate::machine::state::State;

/// The hash tag lets a machine name streams in its slot.
const KEY: &[u8] = b"{instance}";
const INPUTS_PER_SEED: u64 = 200;

/// What [`check`] has found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("seed {seed}: {problem}")]
#[non_exhaustive]
pub struct Finding {
    /// The seed that reproduces it.
    pub seed: u64,
    /// What went wrong.
    pub problem: String,
}

/// Runs a machine through two tests per seed. `input` makes an input of up to 4,000 bytes from a random number.
///
/// 1. Two replicas apply 200 inputs, and one is restored from its snapshot after each. Their replies, snapshots, sizes,
///    timers, events and [`Machine::state_digest`] must stay equal.
/// 2. A simulated cluster runs several instances through crashes, network faults, moves, splits, merges and restarts. No
///    instance may have a fault, and its replicas must end equal.
///
/// Both go through all [`Machine::VERSIONS`]. A seed takes a second or two in an optimised build.
///
/// The keys of the instances have various hash tags, so [`Machine::output_streams`] must derive its keys from them. The simulated
/// cluster takes events of up to 15,000 bytes. Inputs have no user, and no lease is granted for them.
///
/// # Errors
/// The first non-determinism, panic, failed restore or exceeded limit.
pub fn check<M: Machine>(seeds: Range<u64>, input: impl Fn(u64) -> Vec<u8> + 'static) -> Result<(), Finding> {
    let subject = Subject::of::<M>(input);
    seeds.into_iter().try_for_each(|seed| {
        let result = restore_after_each_input(&subject, seed).and_then(|()| sim::run_machine(seed, subject.clone()));
        result.map_err(|problem| Finding { seed, problem })
    })
}

fn restore_after_each_input(subject: &Subject, seed: u64) -> Result<(), String> {
    let (mut rng, slot, mut time) = (Rng::with_seed(seed), slot_of(KEY), LogTime(0));
    let application = &subject.machines;
    let slots = SlotRange { first: slot, last: slot };
    let [mut kept, mut restored] = [(); 2].map(|()| State::new(slots).with_machines(application));
    let (first, last) = subject.versions.clone().into_inner();
    for number in 0..INPUTS_PER_SEED {
        let input = (subject.input)(rng.u64(..));
        let version = u64::from(first) + number * u64::from(last - first + 1) / INPUTS_PER_SEED;
        let call = Call::new(KEY, subject.name, &input).encode();
        let (write, _) = Versioned::of(&call.command()).expect("it is a call");
        let stamp = write.stamp(u32::try_from(version).unwrap_or(last));
        let call = Command { time: stamp, ..call.command() };
        // From a microsecond to a minute, so that timers of any length are sometimes due and sometimes not.
        time = time.after(1_000 << rng.u8(..26));
        let id = EntryId { epoch: Epoch(1), index: LogIndex(number + 1) };
        let [one, other] = [&mut kept, &mut restored].map(|state| {
            let mut answer = Vec::new();
            state.apply(id, slot, time, &call, &mut AnswerSink::into(&mut answer));
            state.clear_notifications();
            answer
        });
        let located = |problem: String| format!("at input {number}, \"{}\": {problem}", input.escape_ascii());
        let fingerprint = fingerprint_of(&kept).map_err(located)?;
        let compare = |replica: &State, problem: &str| match fingerprint_of(replica).map_err(located)? {
            (digest, _) if digest != fingerprint.0 => Err(located(problem.into())),
            (_, bytes) if bytes != fingerprint.1 => Err(located("used_bytes differs after a restore".into())),
            _ => Ok(()),
        };
        let differing = if one == other { "states, timers or events" } else { "replies" };
        compare(&restored, &format!("two replicas have different {differing}; {CAUSES}"))?;
        restored = copy_of(&mut restored, application);
        compare(&restored, "a restored state has another snapshot or state_digest than the original")?;
        emit_events([&mut kept, &mut restored], id, time);
    }
    Ok(())
}

/// Moves the pending events of the first replica to the streams of both, as a leader does.
fn emit_events(mut replicas: [&mut State; 2], id: EntryId, time: LogTime) {
    let mut entry = Vec::new();
    loop {
        let (instances, keys) = (replicas[0].module(), replicas[0].keys());
        let scope = EmitScope { instances, keys, entry_bytes_max: usize::MAX };
        let Some(slot) = Emitter::default().next_entry(scope, &mut entry) else { return };
        let command = Command::decode(&entry).expect("encoded just now");
        for state in &mut replicas {
            state.apply(id, slot, time, &command, &mut AnswerSink::discard());
            state.clear_notifications();
        }
    }
}

const CAUSES: &str = "the machine is not deterministic, or its snapshot leaves something out";

fn fingerprint_of(state: &State) -> Result<(u64, usize), String> {
    state.module::<Instances>().fingerprints().next().expect("the first call creates the instance").1
}

fn copy_of(state: &mut State, application: &Machines) -> State {
    let (mut copy, mut sender) = (State::uncovered(state.slots()).with_machines(application), SnapshotSender::start());
    while !copy.is_whole() {
        let mut chunk = Vec::new();
        let taken = sender.take(state, usize::MAX, &mut chunk).expect("nothing damages it");
        copy.install(&chunk, taken.is_last).expect("it was encoded just now");
    }
    copy
}
