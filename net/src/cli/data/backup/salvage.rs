//! `quorate backup salvage`: makes a backup from the saved data of stopped nodes.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use quorate_engine::config::Config;
use quorate_engine::control::keyspace::Page;
use quorate_engine::control::state::Saved;
use quorate_engine::ids::Slot;
use quorate_engine::machine::custom::Machines;
use quorate_engine::slots::SLOT_COUNT;
use quorate_engine::wal::Recovery;
use quorate_engine::wal::salvage::{Salvage, Salvaged};
use quorate_server::io::random::random_id;
use quorate_server::wal::dir::{Found, LoadError, WalDir};
use quorate_server::wal::manifest::{self, Manifest};

use super::catalog::Catalog;
use super::create_empty;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// A new or empty directory
    dir: PathBuf,
    /// The directory `saved-ID` in the node.data_dir of each surviving node, or a copy of it
    #[arg(long, required = true, num_args = 1.., value_name = "SAVED")]
    from: Vec<PathBuf>,
    /// Continue even if too few replicas are given to hold every acknowledged write
    #[arg(long)]
    accept_loss: bool,
}

pub(super) fn run(machines: &Machines, Arguments { dir, from, accept_loss }: &Arguments) -> anyhow::Result<Catalog> {
    let (mut salvage, mut manifests) = (Salvage::default(), Vec::new());
    for path in from {
        let (_lock, found) = open(path)?;
        ensure!(
            manifests.iter().all(|other| is_same_cluster(other, found.manifest())),
            "{} belongs to another cluster than the directories before it; give only those of one cluster",
            path.display()
        );
        add(&mut salvage, &found, machines)?;
        manifests.push(found.manifest().clone());
    }
    let groups = salvage.into_groups();
    check(&groups, *accept_loss)?;
    create_empty(dir)?;
    let id = random_id().context("cannot draw an id")?;
    let mut catalog = Catalog::new(dir, id, manifests[0].cluster.clone(), manifests[0].partitions);
    for group in groups {
        let slots = group.slots();
        let mut disk = catalog.disk(slots.first);
        group.write(&mut disk).with_context(|| format!("cannot write {}", disk.path().display()))?;
        catalog.add_group(slots)?;
    }
    // Earlier restores have advanced the versions of core keys as far as the incarnations.
    let version = manifests.iter().map(|manifest| manifest.replica.incarnation.0).max().unwrap_or_default();
    catalog.finish(Page { version, keys: Vec::new() })?;
    eprintln!("warning: users and CORE.SET keys were in the lost core store; create them again after the restore");
    Ok(catalog)
}

fn open(path: &Path) -> anyhow::Result<(WalDir, Found)> {
    ensure!(
        path.join(manifest::NAME).exists(),
        "{} holds no saved data; stop the node with SIGTERM, and give the directory saved-ID in its node.data_dir",
        path.display()
    );
    WalDir::open(path).map_err(unusable)
}

fn add(salvage: &mut Salvage, found: &Found, machines: &Machines) -> anyhow::Result<()> {
    let settings = Config::default().build().expect("the default settings").with_machines(machines.clone());
    for log in 0..found.manifest().cpus {
        let mut recovery = Recovery::default();
        found.read_log(log, &mut recovery, &settings, &|_| true).map_err(unusable)?;
        let is_whole = matches!(found.saved(), Saved::All | Saved::Acknowledged);
        salvage.add(recovery, is_whole.then_some(found.manifest().replica));
    }
    Ok(())
}

fn check(groups: &[Salvaged], accepts_loss: bool) -> anyhow::Result<()> {
    ensure!(
        groups.iter().flat_map(|group| group.slots().slots()).eq((0..SLOT_COUNT).map(Slot)),
        "some slots have no usable replica in these directories; give those of all surviving nodes"
    );
    let incomplete = groups.iter().filter(|group| !group.is_complete()).count();
    ensure!(
        incomplete == 0 || accepts_loss,
        "{incomplete} of {} groups have too few replicas here and may lack acknowledged writes; give the directories of all \
         surviving nodes, or pass --accept-loss",
        groups.len()
    );
    Ok(())
}

fn is_same_cluster(one: &Manifest, other: &Manifest) -> bool {
    let foundings = one.founding.as_ref().zip(other.founding.as_ref());
    (&one.cluster, one.partitions) == (&other.cluster, other.partitions)
        && foundings.is_none_or(|(one, other)| one.accepts(other) || other.accepts(one))
}

fn unusable(error: LoadError) -> anyhow::Error {
    error.with_remedy("stop that node if it is running, or leave its directory out").into()
}
