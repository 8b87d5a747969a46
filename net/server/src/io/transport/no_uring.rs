//! A stub of the io_uring transport for systems other than Linux. Opening it always fails.

use std::convert::Infallible;

use thiserror::Error;

use super::address::{Address, ConnId, ListenOptions, ListenerId};
use super::rings::Rings;
use super::settings::TransportSettings;
use super::socket::ListenError;
use super::waker::Waker;
use super::{Handler, TurnStats, Wait};

/// Why io_uring cannot be used here.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum UringRefusal {
    /// This is not Linux.
    #[error("io_uring is an interface of Linux")]
    NotLinux,
}

/// A placeholder that cannot be constructed on this system.
#[derive(Debug)]
pub struct UringTransport {
    never: Infallible,
    pub(super) rings: Rings,
}

pub(super) fn open(_settings: &TransportSettings) -> Result<(UringTransport, String), UringRefusal> {
    Err(UringRefusal::NotLinux)
}

impl UringTransport {
    pub(super) fn turn<H: Handler>(&mut self, _handler: &mut H, _wait: Wait) -> TurnStats {
        match self.never {}
    }

    pub(super) fn listen(&mut self, _address: &Address, _options: ListenOptions) -> Result<ListenerId, ListenError> {
        match self.never {}
    }

    pub(super) fn local_address(&self, _listener: ListenerId) -> Option<&Address> {
        match self.never {}
    }

    pub(super) fn stop_listening(&mut self, _listener: ListenerId) {
        match self.never {}
    }

    pub(super) fn flush_now(&mut self, _outbox: &mut super::Outbox) {
        match self.never {}
    }

    pub(super) fn has_input(&mut self) -> bool {
        match self.never {}
    }

    pub(super) fn socket(&self, _conn: ConnId) -> Option<&socket2::Socket> {
        match self.never {}
    }

    pub(super) fn waker(&self) -> Waker {
        match self.never {}
    }
}
