//! Tests of the outbox: its limits, and the reuse of its buffers.

use super::*;

fn outbox(connections_max: u32) -> Outbox {
    Outbox::new(&TransportSettings {
        connections_max,
        send_bytes_max: 100,
        send_high_bytes: 50,
        send_low_bytes: 10,
        send_total_bytes_max: 150,
        ..TransportSettings::default()
    })
}

fn touched(outbox: &mut Outbox) -> Vec<u32> {
    let mut list = Vec::new();
    outbox.take_touched(Carrier::Socket, &mut list);
    list
}

#[test]
fn a_stale_name_is_harmless() {
    let mut outbox = outbox(1);
    let first = outbox.open(Carrier::Socket).unwrap();
    assert!(outbox.retire(first));
    outbox.release(0);
    let second = outbox.open(Carrier::Socket).unwrap();
    assert_eq!(first.index(), second.index());
    assert_eq!(outbox.send(first, b"x"), Err(Refused::Gone));
    outbox.close(first, Close::Now);
    assert!(outbox.is_open(second));
    assert!(!outbox.retire(first), "closed would be heard twice");
}

#[test]
fn a_peer_gets_its_large_buffer_back() {
    let mut outbox = outbox(2);
    let [peer, client] = [(); 2].map(|()| outbox.open(Carrier::Socket).unwrap());
    outbox.prefer(peer);
    outbox.send(peer, &[0; 10_000]).unwrap();
    outbox.advance_output(peer.index, 10_000);
    assert!(outbox.buffer(client).unwrap().as_vec().capacity() < 10_000);
    assert!(outbox.buffer(peer).unwrap().as_vec().capacity() >= 10_000);
}

/// A connection's handshake is queued before it is known as a peer's, so its buffer changes pools.
#[test]
fn a_peer_that_reconnects_leaves_no_buffers_behind() {
    let mut outbox = outbox(1);
    for _ in 0..10 {
        let peer = outbox.open(Carrier::Socket).unwrap();
        outbox.send(peer, b"hello").unwrap();
        outbox.prefer(peer);
        outbox.send(peer, &[0; 10_000]).unwrap();
        outbox.advance_output(peer.index, 10_005);
        outbox.retire(peer);
        outbox.release(peer.index);
    }
    assert_eq!(std::iter::from_fn(|| outbox.peer_pool.take_idle()).count(), 0);
}

#[test]
fn many_messages_touch_a_connection_once() {
    let mut outbox = outbox(4);
    let a = outbox.open(Carrier::Socket).unwrap();
    let b = outbox.open(Carrier::Socket).unwrap();
    for conn in [b, a, b, a] {
        outbox.send(conn, b"x").unwrap();
    }
    assert_eq!(touched(&mut outbox), [1, 0]);
    assert_eq!(outbox.output(0), b"xx");
    assert!(outbox.is_idle());
}

#[test]
fn a_full_buffer_refuses_the_next_message_with_numbers() {
    let mut outbox = outbox(1);
    let conn = outbox.open(Carrier::Socket).unwrap();
    outbox.send(conn, &[0; 120]).unwrap();
    assert_eq!(outbox.send(conn, b"x"), Err(Refused::Full { queued: 120, limit: 100 }));
    outbox.advance_output(0, 21);
    outbox.send(conn, b"x").unwrap();
}

#[test]
#[ignore = "must run alone, since the switch is global"]
fn a_planted_bug_is_found() {
    quorate_engine::planted::choose(quorate_engine::planted::common::OUTBOX_UNBOUNDED);
    let found = std::panic::catch_unwind(a_full_buffer_refuses_the_next_message_with_numbers).is_err();
    quorate_engine::planted::choose(0);
    assert!(found);
}

#[test]
fn all_backlogs_together_are_bounded_but_an_idle_connection_still_answers() {
    let mut outbox = outbox(3);
    let conns = [
        outbox.open(Carrier::Socket).unwrap(),
        outbox.open(Carrier::Socket).unwrap(),
        outbox.open(Carrier::Socket).unwrap(),
    ];
    for (index, conn) in (0u32..2).zip(conns) {
        outbox.send(conn, &[0; 80]).unwrap();
        outbox.note_queued(index);
    }
    assert_eq!(outbox.send(conns[0], b"x"), Err(Refused::Full { queued: 160, limit: 150 }));
    outbox.send(conns[2], b"x").unwrap();
    outbox.retire(conns[1]);
    outbox.release(1);
    outbox.send(conns[0], b"x").unwrap();
}

#[test]
fn drained_is_said_once_after_the_fall_from_high_to_low() {
    let mut outbox = outbox(1);
    let conn = outbox.open(Carrier::Socket).unwrap();
    outbox.send(conn, &[0; 60]).unwrap();
    outbox.note_high(0);
    outbox.advance_output(0, 30);
    assert!(!outbox.note_queued(0));
    outbox.advance_output(0, 20);
    assert!(outbox.note_queued(0));
    outbox.advance_output(0, 10);
    assert!(!outbox.note_queued(0));
}

/// 30 bytes are with the kernel; 25 more are queued, the handler sees 55 and waits; the 30 are sent before the flush.
#[cfg(target_os = "linux")]
#[test]
fn drained_is_said_after_a_fall_that_began_between_flushes() {
    let mut outbox = outbox(1);
    let conn = outbox.open(Carrier::Socket).unwrap();
    outbox.send(conn, &[0; 30]).unwrap();
    outbox.note_high(0);
    outbox.lend_output(0);
    assert!(!outbox.note_queued(0));
    outbox.send(conn, &[0; 25]).unwrap();
    assert_eq!(outbox.queued_bytes(conn), 55);
    outbox.record_sent(0, 30);
    outbox.note_high(0);
    outbox.advance_output(0, 25);
    assert!(outbox.note_queued(0));
}

#[test]
fn closing_refuses_output_and_only_hardens() {
    let mut outbox = outbox(1);
    let conn = outbox.open(Carrier::Socket).unwrap();
    outbox.close(conn, Close::AfterFlush);
    assert_eq!(outbox.send(conn, b"x"), Err(Refused::Gone));
    outbox.close(conn, Close::Now);
    outbox.close(conn, Close::AfterFlush);
    assert_eq!(outbox.phase(conn), Some(Phase::Closing(Close::Now)));
    assert_eq!(touched(&mut outbox), [0]);
}

#[test]
fn too_many_connections_is_a_value() {
    let mut outbox = outbox(1);
    outbox.open(Carrier::Socket).unwrap();
    let address = Address::Unix("/nowhere".into());
    assert_eq!(outbox.connect(address), Err(Refused::TooManyConnections { limit: 1 }));
}

#[derive(Debug)]
struct Copying;

impl super::super::Layer for Copying {
    fn receive(&mut self, _bytes: &[u8], _plain: &mut Vec<u8>, _wire: &mut Vec<u8>) -> super::super::Progress {
        super::super::Progress::Continue
    }

    fn send(&mut self, plain: &[u8], wire: &mut Vec<u8>) -> bool {
        wire.extend_from_slice(plain);
        true
    }

    fn close(&mut self, _wire: &mut Vec<u8>) {}

    fn is_handshaking(&self) -> bool {
        false
    }

    fn permits(&self, _node: quorate_engine::ids::NodeId) -> bool {
        true
    }
}

#[test]
fn a_layer_gets_a_large_reply_in_pieces_and_the_rest_before_a_close() {
    let mut outbox = Outbox::new(&TransportSettings::default());
    let conn = outbox.open(Carrier::Socket).unwrap();
    outbox.add_layer(conn, Box::new(Copying));
    outbox.send(conn, &vec![7; 5 * SEND_BYTES_MAX]).unwrap();
    for _ in 0..2 {
        assert_eq!(touched(&mut outbox), [0]);
        (0..2).for_each(|_| outbox.encode(0));
        assert_eq!(outbox.whole_output(0).len(), SEND_BYTES_MAX);
        outbox.advance_output(0, SEND_BYTES_MAX);
        outbox.note_queued(0);
    }
    outbox.close(conn, Close::AfterFlush);
    outbox.encode(0);
    assert_eq!(outbox.whole_output(0).len(), 3 * SEND_BYTES_MAX);
}
