//! Detects messages that Mosquitto dropped from a full queue. MQTT itself has no way to report them.
//!
//! Mosquitto publishes a count of drops for all clients, and numbers a client's packets consecutively before it queues or
//! drops them. Other brokers choose packet ids freely, so a hole in the ids counts only when that counter confirms it.

use rumqttc::{Publish, QoS};

pub(super) const COUNTER_TOPIC: &str = "$SYS/broker/publish/messages/dropped";

#[derive(Default)]
pub(super) struct Drops {
    last_id: Option<u16>,
    /// Skipped ids that have not been reported.
    skipped: u64,
    counter: u64,
}

impl Drops {
    /// Records the broker's counter and returns whether it grew.
    pub(super) fn record_counter(&mut self, counter: u64) -> bool {
        std::mem::replace(&mut self.counter, counter) < counter
    }

    pub(super) fn record_disconnect(&mut self) {
        self.last_id = None;
    }

    /// Records a packet and returns the number of messages newly known to be lost.
    pub(super) fn record_packet(&mut self, publish: &Publish) -> u64 {
        // Redeliveries have holes where others were acknowledged.
        if publish.dup {
            self.last_id = None;
        } else if publish.qos != QoS::AtMostOnce
            && let Some(last) = self.last_id.replace(publish.pkid)
        {
            self.skipped += (u64::from(publish.pkid) + 2 * IDS - u64::from(last) - 1) % IDS;
        }
        if self.skipped <= self.counter { std::mem::take(&mut self.skipped) } else { 0 }
    }
}

/// Packet ids run from 1 to this and wrap.
const IDS: u64 = 65_535;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hole_counts_once_the_counter_confirms_it() {
        let packet = |pkid| Publish { pkid, ..Publish::new("t", QoS::AtLeastOnce, "") };
        let mut drops = Drops::default();
        assert_eq!([65_535, 1, 5].map(|id| drops.record_packet(&packet(id))), [0; 3]);
        assert!(drops.record_counter(10));
        assert_eq!([6, 7].map(|id| drops.record_packet(&packet(id))), [3, 0]);
    }
}
