//! `quorate restore`: fills the `node.data_dir` of a node that is going to create a cluster with its part of a backup.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use quorate_client::clock;
use quorate_engine::engine::Engine;
use quorate_engine::ids::{CpuId, Incarnation, ReplicaId};
use quorate_engine::machine::custom::Machines;
use quorate_engine::versions::Versions;
use quorate_engine::wal::backup::GroupBackup;
use quorate_engine::wal::{End, Recorder};
use quorate_server::context::facts::Facts;
use quorate_server::control::store_path;
use quorate_server::io::random::random_id;
use quorate_server::wal::dir::WalDir;
use quorate_server::wal::disk::FileDisk;
use quorate_server::wal::manifest::{self, Manifest};

use super::backup::catalog::Catalog;
use super::backup::{failed, progress, unstored};
use super::replay::tally::grouped;
use crate::cli::start_flags::StartFlags;
use crate::cli::terminal::{Paint, Stream, Tone, escaped, write_output};
use crate::cli::{Exit, Failure};

#[derive(Debug, Args)]
pub(in crate::cli) struct Arguments {
    /// The directory of the backup
    dir: PathBuf,
    #[command(flatten)]
    flags: StartFlags,
}

pub(in crate::cli) fn run(machines: Machines, Arguments { dir, flags }: &Arguments) -> Result<Exit, Failure> {
    let facts = Facts::new(flags.load().build()?, clock::now()).map_err(|error| failed(error.into()))?;
    let (facts, mut catalog) = (facts.with_machines(machines), Catalog::open(dir).map_err(failed)?);
    if let Some(warning) = catalog.warning(facts.engine.machines()).map_err(failed)? {
        unstored::warn(&warning);
        catalog.core_keys.push((unstored::WARNING_KEY.to_owned(), warning.into_bytes()));
    }
    let keys = restore(&catalog, &facts).map_err(failed)?;
    let next = match facts.birth().nodes.len() {
        1 => "start it with the same configuration",
        _ => "restore the same backup on every other node, and then start each",
    };
    write_output(&format!(
        "node {} has restored {} keys of cluster {} as of {}\n{next}, with --create",
        facts.node,
        grouped(keys),
        escaped(&catalog.cluster),
        catalog.began(),
    ))?;
    Ok(Exit::Done)
}

/// Returns how many keys the node holds.
fn restore(catalog: &Catalog, facts: &Facts) -> anyhow::Result<u64> {
    let (cluster, mut dir) = (facts.settings.cluster(), WalDir::new(facts));
    ensure!(
        cluster.id != catalog.cluster,
        "cluster.id is {:?}, as in the backup; choose a new one, so that no node of the old cluster can join",
        cluster.id
    );
    ensure!(
        cluster.partitions == catalog.partitions,
        "cluster.partitions is {}, and the backup has {}; set it to that",
        cluster.partitions,
        catalog.partitions
    );
    ensure!(
        facts.birth().nodes.contains(&facts.node),
        "node {} is not one of those that create the cluster; start it empty, and it joins",
        facts.node
    );
    for path in [store_path(&facts.settings), dir.path().join(manifest::NAME)] {
        ensure!(!path.exists(), "{} exists; restore into an empty node.data_dir", path.display());
    }
    let (replica, stamp) =
        (ReplicaId { node: facts.node, incarnation: Incarnation(0) }, random_id().context("cannot draw an id")?);
    let unwritable = format!("cannot write to {}", dir.path().display());
    dir.clear().context(unwritable.clone())?;
    let (ends, keys) = write_logs(catalog, facts, (dir.path(), stamp)).inspect_err(|_| drop(dir.clear()))?;
    let manifest = Manifest::new(facts, replica, stamp, catalog.saved());
    let (core_keys, birth) = (catalog.core_keys.clone(), Some(facts.birth()));
    dir.commit(&Manifest { ends, core_keys, birth, ..manifest }).context(unwritable)?;
    Ok(keys)
}

/// The parts of a split partition become one group again.
fn write_logs(catalog: &Catalog, facts: &Facts, (dir, stamp): (&Path, u64)) -> anyhow::Result<(Vec<End>, u64)> {
    let (bar, mut ends, mut keys) = (progress("restoring"), Vec::new(), 0);
    for cpu in (0..facts.cpu_count).map(CpuId) {
        let (groups, me) = (facts.groups_on(cpu), ReplicaId { node: facts.node, incarnation: Incarnation(0) });
        let mut engine = Engine::new(facts.engine.clone(), me, groups.clone());
        for group in groups {
            bar.inc(group.slots.len() as u64);
            if facts.placement.group(group.group).has_node(facts.node) {
                let parts = catalog.slots().filter(|slots| slots.overlaps(group.slots));
                let parts: Vec<GroupBackup> =
                    parts.map(|slots| catalog.read_group(slots, facts.engine.machines())).collect::<Result<_, _>>()?;
                let checked = parts.iter().try_for_each(GroupBackup::check_machines);
                checked.map_err(|error| {
                    anyhow!("cannot restore the backup: {error}; use the program that the cluster ran")
                })?;
                for instance in parts.iter().filter_map(GroupBackup::instance_without_state) {
                    bar.suspend(|| unstored::warn(&format!("the backup lacks the state of {instance}")));
                }
                engine.restore(group.group, parts);
            }
        }
        let (used, max) = (engine.used_bytes(), facts.engine.memory_bytes_max);
        // A full cluster is slightly over its limit, and a restart loads such data too.
        if used > max {
            let label = Paint::of(Stream::Error).text(Tone::Note, "warning:");
            let cause = format!("CPU {cpu} holds {used} bytes, and its share of node.memory_max is {max}");
            bar.suspend(|| eprintln!("{label} {cause}; writes get OOM until you raise that or delete keys"));
        }
        keys += engine.key_count() as u64;
        let mut disk = FileDisk::new(dir, stamp, cpu.0.into());
        let saved = Recorder::save(&mut engine, &mut Versions::new(""), clock::now(), &mut disk);
        ends.push(saved.with_context(|| format!("cannot write {}", disk.path().display()))?);
    }
    Ok((ends, keys))
}
