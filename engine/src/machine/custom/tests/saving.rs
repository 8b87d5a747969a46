//! Copies of instances whose snapshots are far larger than their estimates, or fail.

use super::*;
use crate::base::ids::NodeId;

/// Counts its inputs, and pads its snapshot. The input `break` panics if `STOPS`, and otherwise makes its snapshot panic.
struct Padded<const STOPS: bool> {
    count: u8,
    is_broken: bool,
}

const SNAPSHOT_BYTES: usize = 1 << 20;

impl<const STOPS: bool> Machine for Padded<STOPS> {
    const NAME: &'static str = "text";

    fn create(_version: u32) -> Self {
        Self { count: 0, is_broken: false }
    }

    fn apply(&mut self, _context: &mut Context<'_>, input: &[u8], _reply: &mut Vec<u8>) {
        assert!(!STOPS || input != b"break", "as asked");
        self.is_broken |= input == b"break";
        self.count += 1;
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.count.to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        assert!(!self.is_broken, "as asked");
        *out = vec![self.count; SNAPSHOT_BYTES];
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self { count: *snapshot.get(SNAPSHOT_BYTES - 1).ok_or("too short")?, is_broken: false })
    }

    fn used_bytes(&self) -> usize {
        1
    }
}

#[test]
fn a_copy_ends_although_large_instances_of_one_slot_change_before_every_chunk() {
    let machines = Machines::default().with::<Padded<false>>();
    let (mut original, mut sender) = (Replica::new(&machines), SnapshotSender::start());
    let mut copy = Replica { state: State::uncovered(original.state.slots()).with_machines(&machines), ..original };
    let keys: Vec<String> = (0..8).map(|number| format!("{{k}}{number}")).collect();
    let call = |replica: &mut Replica, key: &String| {
        replica.apply(&Command { time: 1, ..Call::new(key.as_bytes(), "text", b"").encode().command() });
    };
    for key in &keys {
        call(&mut original, key);
    }
    copy.index = original.index;
    let has_ended = (0..20).any(|_| {
        for key in &keys[..5] {
            call(&mut original, key);
            call(&mut copy, key);
        }
        let mut chunk = Vec::new();
        let is_last = sender.take(&mut original.state, 64, &mut chunk).unwrap().is_last;
        copy.state.install(&chunk, is_last).unwrap();
        is_last
    });
    assert!(has_ended);
    for query in keys.iter().map(|key| Call::query(key.as_bytes(), "text", b"").encode()) {
        assert_eq!(copy.read(&query), original.read(&query));
    }
}

#[test]
fn only_a_state_that_has_existed_can_be_lacking() {
    let lacking = |replica: &Replica| replica.instances().without_state().collect::<Vec<_>>();
    let mut original = Replica::new(&machines::<0>());
    original.call("unreadable");
    assert_eq!(lacking(&original.copy(&machines::<0>())), ["instance \"k\" (restore failed: bad magic)"]);
    original.call("panic");
    assert!(lacking(&original).is_empty() && lacking(&original.copy(&Machines::default())).is_empty());

    let mut uncreated = Replica::new(&machines::<0>());
    assert!(uncreated.call_at(3, "a").starts_with("MACHINEFAULT"));
    assert!(lacking(&uncreated.copy(&machines::<0>())).is_empty());
}

#[test]
fn a_resumption_repairs_a_replica_without_state_but_not_one_whose_snapshot_fails() {
    fn dispute(replica: &Replica) -> Dispute<'_> {
        replica.instances().disputes().next().unwrap().1
    }
    let (nodes, machines) = ([1, 2, 3].map(NodeId), Machines::default().with::<Padded<false>>());
    let (mut behind, mut ahead) = (Replica::new(&Machines::default().with::<Padded<true>>()), Replica::new(&machines));
    for replica in [&mut behind, &mut ahead] {
        replica.call("first");
        replica.call("break");
    }
    let complaint = dispute(&behind).report(nodes[0]).unwrap();
    for replica in [&mut behind, &mut ahead] {
        replica.apply(&complaint.command());
        replica.maintain(Maintenance::Freeze);
        replica.maintain(Maintenance::Resume);
    }
    let lost = ahead.copy(&machines);
    let votes = [(&behind, 0), (&ahead, 1), (&lost, 2)].map(|(it, at)| dispute(it).report(nodes[at]).unwrap());
    for vote in &votes {
        behind.apply(&vote.command());
    }
    assert_eq!(dispute(&behind).verdict(&nodes), Verdict::Failed("it cannot be resumed"));
    assert_eq!(dispute(&behind).verdict(&[nodes[0], nodes[2]]), Verdict::Repair(vec![nodes[2]]));
}
