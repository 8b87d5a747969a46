//! `quorate drain`: has a node give up all groups, so that it can be stopped.

use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;

use super::core::ask;
use crate::cli::endpoint::ConnectArgs;
use crate::cli::resp_client::Reply;
use crate::cli::terminal::write_output;
use crate::cli::{Exit, Failure};

/// Arguments of `quorate drain`.
///
/// Leadership moves first, then other nodes copy the node's groups, and then it leaves them. The drain is refused if no write quorum
/// would remain, or if the other nodes lack the room. With fewer than `replicas` other nodes, groups keep fewer replicas. A drained node still forwards requests;
/// restarting it ends the drain.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The node to drain
    #[arg(value_name = "NODE")]
    node: u16,
    /// Wait until the node holds no groups
    #[arg(long)]
    wait: bool,
    /// Cancel the drain
    #[arg(long, conflicts_with = "wait")]
    cancel: bool,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

/// How often is asked how far it is.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// Runs the subcommand.
///
/// # Errors
/// [`Exit::Unreachable`] if the node that is asked does not answer, [`Exit::NoQuorum`] if too few of the core do or too few nodes would
/// be left, [`Exit::Failed`] if there is no such node or too little room.
pub(crate) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let Arguments { node, wait, cancel, endpoint } = arguments;
    let number = node.to_string();
    let mut question: Vec<&[u8]> = vec![b"CORE", b"DRAIN", number.as_bytes()];
    if *cancel {
        question.push(b"OFF");
        ask(endpoint, &question)?;
        write_output(&format!("node {node} is no longer draining"))?;
        return Ok(Exit::Done);
    }
    let mut left = left(&ask(endpoint, &question)?);
    // Shown on a terminal only.
    let progress = ProgressBar::new_spinner();
    while *wait && left != [0, 0] {
        progress.set_message(format!("node {node} leads {} groups and is a member of {}", left[0], left[1]));
        progress.tick();
        std::thread::sleep(ASK_EVERY);
        left = self::left(&ask(endpoint, &question)?);
    }
    progress.finish_and_clear();
    write_output(&match left {
        [0, 0] => {
            format!(
                "node {node} is drained and can be stopped; unless it is a core node, `quorate core remove {node}` \
                 removes it permanently"
            )
        }
        [led, held] => format!(
            "node {node} is draining: it leads {led} groups and is a member of {held}; use --wait to wait for the \
             end"
        ),
    })?;
    Ok(Exit::Done)
}

/// Returns how many groups a node leads, and of how many it is a member.
fn left(reply: &Reply) -> [i64; 2] {
    ["led", "held"].map(|name| match reply.field(name) {
        Reply::Int(number) => *number,
        _ => 0,
    })
}
