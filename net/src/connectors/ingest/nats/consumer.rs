//! The durable consumer of a stream.
//!
//! A server redelivers in no particular order, so each (re)start replaces the consumer. Two names alternate, and the old
//! consumer is deleted after the new one exists: a stream with interest retention discards what no consumer wants.

use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, Info, PullConsumer, pull};
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use async_nats::jetstream::stream::{ConsumerError, ConsumerErrorKind, RetentionPolicy, Stream};
use futures_util::StreamExt as _;

use super::BrokerError;
use crate::connectors::ingest::AHEAD_MAX;
use crate::connectors::ingest::settings::default_number;

pub(super) struct Consumer {
    /// The name in use, and the spare one.
    names: [String; 2],
    info: Option<Info>,
}

impl Consumer {
    /// Looks up the consumer of the reader `name`.
    pub(super) async fn find(stream: &Stream, name: &str) -> Result<Self, BrokerError> {
        let name = name.replace('.', "-");
        let look_up = async |names: [String; 2]| match stream.consumer_info(&names[0]).await {
            Err(error) if error.kind() != ConsumerInfoErrorKind::NotFound => Err(BrokerError::transient(error)),
            info => Ok(Self { names, info: info.ok() }),
        };
        let first = look_up([name.clone(), format!("{name}-2")]).await?;
        let second = look_up([format!("{name}-2"), name]).await?;
        Ok(if second.floor() > first.floor() { second } else { first })
    }

    /// Returns the sequence through which the server needs no more acknowledgements; `None` without a consumer.
    pub(super) fn floor(&self) -> Option<u64> {
        let info = self.info.as_ref()?;
        let start = if let DeliverPolicy::ByStartSequence { start_sequence } = info.config.deliver_policy {
            start_sequence
        } else {
            0
        };
        Some(info.ack_floor.stream_sequence.max(start.saturating_sub(1)))
    }

    /// Returns the highest sequence that was delivered.
    pub(super) fn delivered(&self) -> Option<u64> {
        self.info.as_ref().map(|info| info.delivered.stream_sequence)
    }

    /// Whether messages wait because as many are unacknowledged as the consumer allows.
    pub(super) fn is_full(&self) -> bool {
        self.info.as_ref().is_some_and(|info| {
            let limit = usize::try_from(info.config.max_ack_pending);
            info.num_pending > 0 && limit.is_ok_and(|limit| (1..=info.num_ack_pending).contains(&limit))
        })
    }

    /// Returns the [origin](super::identity) of the stream, if the consumer carries it.
    pub(super) fn origin_ns(&self) -> Option<u64> {
        origin_ns_of(self.info.as_ref()?)
    }

    /// Tells the user how to choose the message at which the feed continues.
    pub(super) fn how_to_start_at(&self, message: &str) -> String {
        let verb = if self.info.is_some() { "recreate" } else { "create" };
        format!("{verb} the pull consumer `{}` with the sequence of {message} as its start", self.names[0])
    }

    /// Replaces the consumer with a new one.
    pub(super) async fn replace(
        self,
        stream: &Stream,
        Start { origin_ns, sequence: start_sequence }: Start,
    ) -> Result<pull::Stream, BrokerError> {
        let [current, spare] = self.names;
        let retention = stream.cached_info().config.retention;
        // A work queue holds only unacknowledged messages, and allows one consumer, which starts at the first.
        let is_queue = retention == RetentionPolicy::WorkQueue;
        let config = pull::Config {
            durable_name: Some(spare.clone()),
            description: Some(format!("{DESCRIPTION}{origin_ns}")),
            deliver_policy: if is_queue {
                DeliverPolicy::All
            } else {
                DeliverPolicy::ByStartSequence { start_sequence }
            },
            ack_policy: AckPolicy::Explicit,
            ack_wait: ACK_WAIT,
            max_ack_pending: i64::from(AHEAD_MAX),
            ..pull::Config::default()
        };
        // Deleting fails if the consumer does not exist. Any other failure shows when the new one is created.
        let _ = stream.delete_consumer(&spare).await;
        if is_queue {
            let _ = stream.delete_consumer(&current).await;
        }
        let mut created = create(stream, &config).await;
        if created.as_ref().is_err_and(is_at_limit) && retention != RetentionPolicy::Interest {
            let _ = stream.delete_consumer(&current).await;
            created = create(stream, &config).await;
        }
        if created.as_ref().is_err_and(is_at_limit) {
            return Err(BrokerError::Fatal(
                "the NATS stream allows no further consumer; raise its max_consumers by one".into(),
            ));
        }
        let consumer = created.map_err(BrokerError::transient)?;
        let _ = stream.delete_consumer(&current).await;
        consumer.messages().await.map_err(BrokerError::transient)
    }
}

/// Where a new consumer starts.
#[derive(Clone, Copy)]
pub(super) struct Start {
    pub(super) origin_ns: u64,
    pub(super) sequence: u64,
}

/// Returns the number and the origin of each reader of a stream that has a default name, as far as the server lists them.
pub(super) async fn default_readers(stream: &Stream) -> Vec<(u32, u64)> {
    let (mut consumers, mut readers) = (stream.consumers(), Vec::new());
    while let Some(Ok(info)) = consumers.next().await {
        readers.extend(default_number(info.name.strip_suffix("-2").unwrap_or(&info.name)).zip(origin_ns_of(&info)));
    }
    readers
}

fn origin_ns_of(info: &Info) -> Option<u64> {
    info.config.description.as_ref()?.strip_prefix(DESCRIPTION)?.parse().ok()
}

/// Creates a consumer, with fewer unacknowledged messages if the stream, the account or the server allows no more.
async fn create(stream: &Stream, config: &pull::Config) -> Result<PullConsumer, ConsumerError> {
    match stream.create_consumer(config.clone()).await {
        // The server then chooses a number within its limits.
        Err(error) if has_code(&error, ErrorCode::CONSUMER_MAX_PENDING_ACK_EXCESS) => {
            stream.create_consumer(pull::Config { max_ack_pending: 0, ..config.clone() }).await
        }
        created => created,
    }
}

fn is_at_limit(error: &ConsumerError) -> bool {
    has_code(error, ErrorCode::MAXIMUM_CONSUMERS_LIMIT)
}

fn has_code(error: &ConsumerError, code: ErrorCode) -> bool {
    matches!(error.kind(), ConsumerErrorKind::JetStream(error) if error.error_code() == code)
}

/// Precedes the origin. Servers store it, so it must never change.
const DESCRIPTION: &str = "quorate ingest; the stream was first seen with the creation time ";
/// Long enough to outlast a failover without redelivery.
const ACK_WAIT: Duration = Duration::from_secs(600);
