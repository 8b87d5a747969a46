//! `quorate status`: the state of a cluster, asked of all its nodes.

mod links;
mod machines;
mod modes;
mod sinks;
mod table;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use clap::Args;
use quorate_engine::control::tolerance::Tolerance;
use quorate_engine::flat::FlatMap;
use quorate_engine::machine::custom::MachineReport;
use quorate_server::report::{Answer, NodeStatus, Report};
use serde_json::Value;

use crate::cli::endpoint::ConnectArgs;
use crate::cli::nodes::{ask_json, ask_status};
use crate::cli::resp_client::{AskError, Asker};
use crate::cli::terminal::{Paint, Stream, escaped, write_output};
use crate::cli::{Exit, Failure};
use links::Links;
use modes::Modes;

pub use crate::cli::endpoint::TIMEOUT;
pub use crate::cli::nodes::ask_node;

/// Arguments of `quorate status`.
#[derive(Debug, Args)]
pub struct Arguments {
    #[command(flatten)]
    endpoint: ConnectArgs,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Runs the subcommand.
///
/// # Errors
/// [`Exit::Unreachable`] if the node does not answer, [`Exit::Failed`] if it refuses.
pub fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let Survey { asked, answers, builds, machines, sinks } = ask_nodes(&arguments.endpoint).map_err(failure)?;
    let modes = Modes::of(&asked, &answers);
    let mut report = asked.join(&answers);
    if let Some(weakest) = modes.weakest(&report.groups) {
        weakest.clone_into(&mut report.durability);
    }
    // Users without the right to ask have none.
    let core =
        arguments.endpoint.open().and_then(|mut asker| ask_json::<Value>(&mut asker, &[b"CORE", b"STATUS", b"JSON"]));
    let core = core.unwrap_or_default();
    let links = Links::of(&core);
    let text = if arguments.json {
        let mut json = serde_json::to_value(&report).map_err(|error| Failure::new(Exit::Failed, error))?;
        for (index, node) in report.nodes.iter().enumerate() {
            json["nodes"][index]["durability"] = modes.get(node.id).into();
            json["nodes"][index]["version"] = builds.get(&node.id).map(|build| build.version.as_str()).into();
            json["nodes"][index]["commit"] = builds.get(&node.id).map(|build| build.commit.as_str()).into();
        }
        for name in ["tolerates", "tolerance", "core_nodes", "links"] {
            json[name] = core[name].clone();
        }
        json["machines"] = serde_json::json!(machines);
        if !sinks.is_empty() {
            json["sink_trouble"] = serde_json::json!(sinks);
        }
        json.to_string()
    } else {
        let paint = Paint::of(Stream::Output);
        table::render(&report, &modes, &builds, paint)
            + &links.render(paint)
            + &machines::render(&machines, paint)
            + &sinks::render(&sinks, paint)
            + &tolerance(&core).unwrap_or_default()
    };
    write_output(&text)?;
    Ok(if report.is_serving() && !links.has_cut() { Exit::Done } else { Exit::NoQuorum })
}

/// Says what becomes of the replicas of dead nodes and how many failures the cluster survives, given the status of the core.
fn tolerance(core: &Value) -> Option<String> {
    let tolerance: Tolerance = serde_json::from_value(core["tolerance"].clone()).ok()?;
    let (Tolerance { core, groups, remedies, repairs }, failures) = (&tolerance, tolerance.failures());
    let (noun, remedies) = (if failures == 1 { "failure" } else { "failures" }, escaped(&remedies.join(", and ")));
    let repairs: String = repairs.iter().map(|repair| escaped(repair) + "\n").collect();
    Some(format!(
        "\n{repairs}tolerates {failures} node {noun} (core {core}, groups {groups}); to raise it: {remedies}\n"
    ))
}

/// Gives an error of asking the exit code it means.
#[must_use]
pub fn failure(error: AskError) -> Failure {
    let exit = match error {
        AskError::Resolve { .. } | AskError::Url => Exit::Usage,
        AskError::Refused { .. } => Exit::Failed,
        _ => Exit::Unreachable,
    };
    Failure::new(exit, error)
}

/// As [`ask_node`], but fails unless the node has the `expected` cluster and id.
pub(in crate::cli) fn ask_expected_node(asker: &mut Asker, expected: Option<(&str, u16)>) -> Result<Report, AskError> {
    let report = ask_node(asker)?;
    if expected.is_some_and(|expected| expected != (&report.cluster, report.node)) {
        let text = format!("this address belongs to node {} of cluster {}", report.node, report.cluster);
        return Err(AskError::Refused { address: asker.address().to_owned(), text });
    }
    Ok(report)
}

/// Asks one node, then at the same time all the nodes it knows, and puts the answers together.
pub(in crate::cli) fn ask_cluster(endpoint: &ConnectArgs) -> Result<Report, AskError> {
    ask_nodes(endpoint).map(|survey| survey.asked.join(&survey.answers))
}

struct Survey {
    /// The report of the node that the user named.
    asked: Report,
    /// Those of the other nodes.
    answers: BTreeMap<u16, Answer>,
    builds: FlatMap<u16, Build>,
    /// Of all nodes that have answered.
    machines: MachineReport,
    /// What is wrong with the sink of each node.
    sinks: BTreeMap<u16, String>,
}

fn ask_nodes(endpoint: &ConnectArgs) -> Result<Survey, AskError> {
    let NodeStatus { mut report, version, commit, mut machines, sink_trouble, .. } = ask_status(&mut endpoint.open()?)?;
    let own = report.node;
    for node in &mut report.nodes {
        if node.id == own && !is_reachable(&node.address) {
            endpoint.address().clone_into(&mut node.address);
        }
    }
    let others: Vec<(u16, String)> =
        report.nodes.iter().filter(|node| node.id != own).map(|node| (node.id, node.address.clone())).collect();
    let mut builds: FlatMap<u16, Build> = [(own, Build { version, commit })].into_iter().collect();
    let mut sinks = BTreeMap::new();
    sinks.extend(sink_trouble.map(|trouble| (own, trouble)));
    let mut answers = BTreeMap::new();
    std::thread::scope(|scope| {
        let asked: Vec<_> =
            others.iter().map(|(id, address)| (*id, scope.spawn(move || ask_other(*id, address, endpoint)))).collect();
        for (id, thread) in asked {
            let status = thread.join().unwrap_or_else(|_| Err("the status query panicked".to_owned()));
            let answer = status.map(|status| {
                builds.insert(id, Build { version: status.version, commit: status.commit });
                machines.add(status.machines);
                sinks.extend(status.sink_trouble.map(|trouble| (id, trouble)));
                status.report
            });
            answers.insert(id, answer);
        }
    });
    Ok(Survey { asked: report, answers, builds, machines, sinks })
}

fn ask_other(id: u16, address: &str, endpoint: &ConnectArgs) -> Result<NodeStatus, String> {
    match endpoint.open_at(address, TIMEOUT).and_then(|mut asker| ask_status(&mut asker)) {
        Ok(status) if status.report.node == id => Ok(status),
        Ok(NodeStatus { report, .. }) => {
            Err(format!("{address}: node {} of cluster {} answers there", report.node, report.cluster))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// What a node runs.
struct Build {
    version: String,
    commit: String,
}

/// Whether others can connect to an address: a node that listens everywhere tells no address of its own.
fn is_reachable(address: &str) -> bool {
    let ip = address.parse::<SocketAddr>().map(|address| address.ip());
    ip.is_ok_and(|ip| !IpAddr::is_unspecified(&ip))
}
