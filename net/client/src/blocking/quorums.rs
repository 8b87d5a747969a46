//! Quorum reads and writes on the blocking client.

use quorate_engine::machine::extension::quorum::QuorumCommand;
use quorate_engine::quorum::{Advice, ConfigStatus, QuorumConfig, ReadOptions, ReadReply, WriteQuorum, WriteReply};

use super::{Client, RequestError};

/// Requests with their own read or write quorum.
///
/// ```no_run
/// use quorate_client::{ClientOptions, blocking::Client};
/// use quorate_engine::quorum::{ReadOptions, WriteQuorum};
///
/// let mut client = Client::connect(ClientOptions::default())?;
/// let written = client.quorum_set(b"patient:7", b"insulin", WriteQuorum::All)?;
/// let read = client.quorum_get(b"patient:7", ReadOptions::default())?;
/// assert!(read.index >= written.index);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
impl Client {
    /// Reads a string once a read quorum has confirmed it. Never answers from the client's own copies.
    ///
    /// # Errors
    /// As [`Client::execute`]. An R that is out of range or does not intersect W is a [`RequestError::Answer`].
    pub fn quorum_get(&mut self, key: &[u8], options: ReadOptions) -> Result<ReadReply, RequestError> {
        self.request_quorum(QuorumCommand::Get { key, options }, ReadReply::parse)
    }

    /// Sets a string and waits until the replicas that `quorum` names hold it.
    ///
    /// # Errors
    /// As [`Client::execute`], and [`RequestError::Underreplicated`] if the write committed on fewer replicas.
    pub fn quorum_set(&mut self, key: &[u8], value: &[u8], quorum: WriteQuorum) -> Result<WriteReply, RequestError> {
        match self.request_quorum(QuorumCommand::Set { key, value, quorum }, WriteReply::parse) {
            Err(RequestError::Answer { text }) if text.starts_with("UNDERREPLICATED") => {
                Err(RequestError::Underreplicated { text })
            }
            result => result,
        }
    }

    /// Returns N, R and W, and how many groups have yet to reach them.
    ///
    /// # Errors
    /// As [`Client::execute`].
    pub fn quorum_config(&mut self) -> Result<ConfigStatus, RequestError> {
        self.request_quorum(QuorumCommand::Status, ConfigStatus::parse)
    }

    /// Changes N, R and W. Returns once the consistent core has stored them; the groups follow.
    ///
    /// # Errors
    /// As [`Client::execute`]. Fewer than N nodes being up is a [`RequestError::Answer`].
    pub fn set_quorum_config(&mut self, config: QuorumConfig) -> Result<(), RequestError> {
        self.request_quorum(QuorumCommand::Configure(config), |_| Some(()))
    }

    /// Returns the latency and fault tolerance of each W, as measured by the node that this client is connected to.
    ///
    /// # Errors
    /// As [`Client::execute`].
    pub fn quorum_advise(&mut self) -> Result<Vec<Advice>, RequestError> {
        self.request_quorum(QuorumCommand::Advise, Advice::parse_all)
    }

    fn request_quorum<T>(
        &mut self,
        command: QuorumCommand<'_>,
        parse: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Result<T, RequestError> {
        let value = self.execute(&command.encode().command())?.value.ok_or(RequestError::Unexpected)?;
        parse(&value.to_answer()).ok_or(RequestError::Unexpected)
    }
}
