//! `quorate completions` and `quorate man`: files that are generated from the command line's definition.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, CommandFactory as _};
use clap_complete::Shell;

use super::terminal::write_output;
use super::{Cli, Exit, Failure};

#[derive(Debug, Args)]
pub(super) struct Completions {
    /// The shell to complete in
    shell: Shell,
}

#[derive(Debug, Args)]
pub(super) struct Man {
    /// Directory for quorate.1 and one page per subcommand
    dir: PathBuf,
}

pub(super) fn completions(Completions { shell }: &Completions) -> Result<Exit, Failure> {
    // The generator panics on a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(*shell, &mut Cli::command(), "quorate", &mut script);
    write_output(&String::from_utf8_lossy(&script))?;
    Ok(Exit::Done)
}

pub(super) fn man(Man { dir }: &Man) -> Result<Exit, Failure> {
    let written = std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(Cli::command(), dir));
    written
        .with_context(|| format!("cannot write to {}", dir.display()))
        .map_err(|error| Failure::new(Exit::Failed, error))?;
    Ok(Exit::Done)
}
