//! A node that cannot start or serve reports the cause and the remedy.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::local_cluster::{CLUSTER_PORTS, Member, Ports};

use super::daemons::{Cluster, Shape, address, quorate, until};
use super::operator::{cli, wait_for_log, wait_for_reply};
use super::redis_tools::ask;
use super::resp::{Reply, Resp};

/// Runs `quorate start` with a configuration that it refuses; returns its error output.
fn refused(config: &str) -> String {
    refused_as(config, &["--create"])
}

fn refused_as(config: &str, flags: &[&str]) -> String {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (path, data) = (folder.path().join("node.toml"), folder.path().join("data").display().to_string());
    fs::write(&path, config).expect("a file of our own");
    let path = path.display().to_string();
    let arguments = [&["--config", &path, "--data-dir", &data][..], flags].concat();
    refused_with(&arguments).replace(&path, "node.toml")
}

fn refused_with(arguments: &[&str]) -> String {
    let mut command = quorate();
    command.arg("start").args(arguments);
    let ended = command.output().expect("the binary was built for this test");
    assert_eq!(ended.status.code(), Some(1), "it does not start");
    String::from_utf8(ended.stderr).expect("we print UTF-8")
}

const ALONE: &str = "[cluster]\nreplicas = 1\n[node]\nid = 1\n";

const LISTENERS: [&str; 4] = ["resp", "native", "peer", "admin"];

/// Returns the configuration of a single node, the addresses of its [`LISTENERS`], and their reservation.
fn alone_on_free_ports() -> (String, [String; 4], Ports) {
    let ports = Ports::reserve(CLUSTER_PORTS).expect("a range of ports is free");
    let addresses = Member::local(ports.first(), 1).ports.map(address);
    let listen: String = LISTENERS.iter().zip(&addresses).map(|(key, at)| format!("{key} = \"{at}\"\n")).collect();
    (format!("{ALONE}[listen]\n{listen}"), addresses, ports)
}

#[test]
fn peer_names_are_resolved_at_run_time() {
    let cluster = Cluster::start(&Shape::three().peers_at("localhost"));
    assert_eq!(cluster.connect(1).ask(&["SET", "a", "1"]), Reply::ok());
    // A name may not resolve until its node starts.
    let early = Cluster::launch(&Shape::three().peers_at("nobody.invalid"), &[true, false, false]);
    wait_for_log(&early, 1, "cannot resolve the host name");
    assert!(Resp::try_connect(&early.resp(1)).is_some(), "it keeps running");
}

#[test]
fn settings_fixed_at_creation_cannot_change() {
    let mut cluster = Cluster::start(&Shape::one().in_memory().partitions(4));
    cluster.node_mut(1).kill();
    let path = cluster.folder().join("node-1.toml");
    let config = fs::read_to_string(&path).expect("a file of our own");
    let peers = [2, 3].map(|id| format!("[[peers]]\nid = {id}\npeer = \"{}\"\n", cluster.control(id))).concat();
    for (changed, expected) in [
        (
            config.replace("partitions = 4", "partitions = 8"),
            "cluster.partitions: configured as 8, but the cluster was created with 4",
        ),
        (
            format!("{config}{peers}"),
            "the nodes of the consistent core: configured as 1, 2, 3, but the cluster was created with 1",
        ),
    ] {
        fs::write(&path, changed).expect("a file of our own");
        let errors = refused_with(&["--config", &path.display().to_string()]);
        assert!(errors.contains(expected), "{errors}");
    }
}

#[test]
fn a_port_that_is_taken_is_named_with_its_key() {
    let assert_named = |index: usize, key: &str| {
        let (config, addresses, _ports) = alone_on_free_ports();
        let taken = addresses[index].as_str();
        let _listener = TcpListener::bind(taken).expect("a reserved port");
        let errors = refused(&config);
        assert!(errors.contains(&format!("cannot listen at {taken} (listen.{key})")), "{errors}");
        assert!(errors.contains("is taken by another process; stop that one, or choose another address"), "{errors}");
    };
    // Side by side, because each node first waits for its port.
    std::thread::scope(|scope| {
        for (index, key) in LISTENERS.into_iter().enumerate() {
            scope.spawn(move || assert_named(index, key));
        }
    });
}

#[test]
fn a_node_waits_for_its_port_and_takes_no_clients_meanwhile() {
    // The node gives up if this thread stalls before it frees the port.
    until("a node outlasts the listener", || {
        let mut cluster = Cluster::launch(&Shape::one().cpus(&[2]).partitions(2), &[false]);
        let listener = TcpListener::bind(cluster.resp_of_cpu(1, 0)).expect("a reserved port");
        cluster.node_mut(1).start();
        wait_for_log(&cluster, 1, "waiting for an address that is in use");
        assert!(Resp::try_connect(&cluster.resp(1)).is_none(), "it shares the base port too early");
        drop(listener);
        until("it answers or gives up", || {
            let report = cluster.try_status(1);
            (report.is_some() || cluster.node(1).log().contains("is taken by another process")).then_some(report)
        })
    });
}

#[test]
fn an_invalid_configuration_is_refused_with_its_line_and_remedy() {
    let assert_refused = |more: &str, parts: [&str; 2]| {
        let errors = refused(&format!("{ALONE}{more}"));
        assert!(parts.iter().all(|part| errors.contains(part)), "{errors}");
    };
    for listener in ["resp", "native", "peer"] {
        let advice = "set security.requirepass, listen on 127.0.0.1, or pass --insecure if the network is trusted";
        assert_refused(&format!("[listen]\n{listener} = \"0.0.0.0:9100\"\n"), ["node.toml:6:", advice]);
    }
    // The password does not guard the admin listener.
    for password in ["", "[security]\nrequirepass = \"secret\"\n"] {
        let advice = "has no authentication; listen on 127.0.0.1, or pass --insecure";
        assert_refused(&format!("[listen]\nadmin = \"0.0.0.0:9100\"\n{password}"), ["node.toml:6:", advice]);
    }
    let large = "log_memory = \"1 GiB\"\n[limits]\nvalue_max = \"32 MiB\"\n";
    assert_refused(large, ["node.toml:7:13: `limits.value_max` is 32 MiB", "allowed is 1 KiB to 14 MiB"]);
    assert!(refused("[cluster]\nreplicas = 3\n[node]\nid = 1\n").contains("[[peers]]"));
    assert!(refused("[cluster]\nreplicas = 1\n").contains("node.id"));
    assert!(refused_with(&["--config", "/nonexistent/node.toml"]).contains("/nonexistent/node.toml: cannot be read"));
}

#[test]
fn a_new_cluster_waits_for_all_its_nodes_and_explains_why() {
    let mut cluster = Cluster::launch(&Shape::three(), &[true, false, false]);
    let mut resp = cluster.connect(1);
    wait_for_log(&cluster, 1, "waiting for the consistent core");
    let advice = "a majority of nodes [1, 2, 3], or every node if the cluster is new; see `quorate status";
    wait_for_log(&cluster, 1, advice);
    for line in ["SET k v", "GET k", "DBSIZE"] {
        let reply = ask(&mut resp, line);
        assert!(reply.error().starts_with("UNAVAILABLE node 1 has not joined the cluster"), "{line}: {reply:?}");
        assert!(reply.error().contains("see `quorate status`"), "{reply:?}");
    }

    for line in ["QUORUM.SET k v", "QUORUM CONFIG", "VV.DELTA k 1", "VV SYNC", "EVENT.PENDING s"] {
        assert!(ask(&mut resp, line).is_error("UNAVAILABLE"), "{line}");
    }
    let (code, output) = cli(&cluster, 1, "status");
    assert!(code == 4 && output.contains("unreachable"), "{output}");
    assert!(output.contains("waiting for a majority of the consistent core"), "{output}");

    cluster.node_mut(2).start();
    until("node 2 listens", || cluster.try_status(2));
    (0..20).for_each(|_| assert!(ask(&mut resp, "SET k v").is_error("UNAVAILABLE")));
    cluster.node_mut(3).start();
    wait_for_reply(&mut resp, "SET k v", &Reply::ok());
    (2..=3).for_each(|node| super::admin::wait_until_ready(&cluster, node));
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn a_request_before_the_groups_are_formed_gets_no_advice_to_accept_a_loss() {
    // A node with a log joins only once the groups are formed.
    for (mode, cause) in [("async", "node 1 has not joined the cluster"), ("memory", "group 0 has not been formed")] {
        let shape = Shape::three().core(&[1]).durability(mode).set_text("limits", "request_timeout", "3 s");
        let cluster = Cluster::launch(&shape, &[true, false, false]);
        let mut resp = cluster.connect(1);
        until("node 1 is registered", || cluster.node(1).log().contains("registered with the").then_some(()));
        let has_cause = |reply: &Reply| reply.error().starts_with(&format!("UNAVAILABLE {cause}"));
        // The key is in group 0.
        let reply = until("it names the cause", || Some(resp.ask(&["SET", "b", "v"])).filter(has_cause));
        assert!(reply.error().contains("initial nodes") && reply.error().contains("retry"), "{reply:?}");
        assert!(reply.error().contains("quorate status") && !reply.error().contains("accept-loss"), "{reply:?}");
    }
}

#[test]
fn a_single_node_without_a_store_asks_for_create() {
    let (config, _, _ports) = alone_on_free_ports();
    let errors = refused_as(&config, &[]);
    assert!(errors.contains("no cluster found"), "{errors}");
    assert!(errors.contains("pass --create"), "{errors}");
}

#[test]
fn mismatched_nodes_log_the_difference() {
    let one = Cluster::launch(&Shape::three(), &[true, false, false]);
    until("node 1 listens", || Resp::try_connect(&one.resp(1)));
    let assert_logged = |name: &str, change: &dyn Fn(String) -> String, expected: &str| {
        // A second node 2, with the address of node 1.
        let mut other = Cluster::launch(&Shape::three(), &[false, false, false]);
        let mine = fs::read_to_string(one.folder().join("node-2.toml")).expect("it was written");
        fs::write(other.folder().join("node-2.toml"), change(mine)).expect("a file of our own");
        other.node_mut(2).start();
        until(&format!("{name}: node 1 or 2 logs {expected:?}"), || {
            let logs = one.node(1).log() + &other.node(2).log();
            logs.contains(expected).then_some(())
        });
        other.node_mut(2).kill();
    };
    let elsewhere = |text: String| text.replace("/data-2", "/data-of-another");
    let renamed = |text: String| elsewhere(text).replace(&format!("\"{}\"", one.name()), "\"scores\"");
    assert_logged("another cluster", &renamed, "belongs to cluster");
    let divided = |text: String| text.replace("partitions = 4", "partitions = 2");
    assert_logged("other partitions", &divided, "cluster.partitions is 2 on node 2 but 4 on node 1");
}

#[test]
fn systemd_is_notified_of_start_reload_and_stop() {
    let mut cluster = Cluster::launch(&Shape::one(), &[false]);
    let path = cluster.folder().join("notify");
    let socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(super::daemons::DEADLINE)).unwrap();
    let expect = |state: &str| {
        let mut message = [0; 100];
        socket.recv(&mut message).unwrap();
        assert!(message.starts_with(state.as_bytes()), "{}", message.escape_ascii());
    };
    cluster.node_mut(1).environment.push(("NOTIFY_SOCKET", path.display().to_string()));
    cluster.node_mut(1).start();
    expect("READY=1");
    cluster.node(1).signal(Signal::SIGHUP);
    expect("RELOADING=1");
    expect("READY=1");
    cluster.node(1).signal(Signal::SIGTERM);
    expect("STOPPING=1");
    assert!(cluster.node_mut(1).end().success());
}

#[test]
#[cfg(target_os = "linux")]
fn the_systemd_unit_opens_the_sockets_to_the_group_and_to_nobody_else() {
    let setting = |name| include_str!("../../packaging/quorate.service").lines().find_map(|it| it.strip_prefix(name));
    assert_eq!([setting("RuntimeDirectoryMode="), setting("StateDirectoryMode=")], [Some("0750"), Some("0700")]);
    let mut cluster = Cluster::launch(&Shape::one().unix_sockets().set("listen", "shared_memory", true), &[false]);
    cluster.node_mut(1).umask = setting("UMask=");
    cluster.node_mut(1).start();
    let directory = cluster.native_socket(1).with_file_name("");
    let mode_of = |name: &str| Some(fs::metadata(directory.join(name)).ok()?.permissions().mode() & 0o777);
    for name in ["native.shm", "native.sock", "native-0.shm", "resp.sock", "resp-0.sock", "peer.sock", "peer-0.shm"] {
        assert_eq!(until(name, || mode_of(name)), 0o770, "{name}");
    }
    assert_eq!(mode_of(""), Some(0o750));
}

/// The kernel discards the signals to process 1 that have no handler.
#[test]
fn process_1_obeys_a_signal_while_it_waits_for_another_node() {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--pid", "--kill-child"]).stdin(Stdio::null());
        command
    };
    if !unshare().arg("true").status().is_ok_and(|status| status.success()) {
        return crate::needs::skip("cannot create a PID namespace");
    }
    let folder = tempfile::tempdir().expect("a temporary folder");
    for (line, signal) in
        [("start --join", Signal::SIGTERM), ("start --join", Signal::SIGINT), ("events --connect", Signal::SIGTERM)]
    {
        let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
        silent.set_nonblocking(true).expect("a socket of our own");
        let mut command = unshare();
        command.arg(quorate().get_program()).args(line.split(' ')).current_dir(&folder);
        let mut parent = command.arg(silent.local_addr().expect("it is bound").to_string()).spawn().expect("it ran");
        let _waiting = until("it connects", || silent.accept().ok());
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", parent.id())).expect("it runs");
        kill(Pid::from_raw(children.trim().parse().expect("one child")), signal).expect("it runs");
        assert_eq!(parent.wait().expect("it is ours").code(), Some(128 + signal as i32), "{line}");
    }
}
