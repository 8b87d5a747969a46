//! `quorate config check | print | schema`.

use std::fmt::{Display, Write as _};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_client::clock;
use quorate_server::config::print::{Origins, json_schema, reference, to_json, to_toml};
use quorate_server::config::{ConfigError, ConfigErrors, Note, Origin, Settings};
use quorate_server::context::facts::Facts;
use quorate_server::io::security::Security;
use quorate_server::node::StartError;
use serde_json::json;

use super::start_flags::StartFlags;
use super::terminal::{Paint, Stream, Tone, write_output};
use super::{Exit, Failure};

/// Arguments of `quorate config`.
#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Validate a configuration file, the environment and the TLS files, as `start` would
    Check {
        /// Configuration file
        file: PathBuf,
        /// Print one JSON object
        #[arg(long)]
        json: bool,
    },
    /// Print the effective configuration, merged from defaults, file, environment and flags
    Print {
        #[command(flatten)]
        start: StartFlags,
        /// Show the source of each value
        #[arg(long)]
        origin: bool,
        /// Print one JSON object; sizes in bytes, durations in nanoseconds
        #[arg(long)]
        json: bool,
    },
    /// Describe every key, with its allowed values and default
    Schema {
        /// Print a JSON Schema, for editors
        #[arg(long)]
        json: bool,
    },
}

/// Runs the subcommand.
///
/// # Errors
/// [`Failure::Config`] if the configuration is wrong, [`Failure::Output`] if standard output is closed.
pub(super) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    match &arguments.command {
        Command::Check { file, json: false } => check(file.clone()),
        Command::Check { file, json: true } => check_json(file.clone()),
        Command::Print { start, origin, json } => {
            let origins = if *origin { Origins::Shown } else { Origins::Hidden };
            print(start, origins, *json)
        }
        Command::Schema { json: false } => {
            write_output(&reference())?;
            Ok(Exit::Done)
        }
        Command::Schema { json: true } => {
            write_output(&format!("{:#}", json_schema()))?;
            Ok(Exit::Done)
        }
    }
}

/// Writes all errors as `config check` shows them: message, line of the file with a mark, and the number of errors.
#[must_use]
pub(super) fn render_errors(errors: &ConfigErrors, paint: Paint) -> String {
    let mut out = String::new();
    for error in errors.errors() {
        writeln!(out, "{} {error}", paint.text(Tone::Bad, "error:")).expect("writing to a string does not fail");
        if let Some(excerpt) = errors.excerpt(error) {
            writeln!(out, "{}", paint.text(Tone::Faint, &excerpt)).expect("writing to a string does not fail");
        }
    }
    let count = errors.count();
    if count > errors.errors().len() {
        writeln!(out, "and {} more errors", count - errors.errors().len()).expect("writing to a string does not fail");
    }
    out
}

/// Writes what is allowed and should be known, one line each.
#[must_use]
pub(super) fn render_notes(notes: &[Note], paint: Paint) -> String {
    note_lines(notes, paint)
}

fn note_lines(notes: &[impl Display], paint: Paint) -> String {
    notes.iter().map(|note| format!("{} {note}\n", paint.text(Tone::Note, "note:"))).collect()
}

/// Makes the checks of a start that need no port and no data directory. Returns all notes.
fn check_start(settings: &Settings) -> Result<Vec<String>, StartError> {
    Facts::new(settings.clone(), clock::now())?;
    let security = Security::new(settings);
    security.load()?;
    let warnings = security.credentials().into_iter().flat_map(|credentials| credentials.warnings);
    Ok(settings.notes().iter().map(ToString::to_string).chain(warnings).collect())
}

fn check(file: PathBuf) -> Result<Exit, Failure> {
    let name = file.display().to_string();
    let settings = StartFlags { file: Some(file), flags: Vec::new() }.load().build()?;
    let notes = check_start(&settings).map_err(|error| Failure::new(Exit::Failed, error))?;
    let paint = Paint::of(Stream::Output);
    let node = settings.node().id;
    let text = format!(
        "{}{name}: {}: node {node} of cluster {}, {} replicas, write quorum {}\n",
        note_lines(&notes, paint),
        paint.text(Tone::Good, "correct"),
        settings.cluster().id,
        settings.cluster().replicas,
        settings.cluster().write_quorum,
    );
    write_output(&text)?;
    Ok(Exit::Done)
}

fn check_json(file: PathBuf) -> Result<Exit, Failure> {
    let name = file.display().to_string();
    let checked = StartFlags { file: Some(file), flags: Vec::new() }.load().build();
    let (errors, count, notes) = match checked.map(|settings| check_start(&settings)) {
        Ok(Ok(notes)) => (Vec::new(), 0, notes),
        Ok(Err(error)) => {
            (vec![json!({"line": null, "column": null, "origin": name, "message": error.to_string()})], 1, Vec::new())
        }
        Err(errors) => (errors.errors().iter().map(error_json).collect(), errors.count(), Vec::new()),
    };
    let object = json!({"file": name, "correct": count == 0, "errors": errors, "error_count": count, "notes": notes});
    write_output(&object.to_string())?;
    Ok(if count == 0 { Exit::Done } else { Exit::Failed })
}

fn error_json(error: &ConfigError) -> serde_json::Value {
    let (line, column) = match &error.origin {
        Origin::File(place) => (Some(place.line), Some(place.column)),
        Origin::Default | Origin::WholeFile(_) | Origin::Environment(_) | Origin::Flag(_) => (None, None),
    };
    json!({"line": line, "column": column, "origin": error.origin.to_string(), "message": error.problem.to_string()})
}

fn print(start: &StartFlags, origins: Origins, is_json: bool) -> Result<Exit, Failure> {
    let config = start.load();
    let text = if is_json { to_json(&config, origins).to_string() } else { to_toml(&config, origins) };
    // A configuration that is not yet complete is shown as far as it goes, and then refused.
    write_output(&text)?;
    let settings = config.build()?;
    eprint!("{}", render_notes(settings.notes(), Paint::of(Stream::Error)));
    Ok(Exit::Done)
}
