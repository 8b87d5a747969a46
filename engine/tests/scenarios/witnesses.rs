//! Followers that acknowledge entries from a bundle before those are in their logs.

use quorate_engine::config::Config;
use quorate_engine::engine::Input;
use quorate_engine::ids::{Epoch, NodeId};
use quorate_engine::machine::answer::Answer;
use quorate_engine::message::{Chunk, Envelope, Message};
use quorate_engine::output::Output;
use quorate_engine::testing::cluster::Cluster;

use crate::batching::{A, B, C, G, config, write};

/// The key that [`write`] sets.
pub(crate) const KEY: &[u8] = b"x";

/// Three nodes, of which A leads `G`. B is its witness and C its spare follower.
pub(crate) fn three(config: Config) -> Cluster {
    let mut cluster = Cluster::start_with_core(3, 1, 3, 2, config);
    cluster.settle();
    cluster.engine_mut(A).batch_always();
    [B, C].into_iter().for_each(|node| cluster.engine_mut(A).allow_bundles(node, 1));
    // A follower declines its first bundle.
    (0..3).for_each(|_| write(&mut cluster, b"0"));
    cluster.run_for(45);
    assert_eq!(lags(&mut cluster), [0, 0]);
    cluster
}

/// As [`three`], after two acknowledged writes that are in no follower's log.
fn witnessed() -> Cluster {
    let mut cluster = three(config());
    [b"1", b"2"].into_iter().for_each(|value| write(&mut cluster, value));
    assert_eq!(lags(&mut cluster), [2, 2]);
    cluster
}

/// How many entries the logs of B and C lack.
fn lags(cluster: &mut Cluster) -> [u64; 2] {
    cluster.engine_mut(A).apply_acknowledged(G);
    [B, C].map(|node| cluster.status(A, G).last.0 - cluster.status(node, G).last.0)
}

#[track_caller]
pub(crate) fn assert_takes_over(cluster: &mut Cluster, node: NodeId, value: &[u8]) {
    cluster.take_over(G, node);
    cluster.run_for(300);
    let read = cluster.get(KEY);
    cluster.settle();
    assert_eq!(cluster.answer(read), Answer::Bulk(value));
    cluster.check();
}

#[test]
fn all_followers_apply_witnessed_writes_within_40_ms() {
    let mut cluster = witnessed();
    cluster.run_for(40);
    assert_eq!([B, C].map(|node| cluster.status(node, G).applied), [cluster.status(A, G).applied; 2]);
}

#[test]
fn witnessed_writes_survive_a_crash_of_the_leader() {
    for successor in [B, C] {
        let mut cluster = witnessed();
        cluster.crash(A);
        assert_takes_over(&mut cluster, successor, b"2");
    }
}

#[test]
fn witnessed_writes_survive_a_leader_that_stops_answering() {
    for successor in [B, C] {
        let mut cluster = witnessed();
        cluster.pause(A);
        assert_takes_over(&mut cluster, successor, b"2");
    }
}

#[test]
fn a_sealed_witness_has_logged_its_writes_and_declines_later_ones() {
    let mut cluster = witnessed();
    cluster.keep_news_from(A);
    cluster.take_over(G, C);
    cluster.end_turn(C);
    cluster.drop_messages(C, A);
    cluster.deliver_at_once(C, B);
    assert_eq!(lags(&mut cluster)[0], 0);
    cluster.pause(C);
    let late = cluster.set(KEY, b"3");
    cluster.run_for(10);
    assert_eq!(cluster.end(late), None);
}

#[test]
fn a_clean_stop_saves_witnessed_writes() {
    let mut cluster = witnessed();
    let stopped = cluster.stop(B);
    cluster.crash(A);
    cluster.start_from(&stopped).unwrap();
    assert_takes_over(&mut cluster, C, b"2");
}

#[test]
fn a_write_whose_bundle_is_lost_waits_for_an_append_and_a_later_one_is_declined() {
    for has_later in [false, true] {
        let mut cluster = witnessed();
        let lost = cluster.set(KEY, b"3");
        cluster.end_turn(A);
        cluster.drop_messages(A, B);
        cluster.settle();
        assert_eq!(cluster.end(lost), None);
        if has_later {
            write(&mut cluster, b"4");
        } else {
            cluster.run_for(3);
        }
        cluster.assert_done(lost);
        assert_eq!(lags(&mut cluster), [0, 0]);
    }
}

#[test]
fn a_follower_that_overtakes_the_witness_is_sent_the_write_in_flight_at_once() {
    let mut cluster = witnessed();
    cluster.tick(31);
    cluster.pause(B);
    for value in [b"3", b"4"] {
        cluster.set(KEY, value);
        cluster.end_turn(A);
    }
    cluster.settle();
    assert_eq!(cluster.status(A, G).commit, cluster.status(A, G).last);
}

#[test]
fn a_repeated_bundle_changes_nothing() {
    let mut cluster = witnessed();
    cluster.set(KEY, b"3");
    cluster.end_turn(A);
    assert!(cluster.keep(A, B, |message| message.is_bundle()));
    cluster.settle();
    write(&mut cluster, b"4");
    cluster.repeat_kept(A, B);
    while cluster.deliver(A, B) {}
    cluster.crash(A);
    assert_takes_over(&mut cluster, C, b"4");
}

#[test]
fn a_large_write_is_appended_together_with_the_witnessed_ones() {
    let mut cluster = witnessed();
    write(&mut cluster, &[0; 600]);
    assert_eq!(lags(&mut cluster), [0, 3]);
}

#[test]
fn wherever_in_a_page_of_the_log_the_leader_crashes_no_write_is_lost() {
    for writes in 1..40 {
        let mut cluster = three(config());
        (1..=writes).for_each(|number| write(&mut cluster, &[number; 400]));
        cluster.crash(A);
        assert_takes_over(&mut cluster, C, &[writes; 400]);
    }
}

#[test]
fn a_damaged_entry_is_declined() {
    let mut cluster = witnessed();
    cluster.set(KEY, b"3");
    cluster.end_turn(A);
    let kept = std::cell::RefCell::new(None);
    assert!(cluster.keep(A, B, |message| {
        let Message::Chunk(chunk) = message else { return false };
        kept.replace(Some((Chunk { body: &[], ..*chunk }, chunk.body.to_vec())));
        true
    }));
    let (chunk, intact) = kept.take().unwrap();
    let (from, now) = (cluster.record(G).active().leader_replica().unwrap(), cluster.now());
    let mut is_held = |body: &[u8]| {
        let envelope = Envelope { from, group: G, epoch: Epoch(0), message: Message::Chunk(Chunk { body, ..chunk }) };
        cluster.engine_mut(B).handle(now, Input::Message(envelope)).any(|output| {
            let Output::Send { message: Message::Chunk(reply), .. } = output else { return false };
            reply.body.get(6..8).is_some_and(|count| count != [0, 0])
        })
    };
    // The last bytes may be padding.
    for at in 0..intact.len() - 15 {
        let mut body = intact.clone();
        body[at] ^= 1;
        assert!(!is_held(&body), "byte {at}");
    }
    assert!(is_held(&intact));
}
