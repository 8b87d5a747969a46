//! Sends the inquiries about [writes in doubt](super::router), and acts on their verdicts.

use super::dispatch::path_to;
use super::pending::{Pending, Requester};
use super::router::{Connection, Executor, Inquiry, Path, Task};
use super::{Code, Failed, Host, Position, Response, Shard};
use crate::base::scheduler::{Backlog, Job};
use crate::group::output::Token;
use crate::group::{Level, Request};
use crate::machine::classified::{Classified, RequestKind};
use crate::machine::receipts::Verdict;
use crate::protocol::serial::{SenderId, Serial};

impl<O: Copy> Shard<O> {
    /// Names this process in its serials, when the host first tells the time.
    #[inline]
    pub(super) fn name_sender(&mut self, host: &impl Host<O>) {
        if !self.pending.router.has_sender() {
            self.pending.router.set_sender(SenderId::new(self.pending.node(), host.wall_clock_ns()));
            if self.engine.has_read_through() {
                self.pending.router.expect_passing();
            }
        }
    }

    /// Has the local engine append a routed write at once, without a serial. The reply to `request` must wait for the commit at
    /// most. Returns `false`, without effect, if the write needs a serial.
    #[inline]
    pub(super) fn try_append_routed(
        &mut self,
        host: &mut impl Host<O>,
        request: &Request<'_>,
        task: &Task<'_>,
    ) -> bool {
        let write = Classified::of(&task.command);
        if !write.kind.is_resendable() || task.resent_in.is_some() {
            return false;
        }
        let Some(outputs) = self.engine.try_append(host.now(), request, &write) else { return false };
        self.pending.router.track_appended(request.token);
        self.pending.perform(outputs, host);
        true
    }

    /// Adds the connection to the serial of a write, so that its leader knows which writes may pass each other.
    #[inline]
    pub(super) fn with_client(
        &self,
        host: &impl Host<O>,
        requester: Requester<O>,
        task: &Task<'_>,
        serial: Serial,
    ) -> Serial {
        // A write may wait for a load, or for the timers of an instance.
        let may_wait = self.engine.has_read_through() || !self.engine.settings().machines().is_empty();
        if may_wait && task.hops == 0 { serial.with_connection(requester.connection(host)) } else { serial }
    }

    pub(super) fn send_inquiries(&mut self, host: &mut impl Host<O>) {
        if self.send_inquiry(host) {
            // Clients wait for these.
            let is_done = self.try_run(Job::Retries, Backlog::FULL, |shard| {
                while shard.send_inquiry(host) && shard.scheduler().budget().spend(1) {}
                !shard.scheduler().budget().is_spent()
            });
            if is_done != Some(true) {
                self.retry_at = host.now();
            }
        }
    }

    /// Returns whether one was due.
    fn send_inquiry(&mut self, host: &mut impl Host<O>) -> bool {
        let path = |leader, group| path_to(&self.engine, host, leader, group);
        let Some((write, inquiry)) = self.pending.router.next_inquiry(host.now(), path) else { return false };
        let requester = Requester::Inquiry(write);
        match inquiry {
            Inquiry::Send(stored, _, Path::Local) => self.lead(host, requester, &stored.task()),
            Inquiry::Send(stored, leader, Path::Remote(link)) => {
                let task = stored.task();
                if let Some(token) = self.pending.begin(host, requester, Executor::Node(leader), &task) {
                    self.forward(host, link, token, &task);
                }
            }
            Inquiry::GiveUp => self.pending.give_up(host, write),
            Inquiry::Wait => {}
        }
        true
    }

    /// Resends this CPU's writes without a serial whose entries another leader has replaced.
    #[cold]
    pub(super) fn resend_superseded(&mut self, host: &mut impl Host<O>) {
        for write in self.engine.take_superseded() {
            match self.pending.router.restore_copy(write.token, write.slot, &write.command) {
                Some(group) => {
                    let loss_gen = self.table().loss_gen(group);
                    self.pending.resend(host, write.token, loss_gen);
                }
                None => self.pending.perform(self.engine.give_up(&write), host),
            }
        }
    }
}

impl<O: Copy> Pending<O> {
    /// Ends a request with the response of its leader, unless an inquiry may still find out more.
    #[inline]
    pub(super) fn conclude(&mut self, host: &mut impl Host<O>, token: Token, response: &Response<'_>) {
        // Other codes say that the write has caused a panic, or that it has taken effect.
        let is_unknown = matches!(response, Response::Failed(Failed { may_have_run: true, code: Code::Timeout, .. }));
        if !(is_unknown && self.router.try_doubt(host.now(), token)) {
            self.complete(host, token, response);
        }
    }

    /// Handles the response to the inquiry about a write.
    pub(super) fn record_verdict(&mut self, host: &mut impl Host<O>, write: Token, response: &Response<'_>) {
        let Some(task) = self.router.forwarded(write) else { return };
        let is_accepted = task.level == Level::Accepted && task.command.patience_ns() == 0;
        let is_quorum_write = Classified::of(&task.command).kind == RequestKind::Quorum;
        let (at, answer) = match *response {
            Response::Done(at, answer) => (at, answer),
            // The database has refused a row.
            Response::Failed(Failed { may_have_run: true, code: Code::Unavailable, .. }) => {
                return self.complete(host, write, response);
            }
            Response::Accepted(_) | Response::Failed(_) => return self.router.inquire_again(host.now(), write),
        };
        let is_executed = self.router.is_executed(write);
        let reply = if is_executed && is_quorum_write { Verdict::Executed(at.id, answer) } else { Verdict::Forgotten };
        match Verdict::read(answer).unwrap_or(reply) {
            Verdict::Executed(..) | Verdict::Proposed if !is_executed => {
                let connection = self.connection_of(&*host, write);
                self.router.record_executed(host.now(), write, connection);
            }
            Verdict::Executed(id, answer) => {
                let at = Position { id, ..at };
                host.count_resent(true);
                self.complete(
                    host,
                    write,
                    &if is_accepted { Response::Accepted(at) } else { Response::Done(at, answer) },
                );
            }
            Verdict::Unexecuted if !is_executed => self.resend(host, write, at.loss_gen),
            Verdict::Proposed => self.router.inquire_again(host.now(), write),
            // Only an accepted loss takes an entry back.
            Verdict::Forgotten | Verdict::Unexecuted => self.give_up(host, write),
        }
    }

    pub(super) fn connection_of(&self, host: &impl Host<O>, write: Token) -> Connection {
        self.router.origin_of(write)?.connection(host)
    }

    fn resend(&mut self, host: &mut impl Host<O>, write: Token, loss_gen: u64) {
        host.count_resent(false);
        let policy = |requester: Requester<O>| requester.retry_policy(&*host, &self.orphans);
        let connection = self.connection_of(&*host, write);
        let failed = self.router.resend(host.now(), (write, loss_gen), connection, policy);
        self.fail_all(host, failed);
    }

    fn give_up(&mut self, host: &mut impl Host<O>, write: Token) {
        let failed = self.router.take_unresolved(write);
        self.fail_all(host, failed);
    }
}
