//! Reads the changes of the whole cluster with `FEED.READ`.
//!
//! Events are asked for as they were logged (`RAW`), so that values of any size and operands are exported. Keys are filtered by the
//! exporter, because under a prefix the nodes withhold the details of events without a key. Only a snapshot is filtered by the nodes.

use std::time::Instant;

use quorate_engine::changes::COUNT_MAX;
use quorate_engine::slots::SLOT_COUNT;

use super::source::{Change, REFRESH_EVERY, Session, Source, fields, gap, text};
use crate::cli::nodes::Nodes;
use crate::cli::resp_client::{AskError, Reply};
use crate::connectors::kafka::BrokerError;

const OLDEST: &str = "0";
const SNAPSHOT: &str = "SNAPSHOT";

pub(super) struct Feed {
    cursor: String,
    /// Where the last read ended.
    next: String,
    /// Whether the feed had more changes then.
    has_more: bool,
    /// The page at `next`, if it was read ahead.
    ahead: Option<Page>,
    /// Until a snapshot has caught up.
    prefix: Option<String>,
    refreshed_at: Instant,
}

impl Feed {
    /// Continues at the saved position. A new export starts with a snapshot if it has `snapshot_prefix`.
    ///
    /// # Errors
    /// The cluster does not serve the feed to this user, and the export has not used it before.
    pub(super) fn open(session: &mut Session<'_>, snapshot_prefix: Option<&str>) -> Result<Self, AskError> {
        if !session.positions.has_cursor() {
            session.nodes.ask_any(|asker| asker.ask(&[b"FEED.READ", b"$", b"COUNT", b"1"]))?;
        }
        let cursor = match (session.positions.cursor(), snapshot_prefix) {
            (Some(cursor), _) => cursor,
            (None, Some(_)) => {
                session.set_cursor(SNAPSHOT);
                SNAPSHOT.to_owned()
            }
            // Saving this cursor would let a restart miss the groups that were split meanwhile.
            (None, None) => {
                let map = session.map()?;
                session.positions.start_with(map.iter().map(|placement| placement.group));
                OLDEST.to_owned()
            }
        };
        let prefix = snapshot_prefix.map(str::to_owned);
        Ok(Self { next: cursor.clone(), cursor, has_more: false, ahead: None, prefix, refreshed_at: Instant::now() })
    }

    fn page_at(&self, cursor: &str, nodes: &mut Nodes<'_>) -> Result<Page, BrokerError> {
        let count = COUNT_MAX.to_string();
        let mut request = vec!["FEED.READ", cursor, "RAW", "COUNT", count.as_str(), "BLOCK", "200"];
        request.extend(self.prefix.iter().flat_map(|prefix| ["PREFIX", prefix]));
        let request: Vec<&[u8]> = request.into_iter().map(str::as_bytes).collect();
        let reply = nodes.ask_any(|asker| asker.ask(&request))?;
        Page::parse(reply).ok_or_else(|| BrokerError::Fatal("unexpected reply to FEED.READ".to_owned()))
    }
}

impl Source for Feed {
    fn read(&mut self, session: &mut Session<'_>) -> Result<Vec<Change>, BrokerError> {
        if self.refreshed_at.elapsed() >= REFRESH_EVERY {
            session.nodes.refresh()?;
            self.refreshed_at = Instant::now();
        }
        let page = match self.ahead.take() {
            Some(page) => page,
            None => self.page_at(&self.cursor, &mut session.nodes)?,
        };
        // A snapshot that was interrupted before its first save starts over, and may then lack keys that it has published.
        let mut changes = Vec::from_iter((self.cursor == SNAPSHOT).then(snapshot_start));
        let has_reset = page.events.iter().any(|event| event.iter().all(|(name, _)| name != "group"));
        let map = if has_reset { session.map()? } else { Vec::new() };
        let owner = |slot: u16| map.iter().find(|it| (it.slots[0]..=it.slots[1]).contains(&slot)).map(|it| it.group);
        changes.extend(page.events.into_iter().map(|fields| change(fields, owner)));
        self.next = page.next;
        self.has_more = page.has_more;
        self.prefix.take_if(|_| !page.has_more);
        Ok(changes)
    }

    fn can_read_ahead(&self) -> bool {
        self.has_more
    }

    fn read_ahead(&mut self, nodes: &mut Nodes<'_>) {
        self.ahead = self.page_at(&self.next, nodes).ok();
    }

    fn advance(&mut self, session: &mut Session<'_>, changes: Vec<Change>) -> Vec<String> {
        self.cursor.clone_from(&self.next);
        session.set_cursor(&self.cursor);
        changes.iter().for_each(|change| session.record_passed(change));
        changes
            .iter()
            .filter(|change| change.field("event") == Some(b"reset"))
            .map(|change| gap(change.group))
            .collect()
    }
}

struct Page {
    next: String,
    events: Vec<Vec<(String, Vec<u8>)>>,
    has_more: bool,
}

impl Page {
    fn parse(reply: Reply) -> Option<Self> {
        let Reply::Array(items) = reply else { return None };
        let (mut items, mut next, mut events, mut has_more) = (items.into_iter(), None, None, false);
        while let Some(name) = items.next() {
            match (text(name)?.as_str(), items.next()?) {
                ("next", cursor) => next = text(cursor),
                ("events", Reply::Array(all)) => events = all.into_iter().map(fields).collect(),
                ("more", Reply::Int(more)) => has_more = more != 0,
                _ => {}
            }
        }
        Some(Self { next: next?, events: events?, has_more })
    }
}

/// A `reset` names only slots. Its record gets the group that has the first of them, and the id 0.
fn change(mut fields: Vec<(String, Vec<u8>)>, owner: impl Fn(u16) -> Option<u32>) -> Change {
    let value = |name: &str| fields.iter().find(|(known, _)| known == name).and_then(|(_, it)| str::from_utf8(it).ok());
    let first_slot = value("slots").and_then(|slots| slots.split('-').next()?.parse().ok());
    let group = value("group").and_then(|group| group.parse().ok()).or_else(|| owner(first_slot?)).unwrap_or(0);
    let id = value("id").or((value("event") == Some("reset")).then_some("0")).map(str::to_owned);
    fields.retain(|(name, _)| name != "group" && name != "id");
    Change { group, id, fields }
}

fn snapshot_start() -> Change {
    let fields = [("event", "snapshot.start".to_owned()), ("slots", format!("0-{}", SLOT_COUNT - 1))];
    Change { group: 0, id: None, fields: fields.map(|(name, value)| (name.to_owned(), value.into())).into() }
}
