use quorate_client::wire::{Body, Stage, decode};

use super::*;
use crate::io::transport::Address;

const LIMITS: BodyLimits = BodyLimits::DEFAULT;

/// One end of a link whose transport takes nothing.
struct Sender {
    lanes: Lanes,
    outbox: Outbox,
    conn: ConnId,
}

impl Sender {
    fn new() -> Self {
        let settings = TransportSettings::default();
        let mut outbox = Outbox::new(&settings);
        let conn = outbox.connect(Address::Tcp("127.0.0.1:1".parse().unwrap())).unwrap();
        Self { lanes: Lanes::new(&settings), outbox, conn }
    }

    fn push(&mut self, partition: u32, bytes: &[u8]) -> bool {
        self.lanes.try_push((self.conn, GroupId(partition)), bytes.len(), |run| run.bytes.extend_from_slice(bytes))
    }

    /// Returns by how much the output grows.
    fn flush(&mut self, round_trip: Duration) -> usize {
        let before = self.outbox.queued_bytes(self.conn);
        self.lanes.flush(&mut self.outbox, &mut Budget::of_steps(1), round_trip);
        self.outbox.queued_bytes(self.conn) - before
    }

    /// Delivers and acknowledges everything. Returns the runs in the order in which they are completed.
    fn drain(&mut self) -> Vec<(u32, Vec<u8>)> {
        let (mut reassembly, mut runs) = (Reassembly::default(), Vec::new());
        while self.lanes.is_active() {
            self.flush(Duration::ZERO);
            let output = std::mem::take(self.outbox.buffer(self.conn).unwrap().as_vec());
            let mut rest = &output[..];
            while let Ok((frame, len)) = decode(rest, Stage::Peer, &LIMITS) {
                let Body::Message(message) = frame.body else { panic!("{frame:?}") };
                let Some(Part::Fragment(fragment)) = Part::of(frame.about.group, &message) else { panic!("{frame:?}") };
                runs.extend(reassembly.add(&fragment, &LIMITS).unwrap().map(|run| (fragment.partition.0, run)));
                self.lanes.receive(self.conn, &Part::Ack(fragment.mark), &LIMITS).unwrap();
                rest = &rest[len..];
            }
        }
        runs
    }
}

#[test]
fn each_partition_keeps_its_order_and_a_short_run_passes_a_long_one() {
    let (mut sender, mut rng) = (Sender::new(), fastrand::Rng::with_seed(1));
    let mut sent = vec![Vec::new(); 3 * RUNS_MAX];
    sent[0] = vec![0; 4 << 20];
    assert!(sender.push(0, &sent[0]));
    for number in 0..100 {
        let partition = rng.u32(..12);
        let frame = vec![number; if rng.u8(..5) == 0 { rng.usize(1..400_000) } else { rng.usize(1..1_000) }];
        assert!(sender.push(partition, &frame));
        sent[partition as usize].extend(frame);
    }
    let (runs, mut received) = (sender.drain(), vec![Vec::new(); sent.len()]);
    assert_ne!(runs[0].0, 0);
    runs.into_iter().for_each(|(partition, run)| received[partition as usize].extend(run));
    assert!(received == sent);
    assert!(!sender.lanes.has_lane(sender.conn, GroupId(0)));
}

#[test]
fn only_distance_and_passing_frames_let_more_than_a_window_go_unacknowledged() {
    let mut sender = Sender::new();
    sender.push(0, &vec![0; 4 << 20]);
    assert_eq!([(); 2].map(|()| sender.flush(Duration::ZERO) / FRAGMENT_BYTES), [4, 0]);
    assert!(!sender.lanes.is_due());
    assert_eq!(sender.flush(Duration::from_millis(1)) / FRAGMENT_BYTES, 2);
    sender.outbox.send(sender.conn, &vec![0; 3 * FRAGMENT_BYTES]).unwrap();
    assert_eq!(sender.flush(Duration::ZERO) / FRAGMENT_BYTES, 3);
}

#[test]
fn a_link_that_is_not_acknowledged_becomes_congested_and_then_full() {
    let (mut sender, frame) = (Sender::new(), vec![0; 20 << 20]);
    assert!(sender.push(0, &frame) && !sender.lanes.is_congested(sender.conn));
    assert!(sender.push(1, &frame) && sender.lanes.is_congested(sender.conn));
    assert!(sender.push(2, &frame) && !sender.push(2, b"refused"));
    assert_eq!(sender.drain().len(), 3);
    assert!(!sender.lanes.is_congested(sender.conn));
}
