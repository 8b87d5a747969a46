//! `quorate machine`: saves an instance and its journal, and replays them against this program's state machines.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use clap::Subcommand;
use quorate_engine::machine::custom::{Machines, journal};
use tempfile::NamedTempFile;

use crate::cli::endpoint::Door;
use crate::cli::resp_client::{AskError, Asker, Reply};
use crate::cli::status::failure;
use crate::cli::terminal::{escaped, write_output};
use crate::cli::{Exit, Failure};

const TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_LEN_MAX: usize = 256;
/// Several times the largest instance or stream.
const FILE_BYTES_MAX: u64 = 512 << 20;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Command {
    /// Save an instance as the start of a replay; run MACHINE.JOURNAL first
    Dump {
        /// Key of the instance
        key: String,
        /// File to create
        file: PathBuf,
        #[command(flatten)]
        endpoint: Door,
    },
    /// Save the journal of an instance
    Journal {
        /// Key of the stream, as given to MACHINE.JOURNAL
        stream: String,
        /// File to create
        file: PathBuf,
        #[command(flatten)]
        endpoint: Door,
    },
    /// Run the inputs since a dump offline; exits with 1 at the first reply or event that differs
    Replay {
        /// File from `machine dump`
        dump: PathBuf,
        /// File from `machine journal`
        journal: PathBuf,
        /// Upgrade the instance to this version first [default: the recorded versions]
        #[arg(long, value_name = "VERSION")]
        as_version: Option<u32>,
    },
}

pub(in crate::cli) fn run(machines: &Machines, command: &Command) -> Result<Exit, Failure> {
    write_output(&match command {
        Command::Dump { key, file, endpoint } => {
            let mut asker = endpoint.open_for(TIMEOUT).map_err(failure)?;
            let Reply::Bulk(dump) = asker.ask(&[b"MACHINE.DUMP", key.as_bytes(), b"REPLAY"]).map_err(failure)? else {
                let error = anyhow!("{} holds no instance; MACHINE LIST shows those that exist", escaped(key));
                return Err(Failure::new(Exit::Failed, error));
            };
            create(file, &dump)?;
            format!("saved a dump of {} bytes", dump.len())
        }
        Command::Journal { stream, file, endpoint } => {
            let mut asker = endpoint.open_for(TIMEOUT).map_err(failure)?;
            let records = fetch_records(&mut asker, stream).map_err(failure)?;
            if records.is_empty() {
                let error = anyhow!("{} holds no records; name the stream given to MACHINE.JOURNAL", escaped(stream));
                return Err(Failure::new(Exit::Failed, error));
            }
            create(file, &journal::file_of(&records))?;
            format!("saved {} records", records.len())
        }
        Command::Replay { dump, journal: records, as_version } => {
            let (dump, records) = (read(dump)?, read(records)?);
            let replay = journal::Replay { dump: &dump, journal: &records, version: *as_version };
            let (count, last) = replay.run(machines).map_err(|error| Failure::new(Exit::Failed, error))?;
            format!("replayed {count} records through entry {last}: no difference")
        }
    })?;
    Ok(Exit::Done)
}

/// Returns the records of a stream, oldest first. It reads backwards, so that it ends however fast the stream grows.
fn fetch_records(asker: &mut Asker, stream: &str) -> Result<Vec<Vec<u8>>, AskError> {
    let (mut records, mut end, mut page_len) = (Vec::new(), String::from("+"), PAGE_LEN_MAX);
    loop {
        let count = page_len.to_string();
        let page = match asker.ask(&[b"XREVRANGE", stream.as_bytes(), end.as_bytes(), b"-", b"COUNT", count.as_bytes()])
        {
            // Long inputs may exceed the limit of a reply.
            Err(AskError::Refused { .. }) if page_len > 1 => {
                page_len = page_len.div_ceil(16);
                continue;
            }
            page => page?,
        };
        let mut oldest = None;
        for entry in items(&page) {
            let [id, fields] = items(entry) else { continue };
            oldest = Some(id);
            if let [Reply::Bulk(record), Reply::Bulk(input)] = journal::FIELDS.map(|name| fields.field(name)) {
                records.push([record.as_slice(), input.as_slice()].concat());
            } else if matches!(fields.field("entry"), Reply::Bulk(_)) {
                records.push(journal::SHORTENED.to_vec());
            }
        }
        let Some(oldest) = oldest else { break };
        end = format!("({}", oldest.text());
    }
    records.reverse();
    Ok(records)
}

fn items(reply: &Reply) -> &[Reply] {
    if let Reply::Array(items) = reply { items } else { &[] }
}

/// The file appears whole or not at all, and only its owner can read it.
fn create(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let created = NamedTempFile::new_in(folder).and_then(|mut file| {
        file.write_all(bytes)?;
        file.as_file().sync_all()?;
        file.persist_noclobber(path).map(drop).map_err(|failed| failed.error)
    });
    created.map_err(|error| file_failure("create", path, &error))
}

fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(len) if len as u64 > FILE_BYTES_MAX => Err(file_failure("read", path, &io::ErrorKind::FileTooLarge.into())),
        Ok(_) => Ok(bytes),
        Err(error) => Err(file_failure("read", path, &error)),
    }
}

fn file_failure(action: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::new(Exit::Failed, anyhow!("cannot {action} {}: {error}", escaped(&path.to_string_lossy())))
}
