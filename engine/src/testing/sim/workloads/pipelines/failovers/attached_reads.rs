//! Stories about the order of an [attached read](crate::group::reads::attached) and the requests behind it.

use super::Story;
use crate::base::slots::slot_of;
use crate::machine::command::{Command, Op};
use crate::testing::collections::Counting;
use crate::testing::sim::node::Inbound;
use crate::testing::sim::plan::MS;
use crate::testing::sim::routing::Outcome;

/// The read's entry is of another slot. If a takeover replaced it, the read would be resent after the script had its result.
#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_script_without_effect_is_not_answered_before_an_attached_read() {
    let mut story = Story::in_busy_slot();
    story.node = story.leader;
    // This read brings the read lease, and the write renews it.
    story.send(0);
    story.wait(5 * MS);
    story.write(1, 5 * MS);
    let (key, slots) = (story.key(), story.sim.placement.slots().slots_of(story.group));
    let is_beside = |other: &String| {
        let slot = slot_of(other.as_bytes());
        slots.contains(slot) && slot != slot_of(key.as_bytes())
    };
    let other = (0..10_000).map(|number: u32| number.to_string()).find(is_beside).unwrap();

    story.submit(&Command { value: b"1", ..Command::new(Op::Set, key.as_bytes()) });
    story.wait(MS / 2);
    story.submit(&Command { value: b"1", ..Command::new(Op::Set, other.as_bytes()) });
    let read = story.operation(&Command::new(Op::Get, key.as_bytes()));
    let script = story.operation(&Counting::Read.of(&key).command());
    story.sim.deliver(story.node, Inbound::Operations(vec![read, script]));

    let [write, read, script] = [1, 2, 3].map(|number| {
        let outcome = story.outcome(number);
        let Outcome::Done(at, _) = outcome else { panic!("{outcome:?}") };
        at.id
    });
    assert_eq!(read, write, "the read is attached");
    assert!(script >= read, "the script ran at {script:?}, before {read:?}");
}
