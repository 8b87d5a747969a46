//! The clock and the timers of an instance.

use std::cell::Cell;
use std::time::Duration;

use quorate_engine::control::balance::Order;
use quorate_engine::ids::{GroupId, Slot};
use quorate_engine::machine::custom::{Call, Context, Machine, Machines, RestoreError};
use quorate_engine::output::Token;
use quorate_engine::testing::cluster::{Cluster, End};

use crate::support::{A, B, C, G, config};

const BURST: u64 = 10_001;
/// Timers from this id on set themselves again.
const PERIODIC: u64 = 1 << 32;

thread_local! {
    /// The highest count of any replica, which no query can see during a backlog.
    static FIRED: Cell<u64> = const { Cell::new(0) };
}

/// Counts the timers that have fired, and could publish that.
struct Timers(u64);

impl Machine for Timers {
    const NAME: &'static str = "timers";

    fn create(_version: u32) -> Self {
        Self(0)
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        let ids = match input {
            b"now" => return reply.extend(context.now().as_millis().to_string().bytes()),
            b"burst" => 0..BURST,
            b"periodic" => PERIODIC..PERIODIC + BURST,
            _ => return self.query(input, reply),
        };
        ids.for_each(|id| context.set_timer(id, Duration::from_millis(1)));
    }

    fn on_timer(&mut self, context: &mut Context<'_>, id: u64) {
        self.0 += u64::from(id >= PERIODIC || context.publish(b"expired", &[0; 150]));
        FIRED.set(FIRED.get().max(self.0));
        if id >= PERIODIC {
            context.set_timer(id, Duration::from_millis(1));
        }
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.0.to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(u64::from_le_bytes(snapshot.try_into()?)))
    }

    fn used_bytes(&self) -> usize {
        size_of::<Self>()
    }
}

fn start() -> Cluster {
    FIRED.set(0);
    let mut cluster = Cluster::start_with_machines(config(), Machines::default().with::<Timers>());
    for node in [A, B, C] {
        cluster.engine_mut(node).set_machine_versions([(Timers::NAME.to_owned(), 1)].into());
    }
    cluster.run_for(5);
    cluster
}

fn input(cluster: &mut Cluster, input: &[u8]) -> Token {
    cluster.submit(Call::new(b"k", Timers::NAME, input).command(&mut Vec::new()))
}

fn number(cluster: &mut Cluster, token: Token) -> u64 {
    cluster.settle();
    cluster.told(token).parse().expect("the reply is a number")
}

#[test]
fn an_idle_instance_keeps_its_time_through_a_change_of_leader() {
    for (is_planned, lost_ms_max) in [(true, 2), (false, 102)] {
        let mut cluster = start();
        input(&mut cluster, b"now");
        cluster.run_for(10_060);
        if is_planned {
            cluster.order(&Order::MoveLeader(G, B));
            cluster.plan();
        } else {
            cluster.isolate(A);
            cluster.take_over(G, B);
        }
        cluster.run_for(1_000);
        assert_eq!(cluster.record(G).active().leader, B);
        let token = input(&mut cluster, b"now");
        let lost_ms = 11_060 - number(&mut cluster, token);
        assert!(lost_ms <= lost_ms_max, "{lost_ms} ms were lost");
    }
}

#[test]
fn inputs_and_queries_wait_while_a_backlog_of_timers_fires_in_bounded_steps() {
    for call in [Call::new(b"k", Timers::NAME, b""), Call::query(b"k", Timers::NAME, b"")] {
        let mut cluster = start();
        input(&mut cluster, b"burst");
        cluster.settle();
        cluster.tick(5);
        let (token, mut fired) = (cluster.submit(call.command(&mut Vec::new())), 0);
        while cluster.step() {
            let before = std::mem::replace(&mut fired, FIRED.get());
            assert!(fired - before <= 3 * 1024, "{before} to {fired} in one turn");
        }
        assert_eq!(number(&mut cluster, token), BURST);
    }
}

#[test]
fn only_the_requests_that_must_follow_an_input_wait_for_its_timers() {
    let mut cluster = start();
    input(&mut cluster, b"burst");
    cluster.settle();
    cluster.tick(5);
    let waiting = [input(&mut cluster, b""), cluster.set(b"{k}same slot", b"1")];
    let others =
        [cluster.set(b"other", b"1"), cluster.submit(Call::new(b"j", Timers::NAME, b"").command(&mut Vec::new()))];
    while others.iter().any(|token| cluster.end(*token).is_none()) {
        assert!(cluster.step());
    }
    assert!(FIRED.get() < BURST / 2 && waiting.iter().all(|token| cluster.end(*token).is_none()), "{}", FIRED.get());
    assert_eq!(number(&mut cluster, waiting[0]), BURST);
    let [call, set] = waiting.map(|token| if let Some(End::Done(id, _)) = cluster.end(token) { *id } else { panic!() });
    assert!(call < set);
}

#[test]
fn an_input_follows_the_due_timers_that_an_entry_in_flight_sets() {
    let mut cluster = start();
    input(&mut cluster, b"burst");
    cluster.tick(5);
    let token = input(&mut cluster, b"");
    assert_eq!(number(&mut cluster, token), BURST);
}

#[test]
fn periodic_timers_neither_starve_an_input_nor_pile_up_in_its_entry() {
    let mut cluster = start();
    input(&mut cluster, b"periodic");
    cluster.settle();
    cluster.tick(5);
    let token = input(&mut cluster, b"");
    while cluster.end(token).is_none() {
        let before = FIRED.get();
        cluster.tick(5);
        cluster.step();
        assert!(FIRED.get() - before <= 3 * 1024, "{before} to {} in one turn", FIRED.get());
    }
    // They have set themselves again a few times before the leader stops the clock.
    assert!((BURST..6 * BURST).contains(&number(&mut cluster, token)));
}

#[test]
pub(crate) fn a_merge_with_a_group_whose_clock_is_ahead_ages_no_instance() {
    let (mut cluster, [other, own]) = (start(), [1, 2].map(GroupId));
    cluster.split(G, Slot(1));
    cluster.run_for(200);
    cluster.take_over(own, B);
    cluster.run_for(200);
    cluster.stop_clock(Some(B));
    cluster.run_for(10_000);
    input(&mut cluster, b"now");
    cluster.settle();
    cluster.take_over(own, A);
    cluster.settle();
    cluster.stop_clock(None);
    cluster.run_for(300);
    cluster.merge(other, own);
    cluster.run_for(300);
    assert_eq!(cluster.group_of(Slot(1)), GroupId(3));
    let token = input(&mut cluster, b"now");
    let age_ms = number(&mut cluster, token);
    assert!((1..1_000).contains(&age_ms), "it is {age_ms} ms old");
}
