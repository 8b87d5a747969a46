//! A sample application state machine that counts the inputs under each key.
#![expect(deprecated, reason = "it must keep working")]

use crate::base::ids::Slot;
use crate::machine::command::{items, push_item};
use crate::machine::hosted::{Applied, StateMachine};
use crate::util::flat::FlatMap;

/// Input counts by slot and key.
#[derive(Debug, Default)]
pub(in crate::testing::sim) struct Counts(FlatMap<Slot, FlatMap<Vec<u8>, u64>>);

impl StateMachine for Counts {
    fn apply(&mut self, at: &Applied<'_>, _input: &[u8], reply: &mut Vec<u8>) {
        let count = self.0.entry(at.slot).or_default().entry(at.key.to_vec()).or_default();
        *count += 1;
        reply.extend(count.to_string().bytes());
    }

    fn ask(&self, slot: Slot, _question: &[u8], reply: &mut Vec<u8>) {
        let all: u64 = self.0.get(&slot).into_iter().flat_map(FlatMap::values).sum();
        reply.extend(all.to_string().bytes());
    }

    fn snapshot(&self, slot: Slot, out: &mut Vec<u8>) {
        for (key, count) in self.0.get(&slot).into_iter().flatten() {
            push_item(out, key);
            push_item(out, &count.to_le_bytes());
        }
    }

    fn restore(&mut self, slot: Slot, snapshot: &[u8]) -> bool {
        let all: Vec<&[u8]> = items(snapshot).collect();
        let (pairs, _) = all.as_chunks::<2>();
        let pairs =
            pairs.iter().map(|[key, count]| Some((key.to_vec(), u64::from_le_bytes((*count).try_into().ok()?))));
        let counts: Option<FlatMap<Vec<u8>, u64>> = pairs.collect();
        self.0.remove(&slot);
        let is_one = counts.is_some();
        self.0.extend(counts.filter(|counts| !counts.is_empty()).map(|counts| (slot, counts)));
        is_one
    }
}
