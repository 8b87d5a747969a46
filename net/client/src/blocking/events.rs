//! The delay buffer on the blocking client.

use std::time::Duration;

use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::events::reply::{Admission, EventInfo, Page, Pending};
use quorate_engine::machine::events::{self, Heartbeat, InvalidEvent, List, NewEvent, StreamOptions};
use quorate_engine::machine::extension::Encoded;

use super::{Client, RequestError};
use crate::Submission;
use crate::wire::Level;

/// One method for each `EVENT.*` command. A `timeout` of zero does not block; keep others below
/// [`request_timeout`](crate::ClientOptions::request_timeout).
///
/// ```no_run
/// use std::time::Duration;
/// use quorate_client::{ClientOptions, blocking::Client};
/// use quorate_engine::machine::events::{List, NewEvent};
///
/// let mut client = Client::connect(ClientOptions::default())?;
/// client.event_add(b"shop", &NewEvent::new(b"buy").id(b"order").after(b"promo"))?;
/// client.event_add(b"shop", &NewEvent::new(b"sale").id(b"promo"))?;
/// let page = client.event_read(b"shop", (List::Applied, "0"), 100, Duration::from_secs(1))?;
/// assert_eq!(page.events[0].id.as_deref(), Some(&b"promo"[..]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// As [`Client::execute`], and [`RequestError::InvalidEvent`] for an argument out of range.
impl Client {
    /// Creates a stream, changes its options or [retires](StreamOptions::retire) sources.
    pub fn event_config(&mut self, stream: &[u8], options: &StreamOptions) -> Result<(), RequestError> {
        self.event_request(options.build(stream), Level::Commit, |_| Some(()))
    }

    /// Adds an event. With an id or a sequence number it is safe to retry.
    pub fn event_add(&mut self, stream: &[u8], event: &NewEvent<'_>) -> Result<Admission, RequestError> {
        self.event_request(event.build(stream), Level::Commit, Admission::parse)
    }

    /// Sends a heartbeat and returns the watermark.
    pub fn event_heartbeat(&mut self, stream: &[u8], heartbeat: &Heartbeat<'_>) -> Result<u64, RequestError> {
        self.event_request(heartbeat.build(stream), Level::Commit, unsigned)
    }

    /// Returns the watermark.
    pub fn event_watermark(&mut self, stream: &[u8]) -> Result<u64, RequestError> {
        self.event_request(events::watermark(stream), Level::Commit, unsigned)
    }

    /// Reads up to `count` events of a list, after a cursor that is `"0"` or [`Page::next`].
    pub fn event_read(
        &mut self,
        stream: &[u8],
        from: (List, &str),
        count: usize,
        timeout: Duration,
    ) -> Result<Page, RequestError> {
        self.event_request(events::read(stream, from, count, timeout), Level::Coherent, Page::parse)
    }

    /// Returns an event, waiting up to `timeout` while it is held; `None` if the id is unknown.
    pub fn event_why(
        &mut self,
        stream: &[u8],
        id: &[u8],
        timeout: Duration,
    ) -> Result<Option<EventInfo>, RequestError> {
        self.event_request(events::why(stream, id, timeout), Level::Coherent, |answer| Some(EventInfo::parse(answer)))
    }

    /// Returns the counters and up to `count` held events.
    pub fn event_pending(&mut self, stream: &[u8], count: usize) -> Result<Pending, RequestError> {
        self.event_request(events::pending(stream, count), Level::Commit, Pending::parse)
    }

    /// Deletes a stream with its held events; returns whether it existed.
    pub fn event_drop(&mut self, stream: &[u8]) -> Result<bool, RequestError> {
        Ok(self.event_request(events::drop_stream(stream), Level::Commit, unsigned)? > 0)
    }

    fn event_request<T>(
        &mut self,
        command: Result<Encoded, InvalidEvent>,
        level: Level,
        parse: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Result<T, RequestError> {
        let response = self.execute_with(&Submission { level, ..Submission::new(command?.command()) })?;
        parse(&response.value.map(|value| value.to_answer()).unwrap_or_default()).ok_or(RequestError::Unexpected)
    }
}

fn unsigned(answer: &[u8]) -> Option<u64> {
    let (Answer::Int(number), _) = Answer::read(answer)? else { return None };
    u64::try_from(number).ok()
}
