//! How far a node has come in stopping, whether as planned or after a failure.
//!
//! ```text
//!   Running ── begin ──▶ Leaving(stage) ── fail ──▶ Halted
//!      │                       │ drain               ▲  │
//!      │                       ▼                     │  │
//!      └── fail, drain ───▶ Draining ───── begin ────┘  │
//!                              ▲                        │
//!                              └────────── drain ───────┘
//! ```
//!
//! # Threads
//! Any thread may fail the node; the thread in `Node::stop` makes the other transitions. An `AtomicCell` stores with Release and
//! loads with Acquire, so a thread that sees a phase also sees the failure that caused it.

use crossbeam::atomic::AtomicCell;

use super::stage::Stage;

/// The phase of a node, and the operator's options for its stop, which may arrive in any phase.
#[derive(Debug, Default)]
pub(crate) struct Stop {
    phase: AtomicCell<Phase>,
    command: AtomicCell<StopCommand>,
    /// The callers of `NODE.STOP` that have yet to confirm that they have read its outcome.
    caller_count: AtomicCell<u32>,
    skips_grace: AtomicCell<bool>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Running,
    /// A planned stop moves leadership and clients to other nodes.
    Leaving(Stage),
    /// The node has failed, and a planned stop is in progress. The CPUs refuse new work, but keep their ports.
    Halted,
    /// The CPUs refuse new work, finish the requests in flight, and exit.
    Draining,
}

// Every turn of a CPU loads the phase.
const _: () = assert!(AtomicCell::<Phase>::is_lock_free());

/// The state of `NODE.STOP`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StopCommand {
    /// The node is embedded, so it must not end its process.
    #[default]
    Disabled,
    Enabled,
    Received,
    /// The node has saved its data or failed to, and waits for `quorate stop` to ask which.
    Finished,
}

impl Stop {
    /// Begins a planned stop.
    pub(crate) fn begin(&self) {
        self.update(|phase| if phase.refuses_work() { Phase::Halted } else { Phase::Leaving(Stage::Serving) });
    }

    /// Moves a planned stop to another stage, unless the node has failed.
    pub(crate) fn enter(&self, stage: Stage) {
        self.update(|phase| if phase.refuses_work() { phase } else { Phase::Leaving(stage) });
    }

    pub(super) fn fail(&self) {
        self.update(|phase| match phase {
            Phase::Running | Phase::Draining => Phase::Draining,
            Phase::Leaving(_) | Phase::Halted => Phase::Halted,
        });
    }

    /// Lets the CPUs exit.
    pub(crate) fn drain(&self) {
        self.phase.store(Phase::Draining);
    }

    /// Skips what is left of `node.stop_grace`.
    pub(crate) fn skip_grace(&self) {
        self.skips_grace.store(true);
    }

    pub(crate) fn set_command(&self, command: StopCommand) {
        self.command.store(command);
    }

    /// Records a `NODE.STOP`, whose caller may ask for the outcome.
    pub(crate) fn record_caller(&self) {
        _ = self.caller_count.fetch_update(|count| count.checked_add(1));
        self.set_command(StopCommand::Received);
    }

    /// Records that one caller has read the outcome, if there is one yet.
    pub(crate) fn record_confirmation(&self) {
        if self.command() == StopCommand::Finished {
            _ = self.caller_count.fetch_update(|count| count.checked_sub(1));
        }
    }

    /// Whether every caller of `NODE.STOP` has read the outcome.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.caller_count.load() == 0
    }

    #[inline]
    pub(crate) fn phase(&self) -> Phase {
        self.phase.load()
    }

    pub(crate) fn skips_grace(&self) -> bool {
        self.skips_grace.load()
    }

    pub(crate) fn command(&self) -> StopCommand {
        self.command.load()
    }

    fn update(&self, next: impl Fn(Phase) -> Phase) {
        _ = self.phase.fetch_update(|phase| Some(next(phase)));
    }
}

impl Phase {
    #[inline]
    pub(crate) fn refuses_work(self) -> bool {
        matches!(self, Self::Halted | Self::Draining)
    }

    /// Returns the stage that the CPUs adopt, or `None` if each stays in its current one.
    pub(crate) fn stage(self) -> Option<Stage> {
        match self {
            Self::Running => Some(Stage::Serving),
            Self::Leaving(stage) => Some(stage),
            Self::Halted | Self::Draining => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outcome_is_shown_until_every_caller_has_confirmed_it() {
        let stop = Stop::default();
        stop.record_caller();
        stop.record_caller();
        stop.record_confirmation();
        stop.set_command(StopCommand::Finished);
        for is_confirmed in [false, true, true] {
            stop.record_confirmation();
            assert_eq!(stop.is_confirmed(), is_confirmed);
        }
    }

    #[test]
    fn a_failed_node_never_serves_again_and_exits_only_outside_a_planned_stop() {
        let steps: [fn(&Stop); 3] = [Stop::begin, |stop| stop.enter(Stage::Closing), Stop::drain];
        let (begun, closing) = (Phase::Leaving(Stage::Serving), Phase::Leaving(Stage::Closing));
        for (fails_at, expected) in [
            (0, [Phase::Draining, Phase::Halted, Phase::Halted, Phase::Draining]),
            (1, [begun, Phase::Halted, Phase::Halted, Phase::Draining]),
            (2, [begun, closing, Phase::Halted, Phase::Draining]),
            (3, [begun, closing, Phase::Draining, Phase::Draining]),
        ] {
            let (stop, mut steps) = (Stop::default(), steps.to_vec());
            steps.insert(fails_at, Stop::fail);
            for (step, phase) in steps.into_iter().zip(expected) {
                step(&stop);
                assert_eq!(stop.phase(), phase, "failure at step {fails_at}");
            }
        }
    }
}
