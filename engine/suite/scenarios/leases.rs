//! Leases: fencing, renewal, expiry and the wait queue.

use quorate_engine::config::Config;
use quorate_engine::ids::{EntryId, LogIndex};
use quorate_engine::machine::automaton::{MachineVerb, Occurrence};
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::lease::{GRANT_SESSION, LeaseVerb};
use quorate_engine::machine::pending::{PendingVerb, Said};
use quorate_engine::machine::renewals::RENEWALS_MAX;
use quorate_engine::output::{Refusal, Token};
use quorate_engine::testing::cluster::{Cluster, End};

use crate::support::{
    A, B, C, Calls, G, assert_starts, config, fencing_token, grant, items, lease, ns, set, short_log, start, three,
};

const PX: &[u8] = b"px:ACME";

/// Requests a lease, and waits for it if `wait_ms` is not 0.
fn ask(cluster: &mut Cluster, resource: &[u8], holder: &str, ttl_ms: u64, wait_ms: u64) -> Token {
    let token = cluster.submit(Command { time: ns(wait_ms), ..grant(resource, holder.as_bytes(), ttl_ms) });
    cluster.settle();
    token
}

/// Takes a free lease and returns its token.
#[track_caller]
fn acquire(cluster: &mut Cluster, resource: &[u8], holder: &str, ttl_ms: u64) -> EntryId {
    let request = ask(cluster, resource, holder, ttl_ms, 0);
    granted(cluster, request)
}

/// Returns the token of a lease that was granted.
#[track_caller]
fn granted(cluster: &Cluster, request: Token) -> EntryId {
    fencing_token(&cluster.told(request)).unwrap_or_else(|| panic!("{}", cluster.told(request)))
}

#[test]
fn a_lease_refuses_other_writers_but_not_readers() {
    let mut cluster = three();
    let first = ask(&mut cluster, PX, "A", 5_000, 0);
    let token = granted(&cluster, first);
    assert!(cluster.told(first).contains("ttl_us: 5000000, clock_bound_us: 1000000"), "{}", cluster.told(first));
    let second = ask(&mut cluster, PX, "B", 5_000, 0);
    assert!(cluster.told(second).starts_with("LEASEHELD px:ACME is leased to A, who has it for 5000 ms from each"));
    assert!(cluster.call(set(PX, b"95")).starts_with("LEASEREQUIRED px:ACME is leased to A"));
    assert!(cluster.call(set(b"{px:ACME}:bid", b"95")).starts_with("LEASEREQUIRED px:ACME is leased to A"));
    assert_eq!(cluster.call(set(b"px:OTHER", b"7")), "OK");
    assert_eq!(cluster.call_fenced(token, set(PX, b"100")), "OK");
    assert_eq!(cluster.call_fenced(token, set(b"{px:ACME}:bid", b"99")), "OK");
    assert_eq!(cluster.read(PX), "100");
    cluster.check();
}

#[test]
fn a_session_lease_protects_no_key_and_passes_to_a_waiter_when_it_expires() {
    const NAME: &[u8] = b"{px:ACME}:alice";
    let mut cluster = three();
    let session = Command { flags: GRANT_SESSION, ..grant(NAME, b"A", 100) };
    assert!(session.validate().is_ok());
    let token = fencing_token(&cluster.call(session)).expect("the lease is free");
    for key in [PX, NAME] {
        assert_eq!(cluster.call(set(key, b"1")), "OK");
        assert_starts(&cluster.call_fenced(token, set(key, b"2")), "FENCED");
    }
    assert_eq!(cluster.call(Command::new(Op::Flush, b"")), "OK");
    assert_starts(&cluster.call(Command { value: b"B", ..session }), "LEASEHELD");
    let waiter = cluster.submit(Command { value: b"B", time: ns(1_000), ..session });
    cluster.run_for(150);
    assert!(granted(&cluster, waiter) > token);
    assert_starts(&cluster.call(Command::new(Op::LeaseInfo, NAME)), "{holder: B");
    cluster.check();
}

#[test]
fn every_way_to_write_a_key_is_fenced() {
    let mut cluster = three();
    cluster.call(set(PX, b"1"));
    let token = acquire(&mut cluster, PX, "A", 5_000);
    let (pair, names, fields) = (items([PX, b"2"]), items([&b"{px:ACME}other"[..], PX]), items(["f", "v"]));
    let on_key = |op| Command::new(op, PX);
    let writes = [
        on_key(Op::Set),
        Command { value: &pair, ..Command::new(Op::SetMany, b"") },
        Command { value: b"x", ..on_key(Op::SetRange) },
        Command { value: b"x", ..on_key(Op::Append) },
        Command { number: 1, ..on_key(Op::Increment) },
        Command { value: b"1.5", ..on_key(Op::IncrementFloat) },
        on_key(Op::GetDelete),
        on_key(Op::GetExpire),
        Command { value: &names, ..Command::new(Op::Delete, b"") },
        Command { flags: Flags::TTL, time: 1, ..on_key(Op::Expire) },
        on_key(Op::Persist),
        Command { value: &fields, ..on_key(Op::HashSet) },
        Command { value: &names, ..on_key(Op::HashDelete) },
        Command { value: b"f", number: 1, ..on_key(Op::HashIncrement) },
        Command { value: &fields, ..on_key(Op::HashIncrementFloat) },
    ];
    for command in writes {
        assert!(cluster.call(command).starts_with("LEASEREQUIRED"), "{command:?}");
        let other = EntryId { epoch: token.epoch, index: LogIndex(token.index.0 - 1) };
        assert!(cluster.call_fenced(other, command).starts_with("FENCED"), "{command:?}");
    }
    cluster.call(set(b"free", b"1"));
    assert_starts(&cluster.call(Command::new(Op::Flush, b"")), "LEASEREQUIRED keys that are leased");
    assert_eq!((cluster.peek(A, PX), cluster.peek(A, b"free")), (b"1".to_vec(), b"".to_vec()));
    cluster.run_for(2);
    cluster.check();
}

#[test]
fn the_token_of_an_expired_lease_is_refused_for_ever() {
    let mut cluster = three();
    let old = acquire(&mut cluster, PX, "A", 100);
    cluster.run_for(99);
    assert_eq!(cluster.call_fenced(old, set(PX, b"100")), "OK");
    cluster.run_for(1);
    assert!(cluster.call_fenced(old, set(PX, b"101")).starts_with("FENCED the token"), "the deadline is exclusive");
    let new = acquire(&mut cluster, PX, "B", 100);
    assert!(new > old);
    let refused = cluster.call_fenced(old, set(PX, b"102"));
    assert!(refused.ends_with(&format!("{new} was granted since")), "{refused}");
    assert_eq!(cluster.call_fenced(new, set(PX, b"95")), "OK");
    cluster.run_for(150);
    assert!(cluster.call_fenced(old, set(PX, b"103")).starts_with("FENCED"));
    assert!(cluster.call_fenced(new, set(PX, b"104")).ends_with("its lease has ended"));
    assert_eq!(cluster.call(set(PX, b"1")), "OK", "the lease is free");
    cluster.check();
}

#[test]
fn the_token_of_another_resource_is_refused() {
    let mut cluster = three();
    let [one, other] = [PX, b"px:OTHER"].map(|resource| acquire(&mut cluster, resource, "A", 5_000));
    assert!(cluster.call_fenced(other, set(PX, b"1")).contains("is not the token of px:ACME"));
    assert!(cluster.call_fenced(one, set(b"px:OTHER", b"1")).starts_with("FENCED"));
    assert!(cluster.call_fenced(one, set(b"free", b"1")).ends_with("its lease has ended"), "no lease, no token");
    assert_eq!(cluster.peek(A, b"free"), b"");
}

#[test]
fn renewal_release_and_transfer_need_the_token() {
    let mut cluster = three();
    let token = acquire(&mut cluster, PX, "A", 100);
    for _ in 0..5 {
        cluster.run_for(60);
        let renewed = cluster.call_fenced(token, lease(LeaseVerb::KeepAlive, PX));
        assert_eq!(renewed, format!("{{token: {token}, ttl_us: 100000, clock_bound_us: 20000}}"));
    }
    assert_starts(&cluster.call(lease(LeaseVerb::Release, PX)), "LEASEREQUIRED");
    let passed = cluster.call_fenced(token, Command { value: b"B", ..lease(LeaseVerb::Transfer, PX) });
    assert!(passed.starts_with("{token: ") && !passed.contains(&token.to_string()), "{passed}");
    assert!(cluster.call_fenced(token, lease(LeaseVerb::Release, PX)).starts_with("FENCED"));
    assert_starts(&cluster.call(Command::new(Op::LeaseInfo, PX)), "{holder: B, token: ");
    cluster.run_for(200);
    assert_eq!(cluster.call(Command::new(Op::LeaseInfo, PX)), "nil");
    let events: Vec<&str> =
        cluster.published().iter().map(|(_, message)| message.split(' ').next().unwrap_or_default()).collect();
    assert_eq!(events, ["granted", "transferred", "expired"]);
    assert!(cluster.published().iter().all(|(channel, _)| channel == "lease:px:ACME"));
    cluster.check();
}

#[test]
fn a_protected_key_is_writable_only_under_a_lease() {
    let mut cluster = three();
    cluster.execute(lease(LeaseVerb::Protect, PX));
    assert!(cluster.call(set(PX, b"1")).starts_with("LEASEREQUIRED px:ACME is protected"));
    let token = acquire(&mut cluster, PX, "A", 50);
    assert_eq!(cluster.call_fenced(token, set(PX, b"2")), "OK");
    cluster.run_for(100);
    assert!(cluster.call(set(PX, b"3")).starts_with("LEASEREQUIRED px:ACME is protected"));
    cluster.execute(lease(LeaseVerb::Unprotect, PX));
    assert_eq!(cluster.call(set(PX, b"4")), "OK");
    cluster.check();
}

#[test]
fn staged_writes_take_effect_together_on_release_or_never() {
    const KEYS: [&[u8]; 3] = [b"{policy}:1", b"{policy}:2", b"{policy}:3"];
    let mut cluster = three();
    for key in KEYS {
        cluster.call(set(key, b"100"));
    }
    let stage = |cluster: &mut Cluster, holder: &[u8]| {
        let request = Command { value: holder, number: ns(500), ..lease(LeaseVerb::Stage, b"policy") };
        let request = cluster.submit(request);
        cluster.settle();
        granted(cluster, request)
    };
    let all = |cluster: &mut Cluster| KEYS.map(|key| cluster.read(key));
    // The holder dies half way.
    let lost = stage(&mut cluster, b"north");
    for key in &KEYS[..2] {
        assert_eq!(cluster.call_fenced(lost, set(key, b"107")), "QUEUED");
    }
    assert!(cluster.call(set(KEYS[2], b"1")).starts_with("OPLEASEHELD policy is being rewritten by north"));
    assert_eq!(all(&mut cluster), ["100"; 3]);
    cluster.run_for(501);
    assert_eq!(all(&mut cluster), ["100"; 3]);
    assert_eq!(cluster.published().last().map(|(_, message)| message.clone()), Some(format!("expired {lost} 2")));
    assert_eq!(cluster.call(set(KEYS[2], b"100")), "OK");

    // The next holder survives a failover.
    let token = stage(&mut cluster, b"south");
    for key in &KEYS[..2] {
        assert_eq!(cluster.call_fenced(token, Command { number: 7, ..Command::new(Op::Increment, key) }), "QUEUED");
    }
    cluster.take_over(G, B);
    cluster.run_for(150);
    assert_eq!(cluster.call_fenced(token, set(KEYS[2], b"107")), "QUEUED");
    assert_eq!(all(&mut cluster), ["100"; 3]);
    assert_eq!(cluster.call_fenced(token, lease(LeaseVerb::Release, b"policy")), "3");
    assert_eq!(all(&mut cluster), ["107"; 3]);

    // Refused writes are reported, and discarded ones have no effect.
    let token = stage(&mut cluster, b"south");
    cluster.call_fenced(token, set(KEYS[0], b"x"));
    cluster.call_fenced(token, Command { number: 7, ..Command::new(Op::Increment, KEYS[0]) });
    let brief = Command { flags: Flags::TTL, time: ns(300), ..set(KEYS[1], b"z") };
    assert_eq!(cluster.call_fenced(token, brief), "QUEUED");
    cluster.run_for(200);
    let reply = cluster.call_fenced(token, lease(LeaseVerb::Release, b"policy"));
    assert_eq!(cluster.read(KEYS[1]), "z");
    cluster.run_for(101);
    assert_eq!(cluster.read(KEYS[1]), "nil", "its TTL ran while it was staged");
    assert!(reply.starts_with(
        "ERR 1 of 3 staged writes were refused, all others have taken effect; the first of them: ERR value"
    ));
    let token = stage(&mut cluster, b"south");
    cluster.call_fenced(token, set(KEYS[0], b"y"));
    assert_eq!(cluster.call_fenced(token, lease(LeaseVerb::Discard, b"policy")), "1");
    assert_eq!(cluster.read(KEYS[0]), "x");
    cluster.check();
}

#[test]
fn all_leases_of_a_holder_are_renewed_without_an_entry() {
    const EACH: usize = 200;
    let mut cluster = three();
    for holder in ["A", "B"] {
        for number in 0..EACH {
            ask(&mut cluster, format!("{holder}{number}").as_bytes(), holder, 500, 0);
        }
    }
    for _ in 0..5 {
        cluster.run_for(200);
        let before = cluster.status(A, G).applied;
        assert_eq!(renew(&mut cluster, "A"), EACH.to_string());
        assert_eq!(cluster.status(A, G).applied, before);
    }
    let reply = cluster.call(Command::new(Op::LeaseList, b""));
    assert_eq!(reply.matches("holder: A").count(), EACH, "{reply}");
    assert!(!reply.contains("holder: B"), "B has not renewed: {reply}");
    cluster.check();
}

/// Renews all leases of a holder, and returns their number.
fn renew(cluster: &mut Cluster, holder: &str) -> String {
    cluster.call(Command { value: holder.as_bytes(), ..Command::new(Op::LeaseRenew, b"") })
}

/// Returns the time left of the lease of `PX`, in milliseconds.
fn left_ms(cluster: &mut Cluster) -> Option<u64> {
    let reply = cluster.call(Command::new(Op::LeaseInfo, PX));
    let left = reply.split("ttl_us: ").nth(1)?.split(',').next()?;
    Some(left.parse::<u64>().expect("a number") / 1_000)
}

#[test]
fn an_unlogged_renewal_survives_failover_and_expires_on_time() {
    const TAKEOVER_MS: u64 = 300;
    let mut cluster = three();
    ask(&mut cluster, PX, "A", 2_000, 0);
    cluster.run_for(1_900);
    assert_eq!(renew(&mut cluster, "A"), "1");
    cluster.run_for(500);
    cluster.take_over(G, B);
    cluster.run_for(TAKEOVER_MS);
    let left = left_ms(&mut cluster).expect("it was renewed");
    assert!((1_500 - TAKEOVER_MS..=1_600).contains(&left), "{left} ms are left of 1500");
    // The third leader knows of it too, without another renewal.
    cluster.crash(B);
    cluster.take_over(G, C);
    cluster.run_for(TAKEOVER_MS);
    let left = left_ms(&mut cluster).expect("it was renewed");
    assert!((1_500 - 2 * TAKEOVER_MS..=1_700).contains(&left), "{left} ms are left of 1500");
    cluster.run_for(left + 2);
    assert_eq!(left_ms(&mut cluster), None);
    cluster.check();
}

#[test]
fn a_holder_without_leases_renews_none_and_is_forgotten() {
    let mut cluster = three();
    ask(&mut cluster, PX, "A", 100, 0);
    assert_eq!((renew(&mut cluster, "A"), renew(&mut cluster, "B")), ("1".into(), "0".into()));
    cluster.run_for(101);
    assert_eq!(renew(&mut cluster, "A"), "0");
    for count in 1..=3_u64 {
        ask(&mut cluster, format!("job:{count}").as_bytes(), "A", 40 + 20 * count, 0);
        assert_eq!(renew(&mut cluster, "A"), count.to_string());
    }
    for (later_ms, left) in [(61, "2"), (21, "2"), (200, "0")] {
        cluster.run_for(later_ms);
        assert_eq!(renew(&mut cluster, "A"), left);
    }
    // Earlier renewals do not extend a new lease of the same holder.
    ask(&mut cluster, PX, "A", 50, 0);
    cluster.run_for(51);
    assert_eq!(left_ms(&mut cluster), None);
    cluster.check();
}

#[test]
fn renewals_are_logged_only_beyond_the_limit_of_holders() {
    let mut cluster = three();
    let renewed_by = |cluster: &mut Cluster, number: usize| {
        let before = cluster.status(A, G).applied.0;
        let count = renew(cluster, &format!("holder {number}"));
        (count, cluster.status(A, G).applied.0 - before)
    };
    for number in 0..=RENEWALS_MAX {
        assert_eq!(renewed_by(&mut cluster, number), ("0".into(), 0), "a holder without leases is not tracked");
    }
    for number in 0..=RENEWALS_MAX {
        ask(&mut cluster, format!("job:{number}").as_bytes(), &format!("holder {number}"), 60_000, 0);
    }
    for number in 0..RENEWALS_MAX {
        assert_eq!(renewed_by(&mut cluster, number), ("1".into(), 0));
    }
    assert_eq!(renewed_by(&mut cluster, RENEWALS_MAX), ("1".into(), 1), "the table of renewals is full");
    assert_eq!(renewed_by(&mut cluster, 0), ("1".into(), 0));
    cluster.check();
}

#[test]
fn a_renewal_without_a_quorum_is_refused() {
    let mut cluster = three();
    ask(&mut cluster, PX, "A", 60_000, 0);
    cluster.crash(B);
    cluster.crash(C);
    let renewed = cluster.submit(Command { value: b"A", ..Command::new(Op::LeaseRenew, b"") });
    cluster.run_for(10_000);
    assert!(matches!(cluster.end(renewed), Some(End::Refused(_))), "{:?}", cluster.end(renewed));
}

#[test]
fn waiters_get_the_lease_in_order_and_with_its_full_ttl() {
    let mut cluster = three();
    let token = acquire(&mut cluster, PX, "A", 100);
    let waiting: Vec<Token> = ["B", "C", "D"].iter().map(|name| ask(&mut cluster, PX, name, 100, 10_000)).collect();
    let brief = ask(&mut cluster, PX, "E", 100, 30);
    assert!(waiting.iter().all(|token| cluster.end(*token).is_none()));
    cluster.run_for(29);
    assert_eq!(cluster.end(brief), None);
    cluster.run_for(2);
    assert_starts(&cluster.told(brief), "LEASEHELD px:ACME is leased to A");
    // On release, the next waiter gets it at once.
    assert_eq!(cluster.call_fenced(token, lease(LeaseVerb::Release, PX)), "1");
    assert!(cluster.told(waiting[0]).contains("ttl_us: 100000"), "{}", cluster.told(waiting[0]));
    assert_eq!(cluster.end(waiting[1]), None);
    // Otherwise the next waiter gets it when it expires.
    cluster.run_for(99);
    assert_eq!(cluster.end(waiting[1]), None);
    cluster.run_for(2);
    assert!(cluster.told(waiting[1]).contains("ttl_us: 100000"), "{}", cluster.told(waiting[1]));
    assert_eq!(cluster.end(waiting[2]), None);
    cluster.run_for(101);
    cluster.assert_done(waiting[2]);
    assert!(!cluster.engine(A).has_waiters());
    cluster.check();
}

#[test]
fn a_restarted_holder_does_not_queue_for_its_own_lease() {
    let mut cluster = three();
    let before = ask(&mut cluster, PX, "A", 1_000, 0);
    let other = ask(&mut cluster, PX, "B", 1_000, 10_000);
    let again = ask(&mut cluster, PX, "A", 1_000, 10_000);
    assert!(granted(&cluster, again) > granted(&cluster, before));
    assert_eq!(cluster.end(other), None);
}

#[test]
fn of_two_concurrent_grants_to_one_holder_the_last_counts() {
    let mut cluster = three();
    acquire(&mut cluster, PX, "A", 1_000);
    let request = Command { value: b"A", number: ns(1_000), time: ns(1_000), ..lease(LeaseVerb::Grant, PX) };
    let again = [cluster.submit(request), cluster.submit(request)];
    cluster.settle();
    let [old, new] = again.map(|token| granted(&cluster, token));
    assert!(new > old);
    assert!(cluster.call_fenced(old, set(PX, b"1")).starts_with("FENCED"));
    assert_eq!(cluster.call_fenced(new, set(PX, b"2")), "OK");
    cluster.check();
}

#[test]
fn a_lease_is_renewed_and_released_with_full_memory() {
    let config = Config { memory_bytes_max: 1 << 20, ..config() };
    let mut cluster = start(3, 3, 2, config);
    let token = acquire(&mut cluster, PX, "A", 60_000);
    let mut fill = |number: u32, len: usize| {
        let written = cluster.set(&number.to_le_bytes(), &vec![0; len]);
        cluster.settle();
        matches!(cluster.end(written), Some(End::Refused(Refusal::OutOfMemory { .. })))
    };
    assert!((0..1_000).any(|number| fill(number, 10_000)));
    assert!((1_000..2_000).any(|number| fill(number, 1)));
    let refused = ask(&mut cluster, b"another", "B", 1_000, 0);
    assert!(matches!(cluster.end(refused), Some(End::Refused(Refusal::OutOfMemory { .. }))));
    assert!(cluster.call_fenced(token, lease(LeaseVerb::KeepAlive, PX)).contains("ttl_us: 60000000"));
    assert_eq!(cluster.call_fenced(token, lease(LeaseVerb::Release, PX)), "1");
}

#[test]
fn a_request_that_loses_the_race_for_a_free_lease_keeps_its_turn() {
    let mut cluster = three();
    // The lease is free, so all are appended in one turn, and the first to be applied gets it.
    let request = |holder: &'static str, wait| Command { time: ns(wait), ..grant(PX, holder.as_bytes(), 50) };
    let first = cluster.submit(request("A", 0));
    let second = cluster.submit(request("B", 1_000));
    let third = cluster.submit(request("C", 1_000));
    cluster.settle();
    granted(&cluster, first);
    assert_eq!((cluster.end(second), cluster.end(third)), (None, None));
    cluster.run_for(51);
    cluster.assert_done(second);
    assert_eq!(cluster.end(third), None);
    cluster.run_for(51);
    cluster.assert_done(third);
    cluster.check();
}

#[test]
fn a_deposed_leader_refuses_its_waiters() {
    let mut cluster = three();
    ask(&mut cluster, PX, "A", 5_000, 0);
    let waiting = ask(&mut cluster, PX, "B", 100, 10_000);
    cluster.take_over(G, B);
    cluster.run_for(300);
    assert!(matches!(cluster.end(waiting), Some(End::Refused(_))), "{:?}", cluster.end(waiting));
    let again = ask(&mut cluster, PX, "B", 100, 0);
    assert!(cluster.told(again).starts_with("LEASEHELD px:ACME is leased to A"), "the lease has survived");
    cluster.check();
}

#[test]
fn a_takeover_extends_a_lease_of_an_idle_group_by_at_most_its_duration() {
    const TAKEOVER_MS: u64 = 300;
    let mut cluster = three();
    ask(&mut cluster, PX, "A", 5_000, 0);
    cluster.run_for(3_000);
    cluster.take_over(G, B);
    cluster.run_for(TAKEOVER_MS);
    let left = left_ms(&mut cluster).expect("the lease is held");
    assert!((2_000 - TAKEOVER_MS..=2_100).contains(&left), "{left} ms are left of 2000");
    cluster.check();
}

#[test]
fn ten_thousand_leases_survive_failover_and_expire_on_time() {
    const COUNT: u64 = 10_000;
    const TAKEOVER_MS: u64 = 300;
    let ttl_ms = |number: u64| 2_000 + number % 100 * 10;
    let mut cluster = start(3, 3, 2, Config::default());
    for number in 0..COUNT {
        cluster.submit(grant(format!("r{number}").as_bytes(), b"A", ttl_ms(number)));
        if number % 1_000 == 999 {
            cluster.settle();
        }
    }
    cluster.run_for(1_000);
    cluster.take_over(G, B);
    let mut ended = 0;
    for now_ms in 1_001..=3_000 + 100 + TAKEOVER_MS {
        let seen = cluster.published().len();
        cluster.run_for(1);
        for (channel, message) in &cluster.published()[seen..] {
            assert!(message.starts_with("expired "), "{message}");
            let number = channel.strip_prefix("lease:r").and_then(|number| number.parse().ok()).expect("one of them");
            let ttl_ms = ttl_ms(number);
            assert!((ttl_ms..=ttl_ms + 100 + TAKEOVER_MS).contains(&now_ms), "{ttl_ms} ms ended after {now_ms}");
            ended += 1;
        }
    }
    assert_eq!(ended, COUNT);
    cluster.check();
}

#[test]
fn a_blank_replica_gets_leases_with_the_snapshot_while_they_change() {
    let config = Config { window_bytes: 4 << 10, append_bytes_max: 2 << 10, chunk_bytes: 100, ..short_log(32) };
    let mut cluster = start(3, 3, 2, config);
    let names: Vec<String> = (0..60).map(|number| format!("r{number}")).collect();
    for name in &names {
        ask(&mut cluster, name.as_bytes(), "A", 400, 0);
        cluster.call(set(format!("key of {name}").as_bytes(), &[b'v'; 40]));
    }
    cluster.crash(C);
    for _ in 0..600 {
        cluster.call(set(b"x", &[b'x'; 200]));
    }
    cluster.restart(C);
    for (number, name) in names.iter().enumerate().cycle().take(300) {
        ask(&mut cluster, name.as_bytes(), if number % 2 == 0 { "B" } else { "A" }, 30 + 7 * number as u64, 0);
        cluster.call(set(format!("{{{name}}}").as_bytes(), b"may be refused"));
        cluster.run_for(1);
    }
    cluster.run_for(50);
    let (one, other) = (cluster.status(A, G), cluster.status(C, G));
    assert_eq!((one.applied, one.digest), (other.applied, other.digest));
    cluster.check();
}

#[test]
fn invalid_leases_are_refused_before_they_are_logged() {
    let grant = |holder: &'static [u8], ttl| Command { value: holder, number: ttl, ..lease(LeaseVerb::Grant, PX) };
    assert!(grant(b"A", ns(10)).validate().is_ok());
    for command in [
        grant(b"", ns(10)),
        grant(&[b'x'; 129], ns(10)),
        grant(b"A", 0),
        grant(b"A", -1),
        grant(b"A", ns(9)),
        grant(b"A", ns(365 * 24 * 3_600 * 1_000)),
        Command { flags: Flags(7), ..Command::new(Op::Lease, PX) },
        Command { value: b"A", number: ns(10), ..lease(LeaseVerb::Grant, b"{px}:1") },
        lease(LeaseVerb::Protect, b"{px}:1"),
        Command { flags: GRANT_SESSION, ..grant(b"A", ns(10)) },
        Command { value: b"A", number: 1, ..lease(LeaseVerb::Transfer, PX) },
    ] {
        assert!(command.validate().is_err(), "{command:?}");
    }
}

#[test]
fn waiters_leave_capacity_for_the_writes_they_wait_for() {
    let config = Config { waiters_max: 4, ..config() };
    let mut cluster = start(3, 3, 2, config);
    let first = ask(&mut cluster, PX, "A", 5_000, 0);
    let waiting = [ask(&mut cluster, PX, "B", 50, 9_000), ask(&mut cluster, PX, "C", 50, 9_000)];
    let many = ask(&mut cluster, PX, "D", 50, 9_000);
    assert!(matches!(cluster.end(many), Some(End::Refused(Refusal::Overload { .. }))), "{:?}", cluster.end(many));
    let writes: Vec<Token> = (0..4).map(|_| cluster.set(b"other", b"1")).collect();
    cluster.settle();
    writes.into_iter().for_each(|token| cluster.assert_done(token));
    let token = granted(&cluster, first);
    assert_eq!(cluster.call_fenced(token, lease(LeaseVerb::Release, PX)), "1");
    cluster.assert_done(waiting[0]);
    cluster.check();
}

/// Other groups fill the log, and only the handover frees space for this one.
#[test]
fn a_lease_is_handed_over_although_the_log_is_full() {
    let config = Config { value_bytes_max: 512, ..short_log(16) };
    let mut cluster = Cluster::start(3, 4, 3, 2, config);
    cluster.settle();
    cluster.run_for(100);
    for number in 0..200 {
        let first = ask(&mut cluster, PX, "A", 60_000, 0);
        // The length varies which entry first finds the log full.
        let second = ask(&mut cluster, PX, &"B".repeat(1 + number % 120), 60_000, 60_000);
        let token = granted(&cluster, first);
        for key in 0..40 {
            cluster.set(format!("{key}").as_bytes(), &[b'x'; 400]);
            cluster.settle();
            cluster.run_for(1);
        }
        assert_eq!(cluster.call_fenced(token, lease(LeaseVerb::Release, PX)), "1");
        cluster.run_for(5);
        let token = granted(&cluster, second);
        assert_eq!(cluster.call_fenced(token, lease(LeaseVerb::Release, PX)), "1", "round {number}");
    }
}

#[test]
fn a_single_member_grants_an_expired_lease_to_its_waiter() {
    let mut cluster = start(1, 1, 1, config());
    ask(&mut cluster, PX, "A", 50, 0);
    let waiting = ask(&mut cluster, PX, "B", 5_000, 9_000);
    cluster.run_for(52);
    assert!(cluster.told(waiting).contains("ttl_us: 5000000"), "{}", cluster.told(waiting));
    cluster.check();
}

#[test]
fn machines_and_pending_requests_are_fenced_too() {
    let mut cluster = three();
    let old = acquire(&mut cluster, PX, "A", 50);
    cluster.run_for(60);
    ask(&mut cluster, PX, "B", 5_000, 0);
    let mut event = Vec::new();
    Occurrence { event: b"e", value: None, at_ns: 0 }.encode(&mut event);
    let event = Command { flags: Flags(MachineVerb::Apply as u8), value: &event, ..Command::new(Op::Machine, PX) };
    assert_starts(&cluster.call(event), "LEASEREQUIRED");
    assert!(cluster.call_fenced(old, event).starts_with("FENCED"));
    // A confirmation needs no lease, but a token that it carries must be valid.
    let mut confirmation = Vec::new();
    Said { id: b"1", by: b"x", refusal: None, fields: b"" }.encode(&mut confirmation);
    let confirmation =
        Command { flags: Flags(PendingVerb::Confirm as u8), value: &confirmation, ..Command::new(Op::Pending, PX) };
    assert_starts(&cluster.call(confirmation), "ERR no request");
    assert!(cluster.call_fenced(old, confirmation).starts_with("FENCED"));
    cluster.check();
}

#[test]
fn short_leases_expire_within_a_tick_among_many_long_ones() {
    const OTHERS: usize = 50_000;
    let mut cluster = start(3, 3, 2, Config::default());
    for number in 0..OTHERS {
        cluster.submit(grant(format!("long{number}").as_bytes(), b"A", 600_000));
        if number % 1_000 == 999 {
            cluster.settle();
        }
    }
    for ttl_ms in [10, 11, 25, 250] {
        let resource = format!("short{ttl_ms}");
        acquire(&mut cluster, resource.as_bytes(), "B", ttl_ms);
        let next = ask(&mut cluster, resource.as_bytes(), "C", ttl_ms, 10_000);
        cluster.run_for(ttl_ms - 1);
        assert_eq!(cluster.end(next), None, "not before its {ttl_ms} ms are over");
        cluster.run_for(2);
        granted(&cluster, next);
    }
    assert!(cluster.call(Command::new(Op::LeaseList, b"")).matches("holder: A").count() > 0);
    cluster.check();
}
