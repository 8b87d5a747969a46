//! `quorate flush-rings`: completes the logs of a dead node from its rings, before their tmpfs goes. The StatefulSet's sidecar runs it.

use std::path::PathBuf;

use anyhow::anyhow;
use clap::Args;
use quorate_server::wal::dir::WalDir;
use quorate_server::wal::manifest;

use crate::cli::{Exit, Failure};

#[derive(Debug, Args)]
pub(in crate::cli) struct Arguments {
    /// The directories `saved-ID` in node.data_dir. One that is missing or holds no saved data is skipped
    #[arg(required = true)]
    saved: Vec<PathBuf>,
}

pub(in crate::cli) fn run(Arguments { saved }: &Arguments) -> Result<Exit, Failure> {
    let logs = saved.iter().filter(|path| path.join(manifest::NAME).exists());
    // One that fails must not cost the others their rings.
    let errors: Vec<String> = logs.filter_map(|path| Some(WalDir::free_rings(path).err()?.to_string())).collect();
    if errors.is_empty() { Ok(Exit::Done) } else { Err(Failure::new(Exit::Failed, anyhow!(errors.join("\n")))) }
}
