//! Redis: one server, or a primary with two replicas and `WAIT`.
//!
//! `WAIT 1` says that one replica has received the write: two copies in memory, as a write quorum of two. It is not a
//! consensus: a failover may still choose the other replica. Persistence is off, except in [`start_durable`] and
//! [`serve_appending`].

use std::path::Path;

use anyhow::{Result, ensure};

use crate::clients::connection::Address;
use crate::clients::resp::{Promise, RespDriver, call};
use crate::systems::process::{Process, Program, TempFolder, await_ready, reserve_ports};
use crate::systems::system::{Running, Setup};

/// How Redis replicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// One server, SET alone.
    Set,
    /// Two replicas, SET and `WAIT` for every write.
    Wait,
    /// Two replicas, one `WAIT` for all SETs in flight.
    WaitWindow,
}

/// Starts a primary and its replicas, and waits until they are in step. Returns the primary's address.
pub(crate) fn serve_replicated(
    program: &Program,
    harness: &Path,
    replicas: u16,
) -> Result<(Vec<Process>, TempFolder, Address)> {
    serve_in(TempFolder::in_memory()?, (program, harness), replicas, |_| String::new())
}

/// As [`serve_replicated`], with two replicas. All three sync every write to a file in `folder`.
pub(crate) fn serve_durable(
    folder: TempFolder,
    program: &Program,
    harness: &Path,
) -> Result<(Vec<Process>, TempFolder, Address)> {
    let flags = |port| format!("--appendonly yes --appendfsync always --appenddirname aof-{port}");
    serve_in(folder, (program, harness), 2, flags)
}

/// As [`serve_replicated`], with `appendonly yes` and a sync once a second. Without replicas, a second call with the same `folder`
/// loads the file of the first.
pub(crate) fn serve_appending(
    folder: TempFolder,
    (program, harness): (&Program, &Path),
    replicas: u16,
) -> Result<(Vec<Process>, TempFolder, Address)> {
    let flags = |port| format!("--appendonly yes --appenddirname aof-{}", if replicas == 0 { 0 } else { port });
    serve_in(folder, (program, harness), replicas, flags)
}

/// `flags` returns further ones for the server on a port.
fn serve_in(
    folder: TempFolder,
    (program, harness): (&Program, &Path),
    replicas: u16,
    flags: impl Fn(u16) -> String,
) -> Result<(Vec<Process>, TempFolder, Address)> {
    let ports = reserve_ports(replicas + 1)?;
    let mut processes = Vec::new();
    for index in 0..=replicas {
        let port = ports.first() + index;
        let mut program = settings(program.clone(), port, &folder).words(&flags(port));
        if index > 0 {
            program = program.words(&format!("--replicaof 127.0.0.1 {}", ports.first()));
        }
        processes.push(Process::start(harness, &format!("redis-{index}"), &program, folder.path())?);
    }
    let primary = Address::Tcp(ports.address());
    await_ready("redis", &mut processes, || ensure_replicated(&primary, replicas))?;
    Ok((processes, folder, primary))
}

fn settings(program: Program, port: u16, folder: &TempFolder) -> Program {
    program
        .words(&format!("--bind 127.0.0.1 --port {port} --daemonize no --appendonly no --loglevel warning --save"))
        .arg("")
        .words("--repl-diskless-sync yes --repl-diskless-sync-delay 0 --dir")
        .arg(folder.path())
}

/// Starts the servers, waits until the replicas are in step, and connects.
pub(crate) fn start(program: &Program, setup: &Setup, way: Way) -> Result<Running> {
    let replicas = if way == Way::Set { 0 } else { setup.nodes - 1 };
    let (processes, folder, primary) = serve_replicated(program, &setup.harness, replicas)?;
    let needed = setup.write_quorum() - 1;
    let (connections, promise, note) = match way {
        Way::Set => (1, Promise::Reply, "one server, no replication".to_owned()),
        Way::Wait => {
            let connections = setup.window.map_or(CONNECTIONS_MAX, |window| window.min(CONNECTIONS_MAX));
            let note = format!("WAIT {needed} after each SET, connections: {connections}; not a consensus");
            (connections, Promise::WaitEach(needed), note)
        }
        Way::WaitWindow => {
            (1, Promise::WaitBatch(needed), format!("one WAIT {needed} for all SETs in flight; not a consensus"))
        }
    };
    let driver = RespDriver::connect(&primary, connections as usize, &setup.value(), promise)?;
    Ok(Running::new(Box::new(driver), processes, folder, note))
}

/// Starts a primary and two replicas that sync every write, and connects. One `WAITAOF` covers all SETs in flight.
pub(crate) fn start_durable(folder: TempFolder, program: &Program, setup: &Setup) -> Result<Running> {
    let (processes, folder, primary) = serve_durable(folder, program, &setup.harness)?;
    let driver = RespDriver::connect(&primary, 1, &setup.value(), Promise::WaitBatch(1))?.waiting_for_disks(1);
    let note = "appendfsync always, WAITAOF 1 1; not a consensus";
    Ok(Running::new(Box::new(driver), processes, folder, note.to_owned()))
}

/// Checks that every replica is online and confirms a write.
pub(crate) fn ensure_replicated(primary: &Address, replicas: u16) -> Result<()> {
    let info = call(primary, &["INFO", "replication"])?;
    let online = info.lines().filter(|line| line.starts_with("slave") && line.contains("state=online")).count();
    ensure!(online == usize::from(replicas), "{online} of {replicas} replicas are online");
    if replicas > 0 {
        let confirmed = call(primary, &["WAIT", &replicas.to_string(), "1000"])?;
        ensure!(confirmed == replicas.to_string(), "{confirmed} of {replicas} replicas confirm");
    }
    Ok(())
}

/// Connections over which a `WAIT` for every write is spread: each blocks its own.
const CONNECTIONS_MAX: u32 = 64;
