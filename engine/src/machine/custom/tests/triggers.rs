//! Wall time, the ends of leases, and a machine's own digest.

use core::time::Duration;

use super::{Replica, SECOND_NS};
use crate::base::ids::{EntryId, Epoch, LogIndex};
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::custom::{Context, Machine, Machines, Maintenance, RestoreError};
use crate::machine::leases::lease::{GRANT_SESSION, LeaseVerb};

/// Records its callbacks. Its digest covers only their length.
struct Events(String);

impl Machine for Events {
    const NAME: &'static str = "text";

    fn create(_version: u32) -> Self {
        Self(String::new())
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        let seconds = |text: &str| Duration::from_secs(text.parse().unwrap());
        match str::from_utf8(input).unwrap().split(' ').collect::<Vec<_>>()[..] {
            ["time"] => reply.extend(context.wall_time().as_secs().to_string().bytes()),
            ["at", id, time] => context.set_timer_at(id.parse().unwrap(), seconds(time)),
            ["after", id, delay] => context.set_timer(id.parse().unwrap(), seconds(delay)),
            ["cancel", id] => assert!(context.cancel_timer(id.parse().unwrap())),
            ["watch", name] => reply.extend(format!("{:?}", context.watch_lease(name.as_bytes())).bytes()),
            ["push", text] => self.0.push_str(text),
            _ => self.query(input, reply),
        }
    }

    fn on_timer(&mut self, _context: &mut Context<'_>, id: u64) {
        self.0.push_str(&id.to_string());
    }

    fn on_lease_end(&mut self, _context: &mut Context<'_>, name: &[u8]) {
        self.0.push(name[0].into());
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.0.bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        assert!(!self.0.contains('!'), "no snapshot is expected");
        out.extend(self.0.bytes());
    }

    fn state_digest(&self, _version: u32) -> Option<u64> {
        Some(self.0.len() as u64)
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(str::from_utf8(snapshot)?.into()))
    }

    fn used_bytes(&self) -> usize {
        self.0.len()
    }
}

fn machines() -> Machines {
    Machines::default().with::<Events>()
}

fn set_clock(replica: &mut Replica, second: u64) {
    let clock = replica.state.key_clock().anchored(replica.time, (second * SECOND_NS).cast_signed());
    replica.state.set_key_clock(clock);
}

fn lease<'a>(verb: LeaseVerb, name: &'a str, holder: &'a [u8]) -> Command<'a> {
    let flags = if verb == LeaseVerb::Grant { GRANT_SESSION } else { Flags(verb as u8) };
    Command { flags, number: SECOND_NS.cast_signed(), value: holder, ..Command::new(Op::Lease, name.as_bytes()) }
}

/// Grants a lease for a second, and watches it. Returns its name and token.
fn watch(replica: &mut Replica, prefix: &str) -> (String, EntryId) {
    let name = format!("{prefix}:{{k}}");
    replica.apply(&lease(LeaseVerb::Grant, &name, b"holder"));
    let token = EntryId { epoch: Epoch(1), index: LogIndex(replica.index) };
    for _ in 0..2 {
        assert_eq!(replica.call(&format!("watch {name}")), "Ok(())");
    }
    (name, token)
}

#[test]
fn wall_time_stands_still_while_the_clock_is_behind_also_in_a_copy() {
    let mut original = Replica::new(&machines());
    set_clock(&mut original, 1_000);
    original.call("at 1 1005");
    set_clock(&mut original, 900);
    let mut replica = original.copy(&machines());
    replica.lead_until(50, &mut []);
    assert_eq!([replica.dump(), replica.call("time")], ["", "1000"]);
    replica.lead_until(106, &mut []);
    assert_eq!([replica.dump(), replica.call("time")], ["1", "1006"]);
}

#[test]
fn timers_of_both_kinds_share_their_ids_and_fire_in_order() {
    let mut replica = Replica::new(&machines());
    set_clock(&mut replica, 1_000);
    for input in ["at 1 1001", "after 1 3", "after 2 1", "at 2 1004", "at 3 1002", "at 4 7", "at 5 1001", "cancel 5"] {
        replica.call(input);
    }
    let copy = replica.copy(&machines());
    assert!(replica.instances().fingerprints().eq(copy.instances().fingerprints()));
    replica.lead_until(9, &mut []);
    assert_eq!(replica.dump(), "4312");
}

#[test]
fn every_end_of_a_token_is_delivered_once_before_the_next_input() {
    for (verb, holder, events) in [
        (LeaseVerb::Release, "", "a"),
        (LeaseVerb::Discard, "", "a"),
        (LeaseVerb::Transfer, "other", "a"),
        (LeaseVerb::Grant, "holder", "a"),
        (LeaseVerb::Grant, "refused", ""),
        (LeaseVerb::KeepAlive, "", ""),
    ] {
        let (mut replica, mut bytes) = (Replica::new(&machines()), Vec::new());
        let (name, token) = watch(&mut replica, "a");
        let command = lease(verb, &name, holder.as_bytes());
        command.encode_into(&mut bytes);
        let fenced = Carried { fence: Some(token), request: None }.around(&bytes);
        replica.apply(if verb == LeaseVerb::Grant { &command } else { &fenced });
        assert_eq!(replica.call("show"), events, "{verb:?}");
        replica.apply(&Command { time: i64::MAX, ..lease(LeaseVerb::End, &name, b"") });
        assert_eq!(replica.call("show"), "a", "{verb:?}");
    }
}

#[test]
fn leases_that_end_while_an_instance_is_frozen_and_copied_are_delivered_when_it_resumes() {
    let mut replica = Replica::new(&machines());
    let names = ["b", "a"].map(|prefix| watch(&mut replica, prefix).0);
    replica.maintain(Maintenance::Freeze);
    for name in &names {
        replica.apply(&lease(LeaseVerb::Grant, name, b"holder"));
        replica = replica.copy(&machines());
    }
    replica.lead_until(0, &mut []);
    assert_eq!(replica.dump(), "");
    replica.maintain(Maintenance::Resume);
    replica.lead_until(0, &mut []);
    assert_eq!(replica.dump(), "ba");
}

#[test]
fn only_a_held_lease_of_the_slot_can_be_watched_and_a_deleted_instance_watches_none() {
    let mut replica = Replica::new(&machines());
    assert_eq!(replica.call("watch elsewhere"), "Err(OtherSlot)");
    assert_eq!(replica.call("watch k"), "Err(NotHeld)");
    watch(&mut replica, "a");
    replica.maintain(Maintenance::Delete);
    assert!(!replica.instances().watches_leases());
}

#[test]
fn an_audit_compares_the_own_digest_and_the_timers_without_a_snapshot() {
    for (one, other) in
        [("at 1 50", "at 1 50"), ("at 1 50", "at 1 51"), ("after 1 50", "after 1 51"), ("push x", "push xx")]
    {
        let [mut leader, mut follower] = [one, other].map(|input| {
            let mut replica = Replica::new(&machines());
            replica.call("push !");
            replica.call(input);
            replica
        });
        leader.lead_until(2, &mut [&mut follower]);
        assert_eq!(leader.instances().faults().count(), 0);
        assert_eq!(follower.instances().faults().count(), usize::from(one != other), "{other}");
    }
}
