//! The groups that must not serve because the database may have rows which they lack, and the requests that wait for them.
//!
//! [`Acceptance`](super::sink::Acceptance) decides which groups those are. A claim takes milliseconds, so the leader lets requests
//! wait for it, in their order. They get `LOADING` once it is refused or overdue.
//!
//! # Bounds
//! [`WAITING_BYTES_MAX`] on one CPU, and one more request. Requests wait for half the request timeout, at most [`WAIT_MAX`],
//! counted from the first of their group.

use core::time::Duration;

use super::router::{StoredTask, Task};
use super::sink::Claim;
use super::{Code, Failed};
use crate::base::ids::GroupId;
use crate::base::time::Instant;
use crate::util::flat::FlatMap;

const WAITING_BYTES_MAX: usize = 16 << 20;
const WAIT_MAX: Duration = Duration::from_secs(5);

/// `R` names a requester.
#[derive(Debug)]
pub(super) struct LoadingGroups<R> {
    groups: FlatMap<GroupId, Loading<R>>,
    wait: Duration,
    waiting_bytes: usize,
}

#[derive(Debug)]
struct Loading<R> {
    claim: Claim,
    /// When requests stop waiting, once one has arrived.
    deadline: Option<Instant>,
    waiting: Vec<(R, StoredTask)>,
}

impl<R> LoadingGroups<R> {
    pub(super) fn new(request_timeout: Duration) -> Self {
        Self { groups: FlatMap::new(), wait: WAIT_MAX.min(request_timeout / 2), waiting_bytes: 0 }
    }

    #[inline]
    pub(super) fn has(&self, group: GroupId) -> bool {
        !self.groups.is_empty() && self.groups.contains_key(&group)
    }

    /// Whether some request waits.
    #[inline]
    pub(super) fn has_waiting(&self) -> bool {
        self.waiting_bytes > 0
    }

    /// Replaces the groups. Returns the requests of those that have changed, to be executed again before any other.
    pub(super) fn replace(&mut self, claims: &FlatMap<GroupId, Claim>) -> Vec<(R, StoredTask)> {
        let due = self.take(|group, loading| claims.get(&group) != Some(&loading.claim));
        self.groups.retain(|group, loading| claims.get(group) == Some(&loading.claim));
        for (&group, &claim) in claims.iter() {
            self.groups.entry(group).or_insert(Loading { claim, deadline: None, waiting: Vec::new() });
        }
        due
    }

    /// Has a request wait at its leader, and returns whether it does. One that `needs_rows` never runs here.
    ///
    /// # Errors
    /// `LOADING`, with the cause.
    pub(super) fn try_park(
        &mut self,
        now: Instant,
        (requester, task): (R, &Task<'_>),
        needs_rows: bool,
    ) -> Result<bool, Failed> {
        let Some(loading) = self.groups.get_mut(&task.group) else { return Ok(false) };
        if !needs_rows && loading.waiting.is_empty() {
            return Ok(false);
        }
        let deadline = *loading.deadline.get_or_insert(now.saturating_add(self.wait));
        let may_wait = !loading.waiting.is_empty() || (loading.claim != Claim::Refused && now < deadline);
        if !may_wait || self.waiting_bytes >= WAITING_BYTES_MAX {
            return Err(refusal(task.group, loading.claim));
        }
        let stored = StoredTask::of(task);
        self.waiting_bytes += cost_of::<R>(task);
        loading.waiting.push((requester, stored));
        Ok(true)
    }

    /// Takes the requests that have waited long enough, or whose group has another leader, to be executed again.
    pub(super) fn take_due(&mut self, now: Instant, leads: impl Fn(GroupId) -> bool) -> Vec<(R, StoredTask)> {
        self.take(|group, loading| loading.deadline.is_some_and(|at| at <= now) || !leads(group))
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        if !self.has_waiting() {
            return None;
        }
        self.groups.values().filter(|loading| !loading.waiting.is_empty()).filter_map(|loading| loading.deadline).min()
    }

    fn take(&mut self, is_due: impl Fn(GroupId, &Loading<R>) -> bool) -> Vec<(R, StoredTask)> {
        let mut due = Vec::new();
        if self.has_waiting() {
            for (_, loading) in self.groups.iter_mut().filter(|(group, loading)| is_due(**group, loading)) {
                due.append(&mut loading.waiting);
            }
            self.waiting_bytes -= due.iter().map(|(_, stored)| cost_of::<R>(&stored.task())).sum::<usize>();
        }
        due
    }
}

fn cost_of<R>(task: &Task<'_>) -> usize {
    size_of::<(R, StoredTask)>() + task.bytes.len()
}

fn refusal(group: GroupId, claim: Claim) -> Failed {
    let text = match claim {
        Claim::Unanswered => format!(
            "LOADING the database has not answered yet, and may have rows that group {group} lacks; see SINK STATUS"
        ),
        Claim::Accepted => format!(
            "LOADING the database of another node may have rows that group {group} lacks; see SINK STATUS on every node"
        ),
        Claim::Refused => format!(
            "LOADING the database has rows of group {group} that are lost here, or from another cluster; restore them with \
             `quorate sink load`, or discard them with SINK OVERWRITE"
        ),
    };
    Failed::refused(Code::Unavailable, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::Slot;
    use crate::machine::command::{Command, Op};

    const GROUP: GroupId = GroupId(3);
    const LATE: Instant = Instant(2_000_000_000);

    fn loading(claim: Claim) -> LoadingGroups<u8> {
        let mut groups = LoadingGroups::new(Duration::from_secs(2));
        assert!(groups.replace(&FlatMap::from([(GROUP, claim)])).is_empty());
        groups
    }

    fn arrive(groups: &mut LoadingGroups<u8>, now: Instant, requester: u8, needs_rows: bool) -> Result<bool, Failed> {
        let mut bytes = Vec::new();
        Command::new(Op::Get, b"k").encode_into(&mut bytes);
        groups.try_park(now, (requester, &Task::new(GROUP, Slot(0), &bytes)), needs_rows)
    }

    #[test]
    fn requests_wait_for_the_claim_in_their_order() {
        let mut groups = loading(Claim::Unanswered);
        let parked = [(0, false), (1, true), (2, false)].map(|(id, needs)| arrive(&mut groups, Instant(0), id, needs));
        assert_eq!(parked, [Ok(false), Ok(true), Ok(true)]);
        assert!(groups.take_due(Instant(1), |_| true).is_empty());
        assert_eq!(Vec::from_iter(groups.replace(&FlatMap::new()).into_iter().map(|(id, _)| id)), [1, 2]);
        assert!(!groups.has_waiting() && !groups.has(GROUP));
    }

    #[test]
    fn a_refused_or_overdue_claim_lets_no_request_wait() {
        let mut groups = loading(Claim::Unanswered);
        assert_eq!(arrive(&mut groups, Instant(0), 1, true), Ok(true));
        assert_eq!(groups.take_due(LATE, |_| true).len(), 1);
        for mut groups in [groups, loading(Claim::Refused)] {
            assert!(arrive(&mut groups, LATE, 1, true).unwrap_err().text.starts_with("LOADING"));
            assert_eq!(arrive(&mut groups, LATE, 2, false), Ok(false));
        }
    }
}
