//! The metrics of version vectors.

use quorate_engine::versions::Stats;

use super::{Labels, Page, whole};
use crate::server::context::census::Census;

impl Page {
    /// Adds the sums over all CPUs, unless one has not answered.
    pub(super) fn versions(&mut self, census: &[Option<Census>]) {
        if census.iter().any(Option::is_none) {
            return;
        }
        let sum = |of: fn(&Stats) -> u64| whole(census.iter().flatten().map(|census| of(&census.versions)).sum());
        let help = "Versioned writes held here that are not logged yet";
        self.one("vv_pending_writes", help, sum(|stats| stats.pending_writes as u64));
        self.one("vv_pending_bytes", "Memory of pending versioned writes", sum(|stats| stats.pending_bytes as u64));
        for (name, help, count) in [
            ("vv_writes", "Versioned writes accepted from clients", sum(|stats| stats.accepted)),
            ("vv_conflicts", "Conflicts applied by the current replicas here", sum(|stats| stats.conflicts)),
            ("vv_sent_bytes", "Bytes of anti-entropy messages sent", sum(|stats| stats.sent_bytes)),
            ("vv_retirements", "Retirements of replaced actors appended, one per slot", sum(|stats| stats.retirements)),
        ] {
            self.counter(name, help, [(Labels::new(), count)]);
        }
    }
}
