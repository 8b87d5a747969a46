//! What the CPUs and the sink thread know about the claims that the consistent core has no record of yet.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use quorate_engine::ids::{CpuId, NodeId};
use quorate_engine::sink::Claim;
use quorate_engine::slots::SlotRange;

/// The input of the thread that keeps the [`Acceptance`](quorate_engine::sink::Acceptance).
#[derive(Debug)]
pub(crate) struct ClaimBoard {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    /// By CPU.
    groups: Vec<Vec<Unrecorded>>,
    expires_rows: Option<bool>,
    has_news: bool,
}

/// A group that this node knows no record of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unrecorded {
    pub(crate) slots: SlotRange,
    pub(crate) loss_gen: u64,
    pub(crate) claim: Claim,
    /// The nodes whose own databases must all accept it. Empty if the claim of this node decides.
    pub(crate) witnesses: Vec<NodeId>,
}

/// The contents of the board.
#[derive(Debug)]
pub(crate) struct Claims {
    pub(crate) groups: Vec<Unrecorded>,
    /// The database's setting, once it has accepted a claim.
    pub(crate) expires_rows: Option<bool>,
    /// Whether anything has changed since the last time.
    pub(crate) has_news: bool,
}

impl ClaimBoard {
    pub(super) fn new(cpu_count: u16) -> Self {
        let state = State { groups: vec![Vec::new(); cpu_count.into()], expires_rows: None, has_news: false };
        Self { state: Mutex::new(state), changed: Condvar::new() }
    }

    pub(crate) fn set_groups(&self, cpu: CpuId, groups: Vec<Unrecorded>) {
        self.update(|state| {
            let known = &mut state.groups[usize::from(cpu.0)];
            core::mem::replace(known, groups) != *known
        });
    }

    pub(crate) fn set_expires_rows(&self, expires_rows: bool) {
        self.update(|state| state.expires_rows.replace(expires_rows) != Some(expires_rows));
    }

    pub(super) fn wake(&self) {
        self.update(|_| true);
    }

    /// Returns the contents once they have changed, or after `timeout`.
    pub(crate) fn wait(&self, timeout: Duration) -> Claims {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| !state.has_news, timeout);
        let has_news = core::mem::take(&mut state.has_news);
        Claims { groups: state.groups.concat(), expires_rows: state.expires_rows, has_news }
    }

    /// `change` returns whether it has changed anything.
    fn update(&self, change: impl FnOnce(&mut State) -> bool) {
        let mut state = self.state.lock();
        if change(&mut state) {
            state.has_news = true;
            self.changed.notify_all();
        }
    }
}
