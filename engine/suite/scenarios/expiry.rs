//! Expired keys are gone for every command, however far the sweep lags.

use quorate_engine::config::{Config, EXPIRIES_PER_TURN};
use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::extension::example;
use quorate_engine::machine::lease::GRANT_SESSION;
use quorate_engine::machine::pending::{PendingQuestion, PendingVerb, Terms};
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::testing::cluster::Cluster;

use crate::support::{A, Calls, config, fixed_lease, get, grant, increment, set, warm};

const TTL_NS: i64 = 10_000_000;
const EXPIRING: Command<'_> = Command { flags: Flags::TTL, time: TTL_NS, value: b"5", ..Command::new(Op::Set, b"z") };

/// Runs `create` on many keys and last on `z`, then lets them all become due. The sweep has only just begun.
fn overdue(create: Command<'_>) -> Cluster {
    let mut cluster = warm(config());
    for number in 0..4 * EXPIRIES_PER_TURN {
        let key = [format!("k{number}").as_bytes(), create.key].concat();
        cluster.submit(Command { key: &key, ..create });
    }
    cluster.run_for(1);
    cluster.call(create);
    cluster.read_at(NodeId(2), b"z");
    cluster.settle();
    cluster.tick(15);
    cluster
}

#[test]
fn an_expired_key_is_gone_before_it_is_swept() {
    for (command, answer, afterwards) in [
        (get(b"z"), "nil", "nil"),
        (Command::new(Op::TimeToLive, b"z"), "-2", "nil"),
        (Command::new(Op::Persist, b"z"), "0", "nil"),
        (Command { op: Op::Expire, time: 100 * TTL_NS, ..EXPIRING }, "0", "nil"),
        (increment(b"z"), "1", "1"),
        (Command { flags: Flags::IF_ABSENT, ..set(b"z", b"new") }, "OK", "new"),
        (Command { flags: Flags::KEEP_TTL, ..set(b"z", b"new") }, "OK", "new"),
    ] {
        let mut cluster = overdue(EXPIRING);
        assert_eq!(cluster.call(command), answer, "{command:?}");
        cluster.run_for(20);
        assert_eq!(cluster.call(get(b"z")), afterwards, "{command:?}");
        cluster.check();
    }
}

#[test]
fn a_read_leaves_work_only_to_expire_its_key_or_renew_the_lease() {
    let leaves_work = |cluster: &mut Cluster| {
        let read = cluster.get(b"other");
        cluster.assert_done(read);
        cluster.engine(A).has_work()
    };
    let mut cluster = warm(fixed_lease());
    cluster.call(EXPIRING);
    cluster.tick(15);
    assert!(!leaves_work(&mut cluster));

    let expired = cluster.get(b"z");
    assert!(cluster.engine(A).has_work());
    cluster.settle();
    cluster.assert_done(expired);

    assert!(!leaves_work(&mut cluster));
    let renews_in_time = (0..1000).any(|_| {
        cluster.tick(1);
        leaves_work(&mut cluster)
    });
    assert!(renews_in_time);
}

#[test]
fn listings_and_followers_skip_expired_keys() {
    let (mut cluster, [leader, follower]) = (overdue(EXPIRING), [1, 2].map(NodeId));
    cluster.submit(Command::new(Op::Persist, b"other"));
    cluster.exchange(leader, follower);
    cluster.deliver_at_once(leader, follower);
    assert_eq!(cluster.read_at(follower, b"z"), None);
    for (op, answer) in [(Op::Count, "0"), (Op::Keys, "[]"), (Op::RandomKey, "nil"), (Op::Scan, "[0, 0, []]")] {
        let token = cluster.submit(Command { time: 1000 << 16, ..Command::new(op, b"") });
        assert_eq!(cluster.told(token), answer);
    }
}

#[test]
fn a_key_can_expire_before_its_write_is_committed() {
    let mut cluster = warm(config());
    cluster.submit(EXPIRING);
    cluster.tick(15);
    assert_eq!(cluster.call(increment(b"z")), "1");
    cluster.run_for(20);
    assert_eq!(cluster.call(get(b"z")), "1");
}

#[test]
fn a_leaf_envelope_sees_no_expired_key_and_its_own_deadline_counts_before_it_commits() {
    example::enable();
    assert_eq!(overdue(EXPIRING).call(example::swap(b"z", b"new", 0).command()), "nil");
    assert_eq!(overdue(EXPIRING).call(example::count([&b"{z}other"[..], b"z"].into_iter()).command()), "0");

    let mut cluster = warm(config());
    cluster.submit(example::swap(b"z", b"5", TTL_NS).command());
    cluster.tick(15);
    assert_eq!(cluster.call(increment(b"z")), "1");
    cluster.check();
}

#[test]
fn expired_leases_and_pending_requests_end_before_they_are_swept() {
    let grant = grant(b"z", b"A", 10);
    let session = Command { flags: GRANT_SESSION, key: b"{z}a", ..grant };
    let mut terms = Vec::new();
    Terms { id: b"r", payload: b"", need: 1, keep: 1 << 40, parties: b"", must: b"", matching: b"", fields: b"" }
        .encode(&mut terms);
    let submit = Command { time: TTL_NS, value: &terms, ..Command::new(Op::Pending, b"z") };
    let about_request = |op, flags| Command { flags: Flags(flags), value: b"r", ..Command::new(op, b"z") };
    for (create, command, answer) in [
        (grant, Command { value: b"B", ..grant }, "{token:"),
        (grant, set(b"{z}key", b"v"), "OK"),
        (grant, Command::new(Op::LeaseInfo, b"z"), "nil"),
        (grant, Command::new(Op::LeaseList, b""), "[]"),
        (grant, Command { value: b"A", ..Command::new(Op::LeaseRenew, b"") }, "0"),
        (session, Command { value: b"B", ..session }, "{token:"),
        (session, Command::new(Op::LeaseInfo, session.key), "nil"),
        (submit, about_request(Op::Pending, PendingVerb::Cancel as u8), "{state: EXPIRED"),
        (submit, about_request(Op::PendingInfo, PendingQuestion::Get as u8), "{state: EXPIRED"),
    ] {
        let reply = overdue(create).call(command);
        assert!(reply.starts_with(answer), "{command:?}: {reply}");
    }
}

#[test]
fn the_groups_of_a_cpu_share_one_slice_of_expiries_which_is_applied_before_the_next() {
    const GROUP_COUNT: u32 = 8;
    let mut cluster = Cluster::start(3, GROUP_COUNT, 3, 2, Config { log_bytes: 16 << 20, ..config() });
    cluster.run_for(5);
    let led: Vec<GroupId> = (0..GROUP_COUNT).map(GroupId).filter(|group| cluster.engine(A).leads(*group)).collect();
    let slots = SlotMap::new(GROUP_COUNT).unwrap();
    let keys = (0..).map(|number| format!("k{number}"));
    for key in keys.filter(|key| led.contains(&slots.group_of(slot_of(key.as_bytes())))).take(4_000) {
        cluster.submit_to(A, Command { key: key.as_bytes(), ..EXPIRING });
    }
    cluster.settle();
    cluster.tick(15);
    let unapplied = |cluster: &Cluster| -> u64 {
        led.iter().map(|group| cluster.status(A, *group)).map(|status| status.last.0 - status.commit.0).sum()
    };
    let mut unapplied_max = 0;
    while cluster.engine(A).key_count() > 2_000 {
        (0..5).for_each(|_| cluster.end_turn(A));
        unapplied_max = unapplied_max.max(unapplied(&cluster));
        assert!(cluster.step(), "the sweep has stopped with keys left");
    }
    assert!(led.len() > 1 && (64..2 * EXPIRIES_PER_TURN as u64).contains(&unapplied_max), "{unapplied_max}");
    cluster.settle();
    assert_eq!(cluster.engine(A).key_count(), 0);
    cluster.check();
}

#[test]
fn writes_of_new_keys_do_not_outrun_the_sweep() {
    const WRITES_PER_MS: usize = 1_600;
    // The log is soon full.
    let mut cluster = warm(Config { log_bytes: 4 << 20, ..config() });
    for round in 0..60 {
        cluster.tick(1);
        for number in 0..WRITES_PER_MS {
            cluster.submit(Command { key: format!("k{round}:{number}").as_bytes(), ..EXPIRING });
        }
        for _ in 0..2 {
            cluster.end_turn(A);
            for follower in [NodeId(2), NodeId(3)] {
                cluster.deliver_at_once(A, follower);
                cluster.deliver_at_once(follower, A);
            }
        }
    }
    let key_count = cluster.engine(A).key_count();
    assert!((5 * WRITES_PER_MS..20 * WRITES_PER_MS).contains(&key_count), "{key_count} keys live for 10 ms");
    cluster.settle();
    cluster.check();
}
