//! What ingest writes for each message of a feed.

use quorate_client::wire::Level;

use super::Origin;
use super::lanes::WhenDenied;
use crate::connectors::feed::{CommandTemplate, WRITES_MAX, WriteText, is_key_field};

/// How the messages of one feed are mapped, deduplicated and written.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) writes: Vec<WriteText>,
    /// Sent after `writes`.
    pub(crate) commands: Vec<CommandTemplate>,
    /// Sent for a message without a value.
    pub(crate) tombstones: Vec<CommandTemplate>,
    /// The column with the sequence number; `None` uses the origin's own number, if any.
    pub(crate) sequence: Option<String>,
    /// The name that scopes sequence numbers, and identifies this reader to brokers. `None` derives it from the origin.
    pub(crate) source: Option<String>,
    /// See [`Options::time`](crate::connectors::feed::Options::time).
    pub(crate) time: Option<String>,
    pub(crate) level: Level,
    /// Whether messages that make no write are acknowledged before any other has made one, and those for a state machine or a
    /// stream that does not exist are discarded.
    pub(crate) skips: bool,
    pub(crate) kind: FeedKind,
}

/// How a feed delivers its messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FeedKind {
    /// Once, without numbers or keys.
    Lines,
    /// At least once, with numbers.
    Log,
    /// At least once, without numbers, and also as retained copies.
    Mqtt,
}

impl FeedKind {
    pub(crate) fn of(origin: &Origin) -> Self {
        match origin {
            Origin::Lines => Self::Lines,
            Origin::Mqtt(..) => Self::Mqtt,
            Origin::Kafka(_) | Origin::Nats(..) => Self::Log,
        }
    }
}

impl Settings {
    /// Checks that the commands for messages and for tombstones fit the feed.
    pub(crate) fn check(&self) -> Result<(), String> {
        let Self { commands, tombstones, .. } = self;
        let count = tombstones.len().max(self.writes.len() + commands.len());
        let has_keys = commands.iter().flat_map(CommandTemplate::fields).any(is_key_field);
        if count > WRITES_MAX {
            Err(format!("{count} writes for one message; the limit is {WRITES_MAX}"))
        } else if self.kind == FeedKind::Lines && (has_keys || !tombstones.is_empty()) {
            Err("standard input has no {@key} and no tombstones; they come from Kafka, NATS or MQTT".to_owned())
        } else if self.is_numbered() && commands.iter().chain(tombstones).any(CommandTemplate::has_own_id) {
            Err("the feed's numbers already deduplicate its writes, which can have only one id; remove ID".to_owned())
        } else if self.sequence.is_some() && !tombstones.is_empty() {
            Err("a tombstone has no field for --sequence; use only one of the two".to_owned())
        } else if let Some(field) = tombstones.iter().flat_map(CommandTemplate::fields).find(|name| !is_key_field(name))
        {
            Err(format!("a tombstone has no field `{field}`; use {{@key}} in --tombstone"))
        } else {
            Ok(())
        }
    }

    fn is_numbered(&self) -> bool {
        self.kind == FeedKind::Log || self.sequence.is_some()
    }

    /// Returns a command that would take effect twice if it were sent twice, since the feed has no numbers.
    pub(super) fn unprotected(&self) -> Option<&CommandTemplate> {
        self.commands.iter().chain(&self.tombstones).find(|command| !self.is_numbered() && !command.is_idempotent())
    }

    /// Whether a feed that is applied again from its start would leave other data.
    pub(super) fn is_changed_by_repeats(&self) -> bool {
        self.commands.iter().chain(&self.tombstones).any(|command| !command.is_idempotent() || command.has_own_id())
    }

    /// Rows without numbers cannot be read again, so they do not wait for what an operator has yet to set up.
    pub(super) fn when_denied(&self) -> WhenDenied {
        let is_kept = self.kind != FeedKind::Lines || self.is_numbered();
        if is_kept && !self.skips { WhenDenied::WaitForSetup } else { WhenDenied::Wait }
    }

    /// Says what the feed cannot promise.
    pub(super) fn warning(&self) -> Option<String> {
        let (risk, example) = match self.kind {
            FeedKind::Mqtt => ("a message that the broker redelivers is applied again", ""),
            FeedKind::Lines | FeedKind::Log => ("input that is read again is applied again", " (@line for a file)"),
        };
        self.unprotected().map(|command| {
            format!(
                "`{command}` is not idempotent and the feed has no numbers: {risk}, and a write that a failure interrupts \
                 is reported, not retried; to apply each once, add --source and --sequence{example}"
            )
        })
    }

    /// Returns the consumer name or client id. Brokers and clusters store it, so the default must never change.
    ///
    /// Tombstone commands are left out, so that adding one does not start the feed again.
    pub(super) fn reader_name(&self, feed: &str, cluster: &str) -> String {
        let mut identity = format!("{feed}\n{cluster}\n{:?}", self.writes);
        for command in &self.commands {
            identity.push('\n');
            identity.extend(command.texts().map(|word| format!("{}:{word}", word.len())));
        }
        self.source.clone().unwrap_or_else(|| default_name(crc32c::crc32c(identity.as_bytes())))
    }
}

/// Returns the default name of a reader. Brokers and clusters store it, so it must never change.
pub(super) fn default_name(number: u32) -> String {
    format!("{DEFAULT_PREFIX}{number:08x}")
}

/// Returns the number of a name that has the form of a default one.
pub(super) fn default_number(name: &str) -> Option<u32> {
    let number = u32::from_str_radix(name.strip_prefix(DEFAULT_PREFIX)?, 16).ok();
    number.filter(|number| default_name(*number) == name)
}

const DEFAULT_PREFIX: &str = "quorate-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_names_are_stable() {
        let name = |command: Option<&str>| {
            let settings = Settings {
                writes: vec![WriteText { key: "k".into(), value: None }],
                commands: command.iter().map(|text| CommandTemplate::parse(text).unwrap()).collect(),
                tombstones: Vec::new(),
                sequence: None,
                source: None,
                time: None,
                level: Level::Commit,
                skips: false,
                kind: FeedKind::Lines,
            };
            settings.reader_name("feed", "cluster")
        };
        assert_eq!(name(None), "quorate-e1190d61");
        assert_eq!(name(Some("INCR  '{k}'")), "quorate-3b974ae3");
    }
}
