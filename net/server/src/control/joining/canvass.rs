//! Calls every address of some endpoints at once, so that a name or an address that does not answer delays no other.
//!
//! # Bounds
//! An address is called once in a round, and never twice at a time. Beyond `RUNNING_MAX`, calls wait for their turn.
//!
//! # Threads
//! One owner. Each call has a thread, which ends with the call's own timeout if the owner has gone.

use std::collections::{HashSet, VecDeque};
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use super::call::Failure;
use crate::config::Endpoint;
use crate::context::resolver::{Resolver, Unresolved};
use crate::scheduler;

const RUNNING_MAX: usize = 16;
/// How long a round waits for the first lookup of a name. A later round uses a later answer.
const LOOKUP_PATIENCE: Duration = Duration::from_millis(250);
const LOOK_EVERY: Duration = Duration::from_millis(5);

pub(super) struct Canvass<T> {
    call: Arc<Call<T>>,
    /// The addresses of this round.
    asked: HashSet<SocketAddr>,
    waiting: VecDeque<(Endpoint, SocketAddr)>,
    running: HashSet<SocketAddr>,
    sender: mpsc::Sender<Answer<T>>,
    answers: mpsc::Receiver<Answer<T>>,
}

type Call<T> = dyn Fn(SocketAddr) -> Result<T, Failure> + Send + Sync;

pub(super) struct Answer<T> {
    endpoint: Endpoint,
    pub(super) address: SocketAddr,
    pub(super) outcome: Result<T, Failure>,
}

impl<T: Send + 'static> Canvass<T> {
    /// `call` may block for a limited time.
    pub(super) fn new(call: impl Fn(SocketAddr) -> Result<T, Failure> + Send + Sync + 'static) -> Self {
        let (sender, answers) = mpsc::channel();
        let (asked, running) = (HashSet::new(), HashSet::new());
        Self { call: Arc::new(call), asked, waiting: VecDeque::new(), running, sender, answers }
    }

    /// Lets the addresses that have answered be called again.
    pub(super) fn begin_round(&mut self) {
        self.asked = self.running.iter().chain(self.waiting.iter().map(|(_, address)| address)).copied().collect();
    }

    /// Calls the known addresses of `endpoint` that this round lacks.
    pub(super) fn ask(&mut self, resolver: &Resolver, endpoint: &Endpoint) -> Result<(), Unresolved> {
        for address in resolver.addresses(endpoint)? {
            if self.asked.insert(address) {
                self.waiting.push_back((endpoint.clone(), address));
            }
        }
        self.start_waiting();
        Ok(())
    }

    /// Takes an answer, if one arrives within `patience`.
    pub(super) fn take(&mut self, patience: Duration) -> Option<Answer<T>> {
        let answer = self.answers.recv_timeout(patience).ok()?;
        self.running.remove(&answer.address);
        self.start_waiting();
        Some(answer)
    }

    /// Runs a round until `accept` takes an answer, or refuses one with a final failure. Otherwise returns all failures. Blocks.
    pub(super) fn run_round<U>(
        &mut self,
        resolver: &Resolver,
        endpoints: &[Endpoint],
        mut accept: impl FnMut(SocketAddr, T) -> Result<U, Failure>,
    ) -> Result<U, Vec<(Endpoint, Failure)>> {
        self.begin_round();
        let (began, mut failures) = (Instant::now(), Vec::new());
        loop {
            let unresolved: Vec<(&Endpoint, Unresolved)> =
                endpoints.iter().filter_map(|it| Some((it, self.ask(resolver, it).err()?))).collect();
            let is_resolving = unresolved.iter().any(|(_, why)| *why == Unresolved::Pending);
            if self.running.is_empty() && (!is_resolving || began.elapsed() >= LOOKUP_PATIENCE) {
                failures
                    .extend(unresolved.into_iter().map(|(it, why)| (it.clone(), Failure::Transient(why.to_string()))));
                return Err(failures);
            }
            let Some(Answer { endpoint, address, outcome }) = self.take(LOOK_EVERY) else { continue };
            match outcome.map(|answer| accept(address, answer)) {
                Ok(Ok(accepted)) => return Ok(accepted),
                Ok(Err(failure @ Failure::Final(_))) => return Err(vec![(endpoint, failure)]),
                Ok(Err(failure)) | Err(failure) => failures.push((endpoint, failure)),
            }
        }
    }

    fn start_waiting(&mut self) {
        while self.running.len() < RUNNING_MAX
            && let Some((endpoint, address)) = self.waiting.pop_front()
        {
            self.running.insert(address);
            let (call, sender, called) = (Arc::clone(&self.call), self.sender.clone(), endpoint.clone());
            let run = move || {
                // Without an answer, the round would never end.
                let outcome = catch_unwind(AssertUnwindSafe(|| call(address)));
                let outcome = outcome.unwrap_or_else(|_| Err(Failure::Transient("the call has panicked".to_owned())));
                // The owner may have gone.
                let _ = sender.send(Answer { endpoint: called, address, outcome });
            };
            if let Err(error) = scheduler::spawn("join", run) {
                let outcome = Err(Failure::Transient(format!("cannot start a thread: {error}")));
                let _ = self.sender.send(Answer { endpoint, address, outcome });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::resolver::tests::{at, named, resolver, wait_for};

    #[test]
    fn the_last_address_of_a_name_is_reached_past_a_silent_name_a_refusal_and_a_silent_address() {
        let resolver = resolver();
        wait_for(&resolver, "all").unwrap();
        let mut canvass = Canvass::new(|address| {
            while address == at(2) {
                std::thread::park();
            }
            if address == at(3) { Ok("member") } else { Err(Failure::Final("refused".to_owned())) }
        });
        let seeds = [named("silent"), named("all")];
        let found = canvass.run_round(&resolver, &seeds, |address, answer| Ok((address, answer)));
        assert_eq!(found.ok(), Some((at(3), "member")));
    }

    #[test]
    fn a_round_without_an_acceptance_ends_with_one_failure_for_each_address_and_unresolved_name() {
        let resolver = resolver();
        wait_for(&resolver, "all").unwrap();
        // More than may run at once, and the first three again by name.
        let seeds: Vec<Endpoint> =
            (1..=40).map(|host| Endpoint::Ip(at(host))).chain([named("all"), named("silent")]).collect();
        let mut canvass = Canvass::<()>::new(|_| Err(Failure::Transient("down".to_owned())));
        for _ in 0..2 {
            let failures = canvass.run_round(&resolver, &seeds, |_, ()| Ok(())).unwrap_err();
            assert_eq!((failures.len(), &failures[40].0), (41, &named("silent")));
        }
    }
}
