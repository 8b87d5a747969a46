//! A node's reply to `INFO`, and what two replies say about the data between them.

pub(super) struct Info(String);

impl Info {
    pub(super) fn new(text: String) -> Self {
        Self(text)
    }

    pub(super) fn field(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.field(name)?.parse().ok()
    }

    /// Returns the databases that have keys.
    pub(super) fn databases(&self) -> impl Iterator<Item = i64> {
        self.0.lines().filter_map(|line| line.strip_prefix("db")?.split_once(':')?.0.parse().ok())
    }

    /// Returns whether a field of some hash has an expiry.
    pub(super) fn has_expiring_fields(&self) -> bool {
        let counts = ["subexpiry=", "keys_with_volatile_items="];
        counts.iter().any(|name| self.0.split(name).skip(1).any(|count| !count.starts_with('0')))
    }

    pub(super) fn is_quorate(&self) -> bool {
        self.field("quorate_version").is_some()
    }

    pub(super) fn is_replica(&self) -> bool {
        self.field("role") == Some("slave")
    }

    /// Counts the replicas that could be promoted. A backup tool has no port.
    pub(super) fn replica_count(&self) -> usize {
        let is_online = |line: &&str| line.starts_with("slave") && line.contains(",state=online");
        self.0.lines().filter(is_online).filter(|line| !line.contains(",port=0,")).count()
    }

    /// Returns the event, if any, by which the node may have lost data since `earlier`.
    pub(super) fn break_since(&self, earlier: &Self) -> Option<&'static str> {
        let differs = |name: &str| self.field(name) != earlier.field(name);
        // Quorate's `run_id` is an incarnation, which another node or a new cluster may have too.
        let is_younger = self.number("uptime_in_seconds") < earlier.number("uptime_in_seconds");
        // A primary also gets a new id with its first replica. Only a promotion keeps the old one as the second.
        let has_second_id = self.field("master_replid2").is_some_and(|id| id.bytes().any(|digit| digit != b'0'));
        if differs("run_id") || (self.is_quorate() && (differs("process_id") || is_younger)) {
            Some("has restarted or failed over")
        } else if differs("role") || (!self.is_replica() && has_second_id && differs("master_replid2")) {
            Some("has changed its role")
        } else if self.is_replica() && differs("master_replid") {
            Some("follows a new or restarted primary")
        } else if self.number("core_loss_gens") > earlier.number("core_loss_gens") {
            Some("was recovered with accept-loss")
        } else {
            None
        }
    }

    /// Returns whether this is a promoted replica of `primary` that has all the writes which that had made.
    pub(super) fn succeeds(&self, primary: &Self) -> bool {
        self.field("master_replid2") == primary.field("master_replid")
            && self.number("second_repl_offset") > primary.number("master_repl_offset")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(fields: &str) -> Info {
        Info::new(fields.replace(' ', "\r\n"))
    }

    #[test]
    fn only_events_that_can_lose_data_are_breaks() {
        let primary = "role:master master_replid:a master_replid2:00";
        let quorate = "quorate_version:1 process_id:1 uptime_in_seconds:9 core_loss_gens:0";
        for (earlier, changed, expected) in [
            (primary, "master_replid:b", None),
            (primary, "master_replid:c master_replid2:b", Some("has changed its role")),
            (primary, "role:slave", Some("has changed its role")),
            ("role:slave master_replid:a", "master_replid:b", Some("follows a new or restarted primary")),
            (quorate, "uptime_in_seconds:10", None),
            (quorate, "uptime_in_seconds:2", Some("has restarted or failed over")),
            (quorate, "core_loss_gens:1", Some("was recovered with accept-loss")),
        ] {
            assert_eq!(info(&format!("{changed} {earlier}")).break_since(&info(earlier)), expected, "{changed}");
        }
    }

    #[test]
    fn a_lagging_or_foreign_replica_is_no_successor() {
        let primary = info("master_replid:a master_repl_offset:70");
        assert!(info("master_replid2:a second_repl_offset:71").succeeds(&primary));
        assert!(!info("master_replid2:a second_repl_offset:70").succeeds(&primary));
        assert!(!info("master_replid2:b second_repl_offset:99").succeeds(&primary));
    }
}
