//! The task that owns the polling client, and sleeps on its sockets in Tokio's reactor.

use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use quorate_engine::machine::command::{Command, Op};
use quorate_engine::time::Instant;
use tokio::io::unix::AsyncFd;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::ids::RequestIds;
use super::jobs;
use super::sequencer::{self, Sequencer};
use super::tickets::TicketMap;
use super::write::{Ended, Write};
use crate::blocking::{RequestError, Response, refused, response_of};
use crate::connection::Connection;
use crate::polling::{self, Sleep};
use crate::retry::secret;
use crate::wire::RefusalCode;
use crate::{RefusedBy, Submission, UnknownCause, now};

const IDLE_SLEEP: Duration = Duration::from_secs(1);
/// The sleep of a task that cannot register a socket, for lack of descriptors.
const BLIND_SLEEP: Duration = Duration::from_millis(1);
/// The jobs that the task takes between two polls.
const JOBS_PER_TURN: usize = 1024;
const STOPPED: RefusedBy<'static> =
    RefusedBy { code: RefusalCode::Stopping, details: [0; 2], text: "UNAVAILABLE the client's runtime has shut down" };

/// The callers' side of the task.
#[derive(Clone, Debug)]
pub(super) struct Driver {
    jobs: jobs::Sender<Job>,
    window: Arc<Semaphore>,
    timeout: Duration,
}

/// Small, because the queue moves it.
#[derive(Debug)]
enum Job {
    Attempt(Box<Attempt>),
    Write(Box<Write>, oneshot::Sender<Ended>),
}

#[derive(Debug)]
struct Attempt {
    command: Vec<u8>,
    /// Its own command is a placeholder.
    options: Submission<'static>,
    caller: Caller,
}

/// The task keeps it until the command completes, so a dropped future frees its place then, and not before.
#[derive(Debug)]
struct Caller {
    reply: oneshot::Sender<Result<Response, RequestError>>,
    _place: OwnedSemaphorePermit,
}

impl sequencer::Caller for oneshot::Sender<Ended> {
    fn is_waiting(&self) -> bool {
        !self.is_closed()
    }

    fn finish(self, ended: Ended) {
        // Its future may have been dropped.
        let _ = self.send(ended);
    }
}

impl Driver {
    /// Half of the client's window is for writes.
    pub(super) fn spawn(client: polling::Client) -> Self {
        let (jobs, queue) = jobs::channel(client.window());
        let (window, timeout) = (client.window() / 2, client.request_timeout());
        let slots = client.slot_map().expect("the handshake has brought it");
        let writes = Sequencer::new(RequestIds::new(slots, timeout, [secret(), secret()]), window);
        tokio::spawn(Task { client, writes, callers: TicketMap::default(), sockets: Vec::new() }.run(queue));
        Self { jobs, window: Arc::new(Semaphore::new(window)), timeout }
    }

    /// Executes a write, with its retries. It has its place in the order once the future has been polled.
    pub(super) async fn write(&self, write: Write) -> Ended {
        let (reply, replied) = oneshot::channel();
        let _queued = self.jobs.send(Job::Write(Box::new(write), reply)).ok_or_else(|| refused(STOPPED))?;
        replied.await.unwrap_or(Err(RequestError::Unknown(UnknownCause::ConnectionLost)))
    }

    /// Returns the default and longest timeout of a command.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sends a command once. Waiting for the window counts toward `timeout`.
    pub(super) async fn attempt(
        &self,
        submission: Submission<'_>,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        let deadline = now().saturating_add(timeout);
        let place = tokio::time::timeout(timeout, Arc::clone(&self.window).acquire_owned()).await;
        let place = place.ok().and_then(Result::ok).ok_or_else(|| refused(RefusedBy::TIMED_OUT))?;
        let ((reply, replied), mut command) = (oneshot::channel(), Vec::new());
        submission.command.encode_into(&mut command);
        let Submission { level, read_after, group, .. } = submission;
        let timeout = Some(deadline.since(now()));
        let options = Submission { command: Command::new(Op::Get, b""), level, timeout, read_after, group };
        let job = Job::Attempt(Box::new(Attempt { command, options, caller: Caller { reply, _place: place } }));
        let _queued = self.jobs.send(job).ok_or_else(|| refused(STOPPED))?;
        replied.await.unwrap_or(Err(RequestError::Unknown(UnknownCause::ConnectionLost)))
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.jobs.is_closed()
    }
}

struct Task {
    client: polling::Client,
    writes: Sequencer<oneshot::Sender<Ended>>,
    callers: TicketMap<Caller>,
    /// Duplicates of the client's sockets, by the id of their connection.
    sockets: Vec<(u64, AsyncFd<OwnedFd>)>,
}

impl Task {
    /// Runs until all clones are dropped and their commands have completed.
    async fn run(mut self, mut queue: jobs::Receiver<Job>) {
        loop {
            // One reading of the clock serves all jobs of a turn, and another all its replies.
            let (mut taken_at, mut replied_at) = (None, None);
            for job in queue.take(JOBS_PER_TURN) {
                self.submit(*taken_at.get_or_insert_with(now), job);
            }
            self.client.poll(|completion| {
                if let Some(caller) = self.callers.remove(&completion.ticket) {
                    // Its future may have been dropped.
                    let _ = caller.reply.send(response_of(completion.outcome));
                } else {
                    let at = *replied_at.get_or_insert_with(now);
                    self.writes.complete(at, completion.ticket, response_of(completion.outcome));
                }
            });
            self.writes.advance(now(), &mut |attempt| self.client.submit_with(attempt));
            if self.callers.is_empty() && self.writes.is_empty() && queue.is_finished() {
                return;
            }
            if let Some(job) = self.sleep(&mut queue).await {
                self.submit(now(), job);
            }
        }
    }

    fn submit(&mut self, now: Instant, job: Job) {
        match job {
            Job::Attempt(attempt) => {
                let Attempt { command, options, caller } = *attempt;
                let command = Command::decode(&command).expect("encoded by `attempt`");
                match self.client.submit_with(&Submission { command, ..options }) {
                    Ok(ticket) => drop(self.callers.insert(ticket, caller)),
                    Err(error) => drop(caller.reply.send(Err(error.into()))),
                }
            }
            Job::Write(write, reply) => {
                self.writes.push(now, write, reply);
                self.writes.advance(now, &mut |attempt| self.client.submit_with(attempt));
            }
        }
    }

    /// Waits for a socket, a timer of the client, or a job.
    async fn sleep(&mut self, queue: &mut jobs::Receiver<Job>) -> Option<Job> {
        self.sockets.retain(|(id, _)| self.client.connections().any(|connection| connection.id() == *id));
        let longest = self.writes.wake_at().map_or(IDLE_SLEEP, |at| at.since(now()).min(IDLE_SLEEP));
        let is_idle = self.callers.is_empty() && self.writes.is_empty();
        // The reactor reports only changes, and a poll may have left input unread.
        let Some(sleep) = self.client.prepare_wait(longest).filter(|sleep| !sleep.poll(Duration::ZERO)) else {
            tokio::task::yield_now().await;
            return None;
        };
        let Sleep { timeout, connections } = sleep;
        let is_blind = connections.iter().any(|(connection, _)| register(&mut self.sockets, connection).is_err());
        let watched: Vec<(u64, bool)> = connections.iter().map(|(it, wants_write)| (it.id(), *wants_write)).collect();
        let mut timer = pin!(tokio::time::sleep(if is_blind { timeout.min(BLIND_SLEEP) } else { timeout }));
        poll_fn(|context| match queue.poll_recv(context) {
            Poll::Ready(job) if job.is_some() || is_idle => Poll::Ready(job),
            _ if take_readiness(&self.sockets, &watched, context) => Poll::Ready(None),
            _ => timer.as_mut().poll(context).map(|()| None),
        })
        .await
    }
}

#[expect(unsafe_code, reason = "Tokio cannot check that a descriptor stays open")]
fn register(sockets: &mut Vec<(u64, AsyncFd<OwnedFd>)>, connection: &Connection) -> io::Result<()> {
    if sockets.iter().all(|(id, _)| *id != connection.id()) {
        let duplicate = connection.as_fd().try_clone_to_owned()?;
        // SAFETY: the `AsyncFd` owns the descriptor, and nothing replaces or closes it before it is dropped.
        sockets.push((connection.id(), unsafe { AsyncFd::register(duplicate) }?));
    }
    Ok(())
}

/// Returns whether a watched socket has become ready, and otherwise registers the task with all of them.
fn take_readiness(sockets: &[(u64, AsyncFd<OwnedFd>)], watched: &[(u64, bool)], context: &mut Context<'_>) -> bool {
    let mut is_ready = false;
    for (id, socket) in sockets {
        let Some((_, wants_write)) = watched.iter().find(|(watched, _)| watched == id) else { continue };
        let writable = if *wants_write { socket.poll_write_ready(context) } else { Poll::Pending };
        for readiness in [socket.poll_read_ready(context), writable] {
            is_ready |= readiness.map_ok(|mut guard| guard.clear_ready()).is_ready();
        }
    }
    is_ready
}
