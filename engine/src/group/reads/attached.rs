//! Reads that keep their place between a connection's writes without an entry of their own.
//!
//! An *attached read* belongs to the entry that was the last of the log when it arrived. It is answered right after that entry is
//! applied, and so before any later write. The read lease covers its arrival, so all that had been acknowledged by then is at or
//! before that entry. If its leader is deposed, it [shares the fate](crate::group::takeover::deposed_writes) of the entry.
//!
//! # Invariants
//! *Single reply*: a waiter completes exactly once: completing it also removes it.
//!
//! # Bounds
//! Each read counts as a waiter of the engine, and its shard limits its length.

use crate::base::time::Instant;
use crate::group::leader::applying::BRIEF_BYTES_MAX;
use crate::group::output::OutputQueue;
use crate::group::waiting::{AttachedRead, Limit};
use crate::group::{Group, Request, Shared};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::extension::transaction::REPLY_DROPPED;
use crate::machine::state::State;

impl AttachedRead {
    /// Answers it from the state after its entry. As for a logged read, a long answer is dropped if too many are queued.
    #[inline]
    pub(crate) fn answer(&self, command: &[u8], state: &State, outputs: &mut OutputQueue, answer_bytes_max: usize) {
        let command = Command::decode(command).expect("checked when it was attached");
        let bytes_max = if outputs.answer_bytes() > answer_bytes_max { BRIEF_BYTES_MAX } else { answer_bytes_max };
        outputs.done(self.token, |out| {
            let answer = &mut AnswerSink::into(out);
            if !answer.try_within(bytes_max, |answer| state.read_in(self.slot, self.time, &command, answer)) {
                answer.error(REPLY_DROPPED);
            }
            self.id
        });
    }
}

impl Group {
    /// Attaches a read of keys to the last entry. Returns `false`, without effect, if the read needs an entry of its own.
    #[inline]
    pub(crate) fn try_attach_read(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> bool {
        let Some(index) = self.read_index(shared, now) else { return false };
        let (Some(mut leading), Request { token, slot, .. }) = (self.leading(), *request) else { return false };
        let id = leading.replica.log.last_id();
        let may_attach = id.index > index.commit
            && shared.waiting.check(Limit::All).is_ok()
            && leading.is_last_entry_current(shared, now, slot, command);
        if may_attach {
            let deadline = shared.deadline(now);
            let read = AttachedRead { id, token, slot, time: index.time, deadline };
            leading.leader.waiting.attach(&mut shared.waiting, read, request.command);
        }
        may_attach
    }
}
