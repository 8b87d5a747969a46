//! The requests that wait until some number of followers hold an entry.

use core::time::Duration;

use super::appender::Appender;
use super::waiters::Waiters;
use crate::base::ids::LogIndex;
use crate::base::limits::MEMBERS_MAX;
use crate::group::Submitted;
use crate::group::output::{Refusal, Token};
use crate::group::replication::progress::Peer;
use crate::group::waiting::{AckPlace, Cause, Kind, Limit, Reply, Waiter};
use crate::machine::command::Command;

impl Waiters<'_> {
    #[cold]
    pub(in crate::group) fn submit_wait(
        &mut self,
        log: &Appender<'_>,
        token: Token,
        command: &Command<'_>,
    ) -> Result<Submitted, Refusal> {
        self.check(Limit::All)?;
        let index = LogIndex(u64::try_from(command.time).unwrap_or(0)).min(log.replica.log.last());
        // No group has `MEMBERS_MAX` followers, so all larger numbers behave alike.
        let need = usize::try_from(command.number).unwrap_or(0).min(MEMBERS_MAX);
        let need = u8::try_from(need).unwrap_or(u8::MAX);
        // The timeout stands in the value: 8 bytes, nanoseconds; 0 waits as long as any request may.
        let timeout = command.value.first_chunk::<8>().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let longest = self.settings.request_timeout;
        let timeout = if timeout == 0 { longest } else { Duration::from_nanos(timeout).min(longest) };
        let key = self.admit(Waiter::new(Kind::Acks { need, index }, token, log.now.saturating_add(timeout)));
        self.list.acks().insert(AckPlace::new(need, index, key), key);
        self.complete_ack_waits(log);
        Ok(Submitted::Taken)
    }

    /// Answers the requests that enough followers have answered.
    pub(in crate::group) fn complete_ack_waits(&mut self, log: &Appender<'_>) {
        while let Some((place, key)) = self.list.acks().take_acked(|index| holders(log.replication.peers(), index)) {
            if let Some(waiter) = self.take(key) {
                self.answer_holders(log, place, waiter.token);
            }
        }
    }

    /// A timeout is no error: the answer says how many followers hold the entry.
    pub(in crate::group) fn on_acks_failed(
        &mut self,
        log: &Appender<'_>,
        place: AckPlace,
        token: Token,
        cause: Cause,
    ) -> Reply {
        self.list.acks().remove(place);
        let Cause::Timeout(_) = cause else { return Reply::Default };
        self.answer_holders(log, place, token);
        Reply::Sent
    }

    fn answer_holders(&mut self, log: &Appender<'_>, place: AckPlace, token: Token) {
        let count = holders(log.replication.peers(), place.index);
        self.answer(token, log.replica.applied, |answer| answer.count(count));
    }
}

/// How many followers hold an entry.
fn holders(peers: &[Peer], index: LogIndex) -> usize {
    peers.iter().filter(|peer| peer.voted >= index).count()
}
