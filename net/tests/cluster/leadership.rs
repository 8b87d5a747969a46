//! A host learns when its node gains or loses the lead of a key.

use quorate::machine::Machines;
use quorate::node::{Leadership, Node};
use quorate_engine::slots::slot_of;

use crate::daemons::{DEADLINE, until};
use crate::embedded_machines::start_three;
use crate::stopping::ask;

#[tokio::test]
async fn the_lead_of_a_key_is_reported_across_moves_a_split_and_a_stop() {
    let (cluster, nodes) = start_three(&Machines::default());
    // Key `b` is in the first of the four partitions.
    let mut watches: Vec<Leadership> = nodes.iter().map(|node| node.handle().leadership(b"b")).collect();
    let group = || {
        let find =
            || cluster.status(1).groups.into_iter().find(|it| (it.slots[0]..=it.slots[1]).contains(&slot_of(b"b").0));
        until("the key has a group", find).group
    };
    let move_to = |watches: &[Leadership], node: usize| {
        until("only that node leads", || {
            ask(&cluster, 1, &format!("PARTITION MOVE {} LEADER {node}", group()));
            watches.iter().map(Leadership::is_leader).eq((1..=3).map(|id| id == node)).then_some(())
        });
    };
    move_to(&watches, 1);
    assert_eq!(watches[0].wait_for_change(), Some(true));

    let mut second = watches[1].clone();
    let gained = tokio::spawn(async move { second.changed().await });
    tokio::task::yield_now().await;
    move_to(&watches, 2);
    assert_eq!(tokio::time::timeout(DEADLINE, gained).await.unwrap().unwrap(), Some(true));
    assert_eq!(watches[0].changed().await, Some(false));

    let mut third = watches[2].clone();
    let changes = std::thread::spawn(move || std::iter::from_fn(|| third.wait_for_change()).last());
    until("the partition is split", || {
        ask(&cluster, 1, "PARTITION SPLIT 0");
        (group() != 0).then_some(())
    });
    move_to(&watches, 3);
    assert_eq!(watches[2].wait_for_change(), Some(true));
    nodes.into_iter().for_each(Node::stop);
    assert_eq!([(); 2].map(|()| watches[2].wait_for_change()), [Some(false), None]);
    assert_ne!(changes.join().unwrap(), Some(true));
}
