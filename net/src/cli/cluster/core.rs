//! `quorate core`: what an operator has the consistent core do.

mod status;

use std::io::IsTerminal as _;

use clap::{Args, Subcommand};
use quorate_engine::control::state::VOTERS_KEY;

use super::status::failure;
use crate::cli::endpoint::ConnectArgs;
use crate::cli::resp_client::{AskError, Reply};
use crate::cli::terminal::{escaped, write_output};
use crate::cli::{Exit, Failure};

/// Arguments of `quorate core`.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Recover a group from its surviving replicas (may lose acknowledged writes)
    ///
    /// A group is lost when its leader and so many other replicas are gone that the survivors may lack acknowledged
    /// writes. Requests then fail with UNAVAILABLE and the missing incarnations. A paused or partitioned process still
    /// has its data, and by default so does a killed one, so wait for it or start it. This command permanently discards
    /// writes that only the missing incarnations held, increments the group's loss generation, and makes those
    /// incarnations exit if they are still running.
    AcceptLoss(AcceptLoss),
    /// Restore the vote of a core node that lost its disk
    ///
    /// First start the node with an empty node.data_dir and without --create. It serves data, but does not vote until
    /// this command registers its new core store. The old store becomes invalid: a node started with it exits.
    Replace(Replace),
    /// Permanently remove a drained node from the cluster
    ///
    /// The node exits if it is still running. Its id cannot be reused, so give its replacement a new node.id. Demote
    /// a core node first.
    Remove(Remove),
    /// Make nodes voters of the consistent core
    ///
    /// Each gets the core's whole state before it votes. Keep 1, 3 or 5 voters: an even number survives no more failures than
    /// the odd one below it.
    Promote(Promote),
    /// Take a voter out of the consistent core; it keeps its groups
    Demote(Remove),
    /// Show one node's view of the consistent core and cluster membership
    Status(Status),
    /// Print a metadata value and its version
    Get(Get),
    /// Store a metadata value durably in the consistent core and print its version
    Set(Set),
}

#[derive(Debug, Args)]
struct AcceptLoss {
    /// Group number
    #[arg(value_name = "GROUP", required_unless_present = "all", conflicts_with = "all")]
    group: Option<u32>,
    /// Recover every lost group
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

#[derive(Debug, Args)]
struct Replace {
    /// Node id
    #[arg(value_name = "NODE")]
    node: u16,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

#[derive(Debug, Args)]
struct Remove {
    /// Node id
    #[arg(value_name = "NODE")]
    node: u16,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

#[derive(Debug, Args)]
struct Promote {
    /// Node ids
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<u16>,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

#[derive(Debug, Args)]
struct Status {
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

#[derive(Debug, Args)]
struct Get {
    /// Metadata key
    key: String,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

#[derive(Debug, Args)]
struct Set {
    /// Metadata key
    key: String,
    /// Value to store
    value: String,
    /// Write only if the key has this version; 0 means that the key must not exist
    #[arg(long = "if", value_name = "VERSION")]
    version: Option<u64>,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

/// Runs the subcommand.
///
/// # Errors
/// [`Exit::Unreachable`] if the node does not answer, [`Exit::NoQuorum`] if too few of the core do, [`Exit::Conflict`] if another
/// client was first, [`Exit::Failed`] if it is refused for another reason.
pub(crate) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let text = match &arguments.command {
        Command::AcceptLoss(AcceptLoss { group, endpoint, .. }) => {
            let scope = group.map_or("ALL".to_owned(), |group| group.to_string());
            let reply = ask(endpoint, &[b"CORE", b"ACCEPTLOSS", scope.as_bytes()])?;
            losses(&reply)
        }
        Command::Replace(Replace { node, endpoint }) => {
            ask(endpoint, &[b"CORE", b"REPLACE", node.to_string().as_bytes()])?;
            format!("node {node} votes again, with its new store")
        }
        Command::Remove(Remove { node, endpoint }) => {
            ask(endpoint, &[b"CORE", b"REMOVE", node.to_string().as_bytes()])?;
            format!("node {node} was removed from the cluster")
        }
        Command::Promote(Promote { nodes, endpoint }) => change_voters(endpoint, "PROMOTE", nodes)?,
        Command::Demote(Remove { node, endpoint }) => change_voters(endpoint, "DEMOTE", &[*node])?,
        Command::Status(Status { json, endpoint }) => {
            status::page(&ask(endpoint, &[b"CORE", b"STATUS", b"JSON"])?, *json)
        }
        Command::Get(Get { key, endpoint }) => match ask(endpoint, &[b"CORE.GET", key.as_bytes()])? {
            Reply::Nil => {
                return Err(Failure::new(Exit::Failed, anyhow::anyhow!("the consistent core has no key {key:?}")));
            }
            reply => {
                let (value, version) = (reply.field("value").text(), reply.field("version").text());
                // Scripts get the value as stored.
                let value = if std::io::stdout().is_terminal() { escaped(&value) } else { value };
                format!("{value}\nversion {version}")
            }
        },
        Command::Set(Set { key, value, version, endpoint }) => {
            let version = version.map(|version| version.to_string());
            let mut request: Vec<&[u8]> = vec![b"CORE.SET", key.as_bytes(), value.as_bytes()];
            if let Some(version) = &version {
                request.extend([&b"IF"[..], version.as_bytes()]);
            }
            format!("version {}", ask(endpoint, &request)?.text())
        }
    };
    write_output(&text)?;
    Ok(Exit::Done)
}

/// Returns once the new voters have decided something.
fn change_voters(endpoint: &ConnectArgs, verb: &str, nodes: &[u16]) -> Result<String, Failure> {
    let words: Vec<String> =
        ["CORE", verb].map(str::to_owned).into_iter().chain(nodes.iter().map(u16::to_string)).collect();
    ask(endpoint, &words.iter().map(String::as_bytes).collect::<Vec<_>>())?;
    let voters = ask(endpoint, &[b"CORE.GET", VOTERS_KEY.as_bytes()])?.field("value").text();
    Ok(match voters.split_whitespace().count() {
        0 => "the voters are unchanged".to_owned(),
        count if count % 2 == 1 => format!("the voters are now: {voters}"),
        count => format!(
            "the voters are now: {voters}; {count} survive no more failures than {}, so promote or demote one more",
            count - 1
        ),
    })
}

/// Asks a node to have the core do something.
///
/// # Errors
/// As [`run`].
pub(in crate::cli) fn ask(endpoint: &ConnectArgs, request: &[&[u8]]) -> Result<Reply, Failure> {
    let asked = endpoint.open_for(TIMEOUT).and_then(|mut asker| asker.ask(request));
    asked.map_err(|error| {
        let exit = match &error {
            AskError::Refused { text, .. } if text.starts_with("CONFLICT") => Exit::Conflict,
            AskError::Refused { text, .. }
                if ["UNAVAILABLE", "UNKNOWN", "NOQUORUM"].iter().any(|code| text.starts_with(code)) =>
            {
                Exit::NoQuorum
            }
            _ => return failure(error),
        };
        Failure::new(exit, error)
    })
}

/// Says what was given up, a line for each group.
fn losses(reply: &Reply) -> String {
    let Reply::Array(losses) = reply else { return reply.text() };
    let line = |loss: &Reply| {
        let missing = match loss.field("missing") {
            Reply::Array(incarnations) => incarnations.iter().map(Reply::text).collect::<Vec<_>>().join(" "),
            other => other.text(),
        };
        let (group, loss_gen) = (loss.field("group").text(), loss.field("loss_gen").text());
        format!("group {group} continues without incarnations {missing}; its loss generation is now {loss_gen}")
    };
    losses.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Longer than a node waits for the core.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(15);
