//! Reads a pipe on its own thread, so that a replay keeps sending and can be stopped while its input pauses.
//!
//! # Bounds
//! At most [`ROWS_AHEAD_MAX`] rows are read ahead.

use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::cli::data::replay_options::warn;
use crate::connectors::feed::{Feed, FeedError, Reader, Row};

/// A feed that can tell whether a read would block.
pub(super) struct Pipe {
    rows: Receiver<Result<Row, FeedError>>,
    next: Option<Result<Row, FeedError>>,
    thread: Option<JoinHandle<()>>,
}

impl Pipe {
    /// Starts the thread, which also prints the reader's warnings. A blocked read ends only with the process.
    pub(super) fn spawn(mut reader: Reader) -> Self {
        let (sender, rows) = sync_channel(ROWS_AHEAD_MAX);
        let thread = thread::spawn(move || {
            loop {
                let mut row = Row::default();
                let read = reader.read(&mut row);
                warn(reader.take_warnings());
                if matches!(read, Ok(false)) || sender.send(read.map(|_| row)).is_err() {
                    return;
                }
            }
        });
        Self { rows, next: None, thread: Some(thread) }
    }
}

impl Feed for Pipe {
    fn read(&mut self, row: &mut Row) -> Result<bool, FeedError> {
        let Some(next) = self.next.take().or_else(|| self.rows.recv().ok()) else {
            // A reader that panicked must not look like the end of the input.
            if let Some(Err(panic)) = self.thread.take().map(JoinHandle::join) {
                std::panic::resume_unwind(panic);
            }
            return Ok(false);
        };
        *row = next?;
        Ok(true)
    }

    fn wait_until_ready(&mut self, timeout: Duration) -> bool {
        if self.next.is_none() {
            match self.rows.recv_timeout(timeout) {
                Ok(next) => self.next = Some(next),
                Err(error) => return error == RecvTimeoutError::Disconnected,
            }
        }
        true
    }
}

/// Enough to fill the default window.
const ROWS_AHEAD_MAX: usize = super::WINDOW_DEFAULT;
