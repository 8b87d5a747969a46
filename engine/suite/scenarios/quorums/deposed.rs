//! Quorum reads at a leader that has a successor and does not know it. `tests/planted.rs` runs these without each rule.

use quorate_engine::ids::NodeId;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::message::Message;
use quorate_engine::quorum::ReadQuorum;
use quorate_engine::testing::cluster::Cluster;

use crate::support::{Calls, G, assert_starts, config, fixed_lease, start};

const OLD: NodeId = NodeId(1);

/// Has `successor` take over and overwrite the key, while the old leader is paused with its clock stopped.
fn depose(cluster: &mut Cluster, successor: NodeId, others: &[NodeId]) {
    cluster.stop_clock(Some(OLD));
    cluster.withhold_updates(OLD);
    cluster.pause(OLD);
    cluster.take_over(G, successor);
    cluster.run_for(300);
    cluster.write(b"k", b"new");
    others.iter().for_each(|other| cluster.drop_messages(*other, OLD));
    cluster.resume(OLD);
}

#[test]
pub(crate) fn a_slow_clock_and_replayed_acks_confirm_nothing() {
    let [two, three] = [2, 3].map(NodeId);
    let mut cluster = Cluster::start(3, 1, 3, 2, fixed_lease());
    cluster.run_for(1);
    cluster.set(b"k", b"old");
    cluster.end_turn(OLD);
    cluster.deliver_at_once(OLD, two);
    assert!(cluster.keep(two, OLD, |message| matches!(message, Message::Ack(_))));
    cluster.settle();
    depose(&mut cluster, two, &[two, three]);

    let leased = cluster.submit_to(OLD, Command::new(Op::Get, b"k"));
    assert_eq!(cluster.told(leased), "old", "the stopped clock fools the lease");
    // The replayed acknowledgement echoes exactly the time at which the read is evaluated.
    let read = cluster.quorum_get(OLD, b"k", ReadQuorum::Default);
    cluster.repeat_kept(two, OLD);
    cluster.deliver_at_once(two, OLD);
    assert_eq!(cluster.end(read), None);

    cluster.deliver_updates(OLD);
    assert_starts(&cluster.told(read), "NOTLEADER");
    cluster.check();
}

#[test]
pub(crate) fn old_members_confirm_nothing_while_an_activation_is_unanswered() {
    let [two, three, four, five] = [2, 3, 4, 5].map(NodeId);
    let mut cluster = start(5, 3, 2, config());
    cluster.set(b"k", b"old");
    cluster.run_for(5);
    cluster.change_members(G, &[OLD, four, five]);
    for node in [OLD, two, three] {
        cluster.withhold_updates(node);
    }
    cluster.run_for(5);
    assert!(cluster.record(G).active().has_node(four), "the change is active, and its leader does not know");
    depose(&mut cluster, four, &[four, five]);

    let read = cluster.quorum_get(OLD, b"k", ReadQuorum::Default);
    cluster.stop_clock(None);
    cluster.end_turn(OLD);
    for old_member in [two, three] {
        cluster.deliver_at_once(OLD, old_member);
        cluster.deliver_at_once(old_member, OLD);
    }
    assert_eq!(cluster.end(read), None);
    cluster.check();
}
