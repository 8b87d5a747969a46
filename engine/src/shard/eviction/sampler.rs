//! Chooses victims among the keys of all replicas of one CPU, whichever node leads them.
//!
//! Each group has a hand that goes round its keys. A round moves the hands on, and takes the candidates with the lowest count,
//! the oldest first. Groups thus compete by the use of their keys, and need no quotas. The candidates of one round may all be
//! popular, as under one hash tag, so a victim must also be in the lowest eighth of about the last lap.
//!
//! # Bounds
//! A round looks at about [`LOOKS_MAX`] keys, in as many slices as that takes, and names about [`NAME_BYTES_MAX`] of them.

use core::ops::Range;
use core::time::Duration;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::frequencies::{COUNT_MAX, RECENT_RANK};
use crate::base::ids::{GroupId, LogIndex};
use crate::base::scheduler::Budget;
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::group::Group;
use crate::machine::keys::kv::{Hand, Sampled};
use crate::util::flat::FlatMap;

const LOOKS_MIN: usize = 64;
const LOOKS_MAX: usize = 4096;
/// A group that is visited shows at least so many keys.
const VISIT_LOOKS_MIN: usize = 8;
/// The budget is asked after so many keys.
const RUN_LOOKS: usize = 128;
/// The number of candidates for each victim that rounds aim at.
const CANDIDATES_PER_VICTIM: usize = 8;
const NAME_BYTES_MAX: usize = 128 << 10;
/// How much later than a write its hint may arrive.
const HINT_LAG: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Sampler {
    hands: FlatMap<GroupId, (Hand, Hinted)>,
    /// The group that was visited last.
    last: GroupId,
    /// How many keys the next round looks at.
    looks: usize,
    /// Of about the last lap: the candidates by count, and all keys.
    histogram: [usize; COUNT_MAX + 1],
    looked: usize,
    sample: Option<Sample>,
}

/// The keys that the round in progress has looked at.
#[derive(Debug, Default)]
struct Sample {
    /// The groups that are left, the next one last, and how many keys each is to show.
    visits: Vec<(GroupId, usize)>,
    candidates: Vec<Candidate>,
    /// Their keys, end to end.
    names: Vec<u8>,
    round: Round,
}

/// Follows a replica's applied index at a distance of at least [`HINT_LAG`].
#[derive(Debug)]
struct Hinted {
    /// The uses of the entries through this one have been counted.
    through: LogIndex,
    next: LogIndex,
    next_since: Instant,
}

impl Hinted {
    fn new(now: Instant, applied: LogIndex) -> Self {
        Self { through: applied, next: applied, next_since: now }
    }

    /// Returns how many of the last entries may not have been counted.
    fn advance(&mut self, now: Instant, applied: LogIndex) -> u64 {
        if self.next_since.saturating_add(HINT_LAG) <= now {
            *self = Self { through: self.next, next: applied, next_since: now };
        }
        applied.0.saturating_sub(self.through.0)
    }
}

/// How selective a round is. Leaders may refuse victims, so rounds without effect become less so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// The least used of the last lap.
    Coldest,
    /// The less used half of this round.
    Coolest,
    Any,
}

/// What a round has found.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The victims of each group, and their bytes.
    pub(super) victims: FlatMap<GroupId, (Victims, usize)>,
    pub(super) looked: usize,
    pub(super) has_candidates: bool,
    /// All keys of the CPU, and an estimate of the evictable ones.
    pub(super) key_count: usize,
    pub(super) evictable_count: usize,
}

/// The keys that a group's leader should evict.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Victims {
    /// What the choosing replica had applied.
    pub(super) seen: LogIndex,
    pub(super) keys: Vec<ByteBuf>,
}

#[derive(Debug)]
struct Candidate {
    group: GroupId,
    /// What its replica had applied.
    seen: LogIndex,
    name: Range<usize>,
    count: usize,
    age: u64,
    bytes: usize,
}

impl Sampler {
    /// Moves the hands on for as long as the budget lasts. Returns whether the round has looked at enough keys. `count_of` returns
    /// the count of an evictable key.
    pub(super) fn sample(
        &mut self,
        (now, engine): (Instant, &Engine),
        count_of: impl Fn(&[u8]) -> Option<usize>,
        budget: &mut Budget,
    ) -> bool {
        let mut sample = self.sample.take().unwrap_or_else(|| self.plan(engine));
        let mut groups: Vec<&Group> = engine.replicas_with_keys().collect();
        groups.sort_unstable_by_key(|group| group.id());
        while let Some((id, share)) = sample.visits.pop() {
            let Ok(at) = groups.binary_search_by_key(&id, |group| group.id()) else { continue };
            let (seen, run) = (groups[at].footprint().0, share.min(RUN_LOOKS));
            let (hand, hinted) = self.hands.entry(id).or_insert_with(|| (Hand::default(), Hinted::new(now, seen)));
            let uncounted = hinted.advance(now, seen);
            sample.round.looked += groups[at].sample(hand, run, |Sampled { key, bytes, age, .. }| {
                let Some(count) = count_of(key) else { return };
                let count = if count == 0 && age < uncounted { RECENT_RANK } else { count };
                let name = sample.names.len()..sample.names.len() + key.len();
                sample.names.extend_from_slice(key);
                sample.candidates.push(Candidate { group: id, seen, name, count, age, bytes });
            });
            sample.visits.extend((share > run).then_some((id, share - run)));
            if !budget.spend(run) {
                break;
            }
        }
        self.sample.insert(sample).visits.is_empty()
    }

    /// Forgets the keys of a round that is no longer needed.
    pub(super) fn abandon(&mut self) {
        self.sample = None;
    }

    /// Ends the round with victims of `bytes`, or as many as it has found. Groups that are `busy` get no victims, but their keys
    /// compete: otherwise the others would lose better ones in their place.
    pub(super) fn choose(&mut self, (bytes, choice): (usize, Choice), is_busy: impl Fn(GroupId) -> bool) -> Round {
        let Sample { mut candidates, names, mut round, .. } = self.sample.take().unwrap_or_default();
        self.record(&candidates, &mut round);
        let found = candidates.len();
        if choice == Choice::Coldest {
            let count_max = self.lowest_eighth();
            candidates.retain(|candidate| candidate.count <= count_max);
        }
        if choice != Choice::Any {
            candidates.sort_by_key(|candidate| (candidate.count, core::cmp::Reverse(candidate.age)));
        }
        if choice == Choice::Coolest {
            candidates.truncate(found.div_ceil(2));
        }
        let (mut missing, mut name_bytes, mut taken) = (bytes, 0, 0);
        for candidate in &candidates {
            if missing == 0 || name_bytes > NAME_BYTES_MAX {
                break;
            } else if !is_busy(candidate.group) {
                let empty = || (Victims { seen: candidate.seen, keys: Vec::new() }, 0);
                let (victims, victim_bytes) = round.victims.entry(candidate.group).or_insert_with(empty);
                victims.seen = victims.seen.min(candidate.seen);
                victims.keys.push(ByteBuf::from(&names[candidate.name.clone()]));
                *victim_bytes += candidate.bytes;
                (missing, name_bytes) = (missing.saturating_sub(candidate.bytes), name_bytes + candidate.name.len());
                taken += 1;
            }
        }
        if missing > 0 || taken * CANDIDATES_PER_VICTIM > found {
            self.looks *= 2;
        } else if 2 * taken * CANDIDATES_PER_VICTIM < found {
            self.looks /= 2;
        }
        round
    }

    /// Begins a round with the next groups.
    fn plan(&mut self, engine: &Engine) -> Sample {
        let mut groups: Vec<&Group> = engine.replicas_with_keys().collect();
        groups.sort_unstable_by_key(|group| (group.id() <= self.last, group.id()));
        if self.hands.len() > groups.len() {
            self.hands.retain(|group, _| engine.has_group(*group));
        }
        self.looks = self.looks.clamp(LOOKS_MIN, LOOKS_MAX);
        let key_count: usize = groups.iter().map(|group| group.key_count()).sum();
        let (mut visits, mut planned) = (Vec::new(), 0);
        for group in groups {
            // In proportion to its keys, so that all hands take about as long for a lap.
            let share =
                (self.looks * group.key_count()).div_ceil(key_count).max(VISIT_LOOKS_MIN).min(group.key_count());
            visits.push((group.id(), share));
            (self.last, planned) = (group.id(), planned + share);
            if planned >= self.looks {
                break;
            }
        }
        visits.reverse();
        Sample { visits, round: Round { key_count, ..Round::default() }, ..Sample::default() }
    }

    /// Adds a round's candidates to the histogram.
    fn record(&mut self, candidates: &[Candidate], round: &mut Round) {
        if self.looked > round.key_count {
            self.histogram.iter_mut().chain([&mut self.looked]).for_each(|count| *count /= 2);
        }
        candidates.iter().for_each(|candidate| self.histogram[candidate.count] += 1);
        self.looked += round.looked;
        round.has_candidates = !candidates.is_empty();
        round.evictable_count = round.key_count * self.histogram.iter().sum::<usize>() / self.looked.max(1);
    }

    /// Returns the highest count among the least used eighth of the candidates.
    fn lowest_eighth(&self) -> usize {
        let (total, mut sum) = (self.histogram.iter().sum::<usize>(), 0_usize);
        let has_enough = |candidates: &usize| {
            sum += candidates;
            sum * CANDIDATES_PER_VICTIM >= total
        };
        self.histogram.iter().position(has_enough).unwrap_or(COUNT_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_resort_takes_the_most_used_key_of_a_round() {
        let victims_of = |choice| {
            let candidate = |(at, count)| Candidate {
                group: GroupId(0),
                seen: LogIndex(0),
                name: at..at + 1,
                count,
                age: 0,
                bytes: 1,
            };
            let candidates = [COUNT_MAX, 2, 1, 3].into_iter().enumerate().map(candidate).collect();
            let sample = Sample { candidates, names: b"abcd".to_vec(), ..Sample::default() };
            let mut sampler = Sampler { sample: Some(sample), ..Sampler::default() };
            let round = sampler.choose((100, choice), |_| false);
            round
                .victims
                .values()
                .flat_map(|(victims, _)| &victims.keys)
                .map(|key| char::from(key[0]))
                .collect::<String>()
        };
        assert_eq!([Choice::Coldest, Choice::Coolest, Choice::Any].map(victims_of), ["c", "cb", "abcd"]);
    }
}
