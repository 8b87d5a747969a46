//! Orders moves, splits and merges at random while a round runs. Many are refused or cancelled by the faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, anyhow};
use fastrand::Rng;
use quorate::cli::status::ask_node;
use quorate::report::GroupEntry;

use super::nodes::Nodes;

const INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_millis(500);

/// A thread that gives orders until it is stopped or dropped.
#[derive(Debug)]
pub(super) struct Operator {
    thread: Option<JoinHandle<u32>>,
    is_over: Arc<AtomicBool>,
}

impl Operator {
    pub(super) fn start(nodes: u16, seed: u64) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let (mut rng, is_stopped) = (Rng::with_seed(seed), Arc::clone(&is_over));
        let thread = thread::spawn(move || {
            let mut accepted = 0;
            while !is_stopped.load(Ordering::Relaxed) {
                accepted += u32::from(order(&mut rng, nodes).is_some());
                thread::sleep(INTERVAL);
            }
            accepted
        });
        Self { thread: Some(thread), is_over }
    }

    /// Returns how many orders were accepted.
    pub(super) fn stop(mut self) -> Result<u32> {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.take().map_or(Ok(0), JoinHandle::join).map_err(|_| anyhow!("the operator has panicked"))
    }
}

impl Drop for Operator {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// `None` unless the order is accepted.
fn order(rng: &mut Rng, nodes: u16) -> Option<()> {
    let mut asker = Nodes::connect(rng.u16(1..=nodes), TIMEOUT).ok()?;
    let groups = ask_node(&mut asker).ok()?.groups;
    let GroupEntry { group, slots, .. } = rng.choice(&groups)?;
    let line = match rng.u8(..3) {
        0 => format!("PARTITION MOVE {group} LEADER {}", rng.u16(1..=nodes)),
        1 => format!("PARTITION SPLIT {group} INTO {}", rng.u8(2..=3)),
        _ => format!("PARTITION MERGE {group} {}", groups.iter().find(|next| next.slots[0] == slots[1] + 1)?.group),
    };
    asker.ask(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()).ok().map(drop)
}
