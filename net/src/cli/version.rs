//! `quorate version`.

use std::sync::LazyLock;

use clap::Args;
use serde_json::json;

use super::terminal::write_output;
use super::{Exit, Failure};
pub use quorate_server::version::{COMMIT, VERSION};

/// What `--version` prints after the program's name.
pub(super) static BUILD: LazyLock<String> = LazyLock::new(|| format!("{VERSION} ({COMMIT})"));

/// Arguments of `quorate version`.
#[derive(Debug, Args)]
pub struct Arguments {
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Runs the subcommand.
///
/// # Errors
/// [`Failure::Output`] if standard output is closed.
pub fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let (os, arch) = (std::env::consts::OS, std::env::consts::ARCH);
    // `packaging/build-dist` sets the variable.
    let optimised = if option_env!("QUORATE_GUIDED").is_some() { "guided" } else { "release" };
    let build = if cfg!(debug_assertions) { "debug" } else { optimised };
    let transports: &[&str] = if cfg!(target_os = "linux") { &["uring", "mio"] } else { &["mio"] };
    let text = if arguments.json {
        json!({"name": "quorate", "version": VERSION, "commit": COMMIT, "os": os, "arch": arch, "build": build,
               "transports": transports})
        .to_string()
    } else {
        format!(
            "quorate {VERSION} ({os} {arch}, {build} build, commit {COMMIT}, transports {})",
            transports.join(" and ")
        )
    };
    write_output(&text)?;
    Ok(Exit::Done)
}
