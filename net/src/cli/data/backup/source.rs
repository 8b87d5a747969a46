//! The cluster that is backed up: its leaders, the connections to them, and what they are asked.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use quorate_engine::control::keyspace::Page;
use quorate_engine::ids::Slot;
use quorate_engine::slots::SlotRange;
use quorate_engine::wal::backup::Cut;
use quorate_server::report::Report;
use serde::Deserialize;

use super::failed;
use crate::cli::Failure;
use crate::cli::cluster::status::{ask_node, failure};
use crate::cli::endpoint::ConnectArgs;
use crate::cli::resp_client::{AskError, Asker, Reply};

pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// For how long a step is repeated. An attempt counts with `ANSWER_WITHIN` at most, as it may have copied much of a group.
const RETRY_FOR: Duration = Duration::from_secs(20);
const RETRY_AFTER: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(20)];

pub(super) struct Source<'a> {
    endpoint: &'a ConnectArgs,
    /// The last slot of each range with the address of its leader's thread, as last heard, in order.
    leaders: Vec<(Slot, String)>,
    /// Every address heard of, never none. The first one is asked for the topology and the core's keys.
    addresses: Vec<String>,
    open: Vec<Asker>,
}

/// A page of the backup of a group.
pub(super) struct GroupPage {
    pub(super) slots: SlotRange,
    /// The next cursor, which is empty at the end.
    pub(super) next: Vec<u8>,
    pub(super) records: Vec<u8>,
}

pub(super) enum Stop {
    /// It may work another time.
    Cluster(AskError),
    /// The groups can be copied, but not as of one moment. It has the cause and the remedy.
    NoCut(String),
    Fatal(anyhow::Error),
}

impl Stop {
    pub(super) fn into_failure(self) -> Failure {
        match self {
            Self::Cluster(error) => failure(error),
            Self::NoCut(cause) => failed(anyhow!(cause)),
            Self::Fatal(error) => failed(error),
        }
    }

    /// Classifies the failure of a hold or a release.
    fn of_hold(error: AskError) -> Self {
        if let AskError::Refused { address, text } = &error
            && text.contains("unknown command")
        {
            Self::NoCut(format!("{address} runs an older release; upgrade that node"))
        } else if is_refused_with(&error, "NOPERM") {
            Self::NoCut(format!("{error}; allow this user BACKUP.HOLD and BACKUP.RELEASE"))
        } else {
            Self::Cluster(error)
        }
    }
}

/// An address, and the words of a command.
type Question = (String, Vec<Vec<u8>>);

impl From<anyhow::Error> for Stop {
    fn from(error: anyhow::Error) -> Self {
        Self::Fatal(error)
    }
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
        source.retry(|source| Ok(source.read_topology()?)).map_err(Stop::into_failure)?;
        Ok((source, report))
    }

    pub(super) fn partitions(&mut self) -> Result<u16, Failure> {
        #[derive(Deserialize)]
        struct Group {
            partition: u16,
        }
        let groups: Vec<Group> =
            self.retry(|source| source.ask_json(&[b"PARTITION", b"MAP", b"JSON"])).map_err(Stop::into_failure)?;
        Ok(groups.iter().map(|group| group.partition + 1).max().unwrap_or(1))
    }

    /// Returns the version of the core at the first page, and all its keys. Calls `before_page` before each page.
    pub(super) fn core_keys(
        &mut self,
        mut before_page: impl FnMut(&mut Self) -> Result<(), Stop>,
    ) -> Result<(u64, Page), Stop> {
        let (mut first_version, mut all) = (None, Page::default());
        loop {
            before_page(self)?;
            let after = all.keys.last().map_or("", |(key, _)| key).as_bytes();
            let Page { version, keys } = self.ask_json(&[b"BACKUP.KEYS", after])?;
            let first = *first_version.get_or_insert(version);
            all.version = version;
            if keys.is_empty() {
                return Ok((first, all));
            }
            all.keys.extend(keys);
        }
    }

    /// Has all leaders hold their commits, and releases them when all have answered. If that takes `slack` longer than twice the
    /// round trip, the cut lacks marks.
    pub(super) fn cut(&mut self, slack: Duration) -> Result<Cut, Stop> {
        // The first round opens the connections.
        self.probe_leaders()?;
        let began = Instant::now();
        let leaders = self.probe_leaders()?;
        let limit_ms = (slack.saturating_add(2 * began.elapsed()).as_millis() + 1).min(u64::MAX.into()).to_string();
        let holds: Vec<Question> =
            leaders.iter().map(|to| question(to, &[b"BACKUP.HOLD", limit_ms.as_bytes()])).collect();
        let tickets = self.ask_all(&holds);
        let held = leaders.iter().zip(&tickets).filter_map(|(to, ticket)| Some((to, ticket.as_ref().ok()?.text())));
        let releases: Vec<Question> =
            held.map(|(to, ticket)| question(to, &[b"BACKUP.RELEASE", ticket.as_bytes()])).collect();
        let (replies, mut cut) = (self.ask_all(&releases), Cut::default());
        tickets.into_iter().try_for_each(|ticket| ticket.map(drop)).map_err(Stop::of_hold)?;
        for ((address, _), reply) in releases.iter().zip(replies) {
            let Reply::Bulk(marks) = reply? else { return Err(unexpected(address).into()) };
            cut.add(&marks).map_err(|_| unexpected(address))?;
        }
        Ok(cut)
    }

    /// Reads a page of the group that holds a slot. An empty cursor asks for the first.
    pub(super) fn read_page(&mut self, slot: Slot, cursor: Vec<u8>) -> Result<GroupPage, AskError> {
        self.read_pages(&[(slot, cursor)])?.pop().expect("one for each cursor")
    }

    /// As [`Source::read_page`], for several groups in one round trip.
    pub(super) fn read_pages(
        &mut self,
        cursors: &[(Slot, Vec<u8>)],
    ) -> Result<Vec<Result<GroupPage, AskError>>, AskError> {
        if self.leaders.is_empty() {
            self.read_topology()?;
        }
        let mut questions = Vec::new();
        for (slot, cursor) in cursors {
            let leader = self.leaders.get(self.leaders.partition_point(|(last, _)| last < slot));
            let (address, slot) = (leader.map_or(&self.addresses[0], |(_, address)| address), slot.0.to_string());
            let words: &[&[u8]] = &[b"BACKUP.READ", slot.as_bytes(), cursor];
            questions.push(question(address, &words[..2 + usize::from(!cursor.is_empty())]));
        }
        let replies = self.ask_all(&questions).into_iter().zip(&questions);
        Ok(replies.map(|(reply, (address, _))| page_in(reply?).ok_or_else(|| unexpected(address))).collect())
    }

    /// Returns a failure of the cluster as a whole.
    pub(super) fn refusal(&mut self, text: &str) -> Stop {
        self.leaders.clear();
        Stop::Cluster(AskError::Refused { address: self.endpoint.address().to_owned(), text: text.to_owned() })
    }

    pub(super) fn retry<T>(&mut self, mut step: impl FnMut(&mut Self) -> Result<T, Stop>) -> Result<T, Stop> {
        let mut spent = Duration::ZERO;
        loop {
            let began = Instant::now();
            let pause = match step(self) {
                Err(Stop::Cluster(error)) if spent <= RETRY_FOR => RETRY_AFTER[usize::from(!is_brief(&error))],
                ended => return ended,
            };
            spent += began.elapsed().min(ANSWER_WITHIN) + pause;
            std::thread::sleep(pause);
        }
    }

    /// Checks that each leader can take part in a cut. Returns their addresses.
    pub(super) fn probe_leaders(&mut self) -> Result<Vec<String>, Stop> {
        if self.leaders.is_empty() {
            self.read_topology()?;
        }
        let mut leaders: Vec<String> = self.leaders.iter().map(|(_, address)| address.clone()).collect();
        leaders.sort();
        leaders.dedup();
        let probes: Vec<Question> = leaders.iter().map(|to| question(to, &[b"BACKUP.RELEASE", b"0"])).collect();
        self.ask_all(&probes).into_iter().try_for_each(|reply| reply.map(drop)).map_err(Stop::of_hold)?;
        Ok(leaders)
    }

    fn read_topology(&mut self) -> Result<(), AskError> {
        let asked = self.addresses[0].clone();
        let Reply::Array(ranges) = self.ask(&asked, &[b"CLUSTER", b"SLOTS"])? else { return Err(unexpected(&asked)) };
        for (last, mut replicas) in ranges.iter().filter_map(range_in) {
            self.leaders.extend(replicas.first().map(|leader| (last, leader.clone())));
            replicas.retain(|address| !self.addresses.contains(address));
            self.addresses.append(&mut replicas);
        }
        self.leaders.sort();
        Ok(())
    }

    fn ask_json<T: serde::de::DeserializeOwned>(&mut self, question: &[&[u8]]) -> Result<T, Stop> {
        let address = &self.addresses[0].clone();
        let json = if let Reply::Bulk(json) = self.ask(address, question)? { json } else { Vec::new() };
        Ok(serde_json::from_slice(&json).map_err(|_| unexpected(address))?)
    }

    fn ask(&mut self, address: &str, words: &[&[u8]]) -> Result<Reply, AskError> {
        self.ask_all(&[question(address, words)]).pop().expect("one for each question")
    }

    /// Sends all questions before it awaits a reply. An address that fails becomes the last choice, and the leaders are looked up anew.
    fn ask_all(&mut self, questions: &[Question]) -> Vec<Result<Reply, AskError>> {
        let mut unreached: BTreeMap<&String, Option<AskError>> = BTreeMap::new();
        for (address, words) in questions {
            if !unreached.contains_key(address) {
                match self.connection_to(address) {
                    Ok(asker) => asker.push(&words.iter().map(Vec::as_slice).collect::<Vec<_>>()),
                    Err(error) => _ = unreached.insert(address, Some(error)),
                }
            }
        }
        self.open.retain_mut(|asker| asker.send().is_ok());
        let mut replies = Vec::new();
        for (address, _) in questions {
            let lost = || AskError::Lost { address: address.clone(), error: ErrorKind::NotConnected.into() };
            let reply = match self.open.iter_mut().find(|asker| asker.address() == address) {
                Some(asker) => asker.receive_accepted(),
                None => Err(unreached.get_mut(address).and_then(Option::take).unwrap_or_else(lost)),
            };
            if let Err(error) = &reply
                && !is_brief(error)
            {
                self.leaders.clear();
                self.addresses.sort_by_key(|known| known == address);
                self.open.retain(|asker| asker.address() != address || matches!(error, AskError::Refused { .. }));
            }
            replies.push(reply);
        }
        replies
    }

    fn connection_to(&mut self, address: &str) -> Result<&mut Asker, AskError> {
        let known = self.open.iter().position(|asker| asker.address() == address);
        if known.is_none() {
            self.open.push(self.endpoint.open_at(address, ANSWER_WITHIN)?);
        }
        let at = known.unwrap_or(self.open.len() - 1);
        // A page holds a whole string or instance.
        self.open[at].lift_length_limit();
        Ok(&mut self.open[at])
    }
}

fn question(address: &str, words: &[&[u8]]) -> Question {
    (address.to_owned(), words.iter().map(|word| word.to_vec()).collect())
}

fn is_refused_with(error: &AskError, code: &str) -> bool {
    matches!(error, AskError::Refused { text, .. } if text.starts_with(code))
}

/// Whether the same node will answer in a moment.
fn is_brief(error: &AskError) -> bool {
    is_refused_with(error, "TRYAGAIN")
}

fn page_in(reply: Reply) -> Option<GroupPage> {
    let Reply::Array(parts) = reply else { return None };
    let [first, last, Reply::Bulk(next), Reply::Bulk(records)] = <[Reply; 4]>::try_from(parts).ok()? else {
        return None;
    };
    Some(GroupPage { slots: SlotRange::try_from((slot_in(&first)?, slot_in(&last)?)).ok()?, next, records })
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
