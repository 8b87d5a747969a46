//! Reads the change streams of all groups, each from its leader or else from any node that has it. This serves
//! users who may not run `FEED.READ`.
//!
//! Keys are filtered by the exporter, not by the nodes, so that the position of a group moves on while none of its changes are
//! wanted. Otherwise it would fall out of the log and look like a loss.
//!
//! # Bounds
//! A batch is one page, of at most about 256 KiB, from each of [`GROUPS_PER_BATCH`] groups.

use std::time::{Duration, Instant};

use quorate_engine::flat::{FlatMap, FlatSet};

use super::source::{Change, REFRESH_EVERY, Session, Source, fields, gap, text};
use crate::cli::resp_client::{AskError, Asker, Reply};
use crate::connectors::kafka::BrokerError;

const GROUPS_PER_BATCH: usize = 64;
const IDLE_PAUSE: Duration = Duration::from_millis(20);

fn pair(reply: Reply) -> Option<[Reply; 2]> {
    if let Reply::Array(items) = reply { items.try_into().ok() } else { None }
}

pub(super) struct Streams {
    retry_timeout: Duration,
    live: FlatSet<u32>,
    partitions: u32,
    /// The node to ask next for each group.
    sources: FlatMap<u32, u16>,
    /// Since when a group could not be read, and the nodes that do not have its log.
    failures: FlatMap<u32, (Instant, FlatSet<u16>)>,
    /// The first and last slot of each group that a map has shown.
    slots: FlatMap<u32, [u16; 2]>,
    /// `None` asks for a new map at once.
    refreshed_at: Option<Instant>,
    /// Where the next batch begins.
    next_group: u32,
}

impl Source for Streams {
    /// A group that fails does not hold up the others.
    fn read(&mut self, session: &mut Session<'_>) -> Result<Vec<Change>, BrokerError> {
        if self.refreshed_at.is_none_or(|at| at.elapsed() >= REFRESH_EVERY) {
            self.refresh(session)?;
        }
        let due =
            session.positions.readable().filter(|(group, _)| *group >= self.next_group).take(GROUPS_PER_BATCH + 1);
        let mut due: Vec<(u32, String)> = due.map(|(group, id)| (group, id.to_owned())).collect();
        self.next_group = due.get(GROUPS_PER_BATCH).map_or(0, |(group, _)| *group);
        due.truncate(GROUPS_PER_BATCH);
        let mut by_node: FlatMap<u16, Vec<(u32, String)>> = FlatMap::new();
        for (group, id) in due {
            by_node
                .entry(self.sources.get(&group).copied().unwrap_or_else(|| session.nodes.after(0)))
                .or_default()
                .push((group, id));
        }
        let mut changes = Vec::new();
        for (node, streams) in by_node {
            let replies = session.nodes.get_mut(node).map(|node| node.ask(|asker| read_pages(asker, &streams)));
            let replies = replies.unwrap_or(Ok(Vec::new()));
            let why =
                replies.as_ref().map_or_else(ToString::to_string, |_| format!("node {node} has left the cluster"));
            let mut replies = replies.unwrap_or_default().into_iter();
            for (group, _) in streams {
                match replies.next().map_or_else(|| Err(why.clone()), |reply| page(group, reply)) {
                    Ok(page) => {
                        self.failures.remove(&group);
                        if page.is_empty() {
                            session.positions.record_read(group);
                        }
                        changes.extend(page);
                    }
                    Err(why) => changes.extend(self.record_failure(session, (group, node), &why)?),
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

    fn advance(&mut self, session: &mut Session<'_>, changes: Vec<Change>) -> Vec<String> {
        let mut gaps = Vec::new();
        for change in changes {
            let group = change.group;
            session.record_passed(&change);
            if change.field("event") == Some(b"reset") && session.positions.is_following(group) {
                gaps.push(gap(group));
            }
            if let Some(names) = change.field(SUCCESSORS).map(String::from_utf8_lossy) {
                session
                    .positions
                    .finish(group, names.split(' ').filter_map(|name| name.strip_prefix("log:")?.parse().ok()));
                self.refreshed_at = None;
            } else if let Some(id) = change.id {
                session.positions.advance(group, id);
            }
        }
        gaps
    }
}

impl Streams {
    pub(super) fn open(session: &mut Session<'_>, retry_timeout: Duration) -> Result<Self, AskError> {
        let partitions = session.nodes.ask_any(partition_count)?;
        let (live, sources, failures, slots) = Default::default();
        let mut streams =
            Self { retry_timeout, live, partitions, sources, failures, slots, refreshed_at: None, next_group: 0 };
        // So that the first save names the groups. A restart would otherwise miss those that were split meanwhile.
        streams.refresh(session)?;
        Ok(streams)
    }

    fn refresh(&mut self, session: &mut Session<'_>) -> Result<(), AskError> {
        session.nodes.refresh()?;
        let map = session.map()?;
        self.live = map.iter().map(|placement| placement.group).collect();
        self.sources.extend(map.iter().filter_map(|placement| Some((placement.group, placement.leader?))));
        self.slots.extend(map.iter().map(|placement| (placement.group, placement.slots)));
        session.positions.record_map(self.partitions, &self.live);
        self.refreshed_at = Some(Instant::now());
        Ok(())
    }

    /// Moves on to the next node. Returns the entry that ends a retired group whose log no node has.
    fn record_failure(
        &mut self,
        session: &Session<'_>,
        (group, node): (u32, u16),
        why: &str,
    ) -> Result<Option<Change>, BrokerError> {
        let retry_timeout = self.retry_timeout;
        self.sources.insert(group, session.nodes.after(node));
        let (since, lacking) = self.failures.entry(group).or_insert_with(|| (Instant::now(), FlatSet::new()));
        lacking.extend(why.starts_with("ERR").then_some(node));
        let is_gone = lacking.len() >= if since.elapsed() < retry_timeout { session.nodes.len() } else { 1 };
        // A map that is out of date shows no successors.
        let successors =
            self.live.iter().filter(|live| **live > group && *live % self.partitions == group % self.partitions);
        let successors = successors.map(|live| format!("log:{live}")).collect::<Vec<_>>().join(" ");
        if is_gone && session.positions.is_retired(group) && !successors.is_empty() {
            let fields = vec![("event".to_owned(), b"reset".to_vec()), (SUCCESSORS.to_owned(), successors.into())];
            return Ok(Some(Change { group, id: Some("0".to_owned()), fields }));
        }
        if why.starts_with("NOPERM") || since.elapsed() >= retry_timeout {
            return Err(BrokerError::Fatal(format!("cannot read the changes of group {group}: {why}")));
        }
        Ok(None)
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
    entries.into_iter().map(|entry| change(group, entry).ok_or("unexpected entry in a stream".to_owned())).collect()
}

fn change(group: u32, entry: Reply) -> Option<Change> {
    let [id, pairs] = pair(entry)?;
    Some(Change { group, id: Some(text(id)?), fields: fields(pairs)? })
}
