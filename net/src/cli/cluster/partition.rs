//! `quorate partition`: the `PARTITION` commands for people, with progress.

use std::time::Duration;

use anyhow::anyhow;
use clap::{ArgGroup, Args, Subcommand};
use indicatif::ProgressBar;
use quorate_engine::control::balance::{CpuReport, Move, Progress};
use quorate_engine::ids::GroupId;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::core::ask;
use super::events;
use crate::cli::endpoint::ConnectArgs;
use crate::cli::terminal::{escaped, write_output};
use crate::cli::{Exit, Failure};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const GROUPS_SHOWN_PER_CPU: usize = 3;

#[derive(Debug, Args)]
pub(in crate::cli) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the slots, leader and members of every group
    Map(Report),
    /// Show the group that holds a key
    Of {
        /// Any key; it need not exist
        key: String,
        #[command(flatten)]
        report: Report,
    },
    /// Show the busy time and memory of every CPU, with its busiest groups
    Load(Report),
    /// Show the moves, splits and merges in progress, and the moves that would even out the counts
    Plan {
        /// Wait until no group is moving or changing its members or quorum, and, unless paused, no move is planned
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        report: Report,
    },
    /// Show the last 100 rebalancing decisions with their reasons
    Explain(Report),
    /// Move a group's leader or one replica; the group then stays there until --auto, a failover or a drain
    Move(MoveArguments),
    /// Replace a group by several, by default by its two halves; its change stream ends and names the new ones
    Split {
        /// Group number
        group: u32,
        /// How many groups of equal size
        #[arg(long, value_name = "COUNT")]
        into: Option<u16>,
        /// The slots at which the second and later groups begin
        #[arg(long, value_name = "SLOT", num_args = 1.., value_delimiter = ',', conflicts_with = "into")]
        at: Vec<u16>,
        #[command(flatten)]
        cutover: Cutover,
    },
    /// Replace two neighboring groups of one partition by one
    Merge {
        /// The group whose nodes and leader the new one gets
        first: u32,
        /// The group that moves there
        second: u32,
        #[command(flatten)]
        cutover: Cutover,
    },
    /// Stop automatic moves; those in progress finish
    Pause(ConnectArgs),
    /// Resume automatic moves
    Resume(ConnectArgs),
}

#[derive(Debug, Args)]
struct Report {
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

#[derive(Debug, Args)]
struct Cutover {
    /// Wait for the new groups, and show them
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").required(true).args(["leader", "from", "auto"]))]
struct MoveArguments {
    /// Group number
    #[arg(value_name = "GROUP")]
    number: u32,
    /// The member that is to lead
    #[arg(long, value_name = "NODE")]
    leader: Option<u16>,
    /// The node that gives up its replica
    #[arg(long, value_name = "NODE", requires = "to")]
    from: Option<u16>,
    /// The node that takes the replica
    #[arg(long, value_name = "NODE", requires = "from", conflicts_with_all = ["leader", "auto"])]
    to: Option<u16>,
    /// Return the group to automatic rebalancing
    #[arg(long)]
    auto: bool,
    /// Wait until the move has ended
    #[arg(long, conflicts_with = "auto")]
    wait: bool,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

/// A row of `PARTITION MAP`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(in crate::cli) struct Placement {
    pub(in crate::cli) group: u32,
    pub(in crate::cli) slots: [u16; 2],
    pub(in crate::cli) leader: Option<u16>,
    pub(in crate::cli) members: Vec<u16>,
    pub(in crate::cli) learners: Vec<u16>,
}

pub(in crate::cli) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let text = match &arguments.command {
        Command::Map(report) => report.show(&["MAP"], |groups: Vec<Placement>| map_table(&groups))?,
        Command::Of { key, report } => report.show(&["OF", key], |group| map_table(&[group]))?,
        Command::Load(report) => report.show(&["LOAD"], |cpus: Vec<CpuReport>| load_table(&cpus))?,
        Command::Plan { wait, report } => {
            if *wait {
                wait_until(&report.endpoint, |it| {
                    it.moving.is_empty()
                        && it.reshaping.is_empty()
                        && it.reconfiguring_count == 0
                        && (it.paused || it.planned_count == 0)
                })?;
            }
            report.show(&["PLAN"], |progress| plan_text(&progress))?
        }
        Command::Explain(report) => report.show(&["EXPLAIN"], |decisions: Vec<Value>| match decisions.is_empty() {
            true => String::from("no recent decisions"),
            false => decisions.iter().map(events::line).collect::<Vec<_>>().join("\n"),
        })?,
        Command::Move(arguments) => move_group(arguments)?,
        Command::Split { group, into, at, cutover } => {
            let parts = match into {
                Some(count) => format!(" INTO {count}"),
                None if at.is_empty() => String::new(),
                None => format!(" AT {}", list(at).replace(',', " ")),
            };
            cutover.run(*group, &format!("SPLIT {group}{parts}"))?
        }
        Command::Merge { first, second, cutover } => cutover.run(*first, &format!("MERGE {first} {second}"))?,
        Command::Pause(endpoint) => request(endpoint, &["PAUSE"]).map(|_| String::from("rebalancing is paused"))?,
        Command::Resume(endpoint) => request(endpoint, &["RESUME"]).map(|_| String::from("rebalancing is resumed"))?,
    };
    write_output(&text)?;
    Ok(Exit::Done)
}

impl Report {
    fn show<T: DeserializeOwned>(&self, args: &[&str], render: impl FnOnce(T) -> String) -> Result<String, Failure> {
        if self.json {
            query::<Value>(&self.endpoint, args).map(|json| json.to_string())
        } else {
            query(&self.endpoint, args).map(render)
        }
    }
}

impl Cutover {
    /// Gives an order that replaces `source`.
    fn run(&self, source: u32, order: &str) -> Result<String, Failure> {
        let before: Vec<Placement> = query(&self.endpoint, &["MAP"])?;
        request(&self.endpoint, &order.split(' ').collect::<Vec<_>>())?;
        let Some([first, last]) =
            before.iter().find(|group| group.group == source && self.wait).map(|group| group.slots)
        else {
            return Ok(format!("group {source} is being replaced; `quorate partition map` shows the new groups"));
        };
        wait_until(&self.endpoint, |progress| {
            progress.reshaping.iter().all(|it| !it.sources().contains(&GroupId(source)))
        })?;
        let successors = find_in_map(&self.endpoint, |groups| {
            let is_part = |group: &Placement| group.slots[0] <= last && first <= group.slots[1];
            let parts: Vec<Placement> = groups.into_iter().filter(is_part).collect();
            parts.iter().all(|part| part.group != source && part.leader.is_some()).then_some(parts)
        })?;
        let cancelled =
            || anyhow!("the order was cancelled and group {source} goes on; see `quorate events`, and retry");
        successors.map(|groups| map_table(&groups)).ok_or_else(|| Failure::new(Exit::Failed, cancelled()))
    }
}

/// The plan comes from the leader of the core, and the map of this node may be a moment behind it.
fn find_in_map<T>(endpoint: &ConnectArgs, find: impl Fn(Vec<Placement>) -> Option<T>) -> Result<Option<T>, Failure> {
    for _ in 0..10 {
        if let Some(found) = find(query(endpoint, &["MAP"])?) {
            return Ok(Some(found));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(None)
}

fn request(endpoint: &ConnectArgs, args: &[&str]) -> Result<String, Failure> {
    let args: Vec<&[u8]> = ["PARTITION"].iter().chain(args).map(|arg| arg.as_bytes()).collect();
    ask(endpoint, &args).map(|reply| reply.text())
}

fn query<T: DeserializeOwned>(endpoint: &ConnectArgs, args: &[&str]) -> Result<T, Failure> {
    serde_json::from_slice(request(endpoint, &[args, &["JSON"]].concat())?.as_bytes())
        .map_err(|error| Failure::new(Exit::Failed, anyhow!("cannot read the reply to PARTITION {}: {error}", args[0])))
}

fn wait_until(endpoint: &ConnectArgs, is_done: impl Fn(&Progress) -> bool) -> Result<(), Failure> {
    // Shown on a terminal only.
    let spinner = ProgressBar::new_spinner();
    loop {
        let progress: Progress = query(endpoint, &["PLAN"])?;
        if is_done(&progress) {
            spinner.finish_and_clear();
            return Ok(());
        }
        spinner.set_message(summary(&progress));
        spinner.tick();
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn move_group(arguments: &MoveArguments) -> Result<String, Failure> {
    let MoveArguments { number, leader, from, to, wait, endpoint, .. } = arguments;
    let target = match (leader, from.zip(*to)) {
        (Some(node), _) => format!("LEADER {node}"),
        (None, Some((from, to))) => format!("FROM {from} TO {to}"),
        (None, None) => String::from("AUTO"),
    };
    request(endpoint, &format!("MOVE {number} {target}").split(' ').collect::<Vec<_>>())?;
    if arguments.auto {
        return Ok(format!("group {number} is rebalanced automatically"));
    } else if !wait {
        return Ok(format!("group {number} is moving; `quorate partition plan` shows its progress"));
    }
    wait_until(endpoint, |progress| progress.moving.iter().all(|step| step.group.0 != *number))?;
    let has_moved = |group: &Placement| match to {
        Some(to) => group.members.contains(to) && from.is_some_and(|from| !group.members.contains(&from)),
        None => group.leader == *leader,
    };
    let moved =
        find_in_map(endpoint, |groups| groups.into_iter().find(|group| group.group == *number).filter(has_moved))?;
    let rolled_back = || anyhow!("the move of group {number} was rolled back; see `quorate events`");
    moved.map(|group| map_table(&[group])).ok_or_else(|| Failure::new(Exit::Failed, rolled_back()))
}

fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { String::from("-") } else { items.join(",") }
}

pub(in crate::cli) fn map_table(groups: &[Placement]) -> String {
    let row = |Placement { group, slots: [first, last], leader, members, learners }: &Placement| {
        let (slots, leader, members) = (format!("{first}-{last}"), list(leader), list(members));
        format!("\n{group:<5}  {slots:<11}  {leader:<6}  {members:<10}  {}", list(learners))
    };
    format!("GROUP  SLOTS        LEADER  MEMBERS     LEARNERS{}", groups.iter().map(row).collect::<String>())
}

fn load_table(cpus: &[CpuReport]) -> String {
    let row = |CpuReport { node, cpu, busy_percent, used_bytes, memory_max, groups }: &CpuReport| {
        let busiest = groups.iter().take(GROUPS_SHOWN_PER_CPU).map(|of| {
            let key = of.hot_key.as_ref().map_or(String::new(), |key| format!(", hot key {}", escaped(key)));
            format!("  {} ({}%{key})", of.group, of.busy_percent)
        });
        let memory = format!("{}/{} MiB", used_bytes >> 20, memory_max >> 20);
        format!("\n{:<4}  {cpu:<3}  {busy_percent:>3}%  {memory:>15}{}", node.0, busiest.collect::<String>())
    };
    format!("NODE  CPU  BUSY           MEMORY  BUSIEST GROUPS{}", cpus.iter().map(row).collect::<String>())
}

pub(in crate::cli) fn summary(progress: &Progress) -> String {
    let moves = format!("{} moving, {} planned", progress.moving.len(), progress.planned_count);
    match progress.reconfiguring_count {
        0 => moves,
        count => format!("{moves}, {count} changing members or quorum"),
    }
}

fn plan_text(progress: &Progress) -> String {
    let Progress { paused, moving, reshaping, planned, pinned, .. } = progress;
    let lines = |label: &str, moves: &[Move]| moves.iter().map(|step| format!("{label}  {step}\n")).collect::<String>();
    let pinned = if pinned.is_empty() { String::new() } else { format!("; pinned groups: {}", list(pinned)) };
    let state = if *paused { "paused or off" } else { "automatic" };
    format!(
        "{}{}{}rebalancing is {state}: {}{pinned}",
        reshaping.iter().map(|reshape| format!("begun    {reshape}\n")).collect::<String>(),
        lines("moving ", moving),
        lines("planned", planned),
        summary(progress)
    )
}
