//! The reply, events and messages of one entry, as a journal keeps them.
//!
//! # Bounds
//! A record must fit in a log entry. So it has the digest of each output but only its beginning, and the outputs after
//! [`OUTPUTS_MAX`] share one digest.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::machine::custom::DIGEST_KIND;
use crate::machine::custom::outbox::Event;
use crate::machine::keys::kv::digest_of_record;

const OUTPUTS_MAX: usize = 128;
const EXCERPT_BYTES_MAX: usize = 256;

/// The reply or what took its place, then the events, then the messages.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome<'a> {
    #[serde(borrow)]
    outputs: Vec<Excerpt<'a>>,
    later_digest: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Excerpt<'a> {
    kind: Kind,
    digest: u64,
    len: usize,
    #[serde(borrow, with = "serde_bytes")]
    start: Cow<'a, [u8]>,
}

/// One output of an entry.
#[derive(Clone, Copy)]
pub(in crate::machine::custom) enum Output<'a> {
    Reply(&'a [u8]),
    Full,
    /// The reason is left out, as it may differ between sound builds.
    Fault,
    Event(Event<'a>),
    Message {
        channel: &'a [u8],
        payload: &'a [u8],
    },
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

impl Outcome<'_> {
    pub(in crate::machine::custom) fn of<'a>(mut outputs: impl Iterator<Item = Output<'a>>) -> Self {
        let excerpts = outputs.by_ref().take(OUTPUTS_MAX).map(Output::excerpt).collect();
        Self { outputs: excerpts, later_digest: digest_of_later(outputs) }
    }

    /// Whether these are its outputs, by their digests. Cost: no allocation.
    pub(in crate::machine::custom) fn matches<'o>(&self, mut outputs: impl Iterator<Item = Output<'o>>) -> bool {
        let own = self.outputs.iter().map(|excerpt| (excerpt.kind, excerpt.digest));
        own.eq(outputs.by_ref().take(OUTPUTS_MAX).map(Output::identity))
            && self.later_digest == digest_of_later(outputs)
    }

    /// Describes the first output that differs, as it is here and in `other`.
    pub(in crate::machine::custom) fn difference(&self, other: &Outcome<'_>) -> [String; 2] {
        let len = self.outputs.len().max(other.outputs.len());
        if let Some(at) = (0..len).find(|at| self.outputs.get(*at) != other.outputs.get(*at)) {
            return [self.describe(at), other.describe(at)];
        }
        let describe = |digest: u64| format!("after {len} equal outputs, others with digest {digest:016x}");
        [self.later_digest, other.later_digest].map(describe)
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
}

impl Output<'_> {
    /// Returns its kind and its digest.
    fn identity(self) -> (Kind, u64) {
        match self {
            Self::Reply(reply) => (Kind::Reply, digest_of_record(DIGEST_KIND, b"", reply)),
            Self::Full => (Kind::Full, 0),
            Self::Fault => (Kind::Fault, 0),
            Self::Event(event) => (Kind::Event, event.digest(0)),
            Self::Message { channel, payload } => (Kind::Message, digest_of_record(DIGEST_KIND, channel, payload)),
        }
    }

    fn excerpt(self) -> Excerpt<'static> {
        let (len, start) = match self {
            Self::Reply(reply) => join(core::iter::once(reply)),
            Self::Full | Self::Fault => (0, Cow::default()),
            Self::Event(event) => {
                let fields = event.fields().flat_map(|(name, value)| [&b" "[..], name, b"=", value]);
                join(core::iter::once(event.stream).chain(fields))
            }
            Self::Message { channel, payload } => join([channel, b" ", payload].into_iter()),
        };
        let (kind, digest) = self.identity();
        Excerpt { kind, digest, len, start }
    }
}

/// Returns the length of all parts, and their beginning.
fn join<'a>(parts: impl Iterator<Item = &'a [u8]>) -> (usize, Cow<'static, [u8]>) {
    let (mut len, mut start) = (0, Vec::<u8>::with_capacity(EXCERPT_BYTES_MAX / 2));
    parts.for_each(|part| {
        start.extend_from_slice(&part[..part.len().min(EXCERPT_BYTES_MAX.saturating_sub(len))]);
        len += part.len();
    });
    (len, Cow::Owned(start))
}

fn digest_of_later<'a>(outputs: impl Iterator<Item = Output<'a>>) -> u64 {
    outputs.fold(0, |earlier, output| {
        digest_of_record(DIGEST_KIND, &earlier.to_le_bytes(), &output.identity().1.to_le_bytes())
    })
}

/// Makes any bytes short, and safe for a terminal.
pub(super) fn quoted(bytes: &[u8]) -> String {
    let (start, rest) = bytes.split_at(bytes.len().min(EXCERPT_BYTES_MAX));
    format!("\"{}\"{}", start.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}
