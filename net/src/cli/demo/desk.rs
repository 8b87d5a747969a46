//! Exactly-once requests for the demos, across node failures.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::REPLY_TIMEOUT;
use crate::cli::cluster::status::{TIMEOUT, ask_node, failure};
use crate::cli::local_cluster::LocalCluster;
use crate::cli::resp_client::{AskError, Asker, Reply};
use crate::cli::{Exit, Failure};

/// A client that retries each request until its outcome is known.
pub(super) struct Desk {
    addresses: Vec<String>,
    /// Which of them it talks to.
    at: usize,
    asker: Option<Asker>,
    /// What its requests are called, once it has opened a session.
    session: Option<String>,
    count: u64,
    /// How long it waits for a node before it tries the next.
    timeout: Duration,
    is_interrupted: Arc<AtomicBool>,
}

impl Desk {
    /// Asks the nodes of a cluster.
    pub(super) fn of(cluster: &LocalCluster) -> Self {
        let addresses = cluster.nodes().iter().map(|node| node.resp_address()).collect();
        let is_interrupted = Arc::clone(cluster.is_interrupted());
        Self { addresses, at: 0, asker: None, session: None, count: 0, timeout: REPLY_TIMEOUT, is_interrupted }
    }

    /// Like [`Self::of`], but soon gives up on a node, which may be paused.
    pub(super) fn with_short_timeout(cluster: &LocalCluster) -> Self {
        Self { timeout: TIMEOUT, ..Self::of(cluster) }
    }

    /// Waits for a lease and returns its token. It lasts so long that it does not expire on a busy machine.
    ///
    /// # Errors
    /// No node answers, or one refuses a lease that is not held.
    pub(super) fn acquire(&mut self, resource: &str, holder: &str, options: &[&str]) -> Result<String, Failure> {
        let request = ["LEASE.GRANT", resource, holder, "PX", "120000", "WAIT", "1000"];
        loop {
            match self.ask(&[&request[..], options].concat())? {
                Reply::Error(text) if text.starts_with("LEASEHELD") => {}
                Reply::Error(text) => return Err(Failure::new(Exit::Failed, anyhow::anyhow!("{holder}: {text}"))),
                granted => return Ok(granted.field("token").text()),
            }
        }
    }

    /// Renews a lease a last time, for one second, as a holder that then stalls.
    ///
    /// # Errors
    /// No node answers.
    pub(super) fn abandon(&mut self, resource: &str, token: &str) -> Result<(), Failure> {
        // A retry is refused if the lease has expired meanwhile, which is the aim.
        self.ask(&["LEASE.KEEPALIVE", resource, "PX", "1000", "FENCE", token]).map(drop)
    }

    /// Makes later requests in the slot of `key` idempotent.
    ///
    /// # Errors
    /// No node answers.
    pub(super) fn open_session(&mut self, key: &str) -> Result<(), Failure> {
        let Reply::Bulk(session) = self.ask(&["REQUEST.SESSION", key])? else {
            return Err(Failure::new(Exit::Failed, anyhow::anyhow!("no session for {key}")));
        };
        self.session = Some(String::from_utf8_lossy(&session).into_owned());
        Ok(())
    }

    /// Tries the nodes in turn until the outcome is known. An error reply is returned as a reply.
    ///
    /// # Errors
    /// The outcome is still unknown after a minute, or the demo is interrupted.
    pub(super) fn ask(&mut self, request: &[&str]) -> Result<Reply, Failure> {
        self.count += 1;
        let id = self.session.as_ref().map(|session| format!("{session}-{}", self.count));
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            if self.is_interrupted.load(Ordering::Relaxed) {
                return Err(Failure::new(Exit::Failed, anyhow::anyhow!("interrupted")));
            }
            match self.try_ask(id.as_deref(), request) {
                Ok(reply) => return Ok(reply),
                Err(AskError::Refused { text, .. }) if !is_passing(&text) => return Ok(Reply::Error(text)),
                Err(error) if Instant::now() > deadline => return Err(failure(error)),
                Err(_) => {
                    (self.at, self.asker) = ((self.at + 1) % self.addresses.len(), None);
                    std::thread::sleep(RETRY_AFTER);
                }
            }
        }
    }

    /// Pipelines requests, and retries one by one those without a definite reply. They must be safe to repeat in any order.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub(super) fn ask_all(&mut self, requests: &[Vec<String>]) -> Result<Vec<Reply>, Failure> {
        let pipelined = self.try_ask_all(requests);
        if pipelined.is_err() {
            self.asker = None;
        }
        let (mut pipelined, mut replies) = (pipelined.unwrap_or_default().into_iter(), Vec::new());
        for request in requests {
            let definite = pipelined.next().filter(|reply| !matches!(reply, Reply::Error(text) if is_passing(text)));
            replies.push(match definite {
                Some(reply) => reply,
                None => self.ask(&request.iter().map(String::as_str).collect::<Vec<_>>())?,
            });
        }
        Ok(replies)
    }

    fn try_ask_all(&mut self, requests: &[Vec<String>]) -> Result<Vec<Reply>, AskError> {
        let asker = self.connection()?;
        for request in requests {
            asker.push(&request.iter().map(String::as_bytes).collect::<Vec<_>>());
        }
        requests.iter().map(|_| asker.receive()).collect()
    }

    fn connection(&mut self) -> Result<&mut Asker, AskError> {
        let asker = match self.asker.take() {
            Some(asker) => asker,
            None => Asker::connect(&self.addresses[self.at], None, self.timeout)?,
        };
        Ok(self.asker.insert(asker))
    }

    fn try_ask(&mut self, id: Option<&str>, request: &[&str]) -> Result<Reply, AskError> {
        let asker = self.connection()?;
        if let Some(id) = id {
            asker.ask(&[b"REQUEST.ID", id.as_bytes()])?;
        }
        let request: Vec<&[u8]> = request.iter().map(|word| word.as_bytes()).collect();
        asker.ask(&request)
    }
}

/// Whether an error is transient, or leaves the outcome unknown.
fn is_passing(text: &str) -> bool {
    ["UN", "NO", "OVERLOAD", "LOADING"].iter().any(|code| text.starts_with(code))
}

/// Waits until all nodes have executed the same, and returns whether they are in the same state.
///
/// # Errors
/// They do not come to the same entry within a minute.
pub(super) fn are_equal(cluster: &LocalCluster) -> Result<bool, Failure> {
    let deadline = Instant::now() + WAIT_MAX;
    while Instant::now() < deadline {
        let report = |address: String| ask_node(&mut Asker::connect(&address, None, TIMEOUT)?);
        let holders = cluster.nodes().iter().filter(|node| !node.is_cache());
        let reports = holders.map(|node| report(node.resp_address())).collect::<Result<Vec<_>, _>>();
        if let Ok(reports) = reports {
            let groups = |report: usize| reports[report].groups.iter();
            let is_even = |report| {
                groups(report).zip(groups(0)).all(|(one, other)| {
                    one.digest_index == other.digest_index && one.applied == one.commit && one.learners.is_empty()
                })
            };
            if (0..reports.len()).all(is_even) {
                let is_same = |report| groups(report).zip(groups(0)).all(|(one, other)| one.digest == other.digest);
                return Ok((0..reports.len()).all(is_same));
            }
        }
        std::thread::sleep(RETRY_AFTER);
    }
    Err(Failure::new(Exit::Failed, anyhow::anyhow!("the replicas did not converge within {WAIT_MAX:?}")))
}

const WAIT_MAX: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::is_passing;

    #[test]
    fn a_request_is_repeated_until_the_database_has_answered() {
        assert!(is_passing("LOADING the database has not answered yet"));
        assert!(!is_passing("LOADFAILED the table does not exist"));
    }
}
