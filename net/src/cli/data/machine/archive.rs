//! `quorate machine archive`: follows a stream of a state machine into [segment files](quorate_engine::archive).
//!
//! It needs no handler for signals: the next start fetches again what a crash or a signal has lost.
//!
//! To keep up with the stream's writer, its [pages](super::pager) grow with the writer's rate, and another [thread](store) writes
//! and syncs the batches.

mod lag;
mod store;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::PathBuf;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use quorate_engine::archive::{ArchiveError, Archiver};

use self::lag::Lag;
use self::store::Store;
use super::pager::Pager;
use super::{TIMEOUT, failed, items};
use crate::archive::Directory;
use crate::cli::Failure;
use crate::cli::cluster::status::{ask_node, failure};
use crate::cli::endpoint::ConnectArgs;
use crate::cli::resp_client::{AskError, Asker, Reply};
use crate::cli::terminal::{escaped, write_output};
use crate::client::follow::StreamId;

const SEGMENT_BYTES: u64 = 64 << 20;
/// A page begins with the last archived entry, so it takes two to make progress.
const PAGE_LEN_MIN: usize = 2;
/// A node refuses no page of this length for lack of memory, unless the entries are long.
const SHORT_PAGE_LEN: usize = 256;
const POLL_EVERY: Duration = Duration::from_millis(10);
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// A node that is silent for longer is left for another.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
const LEASED: &str = "LEASEREQUIRED";
const ABSENT: &str = "the stream no longer exists, so entries after the archive's last one may be lost";

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Options {
    /// Key of a journal, or of an output stream
    stream: String,
    /// Directory of the archive; it is created if need be
    directory: PathBuf,
    /// Remove entries from the stream once they are on disk
    #[arg(long)]
    trim: bool,
    /// At the end of the stream, verify the archive and exit, instead of waiting for more
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

/// Returns the last line to print.
pub(super) fn run(options: &Options) -> Result<String, Failure> {
    let mut source = Source::connect(options)?;
    let mut directory = Directory::lock(&options.directory).map_err(failed)?;
    let stream = options.stream.as_bytes();
    let (archiver, writer) = directory.run(|disk| Archiver::open(disk, stream, SEGMENT_BYTES)).map_err(failed)?;
    let start = writer.durable().map_or("from its oldest entry".to_owned(), |id| format!("after {id}-0"));
    write_output(&format!("archiving {} {start}", escaped(&options.stream)))?;
    let broken = thread::scope(|scope| follow(&mut source, archiver, Store::start(scope, &mut directory, writer)?))?;
    if let Some(error) = broken {
        return Err(failed(directory.explain(error)));
    }
    // Only now, because the stream does not wait, and this reads all segments.
    let ids = directory.verify().map_err(failed)?;
    let ids = ids.ok_or_else(|| failed(anyhow!("{} has no entries", escaped(&options.stream))))?;
    Ok(format!("archived through {}-0", ids.end()))
}

/// Archives the stream until `--once` finds its end, or until it does not continue the archive, for the reason that it returns.
fn follow(source: &mut Source<'_>, mut archiver: Archiver, mut store: Store) -> Result<Option<ArchiveError>, Failure> {
    let (options, mut trimmed, mut outage) = (source.options, None, Outage::default());
    let stream = options.stream.as_bytes();
    let mut has_reported_lease = false;
    loop {
        let mut progress = source.fetch(&mut archiver);
        let goes_on =
            matches!(progress, Ok(Progress::More)) || (matches!(progress, Ok(Progress::End)) && !options.once);
        if goes_on {
            store.write_if_due(&mut archiver)?;
        } else {
            // What has been fetched before a failure may be all that is left of it.
            store.flush(&mut archiver)?;
        }
        // A stream that does not continue the archive has other entries under the same ids.
        let may_trim = options.trim && matches!(progress, Ok(Progress::More | Progress::End));
        if let Some(id) = store.durable().filter(|id| may_trim && trimmed != Some(*id)) {
            match source.ask(&[b"XTRIM", stream, b"MINID", format!("{id}-0").as_bytes()]) {
                // The archive matters more than the trim, which is tried again after the next batch.
                Err(error) if is_refused_with(&error, &[LEASED]) && !options.once => {
                    if !std::mem::replace(&mut has_reported_lease, true) {
                        eprintln!("quorate: {error}; the stream is archived, but not trimmed until that changes");
                    }
                }
                reply => progress = reply.and(progress),
            }
            trimmed = progress.is_ok().then_some(id);
        }
        match progress {
            Ok(Progress::More) => outage = Outage::default(),
            Ok(Progress::End) if options.once => return Ok(None),
            Ok(Progress::End) => (outage, ()) = (Outage::default(), sleep(POLL_EVERY)),
            Ok(Progress::Broken(error)) => return Ok(Some(error)),
            Ok(Progress::Absent) if options.once => return Err(failed(anyhow!(ABSENT))),
            Ok(Progress::Absent) => outage.wait(&ABSENT),
            Err(error) if is_transient(&error) && !(options.once && outage.length() > TIMEOUT) => outage.wait(&error),
            Err(error) => return Err(failure(error)),
        }
    }
}

/// What one read of the stream has found.
enum Progress {
    More,
    End,
    /// The stream has been deleted. If its machine still exists, the next id shows whether anything is lost.
    Absent,
    Broken(ArchiveError),
}

/// The time for which the stream could not be read.
#[derive(Default)]
struct Outage {
    since: Option<Instant>,
    is_reported: bool,
}

impl Outage {
    fn length(&self) -> Duration {
        self.since.map(|since| since.elapsed()).unwrap_or_default()
    }

    /// Pauses before a retry. An outage that is longer than a failover is reported once.
    fn wait(&mut self, cause: &dyn Display) {
        self.since.get_or_insert_with(Instant::now);
        if self.length() > ANSWER_WITHIN && !std::mem::replace(&mut self.is_reported, true) {
            eprintln!("quorate: {cause}; retrying");
        }
        sleep(RETRY_AFTER);
    }
}

/// The stream, through whichever node answers.
struct Source<'a> {
    options: &'a Options,
    asker: Option<Asker>,
    /// The one to try next is the first.
    addresses: Vec<String>,
    pager: Pager,
    lag: Lag,
}

impl<'a> Source<'a> {
    fn connect(options: &'a Options) -> Result<Self, Failure> {
        let mut asker = options.endpoint.open_for(ANSWER_WITHIN).map_err(failure)?;
        let mut addresses = vec![options.endpoint.address().to_owned()];
        addresses.extend_from_slice(options.endpoint.addresses());
        // A user who may not ask for the others stays with those.
        addresses.extend(ask_node(&mut asker).into_iter().flat_map(|report| report.nodes).map(|node| node.address));
        let mut seen = BTreeSet::new();
        addresses.retain(|address| seen.insert(address.clone()));
        Ok(Self { options, asker: Some(asker), addresses, pager: Pager::new(), lag: Lag::default() })
    }

    /// Gives the archiver the next page.
    fn fetch(&mut self, archiver: &mut Archiver) -> Result<Progress, AskError> {
        let before = archiver.position();
        let (mut page, mut newest) = self.read_from(before)?;
        if items(&page).is_empty() && archiver.position() > 0 {
            let Some(given) = self.last_given_id()? else { return Ok(Progress::Absent) };
            (page, newest) = self.read_from(before)?;
            if items(&page).is_empty() {
                return Ok(archiver.check_end(given).map_or_else(Progress::Broken, |()| Progress::End));
            }
        }
        let mut fields = Vec::new();
        for entry in items(&page) {
            let unexpected =
                || AskError::NotResp { address: self.addresses[0].clone(), found: "no stream entry".into() };
            let id = parse_entry(entry, &mut fields).ok_or_else(unexpected)?;
            if archiver.position() == 0 && id.0 > 1 {
                eprintln!(
                    "quorate: the archive begins at {}-0, because the stream no longer has earlier entries",
                    id.0
                );
            }
            if let Err(error) = archiver.push(id, &fields) {
                return Ok(Progress::Broken(error));
            }
        }
        let (is_at_end, position) = (items(&page).len() < self.pager.count(), archiver.position());
        let written = if is_at_end { self.lag.record_end(position) } else { self.lag.record_behind(position, newest) };
        self.pager.record_page(items(&page), written);
        if let Some(notice) = self.lag.take_notice() {
            eprintln!("quorate: {notice}");
        }
        Ok(if is_at_end { Progress::End } else { Progress::More })
    }

    /// Returns a page. While the archiver is behind, the same round trip tells the stream's newest id, unless the node refuses that.
    fn read_from(&mut self, id: u64) -> Result<(Reply, Option<u64>), AskError> {
        let (stream, start, is_behind) = (self.options.stream.as_bytes(), format!("{id}-0"), self.lag.is_behind());
        loop {
            let count = self.pager.count().to_string();
            let read = self.exchange(|asker| {
                if is_behind {
                    asker.push(&[b"XINFO", b"STREAM", stream]);
                }
                asker.push(&[b"XRANGE", stream, start.as_bytes(), b"+", b"COUNT", count.as_bytes()]);
                let info = if is_behind { asker.receive()? } else { Reply::Nil };
                Ok((asker.receive_accepted()?, last_id_in(&info).map(|(newest, _)| newest)))
            });
            match read {
                Ok(read) => return Ok(read),
                // The page may be too large for the node's free memory or for a slow link.
                Err(error) if is_transient(&error) => {
                    self.pager.try_shrink(SHORT_PAGE_LEN);
                    return Err(error);
                }
                // It may exceed the limit of a reply.
                Err(_) if self.pager.try_shrink(PAGE_LEN_MIN) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns `None` if the stream does not exist.
    fn last_given_id(&mut self) -> Result<Option<(u64, u64)>, AskError> {
        match self.ask(&[b"XINFO", b"STREAM", self.options.stream.as_bytes()]) {
            Err(AskError::Refused { text, .. }) if text.contains("no such key") => Ok(None),
            info => Ok(last_id_in(&info?)),
        }
    }

    fn ask(&mut self, request: &[&[u8]]) -> Result<Reply, AskError> {
        self.exchange(|asker| asker.ask(request))
    }

    /// After a failure that may pass, the next request goes to another node.
    fn exchange<R>(&mut self, ask: impl FnOnce(&mut Asker) -> Result<R, AskError>) -> Result<R, AskError> {
        let asker =
            self.asker.take().map_or_else(|| self.options.endpoint.open_at(&self.addresses[0], ANSWER_WITHIN), Ok);
        let reply = asker.and_then(|asker| ask(self.asker.insert(asker)));
        if reply.as_ref().is_err_and(is_transient) {
            self.asker = None;
            self.addresses.rotate_left(1);
        }
        reply
    }
}

fn is_transient(error: &AskError) -> bool {
    let is_crowded = matches!(error, AskError::Refused { text, .. } if text == "ERR max number of clients reached");
    is_crowded || !is_refused_with(error, &["ERR", "WRONGTYPE", "NOPERM", "NOAUTH", "WRONGPASS", LEASED])
}

fn is_refused_with(error: &AskError, codes: &[&str]) -> bool {
    matches!(error, AskError::Refused { text, .. } if codes.contains(&text.split(' ').next().unwrap_or_default()))
}

/// Replaces `fields` with those of an entry, and returns its id.
fn parse_entry<'a>(entry: &'a Reply, fields: &mut Vec<(&'a [u8], &'a [u8])>) -> Option<(u64, u64)> {
    let [id, Reply::Array(pairs)] = items(entry) else { return None };
    fields.clear();
    for pair in pairs.chunks(2) {
        let [Reply::Bulk(name), Reply::Bulk(value)] = pair else { return None };
        fields.push((name, value));
    }
    parse_id(id)
}

/// Reads the reply to `XINFO STREAM`.
fn last_id_in(info: &Reply) -> Option<(u64, u64)> {
    parse_id(info.field("last-generated-id"))
}

fn parse_id(id: &Reply) -> Option<(u64, u64)> {
    let Reply::Bulk(id) = id else { return None };
    str::from_utf8(id).ok()?.parse().ok().map(|StreamId(high, low)| (high, low))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_too_many_clients_is_an_outage_and_other_errors_are_not() {
        let refusal = |text: &str| AskError::Refused { address: String::new(), text: text.to_owned() };
        let texts = ["ERR max number of clients reached", "OVERLOAD retry", "ERR syntax error", "NOPERM no"];
        assert_eq!(texts.map(|text| is_transient(&refusal(text))), [true, true, false, false]);
    }
}
