//! Retries of the commands that have no order among each other, such as reads. The [sequencer](super::sequencer) retries writes.

use quorate_engine::time::Instant;

use super::driver::Driver;
use crate::blocking::{RequestError, Response};
use crate::retry::{Repeat, Retry};
use crate::{Submission, now};

/// Sends a command until its outcome is final or the deadline passes.
pub(super) async fn repeat(
    driver: &Driver,
    submission: Submission<'_>,
    safety: Repeat,
    deadline: Instant,
) -> Result<Response, RequestError> {
    let mut retry = Retry::new(safety, deadline);
    loop {
        match driver.attempt(submission, retry.attempt_timeout(now(), &submission.command, driver.timeout())).await {
            Ok(response) => return Ok(response),
            Err(error @ (RequestError::Refused { .. } | RequestError::Unknown(_))) if driver.has_stopped() => {
                return Err(retry.conclude(error));
            }
            Err(error) => tokio::time::sleep(retry.pause_after(now(), error)?).await,
        }
    }
}
