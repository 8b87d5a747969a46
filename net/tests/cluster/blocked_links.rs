//! Links that pass beacons but no data. A relay would acknowledge what it drops, so each test runs itself again in a network namespace
//! of its own, with a firewall.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use super::daemons::{Cluster, Shape, quorate, until};
use super::needs;
use super::resp::Reply;

/// Names the namespace of the test's first process.
const OUTER_NAMESPACE: &str = "QUORATE_TEST_OUTER_NAMESPACE";
/// Longer than a link takes to heal.
const WATCH: Duration = Duration::from_secs(6);

#[test]
fn a_link_that_drops_large_packets_is_cut_until_it_heals() {
    in_namespace(|nft| block_and_heal(nft, "meta length > 1400 drop"));
}

#[test]
fn a_link_that_drops_the_ports_of_cpus_is_cut_until_it_heals() {
    in_namespace(|nft| block_and_heal(nft, "drop"));
}

fn block_and_heal(nft: &Path, rule: &str) {
    // A write that enters the blocked link may time out, and is repeated.
    let cluster = Cluster::start(&Shape::leader_and_followers().set_text("limits", "request_timeout", "5 s"));
    let shows = |text: &str| {
        let output = quorate().args(["status", "--connect", &cluster.resp(3)]).output().expect("it was built");
        String::from_utf8_lossy(&output.stdout).contains(text).then_some(())
    };
    let value = "v".repeat(2_000);
    let write = |id: u16| {
        let mut client = cluster.connect(id);
        client.send(&["SET", "key", &value]);
        client.try_receive().ok().filter(|reply| !matches!(reply, Reply::Error(_)))
    };
    until("all links are up", || shows("links: 3 of 3 up"));

    // Only node 1, which leads, dials the CPU of node 2.
    let address = cluster.peer_of_cpu(2, 0);
    let (_, port) = address.rsplit_once(':').expect("it has a port");
    run(Command::new(nft).arg("add table ip faults"));
    run(Command::new(nft).arg("add chain ip faults arriving { type filter hook input priority 0; }"));
    for end in ["sport", "dport"] {
        run(Command::new(nft).arg(format!("add rule ip faults arriving tcp {end} {port} {rule}")));
    }
    until("the leader takes a write", || write(1));
    until("the link is cut", || shows("\ncut: 1-2; "));
    until("node 3 leads", || (cluster.status(3).groups[0].leader == 3).then_some(()));
    for id in 1..=3 {
        until("every node takes writes", || write(id));
    }
    let began = Instant::now();
    while began.elapsed() < WATCH {
        assert!(shows("links: 3 of 3 up").is_none(), "the link counts as healed because no group uses it");
        thread::sleep(Duration::from_millis(250));
    }

    run(Command::new(nft).arg("delete table ip faults"));
    until("the link has healed", || shows("links: 3 of 3 up"));
    cluster.assert_equal(&[1, 2, 3]);
}

/// Runs the current test in a new network namespace, where `test` gets the path of `nft`.
fn in_namespace(test: impl FnOnce(&Path)) {
    let (Some(ip), Some(nft)) = (needs::require("ip"), needs::require("nft")) else { return };
    let namespace = fs::read_link("/proc/self/ns/net").expect("Linux names it");
    if let Some(outer) = env::var_os(OUTER_NAMESPACE) {
        assert_ne!(namespace.as_path(), Path::new(&outer), "the firewall would be the machine's");
        run(Command::new(ip).args(["link", "set", "lo", "up", "mtu", "1500"]));
        return test(&nft);
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--net"]).env(OUTER_NAMESPACE, &namespace);
        command
    };
    if !unshare().arg(&nft).arg("add table ip faults").output().is_ok_and(|output| output.status.success()) {
        return needs::skip("cannot create a network namespace with a firewall");
    }
    let (program, current) = (env::current_exe().expect("it runs"), thread::current());
    let report = run(unshare().arg(program).args(["--exact", current.name().expect("it has the test's name")]));
    assert!(report.contains(" 1 passed"), "{report}");
}

fn run(command: &mut Command) -> String {
    let output = command.output().expect("it is installed");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{command:?}: {text}{}", String::from_utf8_lossy(&output.stderr));
    text
}
