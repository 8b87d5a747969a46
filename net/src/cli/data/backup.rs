//! `quorate backup`: copies a running cluster into a directory, or verifies such a copy.

pub(in crate::cli) mod catalog;
mod logs;
mod salvage;
mod source;
pub(in crate::cli) mod unstored;

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use quorate_engine::machine::custom::Machines;
use quorate_engine::slots::SLOT_COUNT;
use quorate_server::io::random::random_id;

use self::catalog::Catalog;
use self::logs::{Logs, Written};
use self::source::Source;
use super::replay::tally::grouped;
use crate::cli::endpoint::ConnectArgs;
use crate::cli::terminal::{escaped, write_output};
use crate::cli::{Exit, Failure};

/// A node on the same host gets the processor first. Beside a saturated one, the backup keeps a tenth of it.
const NICENESS: i32 = 10;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(in crate::cli) struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// A new or empty directory
    #[arg(required = true)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Read a whole backup, and check its checksums and the digest of every group
    Verify {
        /// The directory of the backup
        dir: PathBuf,
    },
    /// Make a backup from the data of stopped nodes, after every core node has lost its disk
    Salvage(salvage::Arguments),
}

pub(in crate::cli) fn run(
    machines: &Machines,
    Arguments { command, dir, endpoint }: &Arguments,
) -> Result<Exit, Failure> {
    let (mut catalog, done) = match (command, dir) {
        (Some(Command::Verify { dir }), _) => (verify(dir, machines).map_err(failed)?, "verified"),
        (Some(Command::Salvage(arguments)), _) => (salvage::run(machines, arguments).map_err(failed)?, "salvaged"),
        (None, dir) => (create(dir.as_ref().expect("it is required"), endpoint)?, "backed up"),
    };
    catalog.warning(machines).map_err(failed)?.as_deref().into_iter().for_each(unstored::warn);
    catalog.check_complete().map_err(failed)?;
    let (keys, cluster) = (grouped(catalog.key_count()), escaped(&catalog.cluster));
    write_output(&format!("{done} {keys} keys of cluster {cluster} as of {}", catalog.began()))?;
    Ok(Exit::Done)
}

pub(in crate::cli) fn failed(error: anyhow::Error) -> Failure {
    Failure::new(Exit::Failed, error)
}

/// Returns a bar that counts slots.
pub(in crate::cli) fn progress(what: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {wide_bar} {percent}%").expect("a valid template");
    ProgressBar::new(SLOT_COUNT.into())
        .with_style(style)
        .with_message(what)
        .with_finish(indicatif::ProgressFinish::AndClear)
}

fn create(dir: &Path, endpoint: &ConnectArgs) -> Result<Catalog, Failure> {
    // Without the lower priority the backup is just as good, so a refusal does not matter.
    _ = rustix::process::nice(NICENESS);
    let (mut source, report) = Source::connect(endpoint)?;
    create_empty(dir).map_err(failed)?;
    let id = random_id().context("cannot draw an id").map_err(failed)?;
    let mut catalog = Catalog::new(dir, id, report.cluster, source.partitions()?);
    let Written { groups, core_keys, cut_ms } = Logs::new(&catalog).write(&mut source)?;
    catalog.record_cut(cut_ms);
    let bar = progress("verifying");
    for slots in groups {
        catalog.add_group(slots).map_err(failed)?;
        bar.set_position(slots.last.0.into());
    }
    catalog.finish(core_keys).map_err(failed)?;
    Ok(catalog)
}

fn create_empty(dir: &Path) -> anyhow::Result<()> {
    let is_empty = std::fs::create_dir_all(dir).and_then(|()| io::Result::Ok(std::fs::read_dir(dir)?.next().is_none()));
    if !is_empty.with_context(|| format!("cannot create {}", dir.display()))? {
        return Err(anyhow!("{} is not empty; give each backup a directory of its own", dir.display()));
    }
    Ok(())
}

fn verify(dir: &Path, machines: &Machines) -> anyhow::Result<Catalog> {
    let (mut catalog, bar) = (Catalog::open(dir)?, progress("verifying"));
    for slots in catalog.slots().collect::<Vec<_>>() {
        catalog.check_group(slots, machines)?;
        bar.set_position(slots.last.0.into());
    }
    Ok(catalog)
}
