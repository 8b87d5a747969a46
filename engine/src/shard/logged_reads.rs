//! Sends a pipelined read through the log, so that the writes behind it need not wait for its reply.
//!
//! An ordinary read may be delayed at its leader, or be sent again, and then sees a later state. So later writes of its slot wait
//! for it, and a pipeline in one slot takes a round trip for each change from reading to writing. A *logged read* is a write
//! without effect: it runs at its entry, and after a failover its receipt has the reply.
//!
//! At the leader's own node no receipt is needed, so the read is only attached to the last entry, which costs the followers nothing.
//! If another leader replaces that entry, the read is resent as a logged one.

use super::router::{Effect, Task};
use super::{Code, Failed, Host, Response, Shard, is_panic};
use crate::machine::answer::Answer;
use crate::machine::extension::transaction::{self, REPLY_DROPPED};

const UNANSWERED: &str = "UNAVAILABLE the read has no reply, because its group lost its leader or is too slow; retry";
const DROPPED: &str = "OVERLOAD 1000 the replies of this pipeline do not fit limits.output_max; read less at a time";

impl<O: Copy> Shard<O> {
    /// Executes a read that starts with [`Order::Log`](super::Order::Log). Cost: allocates, unless it is attached.
    #[inline]
    pub fn submit_logged(&mut self, host: &mut impl Host<O>, origin: O, read: &Task<'_>) {
        if !self.try_attach(host, origin, read) {
            self.log_read(host, origin, read);
        }
    }

    #[inline]
    fn try_attach(&mut self, host: &impl Host<O>, origin: O, read: &Task<'_>) -> bool {
        let now = host.now();
        if host.other_owner(read.group).is_some() {
            return false;
        }
        let Some(token) = self.pending.begin_attached(now, origin, read.group) else { return false };
        if !self.engine.try_attach_read(now, &read.request(token), &read.command) {
            self.pending.router.complete(token);
            return false;
        }
        self.engine.record_ingress(read.group, host.is_stationary(origin));
        self.record_use(host, origin, read);
        true
    }

    #[inline(never)]
    fn log_read(&mut self, host: &mut impl Host<O>, origin: O, read: &Task<'_>) {
        let logged = transaction::logged_read(&read.command);
        self.submit(host, origin, &Task::new(read.group, read.slot, logged.as_bytes()));
    }
}

/// Delivers the outcome of a logged read as that of a read.
pub(super) fn respond<O>(host: &mut impl Host<O>, origin: O, response: &Response<'_>) {
    match refusal_for(response) {
        None => host.respond(origin, Effect::None, response),
        Some(refusal) => host.respond(origin, Effect::None, &refusal.into()),
    }
}

/// Returns what replaces an error that only a write can get. A read has no effect, so its client may retry.
fn refusal_for(response: &Response<'_>) -> Option<Failed> {
    match response {
        Response::Done(_, answer) => {
            matches!(Answer::read(answer), Some((Answer::Error(text), _)) if text == REPLY_DROPPED.as_bytes())
                .then(|| Failed::refused(Code::Overload, DROPPED).with([1000, 0]))
        }
        // A retry may cause another panic.
        Response::Failed(failed) if failed.may_have_run && !is_panic(&failed.text) => {
            Some(Failed::refused(Code::Unavailable, UNANSWERED))
        }
        Response::Failed(_) | Response::Accepted(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::answer::AnswerSink;
    use crate::shard::Position;

    #[test]
    fn a_logged_read_fails_only_in_ways_that_allow_a_retry() {
        let error = |text: &str| {
            let mut answer = Vec::new();
            AnswerSink::into(&mut answer).error(text);
            refusal_for(&Response::Done(Position::NONE, &answer)).map(|failed| (failed.code, failed.may_have_run))
        };
        assert_eq!([error(REPLY_DROPPED), error("WRONGTYPE")], [Some((Code::Overload, false)), None]);
        let unknown = Failed::unknown(Code::Timeout, "UNKNOWN").into();
        assert_eq!(refusal_for(&unknown), Some(Failed::refused(Code::Unavailable, UNANSWERED)));
    }
}
