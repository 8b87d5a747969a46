//! Reads the change streams of all groups, each from its leader or else from any node that has it.
//!
//! Keys are filtered by the exporter, not by the nodes, so that the position of a group moves on while none of its changes are
//! wanted. Otherwise it would fall out of the log and look like a loss.
//!
//! # Bounds
//! A batch is one page, of at most about 256 KiB, from each of [`GROUPS_PER_BATCH`] groups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::positions::Positions;
use crate::cli::cluster::partition::Placement;
use crate::cli::endpoint::Door;
use crate::cli::nodes::{Nodes, ask_json};
use crate::cli::resp_client::{AskError, Asker, Reply};
use crate::connectors::kafka::BrokerError;

const GROUPS_PER_BATCH: usize = 64;
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const REFRESH_EVERY: Duration = Duration::from_secs(2);
const IDLE_PAUSE: Duration = Duration::from_millis(20);

/// An entry of a change stream.
#[derive(Clone)]
pub(super) struct Change {
    pub(super) group: u32,
    pub(super) id: String,
    pub(super) fields: Vec<(String, Vec<u8>)>,
}

impl Change {
    pub(super) fn field(&self, name: &str) -> Option<&[u8]> {
        self.fields.iter().find(|(known, _)| known == name).map(|(_, value)| &value[..])
    }

    fn parse(group: u32, entry: Reply) -> Option<Self> {
        let bytes = |reply| if let Reply::Bulk(bytes) = reply { Some(bytes) } else { None };
        let [id, Reply::Array(fields)] = pair(entry)? else { return None };
        let (mut fields, mut pairs) = (fields.into_iter().map(bytes), Vec::new());
        while let Some(name) = fields.next() {
            pairs.push((String::from_utf8(name?).ok()?, fields.next()??));
        }
        Some(Self { group, id: String::from_utf8(bytes(id)?).ok()?, fields: pairs })
    }
}

fn pair(reply: Reply) -> Option<[Reply; 2]> {
    if let Reply::Array(items) = reply { items.try_into().ok() } else { None }
}

pub(super) struct Streams<'a> {
    nodes: Nodes<'a>,
    /// Holds the positions.
    key: String,
    positions: Positions,
    has_unsaved: bool,
    live: BTreeSet<u32>,
    partitions: u32,
    /// The node to ask next for each group.
    sources: BTreeMap<u32, u16>,
    /// Since when a group could not be read, and the nodes that do not have its log.
    failures: BTreeMap<u32, (Instant, BTreeSet<u16>)>,
    /// The first and last slot of each group that a map has shown.
    slots: BTreeMap<u32, [u16; 2]>,
    /// `None` asks for a new map at once.
    refreshed_at: Option<Instant>,
    /// Where the next batch begins.
    next_group: u32,
    losses: u64,
}

impl<'a> Streams<'a> {
    pub(super) fn open(endpoint: &'a Door, key: String) -> Result<Self, AskError> {
        let mut nodes = Nodes::open(endpoint, REPLY_TIMEOUT)?;
        let load = |asker: &mut Asker| match asker.ask(&[b"GET", key.as_bytes()])? {
            Reply::Bulk(json) => serde_json::from_slice(&json).map_err(|_| AskError::Refused {
                address: asker.address().to_owned(),
                text: format!("{key} does not hold the position of an export; delete it, or choose another --name"),
            }),
            _ => Ok(Positions::default()),
        };
        let positions = nodes.ask_any(load)?;
        let partitions = nodes.ask_any(partition_count)?;
        let (live, sources, failures, slots) = Default::default();
        let (has_unsaved, refreshed_at) = (true, None);
        let mut streams = Self {
            nodes,
            key,
            positions,
            has_unsaved,
            live,
            partitions,
            sources,
            failures,
            slots,
            refreshed_at,
            next_group: 0,
            losses: 0,
        };
        // So that the first save names the groups. A restart would otherwise miss those that were split meanwhile.
        streams.refresh()?;
        Ok(streams)
    }

    /// Returns over how many Kafka partitions the keys are spread: `available`, if the export is new.
    pub(super) fn kafka_partitions(&mut self, available: usize) -> usize {
        self.positions.kafka_partitions(available)
    }

    pub(super) fn losses(&self) -> u64 {
        self.losses
    }

    /// Returns the next changes, and waits a moment if there are none. A group that fails does not hold up the others.
    pub(super) fn read(&mut self, retry_timeout: Duration) -> Result<Vec<Change>, BrokerError> {
        if self.refreshed_at.is_none_or(|at| at.elapsed() >= REFRESH_EVERY) {
            self.refresh().map_err(failure)?;
        }
        let due = self.positions.readable().filter(|(group, _)| *group >= self.next_group).take(GROUPS_PER_BATCH + 1);
        let mut due: Vec<(u32, String)> = due.map(|(group, id)| (group, id.to_owned())).collect();
        self.next_group = due.get(GROUPS_PER_BATCH).map_or(0, |(group, _)| *group);
        due.truncate(GROUPS_PER_BATCH);
        let mut by_node: BTreeMap<u16, Vec<(u32, String)>> = BTreeMap::new();
        for (group, id) in due {
            by_node
                .entry(self.sources.get(&group).copied().unwrap_or_else(|| self.nodes.after(0)))
                .or_default()
                .push((group, id));
        }
        let mut changes = Vec::new();
        for (node, streams) in by_node {
            let replies = self.nodes.get_mut(node).map(|node| node.ask(|asker| read_pages(asker, &streams)));
            let replies = replies.unwrap_or(Ok(Vec::new()));
            let why =
                replies.as_ref().map_or_else(ToString::to_string, |_| format!("node {node} has left the cluster"));
            let mut replies = replies.unwrap_or_default().into_iter();
            for (group, _) in streams {
                match replies.next().map_or_else(|| Err(why.clone()), |reply| page(group, reply)) {
                    Ok(page) => {
                        self.failures.remove(&group);
                        if page.is_empty() {
                            self.positions.record_read(group);
                        }
                        changes.extend(page);
                    }
                    Err(why) => changes.extend(self.record_failure((group, node), &why, retry_timeout)?),
                }
            }
        }
        for change in changes.iter_mut().filter(|change| change.field("key").is_none()) {
            let slots = self.slots.get(&change.group).map(|[first, last]| format!("{first}-{last}"));
            change.fields.extend(slots.map(|slots| ("slots".to_owned(), slots.into())));
        }
        if changes.is_empty() {
            std::thread::sleep(IDLE_PAUSE);
        }
        Ok(changes)
    }

    fn refresh(&mut self) -> Result<(), AskError> {
        self.nodes.refresh()?;
        let map: Vec<Placement> = self.nodes.ask_any(|asker| ask_json(asker, &[b"PARTITION", b"MAP", b"JSON"]))?;
        self.live = map.iter().map(|placement| placement.group).collect();
        self.sources.extend(map.iter().filter_map(|placement| Some((placement.group, placement.leader?))));
        self.slots.extend(map.iter().map(|placement| (placement.group, placement.slots)));
        self.positions.record_map(self.partitions, &self.live);
        self.refreshed_at = Some(Instant::now());
        Ok(())
    }

    /// Moves on to the next node. Returns the entry that ends a retired group whose log no node has.
    fn record_failure(
        &mut self,
        (group, node): (u32, u16),
        why: &str,
        retry_timeout: Duration,
    ) -> Result<Option<Change>, BrokerError> {
        self.sources.insert(group, self.nodes.after(node));
        let (since, lacking) = self.failures.entry(group).or_insert_with(|| (Instant::now(), BTreeSet::new()));
        lacking.extend(why.starts_with("ERR").then_some(node));
        let is_gone = lacking.len() >= if since.elapsed() < retry_timeout { self.nodes.len() } else { 1 };
        // A map that is out of date shows no successors.
        let successors = self.live.range(group + 1..).filter(|live| *live % self.partitions == group % self.partitions);
        let successors = successors.map(|live| format!("log:{live}")).collect::<Vec<_>>().join(" ");
        if is_gone && self.positions.is_retired(group) && !successors.is_empty() {
            let fields = vec![("event".to_owned(), b"reset".to_vec()), (SUCCESSORS.to_owned(), successors.into())];
            return Ok(Some(Change { group, id: "0".to_owned(), fields }));
        }
        if why.starts_with("NOPERM") || since.elapsed() >= retry_timeout {
            return Err(BrokerError::Fatal(format!("cannot read the changes of group {group}: {why}")));
        }
        Ok(None)
    }

    /// Moves behind changes that have been published. Returns the gaps among them.
    pub(super) fn advance(&mut self, changes: Vec<Change>) -> Vec<String> {
        let mut gaps = Vec::new();
        for change in changes {
            let group = change.group;
            self.has_unsaved |= change.field("key") != Some(self.key.as_bytes());
            if change.field("event") == Some(b"reset") && self.positions.is_following(group) {
                gaps.push(format!(
                    "changes of group {group} left its log before they were exported; a reset record tells consumers to \
                     reload; raise node.log_memory"
                ));
            }
            if let Some(names) = change.field(SUCCESSORS).map(String::from_utf8_lossy) {
                self.positions
                    .finish(group, names.split(' ').filter_map(|name| name.strip_prefix("log:")?.parse().ok()));
                self.refreshed_at = None;
            } else {
                self.positions.advance(group, change.id);
            }
        }
        self.losses += gaps.len() as u64;
        gaps
    }

    pub(super) fn save(&mut self) -> Result<(), BrokerError> {
        if self.has_unsaved {
            let json = serde_json::to_vec(&self.positions).expect("plain data");
            self.nodes.ask_any(|asker| asker.ask(&[b"SET", self.key.as_bytes(), &json])).map_err(failure)?;
            self.has_unsaved = false;
        }
        Ok(())
    }
}

const SUCCESSORS: &str = "successors";

fn partition_count(asker: &mut Asker) -> Result<u32, AskError> {
    let info = asker.ask_text(&[b"INFO", b"quorum"])?;
    let count = info.lines().find_map(|line| line.strip_prefix("quorum_partitions:")?.parse().ok());
    let address = asker.address().to_owned();
    count.ok_or(AskError::Refused { address, text: "INFO does not show the partitions; upgrade the node".to_owned() })
}

fn read_pages(asker: &mut Asker, streams: &[(u32, String)]) -> Result<Vec<Reply>, AskError> {
    for (group, id) in streams {
        asker.push(&[b"XREAD", b"STREAMS", format!("log:{group}").as_bytes(), id.as_bytes()]);
    }
    streams.iter().map(|_| asker.receive()).collect()
}

fn page(group: u32, reply: Reply) -> Result<Vec<Change>, String> {
    let entries = match reply {
        Reply::Nil => return Ok(Vec::new()),
        Reply::Error(text) => return Err(text),
        Reply::Array(mut streams) => streams.pop().and_then(pair),
        _ => None,
    };
    let Some([_, Reply::Array(entries)]) = entries else { return Err("unexpected reply to XREAD".to_owned()) };
    entries
        .into_iter()
        .map(|entry| Change::parse(group, entry).ok_or("unexpected entry in a stream".to_owned()))
        .collect()
}

fn failure(error: AskError) -> BrokerError {
    match &error {
        AskError::Refused { text, .. } if ["NOPERM", "WRONGPASS", "ERR"].iter().any(|code| text.starts_with(code)) => {
            BrokerError::Fatal(error.to_string())
        }
        _ => BrokerError::Transient(error.to_string()),
    }
}
