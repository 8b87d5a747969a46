//! `quorate demo factory`: a machine that is shut down when it gets too hot, on every node at the same reading.
//!
//! Readings go one after another to a state machine that the cluster runs. In the middle a node is killed, and another one takes
//! over; the node comes back and has to catch up. At the end the steps that the cluster took are compared with those that the
//! readings ask for, worked out here without it.

use std::path::{Path, PathBuf};

use clap::Args;

use super::desk::{Desk, are_equal};
use super::{on_nodes, say, seed_or_random, summarize};
use crate::cli::data::replay_options::{TextOptions, warn};
use crate::cli::dev::{self, LocalArguments, stop_flag};
use crate::cli::local_cluster::{LocalCluster, LocalOptions};
use crate::cli::resp_client::Reply;
use crate::cli::terminal::{Tone, write_output};
use crate::cli::{Exit, Failure};
use crate::connectors::feed::error::shown;
use crate::connectors::feed::{Dialect, Random, Table};

/// Arguments of `quorate demo factory`.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// CSV file to play instead of generated readings, with a time column and a temperature column
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Temperature column [default: the one named temperature, temp or value, or the second of two]
    #[arg(long, value_name = "NAME", requires = "file")]
    column: Option<String>,
    #[command(flatten)]
    text: TextOptions,
    /// Shut the machine down above this temperature
    #[arg(long, value_name = "DEGREES", default_value_t = 100.0)]
    limit: f64,
    /// Restart the machine below this temperature
    #[arg(long, value_name = "DEGREES", default_value_t = 85.0)]
    safe: f64,
    /// Seed for the generated readings [default: random, printed]
    #[arg(long, value_name = "NUMBER", conflicts_with = "file")]
    seed: Option<u64>,
    #[command(flatten)]
    local: LocalArguments,
}

/// One value of the sensor.
struct Reading {
    at: String,
    value: f64,
}

/// Runs the demo.
///
/// # Errors
/// What is wrong with the file; see [`LocalError`](crate::cli::local_cluster::LocalError) for what may be in the way of the nodes.
pub(crate) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let is_interrupted = stop_flag()?;
    if arguments.safe.is_nan() || arguments.limit.is_nan() || arguments.safe > arguments.limit {
        let error = anyhow::anyhow!("--safe must be a number no greater than --limit");
        return Err(Failure::new(Exit::Usage, error));
    }
    let (readings, title) = match &arguments.file {
        Some(path) => read(path, arguments.column.as_deref(), &arguments.text.dialect())
            .map_err(|error| Failure::new(Exit::Usage, error))?,
        None => {
            let seed = seed_or_random(arguments.seed);
            (generate(seed), format!("{GENERATED} generated readings; repeat with --seed {seed}"))
        }
    };
    let options = LocalOptions { is_interrupted, ..arguments.local.options() };
    on_nodes(&options, |cluster| play(arguments, &readings, &title, cluster, &options))
}

fn play(
    arguments: &Arguments,
    readings: &[Reading],
    title: &str,
    cluster: &mut LocalCluster,
    options: &LocalOptions,
) -> Result<Exit, Failure> {
    let (limit, safe) = (arguments.limit, arguments.safe);
    let nodes = dev::node_lines(cluster);
    write_output(&format!(
        "Quorate demo: factory\n\n{nodes}\x20 input      {title}\n\x20 rule       above {limit}: shut down; below {safe}: restart\n\n"
    ))?;
    let table = format!(
        "initial = \"running\"\n\
         [[rule]]\nfrom = \"running\"\nevent = \"temperature\"\nabove = {limit:?}\nto = \"shutdown\"\naction = \"call the operator\"\n\
         [[rule]]\nfrom = \"shutdown\"\nevent = \"temperature\"\nbelow = {safe:?}\nto = \"running\"\naction = \"restart\"\n"
    );
    let mut desk = Desk::of(cluster);
    desk.ask(&["SM.DEFINE", MACHINE, &table])?;
    desk.open_session(MACHINE)?;
    let expected = steps(readings, limit, safe);
    let (mut taken, mut killed) = (Vec::new(), None);
    for (number, Reading { at, value }) in readings.iter().enumerate() {
        if number == readings.len() / 2 && cluster.nodes().len() >= 3 {
            let victim = cluster.nodes()[0].id();
            cluster.kill(victim);
            killed = Some(victim);
            say(Tone::Bad, &format!("{at}  killed node {victim}; readings continue"))?;
        }
        let reply = desk.ask(&["SM.APPLY", MACHINE, "temperature", "VALUE", &value.to_string()])?;
        if reply.field("moved").text() == "1" {
            let state = reply.field("state").text();
            let tone = if state == "shutdown" { Tone::Bad } else { Tone::Good };
            say(tone, &format!("{at}  {value:?} degrees: {state} ({})", reply.field("action").text()))?;
            taken.push((number, state));
        } else if let Reply::Error(text) = &reply {
            return Err(Failure::new(Exit::Failed, anyhow::anyhow!("reading {number}: {text}")));
        }
    }
    if let Some(victim) = killed {
        cluster.start_again(victim, options).map_err(dev::failure)?;
        say(Tone::Faint, &format!("node {victim} restarted with its data and is catching up on what it missed"))?;
    }
    let (are_equal, state) = (are_equal(cluster)?, desk.ask(&["SM.STATE", MACHINE])?.text());
    let last = expected.last().map_or("running", |(_, state)| state.as_str());
    let is_passed = are_equal && taken == expected && state == last;
    let summary = format!(
        "\n{} readings, {} transitions ({} expected); final state: {state}; replicas identical: {are_equal}",
        readings.len(),
        taken.len(),
        expected.len(),
    );
    summarize(&summary, is_passed, "all transitions match the rule, and all replicas are identical")
}

/// Returns at which readings the machine changes its state, and to which, by the rule alone.
fn steps(readings: &[Reading], limit: f64, safe: f64) -> Vec<(usize, String)> {
    let mut is_running = true;
    let mut steps = Vec::new();
    for (number, reading) in readings.iter().enumerate() {
        let changes = if is_running { reading.value > limit } else { reading.value < safe };
        if changes {
            is_running = !is_running;
            steps.push((number, if is_running { "running" } else { "shutdown" }.to_owned()));
        }
    }
    steps
}

/// Returns the readings of a file, and a title that names the column they come from.
fn read(path: &Path, column: Option<&str>, dialect: &Dialect) -> anyhow::Result<(Vec<Reading>, String)> {
    let mut table = Table::open(path, column.as_slice(), dialect)?;
    let (place, width) = (table.place(), table.columns().len());
    let time = table.first_of(&["time", "timestamp", "date"]).map(|name| table.column(name)).transpose()?;
    let value = match column.or(table.first_of(&["temperature", "temp", "value"])) {
        Some(name) => table.column(name)?,
        None if width == 2 => usize::from(time != Some(1)),
        None => anyhow::bail!(
            "{place}: cannot tell which column holds the temperature ({}); name it with --column",
            shown(&table.columns().join(", "))
        ),
    };
    let time = time.unwrap_or(usize::from(value == 0 && width > 1));
    let has_digit = |text: &str| text.contains(|c: char| c.is_ascii_digit());
    let mut readings: Vec<Reading> = Vec::new();
    while table.advance()? {
        let at = shown(table.text(time)?);
        // Times are only labels here, but a totals row must not pass for a reading.
        if !has_digit(&at) && readings.first().is_some_and(|first| has_digit(&first.at)) {
            return Err(table.invalid(time, "a time").into());
        }
        readings.push(Reading { at, value: table.number(value)? });
    }
    anyhow::ensure!(!readings.is_empty(), "{place}: no readings below the header");
    warn(table.take_warnings());
    Ok((readings, format!("{}, column `{}`", path.display(), shown(&table.columns()[value]))))
}

/// Makes readings that wander, and get too hot now and then.
fn generate(seed: u64) -> Vec<Reading> {
    let mut random = Random::new(seed);
    let mut value = 80.0_f64;
    let reading = |number: u32| {
        let step = f64::from(u32::try_from(random.below(601)).expect("below 601")) / 100.0 - 3.0;
        value = (value + step + (88.0 - value) / 40.0).clamp(40.0, 120.0);
        let at = format!("day {} {:02}:{:02}", 1 + number / (24 * 60), number / 60 % 24, number % 60);
        // The sensor reports tenths, so that the rule sees what is printed.
        Reading { at, value: (value * 10.0).round() / 10.0 }
    };
    (0..GENERATED).map(reading).collect()
}

const MACHINE: &str = "machine:1";
const GENERATED: u32 = 3_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connectors::feed::with_file;

    fn values(text: &str, column: Option<&str>) -> Result<Vec<f64>, String> {
        let (readings, _) = with_file(text, |path| read(path, column, &Dialect::default()))?;
        Ok(readings.iter().map(|reading| reading.value).collect())
    }

    #[test]
    fn the_temperature_column_is_found_in_any_layout() {
        for (text, column) in [
            ("time,machine,temperature\n10:00,7,100.5\n", None),
            ("Ofen 3\n\nZeit;Wert, C\n10:00;100,5\n;\n", None),
            ("reading,Timestamp\n100.5,10:00\n", None),
            ("t,inlet,outlet\n1,2,100.5\n", Some("outlet")),
        ] {
            assert_eq!(values(text, column), Ok(vec![100.5]), "{text}");
        }
    }

    #[test]
    fn generated_readings_are_tenths_at_ascending_times() {
        let readings = generate(7);
        assert!(readings.is_sorted_by(|one, next| one.at < next.at));
        assert!(readings.iter().all(|Reading { value, .. }| format!("{value:?}") == format!("{value:.1}")));
    }

    #[test]
    fn an_ambiguous_file_is_refused_with_its_line() {
        for (text, expected) in [
            ("10:00,100.5\n10:01,80\n", "FILE: line 1 looks like data"),
            ("t,inlet,outlet\n1,2,3\n", "FILE:1: cannot tell which column"),
            ("t,v\n1,80\nTotal,160\n", "FILE:3: column `t`: expected a time"),
            ("t,v\n1,\"1,234\"\n", "FILE:2: column `v`: expected a plain number"),
            ("t;v\n1;1.234\n2;80,5\n", "FILE:3: column `v`: expected the same decimal mark"),
        ] {
            let error = values(text, None).expect_err(text);
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
