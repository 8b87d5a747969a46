//! `--connect` against nodes in other network namespaces, which stand in for other hosts.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::cli::resp_client::{Asker, Reply};
use quorate::client::Security;
use quorate_perf::faults::network::{Network, address_of};
use quorate_perf::faults::nodes::{Nodes, Shape};
use quorate_perf::process::{Process, Program, READY_WITHIN, TempFolder, await_ready};

use crate::faults::shape;
use crate::programs::{HARNESS, harness, is_positive, json_lines, run};
use crate::workloads::{ask, assert_fails};

const SUSPICION: Option<Duration> = Some(Duration::from_secs(10));

fn connect(arguments: &str) -> Command {
    harness(&format!("--json {arguments} --keys 100 --rounds 1 --connect {}", Nodes::resp(1)))
}

#[test]
fn a_cluster_with_tls_and_a_password_is_measured_and_keeps_only_its_own_keys() -> Result<()> {
    let Some((_machine, shape)) = shape(3, 4) else { return Ok(()) };
    let (_nodes, ca) = Nodes::start_with_tls(Shape { suspicion: SUSPICION, ..shape })?;
    let security = Security::default().with_tls_ca(&ca)?;
    let mut client = Asker::connect_with(&Nodes::resp(1), None, READY_WITHIN, &security)?;
    ask(&mut client, "SET quorate-perf:other kept")?;
    ask(&mut client, "ACL SETUSER bench on >s3cret ~quorate-perf:* &* +@all")?;
    let user = security.with_user("bench");
    for address in [1, 2, 3].map(Nodes::resp) {
        await_ready("the user", &mut [], || Ok(Asker::connect_with(&address, Some("s3cret"), READY_WITHIN, &user)?))?;
    }
    ask(&mut client, "CONFIG SET requirepass other")?;
    let measure = |arguments: &str| {
        let output = run(connect(arguments).args(["--user", "bench", "--password", "s3cret", "--tls-ca"]).arg(&ca));
        assert!(!format!("{output:?}").contains("s3cret"));
        json_lines(&output)
    };

    let others = format!("--native {} --subscriber {}", Nodes::native(1), Nodes::resp(2));
    let lines = measure(&format!("latency --rate 1000 --count 30 {others}"));
    let kinds: Vec<_> = lines.iter().map(|line| &line["system"]).collect();
    assert_eq!(kinds, ["resp", "resp", "subscriber", "subscriber", "native", "native"]);
    assert!(lines.iter().all(|line| line["count"] == 30 && is_positive(&line["p99_us"])), "{lines:?}");
    assert_eq!(measure("workloads --seconds 0.01 --only mget,routed").len(), 1);

    assert_fails(&connect("latency --password s3cret").arg("--tls-ca").arg(&ca).output()?, "WRONGPASS");
    assert_fails(&connect(&format!("curve --native bench:s3cret@{}", Nodes::native(1))).output()?, "not a URL");
    assert_eq!(ask(&mut client, "KEYS *")?, Reply::Array(vec![Reply::Bulk("quorate-perf:other".into())]));
    Ok(())
}

#[test]
fn a_curve_has_machine_calls_and_leaves_nothing_even_after_ctrl_c() -> Result<()> {
    let Some((_machine, shape)) = shape(3, 4) else { return Ok(()) };
    // As a daemon, the harness has the order book.
    let _nodes = Nodes::start(Shape { suspicion: SUSPICION, daemon: HARNESS.into(), ..shape })?;
    let mut client = Asker::connect(&Nodes::resp(1), None, READY_WITHIN)?;
    await_ready("the order book", &mut [], || Ok(client.ask(&[b"MACHINE.CALL", b"kept", b"book", b"BUY 1 9 1"])?))?;
    let instances = ask(&mut client, "MACHINE LIST PREFIX quorate-perf:")?;
    let curve = |flags: &str| {
        let mut command = connect(&format!("curve --rates 1000 --native {} {flags}", Nodes::native(1)));
        command.args(["--input", "BUY 1 100 1", "--input", "SELL 1 100 1"]);
        command
    };

    let result = json_lines(&run(&mut curve("--seconds 0.02 --machine book"))).remove(0);
    let points = result["points"].as_array().unwrap();
    let kinds: Vec<_> = points.iter().map(|point| &point["system"]).collect();
    assert_eq!(kinds, ["resp", "subscriber", "native", "machine"]);
    assert!(points.iter().all(|point| point["failed"] == 0 && is_positive(&point["p99_us"]["median"])), "{result}");
    assert_fails(&curve("--only machine --machine missing").output()?, "MACHINE STATUS");

    let child = curve("--seconds 30 --machine book").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    await_ready("a key", &mut [], || {
        ensure!(ask(&mut client, "KEYS *")? != Reply::Array(Vec::new()), "not written yet");
        Ok(())
    })?;
    kill(Pid::from_raw(child.id().try_into()?), Signal::SIGINT)?;
    assert_fails(&child.wait_with_output()?, "interrupted");
    assert_eq!(ask(&mut client, "KEYS *")?, Reply::Array(Vec::new()));
    assert_eq!(ask(&mut client, "MACHINE LIST PREFIX quorate-perf:")?, instances);
    assert_eq!(ask(&mut client, "MACHINE.DEL kept")?, Reply::Int(1));
    Ok(())
}

#[test]
fn the_floor_runs_across_hosts() -> Result<()> {
    let Some(_machine) = shape(3, 4) else { return Ok(()) };
    let (network, folder) = (Network::enter(3)?, TempFolder::new()?);
    let start = |id: u16, role: &str| {
        let program = Program::new(HARNESS).words(&format!("floor-node {role} --listen {}:0", address_of(id)));
        Process::start_announcing(HARNESS.as_ref(), &format!("floor-{id}"), &network.inside(id, program), folder.path())
    };
    let (second, third) = (start(2, "follow")?, start(3, "follow")?);
    let (_leader, address) = start(1, &format!("lead --follower {} --follower {}", second.1, third.1))?;
    let line = json_lines(&run(&mut harness(&format!("--json floor --count 100 --connect {address}")))).remove(0);
    assert!(line["system"] == "floor" && line["count"] == 100 && line["valid"] == true, "{line}");
    Ok(())
}
