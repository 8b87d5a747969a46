//! Wall time, absolute timers and watched leases through stops, failovers, splits and merges.

use std::time::Duration;

use quorate_engine::ids::{GroupId, NodeId, Slot};
use quorate_engine::machine::command::Command;
use quorate_engine::machine::custom::{Call, Context, Machine, Machines, Maintenance, RestoreError};
use quorate_engine::machine::lease::GRANT_SESSION;
use quorate_engine::testing::cluster::Cluster;

use crate::support::{A, B, C, Calls, G, config, grant};

/// Counts the timers that have fired and the leases that have ended.
pub(crate) struct Ends(u64);

impl Machine for Ends {
    const NAME: &'static str = "ends";

    fn create(_version: u32) -> Self {
        Self(0)
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        let (now, text) = (context.wall_time(), String::from_utf8_lossy(input));
        match text.split_once(' ') {
            Some(("timers", count)) => {
                let count: u64 = count.parse().expect("a number");
                (0..count).for_each(|id| context.set_timer_at(id, now + Duration::from_secs(5)));
            }
            Some(("timer", seconds)) => {
                let seconds = seconds.parse().expect("a number");
                context.set_timer_at(seconds, now + Duration::from_secs(seconds));
            }
            Some(("watch", name)) => context.watch_lease(name.as_bytes()).expect("it is held"),
            _ if text == "time" => return reply.extend(now.as_secs().to_string().bytes()),
            _ if text == "milliseconds" => return reply.extend(now.as_millis().to_string().bytes()),
            _ => {}
        }
        self.query(input, reply);
    }

    fn on_timer(&mut self, _context: &mut Context<'_>, _id: u64) {
        self.0 += 1;
    }

    fn on_lease_end(&mut self, _context: &mut Context<'_>, _name: &[u8]) {
        self.0 += 1;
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

/// Activates the machine on a node, and sets its wall clock to this second.
fn prepare(cluster: &mut Cluster, node: NodeId, second: u64) {
    let now = cluster.now();
    cluster.engine_mut(node).set_wall_clock(now, second * 1_000_000_000);
    cluster.engine_mut(node).set_machine_versions([(Ends::NAME.to_owned(), 1)].into());
}

fn start() -> Cluster {
    let mut cluster = Cluster::start_with_machines(config(), Machines::default().with::<Ends>());
    [A, B, C].into_iter().for_each(|node| prepare(&mut cluster, node, 1_000));
    cluster.run_for(5);
    cluster
}

fn call(cluster: &mut Cluster, input: &str) -> String {
    cluster.call(Call::new(b"k", Ends::NAME, input.as_bytes()).command(&mut Vec::new()))
}

#[test]
fn the_first_input_or_query_after_a_stop_follows_the_timers_that_came_due_meanwhile() {
    for first in [Call::new(b"k", Ends::NAME, b""), Call::query(b"k", Ends::NAME, b"")] {
        for count in ["1", "3000"] {
            let mut cluster = start();
            assert_eq!(call(&mut cluster, &format!("timers {count}")), "0");
            let stopped = [A, B, C].map(|node| cluster.stop(node));
            cluster.tick(10_000);
            for (node, stopped) in [A, B, C].into_iter().zip(stopped) {
                cluster.withhold_updates(node);
                cluster.start_from(&stopped).expect("the log is intact");
                prepare(&mut cluster, node, 1_010);
            }
            [A, B, C].into_iter().for_each(|node| cluster.deliver_updates(node));
            cluster.settle();
            let token = cluster.submit(first.command(&mut Vec::new()));
            cluster.run_for(300);
            assert_eq!(cluster.told(token), count);
            assert_eq!(call(&mut cluster, "time"), "1010");
            cluster.check();
        }
    }
}

#[test]
fn wall_time_waits_for_a_new_leader_whose_clock_is_behind() {
    let mut cluster = start();
    assert_eq!(call(&mut cluster, "time"), "1000");
    prepare(&mut cluster, B, 998);
    cluster.isolate(A);
    cluster.take_over(G, B);
    cluster.run_for(1_000);
    assert_eq!(call(&mut cluster, "time"), "1000");
    cluster.run_for(2_300);
    assert_eq!(call(&mut cluster, "time"), "1001");
}

#[test]
fn a_watch_and_an_absolute_timer_survive_a_split_and_a_merge() {
    let (mut cluster, name) = (start(), "{k}:alice");
    cluster.call(Command { flags: GRANT_SESSION, ..grant(name.as_bytes(), b"alice", 2_000) });
    call(&mut cluster, &format!("watch {name}"));
    call(&mut cluster, "timers 1");
    cluster.split(G, Slot(1));
    cluster.run_for(300);
    cluster.merge(GroupId(1), GroupId(2));
    for (after_ms, count) in [(300, "0"), (3_000, "1"), (2_000, "2")] {
        cluster.run_for(after_ms);
        assert_eq!(call(&mut cluster, ""), count);
    }
    assert_eq!(cluster.group_of(Slot(1)), GroupId(3));
    cluster.check();
}

/// The deletion waits for the entry before it, so the call is still queued when the split begins.
#[test]
fn a_first_call_that_runs_while_its_group_closes_gets_the_wall_time() {
    let mut cluster = start();
    for what in [Maintenance::Freeze, Maintenance::Delete] {
        cluster.submit(what.encode(b"k").command());
    }
    let call = cluster.submit(Call::new(b"k", Ends::NAME, b"time").command(&mut Vec::new()));
    cluster.split(G, Slot(1));
    cluster.deliver_updates(A);
    cluster.run_for(300);
    assert_eq!(cluster.told(call), "1000");
    cluster.check();
}
