//! The change feed as a stream.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use quorate_engine::feed::{Batch, Cursor, Event, Request, Start};
use quorate_engine::ids::GroupId;

use super::driver::Driver;
use super::retry::repeat;
use crate::blocking::RequestError;
use crate::retry::{Repeat, is_transient};
use crate::{Submission, now};

/// As many events as a node returns at once. It also bounds their bytes.
const BATCH_LEN: u32 = u32::MAX;
/// A read waits for this fraction of the timeout, which is well within one attempt.
const BLOCK_SHARE: u32 = 8;
/// No group, so that a waiting read is not ordered with any command.
const NO_GROUP: GroupId = GroupId(u32::MAX);

type Reading = Pin<Box<dyn Future<Output = Result<Batch, RequestError>> + Send>>;

/// The changes of a cluster's keys, in order for each key. It reads a batch at a time, and only when it is polled.
///
/// It continues across failovers, moves and lost connections. A reader that falls too far behind gets a `reset` event. While the
/// cluster is unreachable, or its node is cut off, it yields an error once per timeout; after any other error it ends.
pub struct Feed {
    driver: Driver,
    prefix: Vec<u8>,
    /// The position before `events`, and after them.
    cursors: (Start, Cursor),
    events: std::vec::IntoIter<Event>,
    reading: Option<Reading>,
    has_ended: bool,
}

impl Feed {
    pub(super) async fn open(driver: Driver, start: Start, prefix: &[u8]) -> Result<Self, RequestError> {
        let Batch { next, events, .. } = read(driver.clone(), start.clone(), prefix.to_vec(), Duration::ZERO).await?;
        let (cursors, events) = ((start, next), events.into_iter());
        Ok(Self { driver, prefix: prefix.to_vec(), cursors, events, reading: None, has_ended: false })
    }

    /// Returns where a new feed must start to miss none of the events that this one has not yielded. It may repeat some of the last batch.
    #[must_use]
    pub fn position(&self) -> Start {
        if self.events.as_slice().is_empty() { Start::At(self.cursors.1.clone()) } else { self.cursors.0.clone() }
    }
}

impl Stream for Feed {
    type Item = Result<Event, RequestError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { driver, prefix, cursors, events, reading, has_ended } = &mut *self;
        while events.as_slice().is_empty() && !*has_ended {
            let start = || Start::At(cursors.1.clone());
            let begin =
                || Box::pin(read(driver.clone(), start(), prefix.clone(), driver.timeout() / BLOCK_SHARE)) as Reading;
            let result = ready!(reading.get_or_insert_with(begin).as_mut().poll(context));
            *reading = None;
            match result {
                Ok(batch) => (*cursors, *events) = ((start(), batch.next), batch.events.into_iter()),
                Err(error) => {
                    *has_ended = !is_outage(&error) || driver.has_stopped();
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
        Poll::Ready(events.next().map(Ok))
    }
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").field("position", &self.position()).finish_non_exhaustive()
    }
}

fn is_outage(error: &RequestError) -> bool {
    match error {
        RequestError::Refused { code, .. } => is_transient(*code),
        RequestError::Unknown(_) => true,
        _ => false,
    }
}

async fn read(driver: Driver, start: Start, prefix: Vec<u8>, block: Duration) -> Result<Batch, RequestError> {
    let mut buffer = Vec::new();
    let command = Request { start, prefix, count: BATCH_LEN, block }.command(&mut buffer);
    let submission = Submission { group: Some(NO_GROUP), ..Submission::new(command) };
    let response = repeat(&driver, submission, Repeat::Safe, now().saturating_add(driver.timeout())).await?;
    response.into_optional()?.as_deref().and_then(Batch::decode).ok_or(RequestError::Unexpected)
}
