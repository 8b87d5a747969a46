//! The cluster that is backed up. Each group is read from its leader, and again from the beginning after any failure.

use std::io;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use quorate_engine::control::keyspace::Page;
use quorate_engine::ids::Slot;
use quorate_engine::slots::SlotRange;
use quorate_engine::wal::{Batch, Writer};
use quorate_server::report::Report;
use quorate_server::wal::disk::FileDisk;
use serde::Deserialize;

use super::failed;
use crate::cli::Failure;
use crate::cli::cluster::status::{ask_node, failure};
use crate::cli::endpoint::ConnectArgs;
use crate::cli::resp_client::{AskError, Asker, Reply};

const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// For how long a step is repeated. An attempt counts with `ANSWER_WITHIN` at most, as it may have copied much of a group.
const RETRY_FOR: Duration = Duration::from_secs(20);
const RETRY_AFTER: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(200)];
/// Pages are synced together.
const BATCH_BYTES: usize = 8 << 20;

pub(super) struct Source<'a> {
    endpoint: &'a ConnectArgs,
    /// The last slot of each range with the address of its leader's thread, as last heard.
    leaders: Vec<(Slot, String)>,
    /// Every address heard of, never none. The first one is asked for the topology and the core's keys.
    addresses: Vec<String>,
    open: Vec<Asker>,
}

enum Stop {
    /// It may work another time.
    Cluster(AskError),
    Disk(anyhow::Error),
}

impl From<AskError> for Stop {
    fn from(error: AskError) -> Self {
        Self::Cluster(error)
    }
}

impl<'a> Source<'a> {
    pub(super) fn connect(endpoint: &'a ConnectArgs) -> Result<(Self, Report), Failure> {
        let mut asker = endpoint.open_for(ANSWER_WITHIN).map_err(failure)?;
        let report = ask_node(&mut asker).map_err(failure)?;
        // Whatever is wrong with this node is said at once.
        asker.ask(&[b"BACKUP.KEYS", b""]).map_err(failure)?;
        let mut source =
            Self { endpoint, leaders: Vec::new(), addresses: vec![endpoint.address().to_owned()], open: vec![asker] };
        source.retry(|source| Ok(source.read_topology()?))?;
        Ok((source, report))
    }

    pub(super) fn partitions(&mut self) -> Result<u16, Failure> {
        #[derive(Deserialize)]
        struct Group {
            partition: u16,
        }
        let groups: Vec<Group> = self.retry(|source| source.ask_json(&[b"PARTITION", b"MAP", b"JSON"]))?;
        Ok(groups.iter().map(|group| group.partition + 1).max().unwrap_or(1))
    }

    pub(super) fn core_keys(&mut self) -> Result<Page, Failure> {
        let mut all = Page::default();
        loop {
            let after = all.keys.last().map_or("", |(key, _)| key).as_bytes();
            let Page { version, keys } = self.retry(|source| source.ask_json(&[b"BACKUP.KEYS", after]))?;
            all.version = version;
            if keys.is_empty() {
                return Ok(all);
            }
            all.keys.extend(keys);
        }
    }

    /// Writes the group that holds a slot to the disk that `open` returns for its first slot, if it returns one.
    pub(super) fn copy_group(
        &mut self,
        slot: Slot,
        mut open: impl FnMut(Slot) -> io::Result<Option<FileDisk>>,
    ) -> Result<Option<SlotRange>, Failure> {
        self.retry(|source| {
            let (slots, mut cursor, page) = source.read_page(slot, &[])?;
            let Some(mut disk) = open(slots.first).map_err(|error| Stop::Disk(error.into()))? else { return Ok(None) };
            let full = |disk: &FileDisk, error| Stop::Disk(anyhow!("cannot write {}: {error}", disk.path().display()));
            let (mut writer, mut batch) =
                (Writer::create(&mut disk).map_err(|error| full(&disk, error))?, Batch::default());
            batch.extend(&page);
            loop {
                if cursor.is_empty() || batch.records().len() >= BATCH_BYTES {
                    writer.append(&mut disk, &mut core::mem::take(&mut batch)).map_err(|error| full(&disk, error))?;
                }
                if cursor.is_empty() {
                    return Ok(Some(slots));
                }
                let (_, next, page) = source.read_page(slot, &cursor)?;
                batch.extend(&page);
                cursor = next;
            }
        })
    }

    fn retry<T>(&mut self, mut step: impl FnMut(&mut Self) -> Result<T, Stop>) -> Result<T, Failure> {
        let mut spent = Duration::ZERO;
        loop {
            let began = Instant::now();
            let pause = match step(self) {
                Ok(done) => return Ok(done),
                Err(Stop::Disk(error)) => return Err(failed(error)),
                Err(Stop::Cluster(error)) if spent > RETRY_FOR => return Err(failure(error)),
                Err(Stop::Cluster(AskError::Refused { text, .. })) if text.starts_with("TRYAGAIN") => RETRY_AFTER[0],
                Err(Stop::Cluster(_)) => {
                    (self.leaders, self.open) = Default::default();
                    RETRY_AFTER[1]
                }
            };
            spent += began.elapsed().min(ANSWER_WITHIN) + pause;
            std::thread::sleep(pause);
        }
    }

    /// Returns the slots of the group, the next cursor, which is empty at the end, and the records.
    fn read_page(&mut self, slot: Slot, cursor: &[u8]) -> Result<(SlotRange, Vec<u8>, Vec<u8>), AskError> {
        if self.leaders.is_empty() {
            self.read_topology()?;
        }
        let leader = self.leaders.iter().filter(|(last, _)| *last >= slot).min();
        let (address, slot) =
            (leader.map_or(&self.addresses[0], |(_, address)| address).to_owned(), slot.0.to_string());
        let question: &[&[u8]] = &[b"BACKUP.READ", slot.as_bytes(), cursor];
        let page = |reply| {
            let Reply::Array(parts) = reply else { return None };
            let [first, last, Reply::Bulk(next), Reply::Bulk(page)] = <[Reply; 4]>::try_from(parts).ok()? else {
                return None;
            };
            Some((SlotRange::try_from((slot_in(&first)?, slot_in(&last)?)).ok()?, next, page))
        };
        page(self.ask(&address, &question[..2 + usize::from(!cursor.is_empty())])?).ok_or_else(|| unexpected(&address))
    }

    fn read_topology(&mut self) -> Result<(), AskError> {
        let asked = self.addresses[0].clone();
        let Reply::Array(ranges) = self.ask(&asked, &[b"CLUSTER", b"SLOTS"])? else { return Err(unexpected(&asked)) };
        for (last, mut replicas) in ranges.iter().filter_map(range_in) {
            self.leaders.extend(replicas.first().map(|leader| (last, leader.clone())));
            replicas.retain(|address| !self.addresses.contains(address));
            self.addresses.append(&mut replicas);
        }
        Ok(())
    }

    fn ask_json<T: serde::de::DeserializeOwned>(&mut self, question: &[&[u8]]) -> Result<T, Stop> {
        let address = &self.addresses[0].clone();
        let json = if let Reply::Bulk(json) = self.ask(address, question)? { json } else { Vec::new() };
        Ok(serde_json::from_slice(&json).map_err(|_| unexpected(address))?)
    }

    /// An address that fails becomes the last choice.
    fn ask(&mut self, address: &str, question: &[&[u8]]) -> Result<Reply, AskError> {
        self.connection_to(address)
            .and_then(|asker| {
                // A page holds a whole string or instance.
                asker.lift_length_limit();
                asker.ask(question)
            })
            .inspect_err(|_| self.addresses.sort_by_key(|known| known == address))
    }

    fn connection_to(&mut self, address: &str) -> Result<&mut Asker, AskError> {
        let known = self.open.iter().position(|asker| asker.address() == address);
        if known.is_none() {
            self.open.push(self.endpoint.open_at(address, ANSWER_WITHIN)?);
        }
        let at = known.unwrap_or(self.open.len() - 1);
        Ok(&mut self.open[at])
    }
}

/// Reads one range of `CLUSTER SLOTS`: its last slot and the addresses of its replicas, the leader's first.
fn range_in(range: &Reply) -> Option<(Slot, Vec<String>)> {
    let Reply::Array(range) = range else { return None };
    let [_, last, replicas @ ..] = &range[..] else { return None };
    Some((slot_in(last)?, replicas.iter().map_while(address_in).collect()))
}

fn address_in(replica: &Reply) -> Option<String> {
    let Reply::Array(replica) = replica else { return None };
    let [Reply::Bulk(host), Reply::Int(port), ..] = &replica[..] else { return None };
    let host = String::from_utf8_lossy(host);
    Some(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
}

fn slot_in(reply: &Reply) -> Option<Slot> {
    if let Reply::Int(slot) = reply { u16::try_from(*slot).ok().map(Slot) } else { None }
}

fn unexpected(address: &str) -> AskError {
    AskError::Refused { address: address.to_owned(), text: String::from("its reply has an unexpected shape") }
}
