//! The model of one group, explored: every state within the named bounds is met, and none of them is what must never be.
//!
//! What the model consists of, and what it leaves out, stands in [`quorate_engine::testing::model`]. The checker is stateright's,
//! breadth first on one thread; it tells states apart by 64 bits.
//!
//! # Sizes
//! In builds without `--cfg planted`. A, B, C, D are nodes 1 to 4; A leads, with B and C as members, and two must hold a write,
//! unless something else is said. All in the table were explored as a whole. `QUORATE_MODEL_LONG=1` explores more, see
//! `sizes.rs`. Of those, only "two takeovers", "a restart, a write" and "a loss with one left" are known to finish.
//!
//! | size | what happens |
//! |---|---|
//! | a takeover | one of B and C takes over, one write |
//! | a takeover, two writes | B takes over, two writes |
//! | two takeovers, no write | B and C take over, twice in all, in any order |
//! | a restart, no write | B takes over; A or C restarts without memory, and copies the log |
//! | a restart of one of a pair | A and B are the members, C takes over with A; B restarts without memory; one write |
//! | from three to four | A, B, C, then A, B, C, D; one write |
//! | and back, no write | then A, B, D |
//! | four members | A, B, C, D are members; B takes over; one write |
//! | a pair, live, then taken over | A and B are the members, then A and C, then C takes over with B; one write |
//! | a pair, taken over twice | A and B are the members; C takes over with B, twice; one write |
//! | a loss with one left, no write | A and B restart without memory; C goes on with A and B, as is accepted |
//! | a loss with nobody left | A and B are the members and restart without memory; B goes on with A, as is accepted; one write |
//! | unordered | B takes over, one write; messages overtake each other |
//! | repeating, no write | B takes over; messages overtake each other, and come again at any time |
//! | a lease, a write | leases run; B takes over; one write; one tick |
//! | a lease of a leader that is to lead again | leases run; B takes over, then A; one tick |
//! | a lease, a renewal | B takes over; a read renews the lease; one tick |
//! | a lease of two ticks, a renewal | the same with leases of two ticks, and two ticks |
//!
//! `cutovers.rs` has the sizes with a split or a merge.
//!
//! # Rows
//! In builds with `--cfg planted`: what the model says when a rule of `docs/replication.md` is taken away. The switch
//! is a rule of [`quorate_engine::planted::rule`], or a bug of [`quorate_engine::planted`] that is the same.
//!
//! | row | switch | found by |
//! |---|---|---|
//! | restamp | `KEEP_STAMPS` | model: Lost |
//! | wipe | `CUT_ON_CONFLICT_ONLY` | model: Lost |
//! | activate-early | bug 13 | model: Lost |
//! | lease-old | `LEASE_OF_MEMBERS` | model: Stale |
//! | lease-new-only | `LEASE_OF_BOTH` | model: Stale |
//! | amnesia | bug 6 | model: Lost |
//! | early-ack-new | `ACTIVE_BEFORE_ACK` | model: Lost |
//! | count-inherited | bug 11 | model: Misattributed |
//! | target-pending | `SEAL_THE_ACTIVE` | model: Lost |
//! | best-by-len | `STAMP_BEFORE_LENGTH` | model: Forked |
//! | ack-last | `ACK_WHAT_MATCHES` | model: Lost |
//! | sealed-leader-goes-on | `SEALED_IS_DEPOSED` | model: Lost |
//! | no-promise | bug 20 | model: Lost |
//! | live-nocas | `LIVE_FROM_ACTIVE` | model: Stale |
//! | seal-majority | `SEAL_QUORUM` | model: Lost |
//! | count-learner | `MEMBERS_COUNT` | model: Lost |
//! | lease-no-wait | `WAIT_FOR_LEASES` | model: Stale |
//! | lease-drift | `WHOLE_GRANT` | model: Stale |
//! | lease-sealed-leader-reads | `SEALED_IS_DEPOSED` | model: Stale |
//! | lease-wait-after | `WAIT_BEFORE_ACTIVE` | model: Stale |
//! | closed-writes | `CLOSED_GROUP_WRITES` | model of a split: Misattributed |
//! | cutover-by-quorum | `CUTOVER_BY_QUORUM` | model of a split: Uncommitted |
//!
//! Of the other rows, *joint-all* is *early-ack-new* where both configurations have the same members, which is so in that row.
//! *lease-sticky* cannot be taken away: that a replica leads and what it was granted are one value, which is gone when it is deposed.
//! The size "a lease of a leader that is to lead again" shows it. In *loss-alive* no rule of the engine is taken away, but the
//! operator's word is not true: A and B, who are declared dead, run and have heard nothing. C goes on with D and acknowledges a
//! write, and then A one that B holds: Outlived, an answer of the old loss generation behind one of the new.
//! So it is in builds without `--cfg planted` too.

use std::time::Instant;

use quorate_engine::testing::model::{Action, Bounds, Change, Cutover, Fault, Model, World};
use stateright::{Checker as _, HasDiscoveries, Model as Checked, Property};

#[cfg(not(planted))]
mod cutovers;
#[cfg(not(planted))]
mod eras;
#[cfg(planted)]
mod rows;
#[cfg(not(planted))]
mod sizes;

/// What the checker explores.
struct Explored(Model, Option<Cutover>);

/// The name of what always holds.
const SOUND: &str = "nothing is what must never be";
/// The name of what shows that a model with a cutover is not stuck before it.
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

/// Explores a model, breadth first, until there is nothing more, or something that must never be; says how large it is, and
/// how that comes about.
#[expect(clippy::disallowed_methods, reason = "how long it took is told, and decides nothing")]
fn checked_with(name: &str, bounds: Bounds, cutover: Option<Cutover>) -> Option<Fault> {
    let (began, told) = (Instant::now(), format!("{bounds:?}"));
    let explored = Explored(Model::with_cutover(bounds, cutover), cutover);
    let checker = explored.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!(
        "{name}: {} unique states, {} generated, depth {}, {:.1} s; {:?}; {told}",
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
