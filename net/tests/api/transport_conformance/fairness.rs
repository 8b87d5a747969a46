//! A turn's work is bounded, and a short request waits for neither a flood nor a crowd.

use quorate::transport::{Close, ConnId, TransportSettings, Wait};

use super::on_backends;
use super::party::{Backend, Manner, Pair, pattern};

on_backends!([mio_direct: MioDirect, mio_polled: MioPolled, uring: Uring] [
    a_short_request_overtakes_a_flood,
    postponed_input_and_connections_wait_while_a_short_request_is_answered,
    a_crowd_comes_and_goes_a_few_at_a_time_without_any_time,
    a_reply_overtakes_a_message_to_many,
    a_large_send_leaves_in_pieces,
]);

/// Connects, and returns once the server has had some input from the connection.
fn establish(pair: &mut Pair) -> (ConnId, ConnId) {
    let (client, server) = pair.connect();
    pair.client.app.outbox.send(client, b"1").unwrap();
    pair.run_until("the first byte", |pair| pair.server.record(server).received_bytes == 1);
    (client, server)
}

fn a_short_request_overtakes_a_flood(backend: Backend) {
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Keep);
    let ((lone, at_lone), (heavy, at_heavy)) = (establish(&mut pair), pair.connect());
    let flood = pattern(1, 16 << 20);
    pair.client.app.outbox.send(heavy, &flood).unwrap();
    pair.run_until("the flood's start", |pair| pair.server.record(at_heavy).received_bytes > 2 << 20);
    let before = pair.server.record(at_heavy).received_bytes;
    pair.client.app.outbox.send(lone, b"2").unwrap();
    pair.run_until("the request", |pair| pair.server.record(at_lone).received_bytes == 2);
    let first = pair.server.record(at_heavy).received_bytes - before;
    assert!(first <= 256 << 10, "{first} bytes came first");
    pair.run_until("the flood", |pair| pair.server.record(at_heavy).received.len() >= flood.len());
    assert!(pair.server.record(at_heavy).received == flood);
    pair.finish();
}

fn postponed_input_and_connections_wait_while_a_short_request_is_answered(backend: Backend) {
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Echo);
    let ((lone, _), (new, at_new)) = (establish(&mut pair), pair.connect());
    pair.server.app.postpones_bulk = true;
    pair.client.app.connect(&pair.address.clone());
    pair.client.app.outbox.send(new, b"hello").unwrap();
    pair.run_a_while();
    pair.client.app.outbox.send(lone, b"2").unwrap();
    pair.run_until("the reply", |pair| pair.client.record(lone).received == b"12");
    assert_eq!((pair.server.app.accepted.len(), pair.server.record(at_new).received_bytes), (2, 0));
    pair.server.app.postpones_bulk = false;
    pair.run_until("the rest", |pair| {
        pair.server.app.accepted.len() == 3 && pair.client.record(new).received == b"hello"
    });
    pair.finish();
}

fn a_crowd_comes_and_goes_a_few_at_a_time_without_any_time(backend: Backend) {
    const LEN: usize = 60;
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Echo);
    pair.server.app.has_time = false;
    let conns: Vec<_> = (0..LEN).map(|_| pair.client.app.connect(&pair.address.clone())).collect();
    conns.iter().for_each(|conn| pair.client.app.outbox.send(*conn, b"hello").unwrap());
    let in_small_steps = |pair: &mut Pair, what: &str, count: fn(&Pair) -> usize| {
        let mut last = count(pair);
        pair.run_until(what, |pair| {
            let before = std::mem::replace(&mut last, count(pair));
            assert!(last - before <= 4, "{what}: from {before} to {last} in one turn");
            last == LEN
        });
    };
    in_small_steps(&mut pair, "accepting", |pair| pair.server.app.accepted.len());
    pair.run_until("the replies", |pair| conns.iter().all(|conn| pair.client.record(*conn).received == b"hello"));
    conns.iter().for_each(|conn| pair.client.app.outbox.close(*conn, Close::Now));
    in_small_steps(&mut pair, "closing", |pair| {
        pair.server.app.records.values().filter(|it| it.closed.is_some()).count()
    });
    pair.finish();
}

fn a_reply_overtakes_a_message_to_many(backend: Backend) {
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Keep);
    let (subscribers, (lone, at_lone)) = ((0..100).map(|_| pair.connect()).collect::<Vec<_>>(), establish(&mut pair));
    pair.server.app.has_time = false;
    subscribers.iter().for_each(|(_, conn)| pair.server.app.outbox.send(*conn, b"m").unwrap());
    pair.server.app.outbox.send(at_lone, b"r").unwrap();
    pair.server.turn(Wait::No);
    let unsent = subscribers.iter().filter(|(_, conn)| pair.server.app.outbox.queued_bytes(*conn) > 0).count();
    assert!(unsent >= 50, "{unsent} are left");
    pair.client.run_until("the reply", |client| client.record(lone).received == b"r");
    pair.run_until("the messages", |pair| {
        subscribers.iter().all(|(conn, _)| pair.client.record(*conn).received == b"m")
    });
    pair.finish();
}

fn a_large_send_leaves_in_pieces(backend: Backend) {
    let mut pair = Pair::new(backend, &TransportSettings::default(), Manner::Keep);
    let ((client, server), reply) = (pair.connect(), pattern(2, 8 << 20));
    pair.server.app.has_time = false;
    pair.server.app.outbox.send(server, &reply).unwrap();
    pair.client.run_until("the reply", |party| {
        let stats = pair.server.turn(Wait::No);
        assert!(stats.bytes_sent <= 1 << 20, "{stats:?}");
        party.record(client).received.len() >= reply.len()
    });
    assert!(pair.client.record(client).received == reply);
    pair.finish();
}
