//! `quorate machine`: saves and loads an instance, saves its journal, and replays them against this program's state machines.

mod archive;
mod pager;

use std::io::{self, BufWriter, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::anyhow;
use clap::Subcommand;
use quorate_engine::machine::custom::{Machines, journal};
use tempfile::NamedTempFile;

use self::pager::Pager;
use super::replay_options::warn;
use crate::archive::{Directory, Replay};
use crate::cli::cluster::status::failure;
use crate::cli::endpoint::ConnectArgs;
use crate::cli::resp_client::{AskError, Asker, Reply};
use crate::cli::terminal::{escaped, write_output};
use crate::cli::{Exit, Failure};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Every replica restores a part in one turn, which takes about 100 µs for this much.
const LOADED_PART_BYTES: usize = 8 << 10;
/// A change of leader ends a dump, which then starts again.
const DUMP_ATTEMPTS: usize = 3;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Command {
    /// Save an instance, for a replay or a load; run MACHINE.JOURNAL or MACHINE.FREEZE first
    Dump {
        /// Key of the instance
        key: String,
        /// File to create
        file: PathBuf,
        #[command(flatten)]
        endpoint: ConnectArgs,
    },
    /// Save the journal of an instance
    Journal {
        /// Key of the stream, as given to MACHINE.JOURNAL
        stream: String,
        /// File to create
        file: PathBuf,
        #[command(flatten)]
        endpoint: ConnectArgs,
    },
    /// Follow a journal or an output stream into segment files; continues where it stopped
    Archive(archive::Options),
    /// Check every segment of an archive; exits with 1 if one is damaged or missing
    Verify {
        /// Directory from `machine archive`
        directory: PathBuf,
    },
    /// Replace the state of a frozen instance with that in a dump
    Load {
        /// Key of the instance
        key: String,
        /// File from `machine dump` or `machine replay --save`
        dump: PathBuf,
        #[command(flatten)]
        endpoint: ConnectArgs,
    },
    /// Run the inputs since a dump offline; exits with 1 at the first reply or event that differs
    Replay {
        /// File from `machine dump`
        dump: PathBuf,
        /// Directory from `machine archive`, or file from `machine journal`
        journal: PathBuf,
        /// Upgrade the instance to this version first [default: the recorded versions]
        #[arg(long, value_name = "VERSION")]
        as_version: Option<u32>,
        /// Stop after this time, like 2027-01-05T16:30:00Z, or in Unix milliseconds [default: at the end]
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        until: Option<SystemTime>,
        /// Create a dump of the state at the end
        #[arg(long, value_name = "FILE")]
        save: Option<PathBuf>,
    },
}

pub(in crate::cli) fn run(machines: &Machines, command: &Command) -> Result<Exit, Failure> {
    write_output(&match command {
        Command::Dump { key, file, endpoint } => {
            let mut asker = endpoint.open_for(TIMEOUT).map_err(failure)?;
            format!("saved a dump of {} bytes", dump(&mut asker, key, file)?)
        }
        Command::Archive(options) => archive::run(options)?,
        Command::Verify { directory } => {
            match Directory::open(directory).and_then(|mut directory| directory.verify()).map_err(failed)? {
                Some(ids) => {
                    format!("the archive has the entries {}-0 through {}-0: no damage", ids.start(), ids.end())
                }
                None => "the archive has no entries".to_owned(),
            }
        }
        Command::Load { key, dump, endpoint } => {
            let dump = Replay::open(machines, dump).map_err(failed)?;
            let mut asker = endpoint.open_for(TIMEOUT).map_err(failure)?;
            format!("loaded a state of {} bytes; MACHINE.RESUME continues the instance", load(&mut asker, key, &dump)?)
        }
        Command::Journal { stream, file, endpoint } => {
            let mut asker = endpoint.open_for(TIMEOUT).map_err(failure)?;
            let records = fetch_records(&mut asker, stream).map_err(failure)?;
            if records.is_empty() {
                let error = anyhow!("{} holds no records; name the stream given to MACHINE.JOURNAL", escaped(stream));
                return Err(Failure::new(Exit::Failed, error));
            }
            create(file, |out| out.write_all(&journal::file_of(&records)).map_err(cannot_create(file)))?;
            format!("saved {} records", records.len())
        }
        Command::Replay { dump, journal: records, as_version, until, save } => {
            let mut replay = Replay::open(machines, dump).map_err(failed)?;
            as_version.inspect(|version| replay.set_version(*version));
            let count = match save {
                None => replay.run(records, *until).map_err(failed)?,
                Some(file) => create(file, |out| {
                    let count = replay.run(records, *until).map_err(failed)?;
                    replay.save(out).map(|()| count).map_err(cannot_create(file))
                })?,
            };
            warn(replay.replayer().early_end().map(|end| {
                let end = end.as_millis();
                format!("the journal ends at Unix time {end} ms, before --until; any later inputs are missing")
            }));
            format!("replayed {count} records through entry {}: no difference", replay.entry())
        }
    })?;
    Ok(Exit::Done)
}

/// Saves an instance at once, or else in parts. Returns the length of the file.
fn dump(asker: &mut Asker, key: &str, path: &Path) -> Result<usize, Failure> {
    match asker.ask(&[b"MACHINE.DUMP", key.as_bytes(), b"REPLAY"]) {
        Ok(Reply::Bulk(dump)) => {
            return create(path, |out| out.write_all(&dump).map(|()| dump.len()).map_err(cannot_create(path)));
        }
        Ok(_) => return Err(absent(key)),
        Err(AskError::Refused { .. }) => {}
        Err(error) => return Err(failure(error)),
    }
    create(path, |out| {
        let mut attempt = 1;
        loop {
            out.as_file().set_len(0).and_then(|()| out.rewind()).map_err(cannot_create(path))?;
            match dump_in_parts(asker, key, out).map_err(cannot_create(path))? {
                Ok(len) => return len.ok_or_else(|| absent(key)),
                Err(AskError::Refused { text, .. }) if text.contains("cursor") && attempt < DUMP_ATTEMPTS => {
                    attempt += 1
                }
                Err(error) => return Err(failure(error)),
            }
        }
    })
}

/// Returns the length of the file, or `None` if the instance has been deleted.
fn dump_in_parts(asker: &mut Asker, key: &str, out: &mut NamedTempFile) -> io::Result<Result<Option<usize>, AskError>> {
    let (mut writer, mut cursor) = (journal::DumpWriter::new(BufWriter::new(&mut *out))?, String::from("0"));
    loop {
        let reply = match asker.ask(&[b"MACHINE.DUMP", key.as_bytes(), b"PART", cursor.as_bytes()]) {
            Ok(reply) => reply,
            Err(error) => return Ok(Err(error)),
        };
        let [next, Reply::Bulk(part)] = items(&reply) else { return Ok(Ok(None)) };
        writer.push(part)?;
        cursor = next.text();
        if cursor == "0" {
            writer.finish()?;
            return Ok(Ok(usize::try_from(out.stream_position()?).ok()));
        }
    }
}

fn absent(key: &str) -> Failure {
    failed(anyhow!("{} holds no instance; MACHINE LIST shows those that exist", escaped(key)))
}

/// Sends the snapshot of a dump in parts. Returns its length.
fn load(asker: &mut Asker, key: &str, dump: &Replay) -> Result<usize, Failure> {
    let info = asker.ask(&[b"MACHINE.INFO", key.as_bytes()]).map_err(failure)?;
    let (own, (machine, version)) =
        (["machine", "version"].map(|name| info.field(name).text()), dump.replayer().machine());
    if info != Reply::Nil && own != [machine.to_owned(), version.to_string()] {
        let [machine, own_machine, own_version] = [machine, &own[0], &own[1]].map(escaped);
        let error = anyhow!(
            "the dump has version {version} of {machine}, but the instance has version {own_version} of {own_machine}"
        );
        return Err(failed(error));
    }
    let snapshot = dump.replayer().snapshot().map_err(failed)?;
    let total = snapshot.len().to_string();
    for offset in (0..snapshot.len().max(1)).step_by(LOADED_PART_BYTES) {
        let (part, offset) = (&snapshot[offset..snapshot.len().min(offset + LOADED_PART_BYTES)], offset.to_string());
        asker
            .ask(&[b"MACHINE.LOAD", key.as_bytes(), b"PART", offset.as_bytes(), total.as_bytes(), part])
            .map_err(failure)?;
    }
    Ok(snapshot.len())
}

fn parse_time(text: &str) -> Result<SystemTime, &'static str> {
    let time = text.parse().ok().map_or_else(|| text.parse(), jiff::Timestamp::from_millisecond);
    // The journal shows whole milliseconds, and such a time includes all records that show it.
    let rest = Duration::from_nanos(if text.parse::<i64>().is_ok() { 999_999 } else { 0 });
    let time = time.and_then(SystemTime::try_from);
    Ok(time.map_err(|_| "expected a time with its zone, like 2027-01-05T16:30:00Z, or Unix milliseconds")? + rest)
}

/// Returns the records of a stream, oldest first. It reads backwards, so that it ends however fast the stream grows.
fn fetch_records(asker: &mut Asker, stream: &str) -> Result<Vec<Vec<u8>>, AskError> {
    let (mut records, mut end, mut pager) = (Vec::new(), String::from("+"), Pager::new());
    loop {
        let count = pager.count().to_string();
        let page = match asker.ask(&[b"XREVRANGE", stream.as_bytes(), end.as_bytes(), b"-", b"COUNT", count.as_bytes()])
        {
            // Long inputs may exceed the limit of a reply.
            Err(AskError::Refused { .. }) if pager.try_shrink(1) => continue,
            page => page?,
        };
        // The journal's MAXLEN removes the oldest records meanwhile.
        pager.record_page(items(&page), None);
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
fn create<R>(path: &Path, write: impl FnOnce(&mut NamedTempFile) -> Result<R, Failure>) -> Result<R, Failure> {
    if path.symlink_metadata().is_ok() {
        return Err(cannot_create(path)(nix::errno::Errno::EEXIST.into()));
    }
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut file = NamedTempFile::new_in(folder).map_err(cannot_create(path))?;
    let result = write(&mut file)?;
    let created = file.as_file().sync_all().and_then(|()| file.persist_noclobber(path).map_err(|failed| failed.error));
    created.map(|_| result).map_err(cannot_create(path))
}

fn cannot_create(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| failed(anyhow!("cannot create {}: {error}", escaped(&path.to_string_lossy())))
}

fn failed(error: impl Into<anyhow::Error>) -> Failure {
    Failure::new(Exit::Failed, error.into())
}
