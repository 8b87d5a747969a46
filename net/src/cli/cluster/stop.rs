//! `quorate stop`: stops a node or all of them, and waits until they have saved their data.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use clap::Args;

use super::status::{TIMEOUT, ask_expected_node, ask_node, failure};
use crate::cli::endpoint::ConnectArgs;
use crate::cli::resp_client::stream::Stream;
use crate::cli::resp_client::{AskError, Asker, Reply};
use crate::cli::terminal::{escaped, write_output};
use crate::cli::{Exit, Failure};
use crate::client::Security;

const POLL_EVERY: Duration = Duration::from_millis(50);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: u64 = 16 << 10;
/// The state of a node whose admin listener lacks `/stopz`.
const NO_REPORT: &str = "unknown";

#[derive(Debug, Args)]
pub(in crate::cli) struct Arguments {
    /// Stop every node, and none if one of them could not save its data
    #[arg(long)]
    cluster: bool,
    /// Fail if a node is still saving after this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u64,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

/// A node that has said that it can save its data.
struct Ready {
    node: u16,
    asker: Asker,
    /// Its admin listener, if that can be reached from here.
    admin: Option<SocketAddr>,
}

/// How the wait for a node has ended.
enum Outcome {
    /// The node has reported that its data is saved.
    Stopped,
    /// The node has reported this failure.
    Failed(String),
    /// It has ended without a report.
    Vanished,
    /// It has ended, and is of a release that makes no report.
    Unconfirmed,
    TimedOut,
}

pub(in crate::cli) fn run(Arguments { cluster, timeout, endpoint }: &Arguments) -> Result<Exit, Failure> {
    if !cluster && endpoint.addresses().len() > 1 {
        let error = anyhow!("--connect names several nodes; name the one to stop, or add --cluster");
        return Err(Failure::new(Exit::Usage, error));
    }
    let report = endpoint.open_for(ANSWER_WITHIN).and_then(|mut asker| ask_node(&mut asker)).map_err(failure)?;
    let others = report.nodes.iter().filter(|node| *cluster && node.id != report.node);
    let (mut ready, mut unknown) = (Vec::new(), Vec::new());
    for (node, address) in
        [(report.node, endpoint.address())].into_iter().chain(others.map(|node| (node.id, &*node.address)))
    {
        match check(address, endpoint, (&report.cluster, node)) {
            Ok(checked) => ready.push(checked),
            Err(error @ AskError::Refused { .. }) => {
                return Err(Failure::new(Exit::Failed, anyhow!("node {node}: {error}\nno node was stopped")));
            }
            Err(error) => unknown.push(format!("node {node} was not reached, and may be running: {error}")),
        }
    }
    // All are asked before any has exited, so that none hands its groups to another.
    let asked: Vec<_> = ready.iter_mut().map(|ready| ready.asker.ask(&[b"NODE.STOP"])).collect();
    // Closes the connections, which would prolong the grace period.
    let stopping: Vec<_> = ready.into_iter().map(|it| (it.node, it.asker.address().to_owned(), it.admin)).collect();
    let (started, security, mut exit) = (Instant::now(), &endpoint.security(), Exit::Unreachable);
    let is_late = || started.elapsed().as_secs() >= *timeout;
    std::thread::scope(|scope| {
        // A node shows its failure only briefly, so all are watched at once.
        let mut waits = Vec::new();
        for ((node, address, admin), asked) in stopping.iter().zip(asked) {
            let watch = |admin| scope.spawn(move || watch_node(*node, admin, (address, security), is_late));
            waits.push((node, asked.map(|_| admin.map(watch))));
        }
        for (node, wait) in waits {
            match wait.map(|wait| wait.map(|thread| thread.join().unwrap_or(Outcome::TimedOut))) {
                Ok(Some(Outcome::Stopped)) => write_output(&format!("node {node} has stopped"))?,
                Ok(Some(Outcome::Failed(why))) => {
                    exit = Exit::Failed;
                    unknown.push(format!("node {node} has not stopped cleanly: {}", escaped(&why)));
                }
                Ok(Some(Outcome::Vanished)) => {
                    exit = Exit::Failed;
                    unknown.push(format!("node {node} has ended without reporting that it saved its data; see its log"));
                }
                Ok(Some(Outcome::Unconfirmed)) => unknown.push(format!(
                    "node {node} has ended, but its release does not report whether it saved its data; see its log"
                )),
                Ok(Some(Outcome::TimedOut)) => {
                    unknown.push(format!("node {node} has not finished saving after {timeout} s; see its log"));
                }
                Ok(None) => unknown.push(format!(
                    "node {node} is stopping; its listen.admin cannot be reached from here, so wait for its process to exit"
                )),
                Err(error) => unknown.push(format!("node {node} may be running: {error}")),
            }
        }
        if unknown.is_empty() { Ok(Exit::Done) } else { Err(Failure::new(exit, anyhow!(unknown.join("\n")))) }
    })
}

fn check(address: &str, endpoint: &ConnectArgs, (cluster, node): (&str, u16)) -> Result<Ready, AskError> {
    let mut asker = endpoint.open_at(address, ANSWER_WITHIN)?;
    ask_expected_node(&mut asker, Some((cluster, node)))?;
    let port =
        if let Reply::Int(port) = asker.ask(&[b"NODE.STOP", b"CHECK"])? { u16::try_from(port).ok() } else { None };
    let hosts = address.to_socket_addrs().into_iter().flatten();
    let admin = hosts.filter_map(|host| Some(SocketAddr::new(host.ip(), port?))).find(|admin| connect(*admin).is_ok());
    Ok(Ready { node, asker, admin })
}

/// Polls a node for its outcome, and then waits until it closes its admin listener. `login` holds the node's RESP address,
/// because the certificate of the admin listener names that host.
fn watch_node(node: u16, admin: SocketAddr, login: (&str, &Security), is_late: impl Fn() -> bool) -> Outcome {
    let mut reported = None;
    loop {
        match connect(admin) {
            // A killed process closes its port too.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => return reported.unwrap_or(Outcome::Vanished),
            Ok(socket) => match ask_state(node, socket, login, "/stopz").as_deref() {
                // Another process has taken its place.
                Some("running") => return reported.unwrap_or(Outcome::Vanished),
                Some("saved") if reported.is_none() => {
                    reported = Some(Outcome::Stopped);
                    // Only once, since the node counts its callers. If this is lost, it ends a little later.
                    let _ = connect(admin).map(|socket| ask_state(node, socket, login, "/stopz/seen"));
                }
                Some(state) if let Some(why) = state.strip_prefix("failed: ") => {
                    reported = reported.or_else(|| Some(Outcome::Failed(why.to_owned())));
                }
                Some(NO_REPORT) => reported = reported.or(Some(Outcome::Unconfirmed)),
                Some(_) | None => {}
            },
            Err(_) => {}
        }
        if is_late() {
            return reported.filter(|outcome| !matches!(outcome, Outcome::Unconfirmed)).unwrap_or(Outcome::TimedOut);
        }
        std::thread::sleep(POLL_EVERY);
    }
}

/// Returns what the admin listener says about `node` at `path`.
fn ask_state(node: u16, socket: TcpStream, (address, security): (&str, &Security), path: &str) -> Option<String> {
    socket.set_read_timeout(Some(ANSWER_WITHIN)).ok()?;
    let (mut stream, mut response) = (Stream::open(socket, address, security).ok()?, Vec::new());
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
    // The connection may end abruptly after the response.
    let _ = stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response);
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n")?;
    let is_unknown_path = head.split(' ').nth(1) == Some("404");
    let state = if is_unknown_path { NO_REPORT } else { body.trim().strip_prefix(&format!("node {node} "))? };
    Some(state.to_owned())
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    TcpStream::connect_timeout(&address, TIMEOUT)
}
