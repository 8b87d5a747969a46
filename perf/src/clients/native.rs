//! The native client of quorate as a driver: the polling shape of the library that users link.
//!
//! What is measured is the client as it is, with its bookkeeping and its retries after an overload: a request that was
//! retried has the latency of all its attempts. A request whose outcome the client calls unknown counts as an error.

use std::collections::HashMap;

use anyhow::{Context, Result};
use quorate::client::polling::Client;
use quorate::client::{ClientOptions, Outcome as Ending, SubmitError, Ticket};
use quorate::machine::Call;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Op};
use rapidhash::fast::RandomState;

use crate::clients::connection::Address;
use crate::load::{Admission, Completion, Driver, DriverError, Outcome, RequestId};
use crate::systems::system::{KEY_BYTES, KEYS, write_numbered_key};

/// Sends SETs, or calls of a machine, through one native client.
#[derive(Debug)]
pub struct NativeDriver {
    client: Client,
    /// A prefix, and room for a numbered key.
    key: Vec<u8>,
    value: Vec<u8>,
    /// Encoded calls that are sent in turn instead of SETs.
    calls: Vec<Vec<u8>>,
    /// Keys written in turn.
    keys: u64,
    /// The default hasher would take a fifth of the client's time.
    in_flight: HashMap<Ticket, RequestId, RandomState>,
    refusal: Option<String>,
}

impl NativeDriver {
    /// Connects to a native listener, for up to `window` requests in flight.
    ///
    /// # Errors
    /// There is no connection within the client's own timeout.
    pub fn connect(address: &Address, cluster: &str, window: u32, value: Vec<u8>) -> Result<Self> {
        let (addresses, cluster) = (vec![address.to_string()], cluster.to_owned());
        Self::with_keys(ClientOptions { addresses, cluster, ..ClientOptions::default() }, window, value, KEYS)
    }

    pub(crate) fn with_keys(options: ClientOptions, window: u32, value: Vec<u8>, keys: u64) -> Result<Self> {
        let window = usize::try_from(window).context("a window fits into memory")?;
        let mut driver = Self::over(Client::connect(ClientOptions { window, ..options })?, "", value, keys);
        driver.in_flight.reserve(window);
        Ok(driver)
    }

    /// Writes `keys` keys that begin with `prefix`.
    pub(crate) fn over(client: Client, prefix: &str, value: Vec<u8>, keys: u64) -> Self {
        let key = prefix.bytes().chain([0; KEY_BYTES]).collect();
        Self { client, key, value, calls: Vec::new(), keys, in_flight: HashMap::default(), refusal: None }
    }

    /// Sends `inputs` in turn to the instance at `key` instead.
    pub(crate) fn calling(self, key: &[u8], machine: &str, inputs: &[String]) -> Self {
        let calls = inputs.iter().map(|input| {
            let mut encoded = Vec::new();
            Call::new(key, machine, input.as_bytes()).command(&mut Vec::new()).encode_into(&mut encoded);
            encoded
        });
        Self { calls: calls.collect(), ..self }
    }
}

impl Driver for NativeDriver {
    fn try_send(&mut self, request: RequestId) -> Result<Admission, DriverError> {
        let command = if let Some(index) = request.0.checked_rem(self.calls.len() as u64) {
            Command::decode(&self.calls[usize::try_from(index).expect("below a length")]).map_err(|_| REJECTED)?
        } else {
            write_numbered_key(self.key.last_chunk_mut().expect("it has room for one"), request.0 % self.keys);
            Command { value: &self.value, ..Command::new(Op::Set, &self.key) }
        };
        match self.client.submit(&command) {
            Ok(ticket) => {
                self.in_flight.insert(ticket, request);
                Ok(Admission::Accepted)
            }
            Err(SubmitError::Full { .. }) => Ok(Admission::Full),
            Err(_) => Err(REJECTED),
        }
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> Result<(), DriverError> {
        let (in_flight, refusal) = (&mut self.in_flight, &mut self.refusal);
        let (mut is_known, is_calling) = (true, !self.calls.is_empty());
        self.client.poll(|completion| {
            let Some(request) = in_flight.remove(&completion.ticket) else {
                is_known = false;
                return;
            };
            let is_done = match completion.outcome {
                Ending::Done { answer: Answer::Ok, .. } => true,
                Ending::Done { answer: Answer::Bulk(_), .. } => is_calling,
                _ => false,
            };
            if !is_done && refusal.is_none() {
                *refusal = Some(describe(&completion.outcome));
            }
            let outcome = if is_done { Outcome::Done } else { Outcome::Refused };
            completions.push(Completion { request, outcome });
        });
        if is_known {
            Ok(())
        } else {
            Err(DriverError::Malformed { protocol: "native", what: "completion of an unknown request" })
        }
    }

    fn first_refusal(&self) -> Option<&str> {
        self.refusal.as_deref()
    }
}

fn describe(ending: &Ending<'_>) -> String {
    match ending {
        Ending::Refused(by) => format!("{:?}: {}", by.code, by.text),
        Ending::Unknown(cause) => cause.to_string(),
        Ending::Done { answer: Answer::Error(text), .. } => text.escape_ascii().to_string(),
        Ending::Done { answer, .. } => format!("answer {answer:?}"),
        Ending::Accepted { .. } => "accepted but not committed".to_owned(),
        Ending::Status { .. } => "unsolicited status reply".to_owned(),
    }
}

const REJECTED: DriverError = DriverError::Malformed { protocol: "native", what: "request rejected by the client" };
