//! Repairing and loading instances.

use quorate::machine::{Context, Machine, Machines, RestoreError};
use quorate::node::{Birth, Node};

use super::start;
use crate::admin::scrape;
use crate::coherence::leader_of;
use crate::daemons::{Cluster, DEADLINE, Shape, until};
use crate::resp::Reply;
use crate::stopping::{ask, ask_with};

/// Appends each input to its text, and replies with the length. Its node appends `differ-NODE` twice, and panics at `panic-NODE`.
struct Text<const NODE: u16>(Vec<u8>);

impl<const NODE: u16> Machine for Text<NODE> {
    const NAME: &'static str = "text";

    fn create(_version: u32) -> Self {
        Self(Vec::new())
    }

    fn apply(&mut self, _context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        assert!(input != b"panic" && input != format!("panic-{NODE}").as_bytes(), "as asked");
        self.0.extend(input.repeat(1 + usize::from(input == format!("differ-{NODE}").as_bytes())));
        self.query(input, reply);
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.0.len().to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        out.extend(&self.0);
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        if snapshot == b"unreadable" { Err("bad magic".into()) } else { Ok(Self(snapshot.into())) }
    }

    fn used_bytes(&self) -> usize {
        self.0.len()
    }
}

fn start_three() -> (Cluster, Vec<Node>) {
    let cluster = Cluster::launch(&Shape::three().core(&[1, 2, 3]).cpus(&[1, 1, 1]).partitions(4), &[false; 3]);
    let none = Machines::default;
    let programs = [(1, none().with::<Text<1>>()), (2, none().with::<Text<2>>()), (3, none().with::<Text<3>>())];
    let nodes = Vec::from(programs.map(|(id, machines)| start(&cluster, id, machines, Birth::Create)));
    nodes.iter().for_each(|node| node.wait_until_ready(DEADLINE).expect("all nodes run"));
    (cluster, nodes)
}

fn repairs(cluster: &Cluster, node: u16) -> f64 {
    let metrics = scrape(&cluster.admin(node));
    metrics.iter().filter(|(name, _)| name.starts_with("quorate_machine_repairs_total")).map(|(_, count)| *count).sum()
}

#[test]
fn a_follower_is_repaired_while_clients_go_on() {
    let (cluster, nodes) = start_three();
    for key in ["differ", "panic"] {
        let leader = leader_of(&cluster, key);
        let odd = leader % 3 + 1;
        let (before, mut len) = (repairs(&cluster, odd), 0);
        let mut append = |text: &str| {
            len += text.len();
            assert_eq!(ask_with(&cluster, leader, &["MACHINE.CALL", key, "text", text]), Reply::bulk(len.to_string()));
        };
        append(&format!("{key}-{odd}"));
        until("it is repaired", || {
            append("x");
            (repairs(&cluster, odd) > before).then_some(())
        });
        append("x");
    }
    nodes.into_iter().for_each(Node::stop);
}

#[test]
fn a_leader_is_repaired_and_a_retry_gets_the_reply_of_the_majority() {
    let (cluster, nodes) = start_three();
    for (key, len) in [("differ", "8"), ("panic", "7")] {
        let odd = leader_of(&cluster, key);
        let before = repairs(&cluster, odd);
        let request = format!("REQUEST.RUN {key} ID 1 DO MACHINE.CALL {key} text {key}-{odd}");
        ask(&cluster, odd, &request);
        until("it is repaired", || (repairs(&cluster, odd) > before).then_some(()));
        assert_eq!(ask(&cluster, odd, &request), Reply::bulk(len));
        assert_eq!(ask(&cluster, odd, &format!("MACHINE.QUERY {key} text x")), Reply::bulk(len));
    }
    nodes.into_iter().for_each(Node::stop);
}

#[test]
fn a_snapshot_of_several_megabytes_is_loaded_into_a_frozen_instance() {
    let (cluster, nodes) = start_three();
    assert_eq!(ask(&cluster, 1, "MACHINE.CALL k text a"), Reply::bulk("1"));
    assert!(ask(&cluster, 1, "MACHINE.LOAD k b").is_error("ERR"));
    assert!(ask(&cluster, 1, "MACHINE.CALL k text panic").is_error("MACHINEFAULT"));
    until("it is frozen", || ask(&cluster, 1, "MACHINE.QUERY k text x").is_error("FROZEN").then_some(()));
    for arguments in ["unreadable", "PART 1 2 b", "PART -1 2 b", "PART 0 99999999999 b", "PART 0 b", "FROM 0 1 b"] {
        assert!(ask(&cluster, 2, &format!("MACHINE.LOAD k {arguments}")).is_error("ERR"), "{arguments}");
    }
    assert_eq!(ask(&cluster, 2, "MACHINE.DUMP k"), Reply::bulk("a"));
    assert_eq!(ask(&cluster, 2, "MACHINE.LOAD k b"), Reply::ok());
    assert_eq!(ask(&cluster, 2, "MACHINE.DUMP k"), Reply::bulk("b"));

    let part = "x".repeat(1 << 20);
    for offset in (0..6).map(|count: usize| (count << 20).to_string()) {
        assert_eq!(ask_with(&cluster, 3, &["MACHINE.LOAD", "k", "PART", &offset, "6291456", &part]), Reply::ok());
    }
    assert_eq!(ask(&cluster, 1, "MACHINE.RESUME k"), Reply::Int(1));
    assert_eq!(ask(&cluster, 1, "MACHINE.CALL k text a"), Reply::bulk("6291457"));
    nodes.into_iter().for_each(Node::stop);
}

#[test]
fn a_load_needs_its_command_and_write_access_to_the_key() {
    let (cluster, nodes) = start_three();
    assert_eq!(ask(&cluster, 1, "MACHINE.CALL k text a"), Reply::bulk("1"));
    assert_eq!(ask(&cluster, 1, "MACHINE.FREEZE k"), Reply::Int(1));
    for (user, rules, state) in [
        ("caller", "~k +@all -machine.load", "a"),
        ("reader", "%R~k +@all", "a"),
        ("stranger", "~other +@all", "a"),
        ("operator", "~k +machine.load", "b"),
    ] {
        assert_eq!(ask(&cluster, 1, &format!("ACL SETUSER {user} on >secret {rules}")), Reply::ok());
        let mut client = cluster.connect(1);
        until("the node knows the user", || (client.ask(&["AUTH", user, "secret"]) == Reply::ok()).then_some(()));
        assert_eq!(client.ask(&["MACHINE.LOAD", "k", "b"]).is_error("NOPERM"), state == "a", "{user}");
        assert_eq!(ask(&cluster, 1, "MACHINE.DUMP k"), Reply::bulk(state), "{user}");
    }
    nodes.into_iter().for_each(Node::stop);
}
