//! Tells whether a stream is the one that was read before.
//!
//! NATS gives a stream no id, and its creation time moves forward: an update after a restart stores the time of that restart,
//! which the next restart reports (<https://github.com/nats-io/nats-server/issues/8470>). So a stream is named by its *origin*,
//! the creation time that it reported first. The consumer carries the origin, because it is deleted with the stream. In case
//! the consumer alone was deleted, the cluster also keeps the latest origin for each server address.

use async_nats::jetstream::stream::Info;

use super::consumer::Consumer;
use super::nanos;
use crate::connectors::ingest::checkpoint::Checkpoint;
use crate::connectors::ingest::marks::{Mark, Marks, short_name};
use crate::connectors::ingest::settings::default_name;
use crate::connectors::ingest::{Event, Position, Setup};

/// A stream as one reader knows it. Clusters store the names derived from it, so they must never change.
#[derive(Clone)]
pub(super) struct Identity {
    pub(super) reader: String,
    stream: String,
    pub(super) origin_ns: u64,
}

/// How a stream relates to the one that was read before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    Same,
    Recreated,
    Unknown,
}

impl Identity {
    /// Identifies the stream at `server`, an address without credentials. Fails if reading it could apply a message twice.
    pub(super) fn find(setup: &mut Setup<'_>, server: &str, info: &Info, consumer: &Consumer) -> Result<Self, String> {
        let stream = info.config.name.clone();
        let origin_ns = consumer.origin_ns().unwrap_or(nanos(info.created));
        let mut identity = Self { reader: setup.reader_name(&stream), stream, origin_ns };
        let latest = Mark::new(&format!("{}\n{}\n{server}", identity.reader, identity.stream), "origin");
        if consumer.origin_ns().is_none() && identity.position(&mut setup.marks)?.is_none() {
            let earlier = setup.marks.read(&latest)?.map(|origin_ns| Self { origin_ns, ..identity.clone() });
            identity = identity.or_earlier(setup, earlier, info, consumer)?;
        }
        setup.marks.raise(&latest, identity.origin_ns)?;
        Ok(identity)
    }

    /// Returns the number of one of the stream's default readers for which this cluster has a position.
    pub(super) fn find_among(&self, readers: &[(u32, u64)], marks: &mut Marks<'_>) -> Result<Option<u32>, String> {
        for &(number, origin_ns) in readers {
            let other = Self { reader: default_name(number), origin_ns, ..self.clone() };
            if other.position(marks)?.is_some() {
                return Ok(Some(number));
            }
        }
        Ok(None)
    }

    /// Returns the name of the stream's checkpoint.
    pub(super) fn feed(&self) -> String {
        format!("{}\n{}\n{}", self.reader, self.stream, self.origin_ns)
    }

    /// Returns the source name under which the stream's messages are deduplicated.
    ///
    /// Existing clusters have records of [`Self::by_second`]. Streams created in the same second share that name, so the first
    /// to claim it keeps it and the others are named by their full identity.
    pub(super) fn choose_source(&self, marks: &mut Marks<'_>) -> Result<String, String> {
        let is_owner = Mark::new(&self.feed(), "owner");
        if marks.has_reached(&is_owner, 0)? || marks.raise(&Mark::new(&self.by_second(), "claimed"), 0)? {
            marks.raise(&is_owner, 0)?;
            return Ok(self.by_second());
        }
        Ok(short_name(&self.feed()))
    }

    /// Compares a stream that reports another creation time with this one, which was read through `read`.
    pub(super) fn relate(&self, info: &Info, read: Position) -> Relation {
        let (state, created_ns) = (&info.state, nanos(info.created));
        let oldest_ns = (state.messages > 0).then(|| nanos(state.first_timestamp));
        // A new stream and its messages are later than all that was read, and no message predates its stream.
        let is_old = created_ns <= read.time_ns || oldest_ns.is_some_and(|ns| ns <= read.time_ns || ns < created_ns);
        // An empty stream may be the same. That matters only if it has discarded messages that were not read.
        let is_new = match oldest_ns {
            Some(_) => state.first_sequence <= read.sequence.max(1),
            None => state.last_sequence <= read.sequence,
        };
        if is_old && created_ns >= self.origin_ns {
            Relation::Same
        } else if is_new && !is_old {
            Relation::Recreated
        } else {
            Relation::Unknown
        }
    }

    /// Decides between this identity, which has no checkpoint, and the one that was last read at the same address.
    fn or_earlier(
        self,
        setup: &mut Setup<'_>,
        earlier: Option<Self>,
        info: &Info,
        consumer: &Consumer,
    ) -> Result<Self, String> {
        let is_numbered = setup.plan.sequence.is_none();
        if let Some(earlier) = earlier
            && let Some(read) = earlier.position(&mut setup.marks)?
        {
            match earlier.relate(info, read) {
                Relation::Same => return Ok(earlier),
                Relation::Recreated => {
                    let text =
                        "the NATS stream was recreated since the last run, so the new one is read from its start";
                    let _ = setup.events.send(Event::Warning(text.to_owned()));
                }
                Relation::Unknown if is_numbered && consumer.floor().is_none() => {
                    return Err(format!(
                        "cannot tell whether this is the NATS stream that was read through sequence {}: it has another \
                         creation time, and lacks this reader's consumer; if it was recreated, use a new --source; otherwise \
                         it may hold messages that were applied, or have discarded unread ones, so check the data and {}",
                        read.sequence,
                        consumer.how_to_start_at("the first message that is missing")
                    ));
                }
                Relation::Unknown => {
                    let text = "the NATS stream may have been replaced since the last run, so messages that it has \
                                discarded are not reported";
                    let _ = setup.events.send(Event::Warning(text.to_owned()));
                }
            }
        }
        // Earlier releases leave a consumer without an origin. The first also left no checkpoint, only its source's records.
        if let Some((floor, delivered)) = consumer.floor().zip(consumer.delivered())
            && is_numbered
            && delivered > floor
            && !setup.marks.has_records_of(&self.by_second())?
        {
            return Err(format!(
                "cannot tell whether messages {} to {delivered} of the NATS stream were applied: they were delivered to this \
                 reader, but the cluster has no position for the creation time that the stream now reports; check the data \
                 and {}",
                floor + 1,
                consumer.how_to_start_at("the first message that is missing")
            ));
        }
        Ok(self)
    }

    fn position(&self, marks: &mut Marks<'_>) -> Result<Option<Position>, String> {
        Checkpoint::new(&self.feed(), None).load(marks)
    }

    fn by_second(&self) -> String {
        format!("{}-{:x}", self.reader, self.origin_ns / 1_000_000_000)
    }
}
