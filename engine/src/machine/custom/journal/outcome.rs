//! The reply, events and messages of one entry, as a journal keeps them.
//!
//! # Bounds
//! A record must fit in a log entry. So it has the digest of each output but only its beginning, and the outputs after
//! [`OUTPUTS_MAX`] share one digest.

use serde::{Deserialize, Serialize};

use crate::machine::custom::MODULE;
use crate::machine::custom::outbox::Event;
use crate::machine::keys::kv::digest_of_record;

const OUTPUTS_MAX: usize = 128;
const EXCERPT_BYTES_MAX: usize = 256;

/// The reply or what took its place, then the events, then the messages.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    outputs: Vec<Excerpt>,
    later_digest: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Excerpt {
    kind: Kind,
    digest: u64,
    len: usize,
    #[serde(with = "serde_bytes")]
    start: Vec<u8>,
}

/// The order is part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    Reply,
    Full,
    Fault,
    Event,
    Message,
}

impl Outcome {
    pub(crate) fn record_reply(&mut self, reply: &[u8]) {
        self.push(Kind::Reply, digest_of_record(MODULE, b"", reply), [reply]);
    }

    pub(crate) fn record_full(&mut self) {
        self.push(Kind::Full, 0, None);
    }

    /// The reason is left out, as it may differ between sound builds.
    pub(crate) fn record_fault(&mut self) {
        self.push(Kind::Fault, 0, None);
    }

    pub(in crate::machine::custom) fn record_event(&mut self, event: Event<'_>) {
        let fields = event.fields().flat_map(|(name, value)| [&b" "[..], name, &b"="[..], value]);
        self.push(Kind::Event, event.digest(0), core::iter::once(event.stream).chain(fields));
    }

    pub(crate) fn record_message(&mut self, channel: &[u8], payload: &[u8]) {
        self.push(Kind::Message, digest_of_record(MODULE, channel, payload), [channel, &b" "[..], payload]);
    }

    /// Describes the first output that differs, as it is here and in `other`.
    pub(super) fn difference(&self, other: &Self) -> Option<[String; 2]> {
        let len = self.outputs.len().max(other.outputs.len());
        if let Some(at) = (0..len).find(|at| self.outputs.get(*at) != other.outputs.get(*at)) {
            return Some([self.describe(at), other.describe(at)]);
        }
        let describe = |digest: u64| format!("after {len} equal outputs, others with digest {digest:016x}");
        (self.later_digest != other.later_digest).then(|| [self.later_digest, other.later_digest].map(describe))
    }

    fn describe(&self, at: usize) -> String {
        let Some(Excerpt { kind, digest, len, start }) = self.outputs.get(at) else {
            return String::from("no further event or message");
        };
        let number = self.outputs[..=at].iter().filter(|output| output.kind == *kind).count();
        let rest = if *len > start.len() { format!("... ({len} bytes, digest {digest:016x})") } else { String::new() };
        match kind {
            Kind::Reply => format!("reply {}{rest}", quoted(start)),
            Kind::Full => String::from("OOM"),
            Kind::Fault => String::from("MACHINEFAULT"),
            Kind::Event => format!("event {number} {}{rest}", quoted(start)),
            Kind::Message => format!("message {number} {}{rest}", quoted(start)),
        }
    }

    fn push<'a>(&mut self, kind: Kind, digest: u64, parts: impl IntoIterator<Item = &'a [u8]>) {
        if self.outputs.len() >= OUTPUTS_MAX {
            self.later_digest = digest_of_record(MODULE, &self.later_digest.to_le_bytes(), &digest.to_le_bytes());
            return;
        }
        let (mut len, mut start) = (0, Vec::<u8>::with_capacity(EXCERPT_BYTES_MAX / 2));
        for part in parts {
            start.extend_from_slice(&part[..part.len().min(EXCERPT_BYTES_MAX.saturating_sub(len))]);
            len += part.len();
        }
        self.outputs.push(Excerpt { kind, digest, len, start });
    }
}

/// Makes any bytes short, and safe for a terminal.
pub(super) fn quoted(bytes: &[u8]) -> String {
    let (start, rest) = bytes.split_at(bytes.len().min(EXCERPT_BYTES_MAX));
    format!("\"{}\"{}", start.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}
