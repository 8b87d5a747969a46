//! `quorate sink`: `load` restores the cluster from its database and waits for the result; `transitions` prints an audit table.
//!
//! A group counts as restored only when every node that writes it says so. Silence, a failover or a pending claim
//! therefore never looks like success.

use std::collections::BTreeMap;
use std::io::{BufWriter, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use quorate_client::clock;
use quorate_engine::flat::FlatMap;
use quorate_engine::slots::SLOT_COUNT;
use quorate_server::report::{GroupEntry, Report};
use quorate_server::sink::{RestoreProgress, read_audit};

use super::backup::unstored;
use crate::cli::cluster::status::{ask_expected_node, failure};
use crate::cli::endpoint::ConnectArgs;
use crate::cli::resp_client::{AskError, Reply};
use crate::cli::terminal::write_output;
use crate::cli::{Exit, Failure};

const POLL_EVERY: Duration = Duration::from_millis(200);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Nodes may still report a group as lost just after `accept-loss` has returned.
const LOST_GRACE: Duration = Duration::from_secs(5);
const STALE: &str = "some keys were set aside, so the database lacks their latest writes; the nodes' logs name them";

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Command {
    /// Restore lost data from the database, and wait until every group is restored
    ///
    /// Run it after `quorate core accept-loss`, or in a new cluster on an existing database. Keys written since the loss
    /// keep their new values. It is safe to interrupt and to run again.
    Load(Load),
    /// Print the state machine transitions in a stopped node's redb file, and then the gaps among them, as JSON lines
    Transitions {
        /// The file, by default keys.redb in node.data_dir
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Load {
    /// Fail after this many seconds without progress
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    timeout: u32,
    /// With redb, proceed although nodes are unreachable; writes that only their files hold are lost
    #[arg(long)]
    allow_absent: bool,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Observe,
    /// Also starts every load that is not running.
    Load,
    /// The same, unless one has failed. The command ends then, and the next one would take a further failure for its own.
    Continue,
}

/// The state of the restore on all nodes.
struct Survey {
    report: Report,
    nodes: FlatMap<u16, Result<RestoreProgress, String>>,
}

pub(in crate::cli) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Load(arguments) => load(arguments),
        Command::Transitions { file } => print_transitions(file),
    }
}

fn print_transitions(file: &Path) -> Result<Exit, Failure> {
    let mut out = BufWriter::new(std::io::stdout().lock());
    let remedy = match read_audit(file, |row| writeln!(out, "{row}")).and_then(|()| Ok(out.flush()?)) {
        Ok(()) => return Ok(Exit::Done),
        Err(redb::Error::Io(error)) if error.kind() == ErrorKind::BrokenPipe => return Ok(Exit::Done),
        Err(redb::Error::DatabaseAlreadyOpen) => "its node has it open; stop the node first".to_owned(),
        Err(redb::Error::RepairAborted) => "its node did not stop cleanly; start and stop the node first".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(Exit::Failed, anyhow!("cannot read {}: {remedy}", file.display())))
}

fn load(Load { timeout, allow_absent, endpoint }: &Load) -> Result<Exit, Failure> {
    let timeout = Duration::from_secs((*timeout).into());
    let first = Survey::take(endpoint, Action::Observe)?;
    if let Some(node) = first.absent().next().filter(|_| first.is_per_node() && !allow_absent) {
        let why = "an unreachable node may have the newest file; start it, or pass --allow-absent";
        return Err(Failure::new(Exit::Unreachable, anyhow!("{why}\n  {node}")));
    }
    // Errors in this answer belong to an earlier attempt.
    Survey::take(endpoint, Action::Load)?;
    let bar = ProgressBar::new_spinner();
    let (mut best, mut advanced_at) = ([0; 3], clock::now());
    let mut has_warned = false;
    loop {
        std::thread::sleep(POLL_EVERY);
        let survey = Survey::take(endpoint, Action::Continue)?;
        if !has_warned && survey.sum(|node| node.stale) > first.sum(|node| node.stale) {
            bar.suspend(|| unstored::warn(STALE));
            has_warned = true;
        }
        let (groups, keys) = (&survey.report.groups, survey.report.sum(|group| group.keys));
        let restored: Vec<_> = groups.iter().filter(|group| survey.is_restored(group)).collect();
        let summary = format!("restored {} of {} groups; the cluster holds {keys} keys", restored.len(), groups.len());
        let slot_count: usize = restored.iter().map(|group| (group.slots[0]..=group.slots[1]).len()).sum();
        if slot_count == usize::from(SLOT_COUNT) && survey.sum(|node| node.unrestored) == 0 {
            bar.finish_and_clear();
            repeat_restore_warning(endpoint);
            if survey.sum(|node| node.partial) > first.sum(|node| node.partial) {
                let why = "all stored rows were loaded, but keys may be missing: the copy of some groups was \
                           unfinished; the nodes' logs name them";
                return Err(Failure::new(Exit::Failed, anyhow!("{why}\n{summary}")));
            }
            write_output(&summary)?;
            return Ok(Exit::Done);
        }
        if let Some(error) = survey.messages(|node| &node.error).next() {
            return Err(Failure::new(Exit::Failed, anyhow!("{error}\n{summary}")));
        }
        let figures = [restored.len() as u64, survey.sum(|node| node.loaded), survey.sum(|node| node.rewritten)];
        let before = best;
        best = std::array::from_fn(|index| figures[index].max(before[index]));
        if best != before {
            advanced_at = clock::now();
        }
        if bar.is_hidden() && best[..2] != before[..2] {
            eprintln!("{summary}");
        }
        let stalled = clock::now().since(advanced_at);
        if stalled >= LOST_GRACE.min(timeout) && groups.iter().any(GroupEntry::is_lost) {
            let why =
                "some groups have lost their replicas; start all nodes, then run `quorate core accept-loss --all`";
            return Err(Failure::new(Exit::NoQuorum, anyhow!("{why}\n{summary}")));
        }
        if stalled >= timeout {
            let why = format!("no progress for {} s; remove the cause and run the command again", timeout.as_secs());
            return Err(Failure::new(Exit::Failed, anyhow!("{why}\n{}{summary}", survey.obstacles())));
        }
        bar.set_message(summary);
    }
}

/// Warns if the cluster was restored from a backup with writes that no load brings back.
fn repeat_restore_warning(endpoint: &ConnectArgs) {
    let query: &[&[u8]] = &[b"CORE.GET", unstored::WARNING_KEY.as_bytes()];
    match endpoint.open_for(ANSWER_WITHIN).and_then(|mut asker| asker.ask(query)) {
        Ok(Reply::Nil) => {}
        Ok(stored) => unstored::warn(&stored.field("value").text()),
        Err(error) => unstored::warn(&format!("cannot tell whether a restore has dropped unstored writes: {error}")),
    }
}

impl Survey {
    fn take(endpoint: &ConnectArgs, action: Action) -> Result<Self, Failure> {
        // This finds the address that answers.
        endpoint.open_for(ANSWER_WITHIN).map_err(failure)?;
        let (report, progress) = poll(endpoint.address(), endpoint, action, None).map_err(failure)?;
        let mut nodes = FlatMap::from([(report.node, Ok(progress))]);
        let mut reports = BTreeMap::new();
        for node in report.nodes.iter().filter(|node| node.id != report.node) {
            let polled = poll(&node.address, endpoint, action, Some((&report.cluster, node.id)))
                .map_err(|error| error.to_string());
            reports.insert(node.id, polled.clone().map(|(report, _)| report));
            nodes.insert(node.id, polled.map(|(_, progress)| progress));
        }
        Ok(Self { report: report.join(&reports), nodes })
    }

    fn is_per_node(&self) -> bool {
        self.nodes.values().flatten().any(|node| node.per_node)
    }

    fn is_restored(&self, group: &GroupEntry) -> bool {
        let confirms = |id| matches!(self.nodes.get(id), Some(Ok(node)) if node.restored.contains(&group.group));
        let replicas = group.members.iter().chain(&group.learners).filter(|_| self.is_per_node());
        group.is_serving() && replicas.chain([&group.leader]).all(confirms)
    }

    fn sum(&self, figure: fn(&RestoreProgress) -> u64) -> u64 {
        self.nodes.values().flatten().map(figure).sum()
    }

    fn messages(&self, message: fn(&RestoreProgress) -> &Option<String>) -> impl Iterator<Item = String> {
        let nodes = self.nodes.iter();
        nodes.filter_map(move |(id, node)| Some(format!("node {id}: {}", message(node.as_ref().ok()?).as_ref()?)))
    }

    fn absent(&self) -> impl Iterator<Item = String> {
        self.nodes.iter().filter_map(|(id, node)| Some(format!("node {id}: {}", node.as_ref().err()?)))
    }

    /// Returns what holds up the restore, one line each.
    fn obstacles(&self) -> String {
        let unserved = self.report.groups.iter().find(|group| !group.is_serving());
        let unserved = unserved.map(|group| format!("group {}: {}", group.group, group.state));
        let all = self.absent().chain(self.messages(|node| &node.waiting)).chain(unserved);
        all.map(|line| format!("  {line}\n")).collect()
    }
}

/// Reads a node's progress. `expected`: its cluster and id.
fn poll(
    address: &str,
    endpoint: &ConnectArgs,
    action: Action,
    expected: Option<(&str, u16)>,
) -> Result<(Report, RestoreProgress), AskError> {
    let refused = |text: String| AskError::Refused { address: address.to_owned(), text };
    let mut asker = endpoint.open_at(address, ANSWER_WITHIN)?;
    let progress = asker.ask_text(&[b"SINK", b"PROGRESS"]).map_err(|error| match error {
        AskError::Refused { text, .. } if text.contains("unknown subcommand") => {
            refused(String::from("this node's release cannot report a restore; upgrade it, or use SINK LOAD"))
        }
        other => other,
    })?;
    let progress: RestoreProgress = serde_json::from_slice(progress.as_bytes())
        .map_err(|error| refused(format!("unreadable progress: {error}")))?;
    let report = ask_expected_node(&mut asker, expected)?;
    if action == Action::Load || (action == Action::Continue && progress.error.is_none()) {
        asker.ask(&[b"SINK", b"LOAD"])?;
    }
    Ok((report, progress))
}
