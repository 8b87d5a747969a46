//! [Follows a stream](crate::follow) from a task.

use std::fmt;
use std::pin::Pin;

use quorate_engine::machine::extension::Encoded;

use super::driver::Driver;
use super::retry::repeat;
use crate::blocking::{RequestError, Response};
use crate::follow::{FollowError, StreamCursor, StreamEntry, StreamId, block_within};
use crate::retry::Repeat;
use crate::{Submission, now};

type Reading = Pin<Box<dyn Future<Output = Result<Response, RequestError>> + Send>>;

/// Receives the entries of a stream. It takes one place in its client's window, and delays no other command.
pub struct Follower {
    driver: Driver,
    cursor: StreamCursor,
    /// Outlives a cancelled call. A busy `select!` would otherwise fill the window with reads, and finish none.
    reading: Option<Reading>,
}

impl Follower {
    pub(super) fn new(driver: Driver, cursor: StreamCursor) -> Self {
        Self { driver, cursor, reading: None }
    }

    /// Waits for the next entry. Cancel-safe: dropping the future loses neither an entry nor a gap.
    ///
    /// # Errors
    /// See [`FollowError`]. During an outage, it fails once per request timeout.
    pub async fn recv(&mut self) -> Result<StreamEntry, FollowError> {
        let Self { driver, cursor, reading } = self;
        loop {
            if let Some(entry) = cursor.take_entry() {
                return Ok(entry);
            }
            let begin = || Box::pin(read(driver.clone(), cursor.request(block_within(driver.timeout())))) as Reading;
            let result = reading.get_or_insert_with(begin).await;
            *reading = None;
            cursor.record(result?)?;
        }
    }

    /// Returns the id of the last entry received, after which a new cursor can resume.
    #[must_use]
    pub fn position(&self) -> StreamId {
        self.cursor.position()
    }
}

impl fmt::Debug for Follower {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Follower").field("position", &self.position()).finish_non_exhaustive()
    }
}

async fn read(driver: Driver, request: Encoded) -> Result<Response, RequestError> {
    let deadline = now().saturating_add(driver.timeout());
    repeat(&driver, Submission::new(request.command()), Repeat::Safe, deadline).await
}
