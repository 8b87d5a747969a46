//! Drivers that keep one prepared command in flight.

use anyhow::Result;
use quorate::client::{ClientOptions, Outcome as Ending, Submission, polling};
use quorate::machine::{Call, Machine as _};
use quorate::node::{Handle, Pending};
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::Command;

use super::book::Book;
use crate::load::{Admission, Completion, Driver, DriverError, Outcome, RequestId};
use crate::systems::process::await_ready;

const REJECTED: DriverError = DriverError::Malformed { protocol: "native", what: "request rejected by the client" };

/// Sends encoded commands in turn through the native client.
pub(super) struct Client {
    client: polling::Client,
    commands: Vec<Vec<u8>>,
    in_flight: Option<RequestId>,
    refusal: Option<String>,
}

/// Sends one encoded command through the handle of a node in this process.
pub(super) struct Member {
    handle: Handle,
    command: Vec<u8>,
    in_flight: Option<(RequestId, Pending)>,
    refusal: Option<String>,
}

/// Returns a cycle of orders around one price. About half of them trade, and the others expire.
pub(super) fn orders(key: &[u8]) -> Vec<Vec<u8>> {
    let mut rng = fastrand::Rng::with_seed(1);
    let order = |number: usize| {
        let (side, account) = (["BUY", "SELL"][number % 2], number / 2 % 500);
        call(key, &format!("{side} {account} {} 1 100", rng.u32(95..=105)))
    };
    (0..10_000).map(order).collect()
}

/// Returns a cycle in which two accounts take turns to offer a lot, which the other buys one by one. Each purchase is one fill.
pub(super) fn fill_inputs() -> Vec<String> {
    let mut cycle = Vec::new();
    for (seller, buyer) in [(1, 2), (2, 1)] {
        cycle.push(format!("SELL {seller} 100 500"));
        cycle.extend(std::iter::repeat_n(format!("BUY {buyer} 100 1"), 500));
    }
    cycle
}

/// Returns the calls of [`fill_inputs`].
pub(super) fn fills(key: &[u8]) -> Vec<Vec<u8>> {
    fill_inputs().iter().map(|input| call(key, input)).collect()
}

pub(super) fn call(key: &[u8], input: &str) -> Vec<u8> {
    let mut encoded = Vec::new();
    Call::new(key, Book::NAME, input.as_bytes()).command(&mut Vec::new()).encode_into(&mut encoded);
    encoded
}

impl Client {
    pub(super) fn connect(options: ClientOptions, commands: Vec<Vec<u8>>) -> Result<Self> {
        Ok(Self { client: polling::Client::connect(options)?, commands, in_flight: None, refusal: None })
    }

    /// Waits until its first command succeeds, which needs the activation of the machine.
    pub(super) fn when_active(mut self) -> Result<Self> {
        await_ready("the order book", &mut [], || {
            self.try_send(RequestId(0))?;
            while self.in_flight.is_some() {
                self.poll(&mut Vec::new())?;
                std::thread::yield_now();
            }
            self.refusal.take().map_or(Ok(()), |refusal| Err(anyhow::Error::msg(refusal)))
        })?;
        Ok(self)
    }
}

impl Driver for Client {
    fn try_send(&mut self, request: RequestId) -> Result<Admission, DriverError> {
        if self.in_flight.is_some() {
            return Ok(Admission::Full);
        }
        let at = usize::try_from(request.0 % self.commands.len() as u64).expect("below a length");
        self.client.submit(&Command::decode(&self.commands[at]).map_err(|_| REJECTED)?).map_err(|_| REJECTED)?;
        self.in_flight = Some(request);
        Ok(Admission::Accepted)
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> Result<(), DriverError> {
        self.client.poll(|completion| {
            let is_done = matches!(completion.outcome, Ending::Done { answer: Answer::Ok | Answer::Bulk(_), .. });
            let refusal = (!is_done).then(|| format!("{:?}", completion.outcome));
            completions.extend(self.in_flight.take().map(|request| complete(request, refusal, &mut self.refusal)));
        });
        Ok(())
    }

    fn first_refusal(&self) -> Option<&str> {
        self.refusal.as_deref()
    }
}

impl Member {
    pub(super) fn new(handle: Handle, command: Vec<u8>) -> Self {
        Self { handle, command, in_flight: None, refusal: None }
    }
}

impl Driver for Member {
    fn try_send(&mut self, request: RequestId) -> Result<Admission, DriverError> {
        if self.in_flight.is_some() {
            return Ok(Admission::Full);
        }
        let submission = Submission::new(Command::decode(&self.command).map_err(|_| REJECTED)?);
        self.in_flight = Some((request, self.handle.submit(&submission).map_err(|_| REJECTED)?));
        Ok(Admission::Accepted)
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> Result<(), DriverError> {
        if let Some((request, pending)) = self.in_flight.take_if(|(_, pending)| pending.is_ready()) {
            completions.push(complete(request, pending.wait().err().map(|error| error.to_string()), &mut self.refusal));
        }
        Ok(())
    }

    fn first_refusal(&self) -> Option<&str> {
        self.refusal.as_deref()
    }
}

fn complete(request: RequestId, refusal: Option<String>, first_refusal: &mut Option<String>) -> Completion {
    let outcome = if refusal.is_some() { Outcome::Refused } else { Outcome::Done };
    *first_refusal = first_refusal.take().or(refusal);
    Completion { request, outcome }
}
