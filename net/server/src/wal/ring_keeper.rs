//! The thread that puts back the files of the rings if they are removed while the process runs, as systemd-logind does at a logout.
//!
//! A file without a name cannot get one again. So this thread creates new files, and each CPU copies its ring there. While that
//! fails, the rings are suspended and acknowledgements wait for the disk. A crash before the copy counts as a power cut.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use super::rings::RingDir;
use crate::context::Shared;
use crate::context::rings::RingChange;
use crate::scheduler;

const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Dropping it ends the thread, which drops the [`RingDir`].
#[derive(Debug)]
pub(super) struct RingKeeper(Option<(Sender<()>, JoinHandle<()>)>);

impl RingKeeper {
    pub(super) fn start(dir: RingDir, shared: Arc<Shared>) -> io::Result<Self> {
        let (running, stopped) = channel();
        let thread = scheduler::spawn("rings", move || keep(dir, &shared, &stopped))?;
        Ok(Self(Some((running, thread))))
    }
}

impl Drop for RingKeeper {
    fn drop(&mut self) {
        if let Some((running, thread)) = self.0.take() {
            drop(running);
            // A panic has failed the node already.
            let _ = thread.join();
        }
    }
}

fn keep(mut dir: RingDir, shared: &Shared, stopped: &Receiver<()>) {
    let _guard = shared.panic_guard();
    let post = |changes: Vec<RingChange>| {
        if let Some(rings) = shared.rings.get() {
            rings.set_changes(changes);
            shared.exchange.post_ring_change();
        }
    };
    let mut is_suspended = false;
    while stopped.recv_timeout(CHECK_EVERY) == Err(RecvTimeoutError::Timeout) {
        if !is_suspended && dir.is_intact() {
            continue;
        }
        match dir.recreate() {
            Ok(mappings) => {
                is_suspended = false;
                post(mappings.into_iter().map(RingChange::Move).collect());
                tracing::warn!(
                    path = %dir.path().display(),
                    "the ring of the write-ahead log was removed, and is put back; if a logout has removed it, run \
                     `loginctl enable-linger`"
                );
            }
            Err(_) if is_suspended => {}
            Err(error) => {
                is_suspended = true;
                post(dir.suspensions());
                tracing::warn!(
                    path = %dir.path().display(),
                    %error,
                    "the ring of the write-ahead log was removed and cannot be put back, so every write waits for the disk; \
                     make sure that node.ring_dir exists and has room, or restart the node"
                );
            }
        }
    }
}
