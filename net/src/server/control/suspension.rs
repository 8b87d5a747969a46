//! Takes a node out of the consistent core while its store cannot be written, and back in afterwards.
//!
//! To the other core nodes this is a crash and a restart: whatever the core did since the failed write is discarded
//! unsent, and it resumes from the file. Meanwhile the node works like one outside the core, and keeps its data.

use std::fs;
use std::time::Duration;

use super::dispatch::links::Link;
use super::store::Store;
use super::{Control, Part};
use crate::io::transport::Close;
use crate::server::control::store_of;

const RETRY_EVERY: Duration = Duration::from_secs(1);
/// Free space needed to resume, so that the next write does not fail again.
const HEADROOM_BYTES: usize = 1 << 20;

impl Control {
    /// Must follow every call that may write to the store, before anything is sent or read from the core.
    pub(super) fn suspend_if_store_failed(&mut self) {
        let (Part::Core(_, store) | Part::Joining(store)) = &self.part else { return };
        let Some(error) = store.write_failure() else { return };
        tracing::error!(
            path = %store_of(&self.facts).0.display(),
            %error,
            "cannot write the core store; this node keeps serving data but does not vote; free space or repair the disk, and \
             it resumes without a restart"
        );
        self.part = Part::Suspended { retry_at: self.now.saturating_add(RETRY_EVERY) };
        self.reconnect();
    }

    pub(super) fn try_resume(&mut self) {
        match &mut self.part {
            Part::Suspended { retry_at } if *retry_at <= self.now => *retry_at = self.now.saturating_add(RETRY_EVERY),
            _ => return,
        }
        let Some(store) = self.reopen() else { return };
        tracing::info!("the core store is writable again; rejoining the consistent core");
        self.part = Part::new(&self.facts, store);
        self.suspend_if_store_failed();
        self.reconnect();
    }

    /// Whether a majority of core nodes is connected and, as far as this node can tell, not suspended.
    pub(super) fn reaches_majority(&self) -> bool {
        // Core nodes show each other their stores when they connect, unless they are suspended.
        let has_store = |link: &&Link| {
            matches!(self.part, Part::None)
                || self.visitors.iter().any(|visitor| visitor.node == Some(link.node) && visitor.shown.is_some())
        };
        let others = self.links.iter().filter(has_store).filter_map(Link::up).count();
        2 * (others + usize::from(self.core().is_some())) > self.facts.settings.core_nodes().len()
    }

    /// New connections tell both ends that consensus messages were dropped, and whether this node has a store.
    fn reconnect(&mut self) {
        for visitor in &mut self.visitors {
            visitor.is_over = true;
            self.outbox.close(visitor.conn, Close::Now);
        }
        self.links.iter().filter_map(Link::conn).for_each(|conn| self.outbox.close(conn, Close::Now));
    }

    fn reopen(&self) -> Option<Store> {
        let (path, identity) = store_of(&self.facts);
        let probe = path.with_extension("probe");
        let written = fs::write(&probe, vec![0xA5; HEADROOM_BYTES]);
        written.and(fs::remove_file(&probe)).ok()?;
        Store::open(&path, &identity)
            .inspect_err(|error| tracing::warn!(%error, "cannot reopen the core store"))
            .ok()?
    }
}
