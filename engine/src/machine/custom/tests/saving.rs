//! Copies of instances whose snapshots are far larger than their estimates, or fail.

use super::*;
use crate::base::ids::NodeId;

/// Counts its inputs, and pads its snapshot.
struct Padded(u8);

const SNAPSHOT_BYTES: usize = 1 << 20;

impl Machine for Padded {
    const NAME: &'static str = "padded";

    fn create(_version: u32) -> Self {
        Self(0)
    }

    fn apply(&mut self, _context: &mut Context<'_>, _input: &[u8], _reply: &mut Vec<u8>) {
        self.0 += 1;
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.0.to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        *out = vec![self.0; SNAPSHOT_BYTES];
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(*snapshot.get(SNAPSHOT_BYTES - 1).ok_or("too short")?))
    }

    fn used_bytes(&self) -> usize {
        1
    }
}

#[test]
fn a_copy_ends_although_large_instances_of_one_slot_change_before_every_chunk() {
    let machines = Machines::default().with::<Padded>();
    let (mut original, mut sender) = (Replica::new(&machines), SnapshotSender::start());
    let application = Application { maker: None, machines: Some(&machines) };
    let mut copy = Replica { state: State::uncovered(original.state.slots()).hosting(application), ..original };
    let keys: Vec<String> = (0..8).map(|number| format!("{{k}}{number}")).collect();
    let call = |replica: &mut Replica, key: &String| {
        replica.apply(&Command { time: 1, ..Call::new(key.as_bytes(), "padded", b"").encode().command() });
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
        let is_last = sender.take(&mut original.state, (64, FeatureVersion::V5), &mut chunk).unwrap().is_last;
        copy.state.install(&chunk, is_last).unwrap();
        is_last
    });
    assert!(has_ended);
    for query in keys.iter().map(|key| Call::query(key.as_bytes(), "padded", b"").encode()) {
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

/// Counts its inputs. The second one panics if `STOPS`, and otherwise breaks its snapshot.
struct Brittle<const STOPS: bool>(u8);

impl<const STOPS: bool> Machine for Brittle<STOPS> {
    const NAME: &'static str = "text";

    fn create(_version: u32) -> Self {
        Self(0)
    }

    fn apply(&mut self, _context: &mut Context<'_>, _input: &[u8], _reply: &mut Vec<u8>) {
        assert!(self.0 == 0 || !STOPS, "as asked");
        self.0 += 1;
    }

    fn query(&self, _input: &[u8], _reply: &mut Vec<u8>) {}

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        assert!(self.0 < 2, "as asked");
        out.push(self.0);
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(*snapshot.first().ok_or("empty")?))
    }

    fn used_bytes(&self) -> usize {
        1
    }
}

#[test]
fn a_resumption_repairs_a_replica_without_state_but_not_one_whose_snapshot_fails() {
    fn dispute(replica: &Replica) -> Dispute<'_> {
        replica.instances().disputes().next().unwrap().1
    }
    let (nodes, machines) = ([1, 2, 3].map(NodeId), Machines::default().with::<Brittle<false>>());
    let (mut behind, mut ahead) = (Replica::new(&Machines::default().with::<Brittle<true>>()), Replica::new(&machines));
    for replica in [&mut behind, &mut ahead] {
        replica.call("first");
        replica.call("second");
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
