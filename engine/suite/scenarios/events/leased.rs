//! A lease fences the writes to a stream when they arrive, and the write of an accepted event then runs.

use quorate_engine::ids::EntryId;
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::slots::slot_of;

use super::*;
use crate::support::{B, assert_starts, fencing_token, grant, lease};

fn take_lease(shop: &mut Shop, resource: &[u8], holder: &[u8]) -> EntryId {
    fencing_token(&shop.0.call(grant(resource, holder, 60_000))).expect("it is free")
}

fn goal(key: &[u8]) -> Encoded {
    event(1, "goal").write(increment(key)).build(STREAM).expect("valid arguments")
}

#[test]
fn every_write_to_a_leased_stream_needs_the_current_token() {
    let mut shop = Shop::start("", |_| {});
    let [old, token] = [0; 2].map(|_| take_lease(&mut shop, STREAM, b"A"));
    let writes = [
        (Ok(goal(BILL)), "ACCEPTED"),
        (event(2, "plain").build(STREAM), "ACCEPTED"),
        (StreamOptions::default().build(STREAM), "OK"),
        (Heartbeat::at(0).build(STREAM), "0"),
        (events::drop_stream(STREAM), "1"),
    ];
    for (write, answer) in writes {
        let write = write.unwrap();
        assert_starts(&shop.0.call(write.command()), "LEASEREQUIRED");
        assert_starts(&shop.0.call_fenced(old, write.command()), "FENCED");
        assert_eq!(shop.0.call_fenced(token, write.command()), answer);
    }
}

#[test]
fn an_accepted_write_runs_whoever_has_the_lease_by_then() {
    let changes: [fn(&mut Shop, EntryId); 3] = [
        |_, _| {},
        |shop, token| {
            shop.0.call_fenced(token, lease(LeaseVerb::Release, STREAM));
            take_lease(shop, STREAM, b"B");
        },
        |shop, _| {
            shop.0.crash(A);
            shop.0.take_over(G, B);
        },
    ];
    for change in changes {
        let mut shop = Shop::start("", |_| {});
        let token = take_lease(&mut shop, STREAM, b"A");
        assert_eq!(shop.0.call_fenced(token, goal(BILL).command()), "ACCEPTED");
        shop.0.check();
        change(&mut shop, token);
        shop.0.run_for(300);
        assert_eq!((shop.why("goal").result, shop.0.call(get(BILL))), (Some(WriteResult::Int(1)), "1".into()));
    }
}

#[test]
fn an_event_cannot_write_to_another_leased_tag_of_its_slot() {
    let mut shop = Shop::start("", |_| {});
    let tag = (0..).map(|number| format!("t{number}")).find(|tag| slot_of(tag.as_bytes()) == slot_of(STREAM)).unwrap();
    take_lease(&mut shop, tag.as_bytes(), b"A");
    assert_starts(&shop.0.call(goal(tag.as_bytes()).command()), "LEASEREQUIRED");
    assert_eq!(shop.counts(), [0; 5]);
}

#[test]
fn at_version_6_the_release_still_checks_the_write() {
    let mut shop = Shop::start_at(UpgradeStage::Pending, "", |_| {});
    take_lease(&mut shop, STREAM, b"A");
    assert_eq!(shop.0.call(goal(BILL).command()), "ACCEPTED");
    shop.0.run_for(300);
    assert!(matches!(shop.why("goal").result, Some(WriteResult::Text(text)) if text.starts_with(b"LEASEREQUIRED")));
}
