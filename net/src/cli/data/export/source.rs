//! What the two ways of reading changes have in common: the changes, the connections and the saved positions.

use std::time::Duration;

use super::positions::{Positions, TopicPosition};
use crate::cli::cluster::partition::Placement;
use crate::cli::endpoint::ConnectArgs;
use crate::cli::nodes::{Nodes, ask_json};
use crate::cli::resp_client::{AskError, Asker, Reply};
use crate::connectors::kafka::BrokerError;

const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the list of nodes is asked for.
pub(super) const REFRESH_EVERY: Duration = Duration::from_secs(2);

pub(super) trait Source: Send {
    /// Returns the next changes, and waits a moment if there are none.
    fn read(&mut self, session: &mut Session<'_>) -> Result<Vec<Change>, BrokerError>;

    /// Whether [`Source::read_ahead`] would find changes without waiting.
    fn can_read_ahead(&self) -> bool {
        false
    }

    /// Fetches what the next read returns, while the changes of the last one are published. It moves no position, and leaves a
    /// failure to that read.
    fn read_ahead(&mut self, _nodes: &mut Nodes<'_>) {}

    /// Moves behind the changes of the last read, which have been published. Returns the gaps among them.
    fn advance(&mut self, session: &mut Session<'_>, changes: Vec<Change>) -> Vec<String>;
}

pub(super) struct Session<'a> {
    pub(super) nodes: Nodes<'a>,
    pub(super) positions: Positions,
    /// Holds the positions.
    key: String,
    has_unsaved: bool,
}

impl<'a> Session<'a> {
    pub(super) fn open(endpoint: &'a ConnectArgs, key: String) -> Result<Self, AskError> {
        let mut nodes = Nodes::open(endpoint, REPLY_TIMEOUT)?;
        let load = |asker: &mut Asker| match asker.ask(&[b"GET", key.as_bytes()])? {
            Reply::Bulk(json) => serde_json::from_slice(&json).map_err(|_| AskError::Refused {
                address: asker.address().to_owned(),
                text: format!("{key} does not hold the position of an export; delete it, or choose another --name"),
            }),
            _ => Ok(Positions::default()),
        };
        let positions = nodes.ask_any(load)?;
        Ok(Self { nodes, positions, key, has_unsaved: true })
    }

    pub(super) fn map(&mut self) -> Result<Vec<Placement>, AskError> {
        self.nodes.ask_any(|asker| ask_json(asker, &[b"PARTITION", b"MAP", b"JSON"]))
    }

    /// Moves to a cursor of the feed. The first one is saved even if no change led to it.
    pub(super) fn set_cursor(&mut self, cursor: &str) {
        self.has_unsaved |= !self.positions.has_cursor();
        self.positions.set_cursor(cursor.to_owned());
    }

    pub(super) fn set_topic(&mut self, topic: TopicPosition) {
        self.has_unsaved |= self.positions.topic != topic;
        self.positions.topic = topic;
    }

    /// Notes that the positions have moved over a change. A save is no reason for another one.
    pub(super) fn record_passed(&mut self, change: &Change) {
        self.has_unsaved |= change.field("key") != Some(self.key.as_bytes());
    }

    pub(super) fn save(&mut self) -> Result<(), BrokerError> {
        if self.has_unsaved && self.positions.open_entries.can_be_saved() {
            let json = serde_json::to_vec(&self.positions).expect("plain data");
            self.nodes.ask_any(|asker| asker.ask(&[b"SET", self.key.as_bytes(), &json]))?;
            self.has_unsaved = false;
        }
        Ok(())
    }
}

#[derive(Clone)]
pub(super) struct Change {
    pub(super) group: u32,
    /// `None` in a snapshot.
    pub(super) id: Option<String>,
    pub(super) fields: Vec<(String, Vec<u8>)>,
}

impl Change {
    pub(super) fn field(&self, name: &str) -> Option<&[u8]> {
        self.fields.iter().find(|(known, _)| known == name).map(|(_, value)| &value[..])
    }

    pub(super) fn number(&self, name: &str) -> Option<usize> {
        str::from_utf8(self.field(name)?).ok()?.parse().ok()
    }
}

/// Parses an array of names and values.
pub(super) fn fields(reply: Reply) -> Option<Vec<(String, Vec<u8>)>> {
    let Reply::Array(items) = reply else { return None };
    let (mut items, mut pairs) = (items.into_iter(), Vec::new());
    while let Some(name) = items.next() {
        let Reply::Bulk(value) = items.next()? else { return None };
        pairs.push((text(name)?, value));
    }
    Some(pairs)
}

pub(super) fn text(reply: Reply) -> Option<String> {
    match reply {
        Reply::Bulk(bytes) => String::from_utf8(bytes).ok(),
        Reply::Word(word) => Some(word),
        _ => None,
    }
}

pub(super) fn gap(group: u32) -> String {
    format!(
        "changes of group {group} left its log before they were exported; a reset record tells consumers to reload; raise \
         node.log_memory"
    )
}

impl From<AskError> for BrokerError {
    fn from(error: AskError) -> Self {
        match &error {
            AskError::Refused { text, .. }
                if ["NOPERM", "WRONGPASS", "ERR"].iter().any(|code| text.starts_with(code)) =>
            {
                Self::Fatal(error.to_string())
            }
            _ => Self::Transient(error.to_string()),
        }
    }
}
