//! Time in which a group takes no renewal ends no lease and no pending request. Keys and wall time run on.

use std::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::ids::{EntryId, Slot};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::custom::{Call, Machine, Machines};
use quorate_engine::machine::lease::{GRANT_SESSION, LeaseVerb};
use quorate_engine::machine::pending::{PendingVerb, Said, Terms};
use quorate_engine::output::Token;
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::testing::collections::{Counting, command, suspend_scripts};

use crate::machines::wall_time::Ends;
use crate::support::{A, B, C, Calls, G, assert_starts, config, encoded, fencing_token, grant, lease, ns, set};

const BOOK: &[u8] = b"{ACME}";
const ALICE: &[u8] = b"{ACME}:alice";
const BOB: &[u8] = b"{ACME}:bob";
/// The wall time at instant 0.
const WALL_MS: u64 = 1 << 40;
const TTL_MS: u64 = 1_000;
const KEY_TTL_MS: u64 = 100_000;

fn start_with(config: Config) -> Cluster {
    let mut cluster = Cluster::start_with_machines(config, Machines::default().with::<Ends>());
    let now = cluster.now();
    for node in [A, B, C] {
        cluster.engine_mut(node).set_machine_versions([(Ends::NAME.to_owned(), 1)].into());
        cluster.engine_mut(node).set_wall_clock(now, WALL_MS * 1_000_000 + now.0);
    }
    cluster.run_for(5);
    cluster
}

fn now_ms(cluster: &Cluster) -> u64 {
    cluster.now().0 / 1_000_000
}

fn session(name: &[u8]) -> Command<'_> {
    Command { flags: GRANT_SESSION, ..grant(name, name, TTL_MS) }
}

fn is_held(cluster: &mut Cluster, name: &[u8]) -> bool {
    let reply = cluster.call(Command::new(Op::LeaseInfo, name));
    assert!(reply == "nil" || reply.starts_with("{holder: "), "{reply}");
    reply != "nil"
}

fn call_book(cluster: &mut Cluster, input: &[u8]) -> Token {
    cluster.submit(Call::new(BOOK, Ends::NAME, input).command(&mut Vec::new()))
}

/// Makes the book watch a lease, and set a timer that no test reaches.
fn watch(cluster: &mut Cluster, lease: &[u8]) {
    call_book(cluster, &[b"watch ", lease].concat());
    call_book(cluster, b"timer 3600");
}

#[derive(Clone, Copy, Debug)]
enum Renewal {
    Logged,
    Unlogged,
}

/// A cluster in which Alice renews her session 200 ms after each reply. The book watches it, and a key has a time to
/// live.
struct Desk {
    cluster: Cluster,
    renewal: Vec<u8>,
    in_flight: Option<Token>,
    renews_at_ms: u64,
    began_ms: u64,
}

impl Desk {
    fn both(config: &Config) -> [Self; 2] {
        [Renewal::Logged, Renewal::Unlogged].map(|renewal| Self::new(config.clone(), renewal))
    }

    fn new(config: Config, renewal: Renewal) -> Self {
        let mut cluster = start_with(config);
        let token = fencing_token(&cluster.call(session(ALICE))).expect("the lease is free");
        watch(&mut cluster, ALICE);
        cluster.execute(Command { flags: Flags::TTL, time: ns(KEY_TTL_MS), ..set(b"key", b"v") });
        let began_ms = now_ms(&cluster);
        let mut desk = Self { cluster, renewal: renewal.encode(token), in_flight: None, renews_at_ms: 0, began_ms };
        desk.run_for(450);
        desk
    }

    fn run_for(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds {
            self.renew();
            self.cluster.run_for(1);
        }
    }

    /// Checks the reply to the last renewal, and sends the next one if it is due.
    fn renew(&mut self) {
        let now_ms = now_ms(&self.cluster);
        if let Some(token) = self.in_flight.take_if(|token| self.cluster.end(*token).is_some()) {
            let reply = self.cluster.told(token);
            assert!(reply != "0" && !reply.starts_with("FENCED"), "{reply}");
            self.renews_at_ms = now_ms + 200;
        }
        if self.in_flight.is_none() && self.renews_at_ms <= now_ms {
            self.in_flight = Some(self.cluster.submit(Command::decode(&self.renewal).expect("it was just encoded")));
        }
    }

    fn pause_followers(&mut self) {
        [B, C].into_iter().for_each(|node| self.cluster.pause(node));
    }

    fn resume_followers(&mut self) {
        [B, C].into_iter().for_each(|node| self.cluster.resume(node));
    }

    fn assert_key_has_aged(&self, ttl: Token, asked_ms: u64) {
        let left_ms = self.cluster.told(ttl).parse::<u64>().expect("a number") / 1_000_000;
        let expected = KEY_TTL_MS - (now_ms(&self.cluster) - self.began_ms)..=KEY_TTL_MS - (asked_ms - self.began_ms);
        assert!(expected.contains(&left_ms), "{left_ms} ms are left, not {expected:?}");
    }

    /// Checks that the session lives on, that no other clock has stopped, and that the session ends once Alice is
    /// silent.
    fn assert_unharmed(mut self) {
        self.run_for(2 * TTL_MS);
        let [ends, time] = [&b""[..], b"milliseconds"].map(|input| call_book(&mut self.cluster, input));
        let ttl = self.cluster.submit(Command::new(Op::TimeToLive, b"key"));
        self.cluster.settle();
        assert_eq!(self.cluster.told(ends), "0");
        assert_eq!(self.cluster.told(time), (WALL_MS + now_ms(&self.cluster)).to_string());
        self.assert_key_has_aged(ttl, now_ms(&self.cluster));
        self.cluster.run_for(TTL_MS + 1);
        assert_eq!(self.cluster.call(Call::query(BOOK, Ends::NAME, b"").command(&mut Vec::new())), "1");
        self.cluster.check();
    }
}

impl Renewal {
    fn encode(self, token: EntryId) -> Vec<u8> {
        let inner = match self {
            Self::Logged => encoded(lease(LeaseVerb::KeepAlive, ALICE)),
            // The key only leads it to the group.
            Self::Unlogged => return encoded(Command { value: ALICE, ..Command::new(Op::LeaseRenew, ALICE) }),
        };
        encoded(Carried { fence: Some(token), request: None }.around(&inner))
    }
}

#[test]
fn a_session_outlasts_a_pause_of_both_followers() {
    for mut desk in Desk::both(&config()) {
        desk.pause_followers();
        desk.run_for(1_500);
        desk.resume_followers();
        desk.assert_unharmed();
    }
}

#[test]
fn a_session_outlasts_a_long_turn_of_its_leader_whatever_comes_first_afterwards() {
    let firsts: [fn(&mut Desk); 4] = [
        Desk::renew,
        |desk| desk.cluster.end_turn(A),
        |desk| _ = desk.cluster.set(b"other", b"v"),
        |desk| _ = desk.cluster.submit(Command::new(Op::LeaseInfo, ALICE)),
    ];
    for first in firsts {
        for mut desk in Desk::both(&config()) {
            desk.cluster.tick(3_000);
            first(&mut desk);
            desk.assert_unharmed();
        }
    }
}

#[test]
fn a_session_outlasts_a_long_script_which_runs_only_once() {
    for mut desk in Desk::both(&config()) {
        // Bob sends nothing while the script runs, as if it were his own.
        desk.cluster.execute(session(BOB));
        suspend_scripts(desk.cluster.engine_mut(A), 2_000);
        let script = desk.cluster.submit(Counting::Read.of("{ACME}:n").command());
        for _ in 0..2_000 {
            desk.renew();
            desk.cluster.tick(1);
            desk.cluster.deliver_at_once(A, B);
            desk.cluster.deliver_at_once(B, A);
        }
        assert_eq!(desk.cluster.end(script), None);
        desk.run_for(50);
        assert_eq!(desk.cluster.told(script), "0");
        assert!(is_held(&mut desk.cluster, BOB));
        desk.assert_unharmed();
    }
}

#[test]
fn a_query_behind_a_long_script_follows_the_timers_that_were_due_when_it_arrived() {
    let mut cluster = start_with(config());
    cluster.execute(session(ALICE));
    call_book(&mut cluster, b"timer 1");
    cluster.settle();
    suspend_scripts(cluster.engine_mut(A), 2_000);
    cluster.submit(Counting::Read.of("{ACME}:n").command());
    let run_slices = |cluster: &mut Cluster, count| {
        for _ in 0..count {
            cluster.tick(1);
            cluster.deliver_at_once(A, B);
            cluster.deliver_at_once(B, A);
        }
    };
    run_slices(&mut cluster, 1_500);
    // This write sets logged time back before the query runs.
    cluster.set(b"other", b"v");
    let query = cluster.submit(Call::query(BOOK, Ends::NAME, b"").command(&mut Vec::new()));
    run_slices(&mut cluster, 500);
    cluster.run_for(50);
    assert_eq!(cluster.told(query), "1");
    assert!(is_held(&mut cluster, ALICE));
}

#[test]
fn a_renewal_behind_many_short_scripts_is_in_time_if_it_arrived_in_time() {
    for mut desk in Desk::both(&config()) {
        desk.cluster.execute(session(BOB));
        suspend_scripts(desk.cluster.engine_mut(A), 20);
        for _ in 0..150 {
            desk.cluster.submit(Counting::Read.of("{ACME}:n").command());
            desk.run_for(1);
        }
        desk.run_for(3_000);
        assert!(!is_held(&mut desk.cluster, BOB));
        desk.assert_unharmed();
    }
}

/// A stalled disk looks the same: the leader appends, and nothing commits.
#[test]
fn writes_that_cannot_commit_use_up_no_lease_even_if_a_failover_follows() {
    for mut desk in Desk::both(&Config { quorum_silence: Duration::from_secs(3), ..config() }) {
        desk.pause_followers();
        for _ in 0..150 {
            desk.cluster.set(b"other", b"v");
            desk.run_for(10);
        }
        desk.resume_followers();
        desk.cluster.settle();
        desk.cluster.crash(A);
        desk.in_flight = None;
        desk.cluster.take_over(G, B);
        desk.cluster.run_for(300);
        desk.assert_unharmed();
    }
}

#[test]
fn a_session_outlasts_a_slow_cutover() {
    for mut desk in Desk::both(&config()) {
        desk.pause_followers();
        desk.cluster.set(b"other", b"v");
        desk.cluster.split(G, Slot(1));
        desk.run_for(1_500);
        desk.resume_followers();
        desk.run_for(500);
        assert_ne!(desk.cluster.group_of(Slot(1)), G);
        desk.assert_unharmed();
    }
}

#[test]
fn renewals_that_get_overload_keep_their_own_session_and_no_other() {
    for mut desk in Desk::both(&Config { waiters_max: 4, ..config() }) {
        desk.cluster.execute(session(BOB));
        for _ in 0..8 {
            (0..4).for_each(|_| _ = desk.cluster.set(b"other", b"v"));
            assert_starts(&desk.cluster.call(Command::decode(&desk.renewal).unwrap()), "OVERLOAD");
            desk.cluster.run_for(200);
        }
        assert!(!is_held(&mut desk.cluster, BOB));
        desk.assert_unharmed();
    }
}

#[test]
fn a_silent_session_ends_while_each_turn_takes_one_confirmation_and_refuses_another() {
    let mut cluster = start_with(Config { waiters_max: 4, ..config() });
    cluster.execute(session(BOB));
    let mut said = Vec::new();
    Said { id: b"1", by: b"x", refusal: None, fields: b"" }.encode(&mut said);
    let flags = Flags(PendingVerb::Confirm as u8);
    let confirmation = Command { flags, value: &said, ..Command::new(Op::Pending, BOOK) };
    for _ in 0..TTL_MS / 20 + 1 {
        (0..4).for_each(|_| _ = cluster.submit(confirmation));
        assert_starts(&cluster.call(confirmation), "OVERLOAD");
        cluster.run_for(20);
    }
    assert!(!is_held(&mut cluster, BOB));
}

#[test]
fn a_grant_that_commits_late_leaves_time_to_renew() {
    let mut cluster = start_with(config());
    [B, C].into_iter().for_each(|node| cluster.pause(node));
    let request = cluster.submit(session(ALICE));
    cluster.run_for(1_500);
    [B, C].into_iter().for_each(|node| cluster.resume(node));
    cluster.run_for(500);
    cluster.assert_done(request);
    assert!(is_held(&mut cluster, ALICE));
}

#[test]
fn staged_writes_and_the_queue_for_their_lease_outlast_a_long_turn() {
    let mut cluster = start_with(config());
    let stage = Command { flags: Flags(LeaseVerb::Stage as u8), ..grant(b"policy", b"A", 100) };
    let token = fencing_token(&cluster.call(stage)).expect("the lease is free");
    assert_eq!(cluster.call_fenced(token, set(b"{policy}:1", b"107")), "QUEUED");
    let waiter = cluster.submit(Command { time: ns(9_000), ..grant(b"policy", b"B", 100) });
    cluster.settle();
    cluster.tick(2_000);
    cluster.run_for(10);
    assert_eq!(cluster.end(waiter), None);
    assert_eq!(cluster.call_fenced(token, lease(LeaseVerb::Release, b"policy")), "1");
    assert_eq!(cluster.read(b"{policy}:1"), "107");
    assert!(fencing_token(&cluster.told(waiter)) > Some(token));
}

#[test]
fn a_pending_request_outlasts_an_outage() {
    let outages: [fn(&mut Cluster, Command<'_>); 3] = [
        |cluster, _| cluster.tick(1_500),
        |cluster, _| {
            [B, C].into_iter().for_each(|node| cluster.pause(node));
            cluster.run_for(1_500);
            [B, C].into_iter().for_each(|node| cluster.resume(node));
        },
        |cluster, confirmation| {
            for _ in 0..8 {
                (0..4).for_each(|_| _ = cluster.set(b"other", b"v"));
                assert_starts(&cluster.call(confirmation), "OVERLOAD");
                cluster.run_for(200);
            }
        },
    ];
    let (mut terms, mut said) = (Vec::new(), Vec::new());
    Terms { id: b"1", payload: b"", need: 1, keep: 1 << 40, parties: b"", must: b"", matching: b"", fields: b"" }
        .encode(&mut terms);
    Said { id: b"1", by: b"x", refusal: None, fields: b"" }.encode(&mut said);
    let pending = |verb: PendingVerb| Command { flags: Flags(verb as u8), ..Command::new(Op::Pending, BOOK) };
    let confirmation = Command { value: &said, ..pending(PendingVerb::Confirm) };
    for outage in outages {
        let mut cluster = start_with(Config { waiters_max: 4, ..config() });
        cluster.execute(Command { time: ns(TTL_MS), value: &terms, ..pending(PendingVerb::Submit) });
        outage(&mut cluster, confirmation);
        cluster.run_for(300);
        assert_starts(&cluster.call(confirmation), "{state: APPROVED");
        cluster.check();
    }
}

#[test]
fn a_silent_session_ends_however_often_the_group_stalls() {
    // Short stalls count in full, and each long one for 50 ms.
    for (stall_ms, stall_count) in [(1, 1_000), (40, 25), (300, 20), (60_000, 20)] {
        let mut cluster = start_with(config());
        cluster.execute(set(b"key", b"v"));
        cluster.execute(session(BOB));
        watch(&mut cluster, BOB);
        cluster.settle();
        for _ in 0..stall_count {
            assert!(is_held(&mut cluster, BOB), "stalls of {stall_ms} ms");
            cluster.tick(stall_ms);
            cluster.settle();
        }
        assert!(!is_held(&mut cluster, BOB), "stalls of {stall_ms} ms");
    }
}

#[test]
fn a_key_has_its_true_age_before_the_outage_is_applied() {
    let mut desk = Desk::new(config(), Renewal::Logged);
    let before = desk.cluster.status(A, G).applied;
    desk.cluster.tick(3_000);
    desk.cluster.set(b"other", b"v");
    let ttl = desk.cluster.submit(Command::new(Op::TimeToLive, b"key"));
    let copy = desk.cluster.submit(command("copy key {key}:copy").command());
    desk.cluster.settle();
    desk.assert_key_has_aged(ttl, now_ms(&desk.cluster));
    desk.cluster.assert_done(copy);
    let ttl = desk.cluster.submit(Command::new(Op::TimeToLive, b"{key}:copy"));
    desk.cluster.run_for(5);
    desk.assert_key_has_aged(ttl, now_ms(&desk.cluster) - 5);
    let after = desk.cluster.status(B, G).applied;
    for node in [A, B] {
        let downtime_ms = [before, after].map(|index| desk.cluster.engine(node).downtime_ns_at(G, index) / 1_000_000);
        assert!(matches!(downtime_ms, [0, 2_950..3_050]), "{downtime_ms:?}");
    }
}

#[test]
fn scripts_and_calls_go_on_while_every_commit_is_an_outage() {
    let mut desk = Desk::new(config(), Renewal::Logged);
    let cluster = &mut desk.cluster;
    let mut tokens = Vec::new();
    for round in 0..8 {
        cluster.tick(300);
        [B, C].into_iter().for_each(|node| cluster.deliver_at_once(A, node));
        cluster.set(b"other", b"v");
        if round == 0 {
            tokens = vec![cluster.submit(Counting::Add.of("n").command()), call_book(cluster, b"")];
        }
        [B, C].into_iter().for_each(|node| cluster.deliver_at_once(node, A));
    }
    assert!(tokens.iter().all(|token| matches!(cluster.end(*token), Some(End::Done(..)))));
}
