//! Backpressure and parking: a slow reader delays only its own connection, queues are bounded, and a parked transport
//! wakes for bytes, its waker or its deadline.

use quorate::clock;
use quorate::transport::{Refused, TransportSettings, Wait};
use quorate_engine::time::Instant;

use super::on_both_transports;
use super::party::{Backend, Manner, Pair, Party, pattern, tiny};

on_both_transports!(
    a_slow_reader_fills_its_buffer_and_drains_once,
    a_slow_reader_does_not_hold_up_others,
    a_preferred_connection_overtakes_a_flood,
    a_preferred_connection_is_read_when_a_flood_has_all_buffers,
    a_preferred_connection_does_not_starve_others,
    a_paused_connection_delivers_nothing_until_it_resumes,
    pausing_at_every_delivery_keeps_the_order,
    resuming_among_fetched_bytes_keeps_the_order,
    an_end_during_a_pause_is_reported_after_it,
    many_messages_leave_in_one_send,
    answers_leave_in_the_turn_that_brought_the_request,
    a_wake_from_another_thread_ends_a_park,
    a_wake_before_the_park_is_not_lost,
    a_park_ends_for_bytes,
    a_park_ends_at_its_time_and_not_before,
    an_empty_turn_is_empty,
    many_short_sends_share_a_system_call_and_precede_long_ones,
    preferred_connections_do_not_wait_for_a_batch_of_short_sends,
);

fn a_slow_reader_fills_its_buffer_and_drains_once(backend: Backend) {
    let settings = TransportSettings { send_bytes_max: 50_000, ..tiny() };
    let mut pair = Pair::new(backend, &settings, Manner::Keep);
    let (client, server) = pair.connect();
    pair.server.app.pause(server);
    let mut sent = Vec::new();
    let refusal = loop {
        let message = pattern(sent.len() as u64 + 1, 1_000);
        match pair.client.app.outbox.send(client, &message) {
            Ok(()) => sent.extend_from_slice(&message),
            Err(refusal) => break refusal,
        }
        pair.client.turn(Wait::No);
        pair.server.turn(Wait::No);
    };
    assert!(matches!(refusal, Refused::Full { queued: 50_000..51_000, limit: 50_000 }), "{refusal:?}");
    pair.run_a_while();
    assert_eq!(pair.client.record(client).drained, 0);
    assert!(pair.client.app.outbox.queued_bytes(client) > 2_000);

    pair.server.app.resume(server);
    pair.run_until("drained", |pair| pair.client.record(client).drained > 0);
    assert!(pair.client.app.outbox.queued_bytes(client) <= 500);
    pair.run_until("all arrived", |pair| pair.server.record(server).received.len() >= sent.len());
    pair.run_a_while();
    assert!(pair.server.record(server).received == sent, "bytes were lost or exchanged");
    assert_eq!(pair.client.record(client).drained, 1);
    assert_eq!(pair.client.app.outbox.queued_bytes(client), 0);
    pair.finish();
}

fn a_slow_reader_does_not_hold_up_others(backend: Backend) {
    let mut pair = Pair::new(backend, &tiny(), Manner::Echo);
    let (slow, _) = pair.connect();
    pair.client.app.pause(slow);
    pair.client.app.outbox.send(slow, &pattern(1, 100_000)).unwrap();
    pair.run_a_while();
    let (fast, _) = pair.connect();
    let sent = pattern(2, 20_000);
    pair.client.app.outbox.send(fast, &sent).unwrap();
    pair.run_until("the fast echo", |pair| pair.client.record(fast).received.len() >= sent.len());
    assert!(pair.client.record(fast).received == sent);
    assert_eq!(pair.client.record(slow).received_bytes, 0);
    pair.client.app.resume(slow);
    pair.run_until("the slow echo", |pair| pair.client.record(slow).received.len() >= 100_000);
    assert!(pair.client.record(slow).received == pattern(1, 100_000));
    pair.finish();
}

fn a_preferred_connection_overtakes_a_flood(backend: Backend) {
    overtake_a_flood(Pair::new(backend, &TransportSettings::default(), Manner::Keep));
}

fn a_preferred_connection_is_read_when_a_flood_has_all_buffers(backend: Backend) {
    let settings = TransportSettings { receive_buffers: 16, ..TransportSettings::default() };
    overtake_a_flood(Pair::new(backend, &settings, Manner::Keep));
}

/// With 2 MB queued on other connections, little of it arrives before later bytes on a preferred one.
fn overtake_a_flood(mut pair: Pair) {
    let others: Vec<_> = (0..50).map(|_| pair.connect()).collect();
    let (preferred, at_preferred) = pair.connect();
    pair.server.app.outbox.prefer(at_preferred);
    pair.run_a_while();
    let (flood, urgent) = (pattern(7, 40_000), pattern(8, 4 * 50_000));
    others.iter().for_each(|(other, _)| pair.client.app.outbox.send(*other, &flood).unwrap());
    pair.client.turn(Wait::No);
    let flooded = |pair: &Pair| others.iter().map(|(_, at)| pair.server.record(*at).received.len()).sum::<usize>();
    for (count, part) in (1..).zip(urgent.chunks(50_000)) {
        let before = flooded(&pair);
        pair.client.app.outbox.send(preferred, part).unwrap();
        pair.run_until("the urgent part", |pair| pair.server.record(at_preferred).received.len() >= count * part.len());
        let first = flooded(&pair) - before;
        assert!(first <= 256 << 10, "{first} bytes came before part {count}");
    }
    assert!(pair.server.record(at_preferred).received == urgent);
    pair.run_until("the flood", |pair| flooded(pair) >= others.len() * flood.len());
    assert!(others.iter().all(|(_, at)| pair.server.record(*at).received == flood));
    pair.finish();
}

fn a_preferred_connection_does_not_starve_others(backend: Backend) {
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Keep);
    let ((preferred, at_preferred), (other, at_other)) = (pair.connect(), pair.connect());
    pair.server.app.outbox.prefer(at_preferred);
    let flood = pattern(9, 24 << 20);
    pair.client.app.outbox.send(preferred, &flood).unwrap();
    pair.alternate(20);
    pair.client.app.outbox.send(other, b"me too").unwrap();
    pair.run_until("the other's bytes", |pair| pair.server.record(at_other).received == b"me too");
    assert!(pair.server.record(at_preferred).received.len() < flood.len());
    pair.run_until("the flood", |pair| pair.server.record(at_preferred).received.len() >= flood.len());
    assert!(pair.server.record(at_preferred).received == flood);
    pair.finish();
}

fn a_paused_connection_delivers_nothing_until_it_resumes(backend: Backend) {
    let mut pair = Pair::new(backend, &tiny(), Manner::Keep);
    let (client, server) = pair.connect();
    let sent = pattern(3, 1_500);
    pair.client.app.outbox.send(client, &sent[..500]).unwrap();
    pair.run_until("the first part", |pair| pair.server.record(server).received.len() >= 500);
    // The handler checks that nothing arrives during a pause, even if it is lifted and renewed in one turn.
    pair.server.app.pause(server);
    pair.client.app.outbox.send(client, &sent[500..1_000]).unwrap();
    pair.run_a_while();
    assert_eq!(pair.server.record(server).received.len(), 500);
    pair.server.app.resume(server);
    pair.server.app.pause(server);
    pair.run_a_while();
    assert_eq!(pair.server.record(server).received.len(), 500);
    pair.server.app.resume(server);
    pair.client.app.outbox.send(client, &sent[1_000..]).unwrap();
    pair.run_until("the rest", |pair| pair.server.record(server).received.len() >= sent.len());
    assert!(pair.server.record(server).received == sent);
    pair.finish();
}

fn pausing_at_every_delivery_keeps_the_order(backend: Backend) {
    let mut pair = Pair::new(backend, &tiny(), Manner::Keep);
    let (client, server) = pair.connect();
    let sent = pattern(4, 20_000);
    pair.client.app.outbox.send(client, &sent).unwrap();
    pair.server.app.pausing = Some(server);
    let mut turns = 0;
    pair.run_until("all arrived", |pair| {
        turns += 1;
        // Sometimes before the pause has taken effect, sometimes long after.
        if turns % 3 == 0 || turns % 7 == 0 {
            pair.server.app.resume(server);
        }
        pair.server.record(server).received.len() >= sent.len()
    });
    assert!(pair.server.record(server).received == sent);
    assert!(pair.server.record(server).deliveries > 3);
    pair.finish();
}

/// A paused connection has held bytes and newly fetched ones when another connection resumes it: the held ones come first.
fn resuming_among_fetched_bytes_keeps_the_order(backend: Backend) {
    // More completions for each connection than the kernel makes in one go, so that those of both alternate.
    let settings = TransportSettings { receive_buffers: 512, receive_buffer_bytes: 64, ..TransportSettings::default() };
    let mut pair = Pair::new(backend, &settings, Manner::Keep);
    let (paused, at_paused) = pair.connect();
    let (other, at_other) = pair.connect();
    pair.run_a_while();
    pair.server.app.pausing = Some(at_paused);
    pair.server.app.resuming = Some((at_other, at_paused));
    let sent = pattern(6, 6_000);
    pair.client.app.outbox.send(paused, &sent).unwrap();
    pair.client.app.outbox.send(other, &sent).unwrap();
    pair.run_until("all arrived", |pair| {
        let is_all = pair.server.record(at_other).received.len() >= sent.len();
        if is_all && pair.server.record(at_paused).is_paused {
            pair.server.app.resume(at_paused);
        }
        is_all && pair.server.record(at_paused).received.len() >= sent.len()
    });
    assert!(pair.server.record(at_paused).received == sent);
    assert!(pair.server.record(at_other).received == sent);
    pair.finish();
}

fn an_end_during_a_pause_is_reported_after_it(backend: Backend) {
    let mut pair = Pair::new(backend, &tiny(), Manner::Keep);
    let (client, server) = pair.connect();
    pair.server.app.pause(server);
    // Both before the pause takes effect in the kernel and after.
    pair.client.app.outbox.send(client, &pattern(5, 300)).unwrap();
    pair.client.app.outbox.close(client, quorate::transport::Close::AfterFlush);
    pair.run_a_while();
    assert_eq!((pair.server.record(server).ended, pair.server.closed(server)), (0, None));
    pair.server.app.resume(server);
    pair.run_until("closed", |pair| pair.server.closed(server).is_some());
    assert_eq!(pair.server.record(server).ended, 1);
    assert!(pair.server.record(server).received == pattern(5, 300));
    pair.finish();
}

fn many_messages_leave_in_one_send(backend: Backend) {
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Keep);
    let (client, server) = pair.connect();
    pair.run_a_while();
    for _ in 0..100 {
        pair.client.app.outbox.send(client, b"0123456789").unwrap();
    }
    let stats = pair.client.turn(Wait::No);
    assert_eq!(stats.bytes_sent, 1_000);
    pair.run_until("arrived", |pair| pair.server.record(server).received.len() == 1_000);
    assert_eq!(pair.server.record(server).deliveries, 1);
    pair.finish();
}

fn answers_leave_in_the_turn_that_brought_the_request(backend: Backend) {
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Echo);
    let (client, server) = pair.connect();
    pair.client.app.outbox.send(client, b"ping").unwrap();
    pair.client.turn(Wait::No);
    while pair.server.record(server).received_bytes == 0 {
        let stats = pair.server.short_turn();
        assert_eq!(stats.bytes, stats.bytes_sent, "the answer waited for another turn");
    }
    pair.finish();
}

fn a_wake_from_another_thread_ends_a_park(backend: Backend) {
    let mut party = Party::new(backend, &tiny(), Manner::Keep);
    for _ in 0..20 {
        let waker = party.transport.waker();
        let thread = std::thread::spawn(move || waker.wake());
        let stats = party.turn(Wait::Until(None));
        assert!(stats.events > 0);
        thread.join().unwrap();
        // Consumes the rest of a wakeup that came in two parts.
        party.short_turn();
    }
}

fn a_wake_before_the_park_is_not_lost(backend: Backend) {
    let mut party = Party::new(backend, &tiny(), Manner::Keep);
    for calls in 1..10 {
        let waker = party.transport.waker();
        for _ in 0..calls {
            waker.wake();
        }
        assert!(party.turn(Wait::Until(None)).events > 0);
    }
    assert_eq!(party.short_turn().events, 0, "a wake was reported twice");
}

fn a_park_ends_for_bytes(backend: Backend) {
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Keep);
    let (client, server) = pair.connect();
    for round in 1..20 {
        // Every other time the bytes are there before the park.
        pair.client.app.outbox.send(client, b"x").unwrap();
        pair.client.turn(Wait::No);
        while pair.server.record(server).received_bytes < round {
            pair.server.turn(Wait::Until(None));
        }
    }
    pair.finish();
}

fn a_park_ends_at_its_time_and_not_before(backend: Backend) {
    let mut party = Party::new(backend, &tiny(), Manner::Keep);
    party.listen_anywhere();
    party.turn(Wait::No);
    for micros in [0, 1, 300, 1_500] {
        let until = Instant(clock::now().0 + micros * 1_000);
        let stats = party.turn(Wait::Until(Some(until)));
        assert_eq!(stats.events, 0);
        assert!(clock::now() >= until, "woke {:?} early", until.since(clock::now()));
    }
}

fn an_empty_turn_is_empty(backend: Backend) {
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Keep);
    pair.connect();
    pair.run_a_while();
    for _ in 0..100 {
        let stats = pair.server.turn(Wait::No);
        assert_eq!((stats.events, stats.bytes, stats.bytes_sent), (0, 0, 0));
        assert!(stats.syscalls <= if backend.is_uring() { 0 } else { 2 }, "{stats:?}");
    }
    pair.finish();
}

fn many_short_sends_share_a_system_call_and_precede_long_ones(backend: Backend) {
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Keep);
    let conns: Vec<_> = (0..16).map(|_| pair.connect()).collect();
    pair.run_a_while();
    let sent = pattern(1, 10_000);
    conns.iter().for_each(|&(conn, _)| pair.client.app.outbox.send(conn, &sent[..10]).unwrap());
    let stats = pair.client.turn(Wait::No);
    assert!(!backend.is_uring() || backend.is_shared() || stats.syscalls < 8, "{stats:?}");
    conns.iter().for_each(|&(conn, _)| pair.client.app.outbox.send(conn, &sent[10..]).unwrap());
    pair.run_until("all bytes", |pair| conns.iter().all(|&(_, conn)| pair.server.record(conn).received == sent));
    pair.finish();
}

/// A batch leaves after all plain sends, and each of those takes a system call.
fn preferred_connections_do_not_wait_for_a_batch_of_short_sends(backend: Backend) {
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Keep);
    let conns: Vec<_> = (0..24).map(|_| pair.connect()).collect();
    conns[16..].iter().for_each(|&(conn, _)| pair.client.app.outbox.prefer(conn));
    pair.run_a_while();
    let sent = pattern(1, 10);
    conns.iter().for_each(|&(conn, _)| pair.client.app.outbox.send(conn, &sent).unwrap());
    let stats = pair.client.turn(Wait::No);
    assert!(backend != Backend::Uring || (8..16).contains(&stats.syscalls), "{stats:?}");
    pair.run_until("all bytes", |pair| conns.iter().all(|&(_, conn)| pair.server.record(conn).received == sent));
    pair.finish();
}
