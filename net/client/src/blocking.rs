//! A blocking client that executes one command at a time.
//!
//! Replies usually arrive within tens of microseconds, so it polls and yields briefly before it sleeps in the kernel.

pub(crate) mod cache;
mod events;
mod once;
mod quorums;
mod versions;

use std::time::Duration;

use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_engine::machine::command::Command;
use thiserror::Error;

use super::{
    ClientOptions, Completion, ConnectError, CopyCounts, CopyOptions, Outcome, Security, Submission, SubmitError,
    Ticket, Token, UnknownCause, now, polling,
};
use crate::follow::{FollowError, StreamCursor, StreamEntry};
use crate::wire::{Level, RefusalCode};
use cache::Cache;
use once::Sessions;

/// How long to poll and yield before waiting in the kernel.
const YIELD_TIME: Duration = Duration::from_micros(200);
/// Longest single wait in the kernel.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// A client whose calls block until the command completes.
///
/// ```no_run
/// use quorate_client::{blocking::Client, ClientOptions};
///
/// let mut client = Client::connect(ClientOptions::default())?;
/// let token = client.set(b"px:ACME", b"100.25")?;
/// assert_eq!(client.get(b"px:ACME")?.as_deref(), Some(&b"100.25"[..]));
/// println!("entry {} of group {}", token.index, token.group);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Client {
    inner: polling::Client,
    sessions: Sessions,
    cache: Option<Box<Cache>>,
}

/// Fields of a hash with their values, in no particular order.
pub type FieldList = Vec<(Vec<u8>, Vec<u8>)>;

/// The response to a successful command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The log position that was written or read.
    pub token: Token,
    /// The state machine's reply; `None` with [`Level::Accepted`].
    pub value: Option<Value>,
}

impl Response {
    /// Returns the string that was answered, or `None` for nil.
    #[doc(hidden)]
    pub fn into_optional(self) -> Result<Option<Vec<u8>>, RequestError> {
        match self.value {
            Some(Value::Bulk(bytes)) => Ok(Some(bytes)),
            Some(Value::Nil) => Ok(None),
            _ => Err(RequestError::Unexpected),
        }
    }
}

/// An owned reply value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// Success without a value.
    Ok,
    /// A missing value.
    Nil,
    /// An integer.
    Int(i64),
    /// A byte string.
    Bulk(Vec<u8>),
    /// A short word, such as the name of a type.
    Word(String),
    /// A list of values.
    Array(Vec<Value>),
    /// Pairs of values.
    Map(Vec<(Value, Value)>),
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The command was not queued.
    #[error(transparent)]
    Submit(#[from] SubmitError),
    /// The command had no effect and never will.
    #[error("{text}")]
    Refused {
        /// The reason.
        code: RefusalCode,
        /// Two numbers whose meaning depends on `code`.
        details: [u64; 2],
        /// A human-readable message.
        text: String,
    },
    /// The command may or may not have taken effect.
    #[error("outcome unknown: {0}")]
    Unknown(UnknownCause),
    /// The state machine returned an error, such as a wrong type or an overflow, and changed nothing.
    ///
    /// After the code `MACHINEFAULT`, however, the outcome is unknown: the other replicas may have applied the input.
    #[error("{text}")]
    Answer {
        /// The error message, which starts with an upper-case code.
        text: String,
    },
    /// A write with a request id only: the command took effect, but its reply was lost and was too large to be stored
    /// for retries.
    #[error("{text}")]
    Executed {
        /// A message that names the log entry.
        text: String,
    },
    /// The reply has an unexpected type for this command.
    #[error("unexpected reply type for this command")]
    Unexpected,
    /// A command of the delay buffer was not sent, because an argument is out of range.
    #[error(transparent)]
    InvalidEvent(#[from] quorate_engine::machine::events::InvalidEvent),
    /// [`Client::quorum_set`] only: the write is committed, but fewer replicas hold it than requested.
    #[error("{text}")]
    Underreplicated {
        /// A message with the number of replicas that hold it.
        text: String,
    },
}

impl Client {
    /// Connects.
    ///
    /// # Errors
    /// As [`polling::Client::connect`].
    pub fn connect(options: ClientOptions) -> Result<Self, ConnectError> {
        Self::connect_with(options, &Security::default())
    }

    /// Connects with TLS or as a named user.
    ///
    /// # Errors
    /// As [`polling::Client::connect`].
    pub fn connect_with(options: ClientOptions, security: &Security) -> Result<Self, ConnectError> {
        Ok(Self {
            inner: polling::Client::connect_with(options, security)?,
            sessions: Sessions::default(),
            cache: None,
        })
    }

    /// Enables client-side caching. Reads are served locally until the cluster invalidates them.
    ///
    /// A cached reply is stale by at most [`age_max`](CopyOptions::age_max). [`Client::execute_with`] bypasses the
    /// cache if `read_after` is set or the level is not `Commit`.
    ///
    /// ```no_run
    /// # let mut client = quorate_client::blocking::Client::connect(quorate_client::ClientOptions::default())?;
    /// client.keep_copies(quorate_client::CopyOptions::default());
    /// for _ in 0..1_000_000 {
    ///     client.get(b"match:1")?; // asks when it has changed
    /// }
    /// println!("{:?}", client.copy_counts());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn keep_copies(&mut self, options: CopyOptions) {
        self.cache = Some(Box::new(Cache::new(options)));
    }

    /// See [`polling::Client::set_direct_routing`].
    pub fn set_direct_routing(&mut self, is_enabled: bool) {
        self.inner.set_direct_routing(is_enabled);
    }

    /// Returns cache statistics since the call to [`Client::keep_copies`].
    #[must_use]
    pub fn copy_counts(&self) -> CopyCounts {
        self.cache.as_ref().map_or(CopyCounts::default(), |cache| cache.counts)
    }

    /// Executes one command with the default timeout.
    ///
    /// # Errors
    /// See [`RequestError`]. Only after `Unknown` the command may have happened.
    pub fn execute(&mut self, command: &Command<'_>) -> Result<Response, RequestError> {
        self.execute_with(&Submission::new(*command))
    }

    /// Executes one command with options, such as a deadline of its own.
    ///
    /// # Errors
    /// As [`Client::execute`].
    pub fn execute_with(&mut self, submission: &Submission<'_>) -> Result<Response, RequestError> {
        let command = &submission.command;
        let is_kept =
            submission.level == Level::Commit && submission.read_after.is_none() && command.only_key().is_some();
        if is_kept && let Some(copy) = self.find_copy(command) {
            return Ok(copy);
        }
        let executed = self.execute_there(submission);
        let Some(cache) = &mut self.cache else { return executed };
        match &executed {
            Ok(Response { token, value: Some(value) }) if is_kept => {
                let answer = value.to_answer();
                cache.locate(self.inner.group_of(command.routing_key()).unwrap_or(token.group), command, token.group);
                cache.keep(*token, command, &answer);
            }
            _ if command.op.is_write() => {
                // Invalidate regardless of the outcome.
                let group = submission.group.or_else(|| self.inner.group_of(command.routing_key()));
                let group = group.unwrap_or_default();
                cache.forget_written(group, command);
            }
            _ => {}
        }
        cache.start_polls(now(), &mut self.inner);
        executed
    }

    /// Applies pending invalidations, then returns the cached reply to a read if it is still fresh.
    fn find_copy(&mut self, command: &Command<'_>) -> Option<Response> {
        let (cache, group) = (self.cache.as_mut()?, self.inner.group_of(command.routing_key())?);
        self.inner.poll(|completion| cache.handle_completion(&completion));
        let now = now();
        cache.start_polls(now, &mut self.inner);
        let (token, answer) = cache.find(now, group, command)?;
        let (answer, behind) = Answer::read(answer)?;
        let (value, _) = Value::copy(answer, behind)?;
        Some(Response { token, value: Some(value) })
    }

    fn execute_there(&mut self, submission: &Submission<'_>) -> Result<Response, RequestError> {
        let ticket = self.inner.submit_with(submission)?;
        self.wait_for(ticket, response_of)
    }

    /// Returns the next entry of a [stream](crate::follow), or `None` if none is added within `wait`.
    ///
    /// # Errors
    /// See [`FollowError`]. A read is retried for [`ClientOptions::request_timeout`], even if `wait` is shorter.
    pub fn follow(&mut self, cursor: &mut StreamCursor, wait: Duration) -> Result<Option<StreamEntry>, FollowError> {
        let timeout = self.inner.request_timeout();
        cursor.wait_for_entry((wait, timeout), |read| self.repeat(read, now().saturating_add(timeout)))
    }

    /// Returns the status of the connected node as a JSON object.
    ///
    /// # Errors
    /// As [`Client::execute`].
    pub fn status(&mut self) -> Result<String, RequestError> {
        let ticket = self.inner.submit_status()?;
        self.wait_for(ticket, |outcome| match outcome {
            Outcome::Status { json } => Ok(json.to_owned()),
            Outcome::Refused(by) => Err(refused(by)),
            Outcome::Unknown(cause) => Err(RequestError::Unknown(cause)),
            Outcome::Done { .. } | Outcome::Accepted { .. } => Err(RequestError::Unexpected),
        })
    }

    /// Returns the underlying polling client, for inspecting the connection.
    #[must_use]
    pub fn polling(&self) -> &polling::Client {
        &self.inner
    }

    fn wait_for<T>(
        &mut self,
        ticket: Ticket,
        convert: impl Fn(Outcome<'_>) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        let yield_until = now().saturating_add(YIELD_TIME);
        let mut result = None;
        loop {
            self.inner.poll(|completion: Completion<'_>| {
                if completion.ticket == ticket {
                    result = Some(convert(completion.outcome));
                } else if let Some(cache) = &mut self.cache {
                    cache.handle_completion(&completion);
                }
            });
            if let Some(result) = result.take() {
                let is_late = matches!(
                    &result,
                    Err(RequestError::Unknown(UnknownCause::Deadline)
                        | RequestError::Refused { code: RefusalCode::Timeout, .. })
                );
                if is_late {
                    self.inner.leave();
                }
                return result;
            }
            if now() < yield_until {
                std::thread::yield_now();
            } else {
                self.inner.wait(WAIT_MAX);
            }
        }
    }
}

impl Value {
    /// Copies a reply, given its parsed head and the bytes after that head. Also returns the unread bytes. Returns
    /// `None` if the reply contains an error.
    fn copy<'a>(answer: Answer<'a>, behind: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let value = match answer {
            Answer::Ok => Self::Ok,
            Answer::Nil => Self::Nil,
            Answer::Int(number) => Self::Int(number),
            Answer::Bulk(bytes) => Self::Bulk(bytes.to_vec()),
            Answer::Word(word) => Self::Word(String::from_utf8_lossy(word).into_owned()),
            Answer::Error(_) => return None,
            Answer::Array { count, mut rest } => {
                let mut values = Vec::new();
                for _ in 0..count {
                    values.push(Self::take(&mut rest)?);
                }
                return Some((Self::Array(values), rest));
            }
            Answer::Map { count, mut rest } => {
                let mut pairs = Vec::new();
                for _ in 0..count {
                    pairs.push((Self::take(&mut rest)?, Self::take(&mut rest)?));
                }
                return Some((Self::Map(pairs), rest));
            }
        };
        Some((value, behind))
    }

    /// Encodes the value in the engine's reply format.
    fn to_answer(&self) -> Vec<u8> {
        let mut answer = Vec::new();
        self.write(&mut AnswerSink::into(&mut answer));
        answer
    }

    fn write(&self, answer: &mut AnswerSink<'_>) {
        match self {
            Self::Ok => answer.ok(),
            Self::Nil => answer.nil(),
            Self::Int(number) => answer.int(*number),
            Self::Bulk(bytes) => answer.bulk(bytes),
            Self::Word(word) => answer.word(word),
            Self::Array(values) => {
                answer.array(values.len());
                values.iter().for_each(|value| value.write(answer));
            }
            Self::Map(pairs) => {
                answer.map(pairs.len());
                pairs.iter().flat_map(|(name, value)| [name, value]).for_each(|value| value.write(answer));
            }
        }
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        let (answer, behind) = Answer::read(rest)?;
        let (value, behind) = Self::copy(answer, behind)?;
        *rest = behind;
        Some(value)
    }
}

#[doc(hidden)]
pub fn response_of(outcome: Outcome<'_>) -> Result<Response, RequestError> {
    match outcome {
        Outcome::Done { token: _, answer: Answer::Error(text) } => {
            Err(RequestError::Answer { text: String::from_utf8_lossy(&crate::wording::reword(text)).into_owned() })
        }
        Outcome::Done { token, answer } => match Value::copy(answer, &[]) {
            Some((value, _)) => Ok(Response { token, value: Some(value) }),
            None => Err(RequestError::Unexpected),
        },
        Outcome::Accepted { token } => Ok(Response { token, value: None }),
        Outcome::Status { .. } => Err(RequestError::Unexpected),
        Outcome::Refused(by) => Err(refused(by)),
        Outcome::Unknown(cause) => Err(RequestError::Unknown(cause)),
    }
}

#[doc(hidden)]
pub fn refused(by: super::RefusedBy<'_>) -> RequestError {
    RequestError::Refused { code: by.code, details: by.details, text: by.text.to_owned() }
}
