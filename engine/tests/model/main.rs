//! Explores every state of [the model of one group](quorate_engine::testing::model) within given bounds.
//!
//! The checker is stateright's: breadth first, on one thread, with 64-bit fingerprints. `sizes` and `cutovers` must find no
//! violation. With `--cfg planted`, `rows` removes each rule of `docs/replication.md` in turn and must find one.

use std::time::Instant;

use quorate_engine::testing::model::{Action, Bounds, Change, Cutover, Fault, Model, World};
use stateright::{Checker as _, HasDiscoveries, Model as Checked, Property};

#[cfg(not(planted))]
mod cutovers;
mod lease_lengths;
#[cfg(planted)]
mod rows;
#[cfg(not(planted))]
mod sizes;
#[cfg(not(planted))]
mod voters;

/// What the checker explores.
struct Explored(Model, Option<Cutover>);

/// The safety property.
const SOUND: &str = "there is no violation";
/// The property that shows that a model reaches its cutover.
const CUT_OVER: &str = "a successor commits";

impl Checked for Explored {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![self.0.start()]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        actions.extend(self.0.actions(world));
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        Some(self.0.next(world, &action))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let sound = Property::always(SOUND, |_, world: &World| world.fault().is_none());
        let cut_over = Property::sometimes(CUT_OVER, |model: &Self, world| model.0.has_cut_over(world));
        [sound].into_iter().chain(self.1.map(|_| cut_over)).collect()
    }
}

fn checked(name: &str, bounds: Bounds) -> Option<Fault> {
    checked_with(name, bounds, None)
}

fn checked_with(name: &str, bounds: Bounds, cutover: Option<Cutover>) -> Option<Fault> {
    let shown = format!("{bounds:?}");
    find_fault(name, &shown, Explored(Model::with_cutover(bounds, cutover), cutover))
}

/// Explores a model until it is exhausted or a violation is found. Prints its size, and the path to the violation.
#[expect(clippy::disallowed_methods, reason = "the duration is only printed")]
fn find_fault(name: &str, shown: &str, explored: Explored) -> Option<Fault> {
    let (began, cutover) = (Instant::now(), explored.1);
    let checker = explored.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!(
        "{name}: {} unique states, {} generated, depth {}, {:.1} s; {:?}; {shown}",
        checker.unique_state_count(),
        checker.state_count(),
        checker.max_depth(),
        began.elapsed().as_secs_f64(),
        checker.model().0.met(),
    );
    let Some(path) = checker.discovery(SOUND) else {
        assert!(cutover.is_none() || checker.discovery(CUT_OVER).is_some(), "{name}: no successor ever commits");
        return None;
    };
    let fault = path.last_state().fault().cloned();
    let actions = path.into_actions();
    println!("{fault:?} after {} steps:", actions.len());
    actions.iter().for_each(|action| println!("  {}", checker.model().0.describe(action)));
    fault
}

fn takeover(leader: u16, members: &[u16]) -> Change {
    Change::Takeover { leader, members: members.to_vec() }
}

#[cfg(not(planted))]
fn loss(leader: u16, members: &[u16]) -> Change {
    Change::Loss { leader, members: members.to_vec() }
}

fn live(members: &[u16]) -> Change {
    Change::Live { members: members.to_vec() }
}
