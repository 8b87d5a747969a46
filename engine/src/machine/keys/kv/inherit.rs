//! Moves whole slots from a retired group to its successor.

use super::Kv;
use crate::base::ids::Slot;

impl Kv {
    /// Takes the keys of the slots that it shares with `source`, and puts their deadlines `delay_ns` later. It must have no key in
    /// these slots, and `source` is good only for other successors afterwards.
    ///
    /// Cost: O(slots), and that of [`Kv::inherit_deadlines`].
    pub(in crate::machine) fn inherit(&mut self, source: &mut Self, delay_ns: u64) {
        let (own, theirs) = (self.slots, source.slots);
        let (mut digest, mut key_count, mut used_bytes) = (0_u64, 0, 0);
        for slot in (own.first.0.max(theirs.first.0)..=own.last.0.min(theirs.last.0)).map(Slot) {
            let (to, from) = (self.position(slot), source.position(slot));
            core::mem::swap(&mut self.tables[to], &mut source.tables[from]);
            let (slot_digest, slot_bytes) = self.slot_sums.inherit(to, (&mut source.slot_sums, from));
            digest = digest.wrapping_add(slot_digest);
            (key_count, used_bytes) = (key_count + self.tables[to].len(), used_bytes + slot_bytes);
        }
        if key_count == source.key_count {
            // So the scrub still finds a digest that was damaged before.
            digest = source.digest;
        }
        (self.digest, source.digest) = (self.digest.wrapping_add(digest), source.digest.wrapping_sub(digest));
        (self.key_count, source.key_count) = (self.key_count + key_count, source.key_count - key_count);
        // A damaged key may claim more bytes than were counted for it.
        (self.used_bytes, source.used_bytes) =
            (self.used_bytes + used_bytes, source.used_bytes.saturating_sub(used_bytes));
        self.expired_count += core::mem::take(&mut source.expired_count);
        self.shares.inherit(&mut source.shares, own);
        self.inherit_deadlines(source, delay_ns);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::slots::{SlotRange, slot_of};
    use crate::base::time::LogTime;
    use crate::machine::database::Database;

    fn of_slots(first: u16, last: u16) -> Kv {
        Kv::new(SlotRange { first: Slot(first), last: Slot(last) })
    }

    /// Adds those of some keys that belong here. Two in three have a deadline.
    fn filled(mut kv: Kv, delay_ns: u64) -> Kv {
        for number in 0..20_000 {
            let key = if number % 100 == 0 { format!("{{db0}}{number}") } else { format!("{number}") };
            if kv.slots.contains(slot_of(key.as_bytes())) {
                kv.put_text(key.as_bytes(), b"v", (number % 3 > 0).then_some(LogTime(1 + number % 50 + delay_ns)));
            }
        }
        kv
    }

    fn assert_same(kv: &Kv, expected: &Kv) {
        kv.check();
        let sums = |kv: &Kv| (kv.digest, kv.stats(LogTime(0)), kv.used_bytes, kv.deadlines.count_due(LogTime(20)));
        assert_eq!(sums(kv), sums(expected));
        let due = |kv: &Kv| {
            let mut due = Vec::new();
            kv.due(LogTime(u64::MAX), usize::MAX, |key, deadline| due.push((deadline, slot_of(key), key.to_vec())));
            assert!(due.is_sorted() && due.len() == kv.deadlines.len());
            assert_eq!(due.first().map(|first| first.0), kv.next_deadline());
            due
        };
        assert_eq!(due(kv), due(expected));
    }

    #[test]
    fn successors_equal_groups_that_were_written_wherever_the_cuts_lie() {
        let database = Database::default().slot().0;
        for [second, third] in [[4096, 8192], [1003, 1009], [database, database + 1], [1, 16_383]] {
            let (mut source, mut merged) = (filled(of_slots(0, 16_383), 0), of_slots(0, 16_383));
            for (first, last) in [(second, third - 1), (third, 16_383), (0, second - 1)] {
                let mut part = of_slots(first, last);
                part.inherit(&mut source, 0);
                source.check();
                assert_same(&part, &filled(of_slots(first, last), 0));
                merged.inherit(&mut part, 7);
            }
            assert_same(&merged, &filled(of_slots(0, 16_383), 7));
        }
    }

    #[test]
    fn a_split_between_blocks_reads_no_key() {
        let mut source = filled(of_slots(0, 16_383), 0);
        // A split that read this item would count its digest, and one that indexed it anew would mend its handle.
        let key = (0..).map(|it| format!("{}", 3 * it + 1)).find(|key| slot_of(key.as_bytes()).0 < 8192).unwrap();
        let item = source.item_mut(key.as_bytes()).unwrap();
        item.set_handle(u32::MAX);
        item.set_stamp(0, crate::base::ids::LogIndex(0));
        let mut part = of_slots(0, 8191);
        part.inherit(&mut source, 0);
        assert_eq!(part.digest, filled(of_slots(0, 8191), 0).digest);
        assert_eq!(part.item(key.as_bytes()).unwrap().indexed().unwrap().1, u32::MAX);
    }
}
