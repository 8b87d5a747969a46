//! Copies of instances whose snapshots are far larger than their estimates.

use super::*;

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
