//! Detects messages that Mosquitto lost. MQTT itself has no way to report them.
//!
//! Mosquitto numbers a session's packets consecutively before it queues or drops them, and saves the number with the session.
//! So a hole in the ids is a loss, and an id that comes again without the DUP flag shows that the broker has restarted from an
//! older save. Its SQLite store saves no number, so there a session with nothing queued starts again at 1. Other brokers choose ids
//! freely.
//!
//! Mosquitto also publishes a count of drops for all clients. That count starts again with the broker and expires a minute after
//! its last change, so it only confirms holes that prove nothing by themselves.

use rumqttc::Publish;

pub(super) const COUNTER_TOPIC: &str = "$SYS/broker/publish/messages/dropped";
pub(super) const VERSION_TOPIC: &str = "$SYS/broker/version";

#[derive(Default)]
pub(super) struct Drops {
    pub(super) is_mosquitto: bool,
    /// Whether the session may have other filters. A message that matches several uses up an id for each.
    pub(super) may_overlap: bool,
    /// The id of the newest packet, in this run or an earlier one.
    last_id: Option<u16>,
    /// Whether no earlier run can have written a packet after `last_id`.
    pub(super) is_caught_up: bool,
    /// Whether this connection has had no packet yet that was sent for the first time.
    is_resuming: bool,
    /// Whether the last connection has ended with nothing unacknowledged, and no packet has come since.
    pub(super) may_restart: bool,
    has_restarted: bool,
    /// Skipped ids that have not been reported.
    skipped: u64,
    /// The same for holes that overlapping filters explain.
    doubtful: u64,
    /// Doubtful ids that the counter can no longer confirm.
    unconfirmed: u64,
    is_rewound: bool,
    counter: Option<u64>,
}

/// Whether ingest has had a packet before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Novelty {
    New,
    Repeated,
    Unknown,
}

impl Drops {
    /// Continues after `last_id`, where 0 stands for an unknown one.
    pub(super) fn after(last_id: u16) -> Self {
        Self { last_id: (last_id != 0).then_some(last_id), is_resuming: true, ..Self::default() }
    }

    pub(super) fn record_new_session(&mut self) {
        (self.last_id, self.is_resuming) = (Some(u16::MAX), false);
        (self.is_caught_up, self.may_overlap) = (true, false);
    }

    pub(super) fn record_disconnect(&mut self) {
        self.is_resuming = true;
    }

    /// Records the broker's counter and returns whether it shows new drops. It falls when the broker restarts.
    pub(super) fn record_counter(&mut self, counter: u64) -> bool {
        if Some(counter) < self.counter {
            self.unconfirmed += std::mem::take(&mut self.doubtful);
        }
        self.counter.replace(counter) != Some(counter) && counter > 0
    }

    /// Records a packet that has an id.
    pub(super) fn record_packet(&mut self, publish: &Publish) -> Novelty {
        let skipped = self.last_id.map(|last| (u64::from(publish.pkid) + 2 * IDS - u64::from(last) - 1) % IDS);
        let is_behind = skipped.is_some_and(|skipped| skipped > IDS / 2);
        let is_restart = std::mem::take(&mut self.may_restart) && publish.pkid == 1 && !publish.dup;
        // Earlier releases stored no id and acknowledged in any order, so what they left has holes.
        if publish.dup && (is_behind || skipped.is_none()) {
            return if is_behind && self.is_mosquitto { Novelty::Repeated } else { Novelty::Unknown };
        }
        match skipped.unwrap_or(0) {
            1.. if is_restart => self.has_restarted = true,
            _ if is_behind && self.is_resuming => self.is_rewound = true,
            count if self.may_overlap && count <= OVERLAP_MAX => self.doubtful += count,
            count => self.skipped += count,
        }
        self.last_id = Some(publish.pkid);
        self.is_resuming &= publish.dup;
        self.is_caught_up |= !publish.dup;
        if !publish.dup || (self.is_caught_up && self.is_mosquitto) { Novelty::New } else { Novelty::Unknown }
    }

    /// Describes a loss that has not been reported.
    pub(super) fn take_loss(&mut self) -> Option<String> {
        if self.is_mosquitto && std::mem::take(&mut self.is_rewound) {
            return Some(REWOUND.to_owned());
        }
        if let count @ 1.. = std::mem::take(&mut self.unconfirmed) {
            return Some(format!(
                "up to {count} messages may be lost: the MQTT broker skipped their packet ids, and restarted before its \
                 count of drops could confirm that; raise its max_queued_messages"
            ));
        }
        let is_confirmed = self.skipped + self.doubtful <= self.counter.unwrap_or(0);
        let take = |count: &mut u64, is_proven| if is_proven { std::mem::take(count) } else { 0 };
        let lost = take(&mut self.skipped, is_confirmed || self.is_mosquitto) + take(&mut self.doubtful, is_confirmed);
        (lost > 0)
            .then(|| format!("lost {lost} messages: the MQTT broker's queue was full; raise its max_queued_messages"))
    }

    /// Returns a warning that has not been given.
    pub(super) fn take_warning(&mut self) -> Option<&'static str> {
        (self.is_mosquitto && std::mem::take(&mut self.has_restarted)).then_some(RESTARTED)
    }

    /// Returns what [`Self::after`] takes.
    pub(super) fn last_id(&self) -> u16 {
        self.last_id.unwrap_or(0)
    }

    /// Returns a topic for which the broker is known to have a retained message.
    pub(super) fn probe_topic(&self) -> Option<&'static str> {
        if self.is_mosquitto { Some(VERSION_TOPIC) } else { self.counter.map(|_| COUNTER_TOPIC) }
    }
}

/// Packet ids run from 1 to this and wrap.
const IDS: u64 = 65_535;
/// The most ids that overlapping filters are assumed to skip at once.
const OVERLAP_MAX: u64 = 7;
const REWOUND: &str = "messages may be lost or applied twice: the MQTT broker's packet ids went back, so it has \
                       restarted from an older save or dropped over 32,000 messages; lower its autosave_interval, or \
                       raise max_queued_messages";
const RESTARTED: &str = "the MQTT broker's packet ids start again at 1; that is normal after a restart with its SQLite store, \
                         but after a crash it may have lost messages";

#[cfg(test)]
mod tests {
    use rumqttc::QoS;

    use super::*;

    fn packet(pkid: u16) -> Publish {
        Publish { pkid, ..Publish::new("t", QoS::AtLeastOnce, "") }
    }

    fn loss_after(drops: &mut Drops, ids: &[u16]) -> String {
        ids.iter().for_each(|id| _ = drops.record_packet(&packet(*id)));
        drops.take_loss().unwrap_or_default()
    }

    #[test]
    fn a_hole_of_an_unknown_broker_counts_once_the_counter_confirms_it() {
        let mut drops = Drops::after(0);
        assert_eq!(loss_after(&mut drops, &[65_535, 1, 5]), "");
        assert!(drops.record_counter(10));
        assert!(loss_after(&mut drops, &[6]).starts_with("lost 3 "));
        assert_eq!(loss_after(&mut drops, &[7]), "");
        assert_eq!([10, 0, 4].map(|count| drops.record_counter(count)), [false, false, true]);
    }

    #[test]
    fn mosquitto_needs_no_counter_unless_filters_explain_the_hole() {
        let mut drops = Drops { is_mosquitto: true, ..Drops::after(3) };
        assert!(loss_after(&mut drops, &[5]).starts_with("lost 1 "));
        assert!(loss_after(&mut drops, &[40_006]).starts_with("lost 40000 "));
        drops.may_overlap = true;
        assert_eq!(loss_after(&mut drops, &[40_008, 40_010]), "");
        assert!(loss_after(&mut drops, &[40_111]).starts_with("lost 100 "));
    }

    #[test]
    fn doubt_ends_with_the_counter_and_overlap_with_the_session() {
        let mut drops = Drops { is_mosquitto: true, may_overlap: true, ..Drops::after(3) };
        drops.record_counter(2);
        assert_eq!(loss_after(&mut drops, &[9]), "");
        drops.record_counter(0);
        assert!(loss_after(&mut drops, &[10]).starts_with("up to 5 messages may be lost"));
        assert_eq!(loss_after(&mut drops, &[11]), "");
        drops.record_new_session();
        assert!(loss_after(&mut drops, &[2]).starts_with("lost 1 "));
    }

    #[test]
    fn ids_may_start_again_at_1_if_nothing_was_unacknowledged() {
        for (last_id, loss) in [(100, REWOUND), (40_000, "lost 25535 ")] {
            let resume = |may_restart| Drops { is_mosquitto: true, may_restart, ..Drops::after(last_id) };
            let mut drops = resume(true);
            assert_eq!(loss_after(&mut drops, &[1, 2]), "");
            assert_eq!([drops.take_warning(), drops.take_warning()], [Some(RESTARTED), None]);
            assert!(loss_after(&mut drops, &[4]).starts_with("lost 1 "));
            assert!(loss_after(&mut resume(false), &[1]).starts_with(loss));
            assert_ne!(loss_after(&mut resume(true), &[2]), "");
        }
    }

    #[test]
    fn redeliveries_are_told_from_an_older_save() {
        let mut drops = Drops { is_mosquitto: true, ..Drops::after(10) };
        let again = |drops: &mut Drops, id| drops.record_packet(&Publish { dup: true, ..packet(id) });
        assert_eq!([10, 11].map(|id| again(&mut drops, id)), [Novelty::Repeated, Novelty::Unknown]);
        assert_eq!(loss_after(&mut drops, &[12]), "");
        drops.record_disconnect();
        assert_eq!([12, 13].map(|id| again(&mut drops, id)), [Novelty::Repeated, Novelty::New]);
        assert_eq!(loss_after(&mut drops, &[13]), REWOUND);
    }
}
