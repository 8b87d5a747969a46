//! Stories in which a client of the leader's own node sends writes with request ids, and calls to a machine.

use core::ops::ControlFlow;
use core::time::Duration;

use super::{RESENT, Story, start};
use crate::base::ids::NodeId;
use crate::base::slots::slot_of;
use crate::config::{Config, GroupConfig};
use crate::control::record::ChangeKind;
use crate::control::state::{Command as Decision, Planned};
use crate::machine::answer::Answer;
use crate::machine::application::{ApplicationId, Contents};
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Op};
use crate::machine::custom::{BLOCKED, Call, Context, Machine, OutputStream, RestoreError};
use crate::testing::sim::Subject;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::routing::Outcome;
use crate::testing::sim::swarm::{Feature, Features};

const RETENTION: Duration = Duration::from_secs(60);

/// Replies with the number of its inputs, and has an event for each.
struct Counter(u64);

impl Machine for Counter {
    const NAME: &'static str = "counter";

    fn create(_version: u32) -> Self {
        Self(0)
    }

    fn output_streams(_version: u32, key: &[u8]) -> Vec<OutputStream> {
        vec![OutputStream::new([key, &b":events"[..]].concat(), 100)]
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        self.0 += 1;
        context.append(0, &[(&b"input"[..], input)]);
        self.query(input, reply);
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.0.to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(u64::from_le_bytes(snapshot.try_into()?)))
    }

    fn used_bytes(&self) -> usize {
        size_of::<Self>()
    }
}

/// Returns a story at the leader's node, another node, and a hash tag of the group.
fn at_leader() -> (Story, NodeId, String) {
    let features = Features::default().with(&[Feature::LazyFollowers]);
    let config = Config { log_bytes: 16 << 20, ..Config::default() };
    let subject = Some(Subject::of::<Counter>(|_| Vec::new()));
    let plan = Plan { partitions: 64, pipelines: 1, config, subject, ..Plan::quiet(3, features) };
    let mut story = Story::at_follower_of(start(plan));
    let follower = core::mem::replace(&mut story.node, story.leader);
    let slots = story.sim.placement.slots().slots_of(story.group);
    let mut tags = (0..10_000).map(|number: u32| format!("{{{number}}}"));
    let tag = tags.find(|tag| slots.contains(slot_of(tag.as_bytes()))).unwrap();
    (story, follower, tag)
}

impl Story {
    fn increment_with_id(&mut self, key: &str, id: u32) {
        let mut write = Vec::new();
        Command { number: 1, ..Command::new(Op::Increment, key.as_bytes()) }.encode_into(&mut write);
        let id = ApplicationId::encode(key.as_bytes(), &id.to_le_bytes(), Contents::default(), RETENTION);
        self.submit(&Carried { fence: None, request: id.as_deref() }.around(&write));
    }

    /// Without a request id, so a call that ran twice would count twice.
    fn call_counter(&mut self, key: &str) {
        self.submit(&Call::new(key.as_bytes(), Counter::NAME, b"order").encode().command());
    }

    /// Returns a number as text, or the code of an error.
    fn reply_text(&mut self, number: usize) -> String {
        let outcome = self.outcome(number);
        let Outcome::Done(_, answer) = &outcome else { panic!("request {number}: {outcome:?}") };
        match Answer::read(answer) {
            Some((Answer::Int(count), _)) => count.to_string(),
            Some((Answer::Bulk(text) | Answer::Error(text), _)) => {
                String::from_utf8_lossy(text).split(' ').next().unwrap().to_owned()
            }
            other => panic!("request {number}: {other:?}"),
        }
    }

    fn entry_has_serial(&mut self, number: usize) -> bool {
        let outcome = self.outcome(number);
        let Outcome::Done(at, _) = outcome else { panic!("request {number}: {outcome:?}") };
        let (engine, mut found) = (self.sim.nodes[&self.leader].engine().unwrap(), None);
        let read = engine.read_log(self.group, at.id.index, |entry| {
            found = Some(entry.has_serial());
            ControlFlow::Break(())
        });
        read.ok().and(found).unwrap()
    }

    fn hold_back_entries(&mut self) {
        for other in self.sim.other_nodes(self.leader) {
            self.sim.links.stall(self.leader, other, self.sim.now + 300 * MS);
        }
    }

    fn replace_leader(&mut self, leader: NodeId) {
        let (GroupConfig { group, members, write_quorum, .. }, kind) = (self.active().clone(), ChangeKind::Takeover);
        let version = self.sim.core.as_ref().unwrap().state.group(group).unwrap().version();
        self.sim.decide(&Decision::Change(vec![Planned { group, version, kind, leader, members, write_quorum }]));
    }
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_write_with_an_id_and_a_call_have_no_serial_at_their_leader() {
    let (mut story, follower, tag) = at_leader();
    let key = format!("{tag}n");
    story.increment_with_id(&key, 1);
    story.call_counter(&tag);
    let call = Call::new(tag.as_bytes(), Counter::NAME, b"order").with_id(b"call", RETENTION).unwrap();
    story.submit(&call.command(&mut Vec::new()));
    assert_eq!([0, 1, 2].map(|number| story.reply_text(number)), ["1", "1", "2"]);
    assert_eq!([0, 1, 2].map(|number| story.entry_has_serial(number)), [false; 3]);

    story.node = follower;
    story.increment_with_id(&key, 2);
    story.call_counter(&tag);
    assert_eq!([3, 4].map(|number| story.entry_has_serial(number)), [true; 2]);
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_deposed_leader_resends_calls_and_writes_with_ids_once_and_in_order() {
    let (mut story, follower, tag) = at_leader();
    for id in 0..20 {
        if id == 10 {
            story.hold_back_entries();
        }
        story.increment_with_id(&format!("{tag}n"), id);
        story.call_counter(&tag);
    }
    story.replace_leader(follower);
    for number in 0..40 {
        assert_eq!(story.reply_text(number), (number / 2 + 1).to_string(), "request {number}");
    }
    assert!(story.has_reached(RESENT));
}

/// The deletion follows a call that has its stream, so it is queued, and so is the second call. Only these two have a serial.
#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_blocked_call_that_is_resent_stays_ahead_of_queued_writes() {
    let (mut story, follower, tag) = at_leader();
    let stream = format!("{tag}:events");
    story.submit(&Command { value: b"text", ..Command::new(Op::Set, stream.as_bytes()) });
    story.wait(10 * MS);
    story.hold_back_entries();
    story.call_counter(&tag);
    story.submit(&Command::new(Op::GetDelete, stream.as_bytes()));
    story.call_counter(&tag);
    story.replace_leader(follower);
    assert_eq!([1, 2, 3].map(|number| story.reply_text(number)), ["WRONGTYPE", "text", "1"]);
    assert!(story.has_reached(RESENT));
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_leader_replaces_the_version_and_marks_of_a_resent_call() {
    let (mut story, _, tag) = at_leader();
    let call = Call::new(tag.as_bytes(), Counter::NAME, b"order").encode();
    story.submit(&Command { time: BLOCKED | 7, ..call.command() });
    assert_eq!(story.reply_text(0), "1");
}
