//! Checks against true time how a key with a long time to live ages, while wall clocks are wrong.

use core::ops::RangeInclusive;

use crate::machine::answer::Answer;
use crate::machine::command::{Command, Flags, Op};
use crate::testing::sim::plan::MS;
use crate::testing::sim::wall_clocks::TIME_ERROR_MAX_NS;

const TTL_NS: u64 = 600_000 * MS;

/// Sets a key, and then keeps reading its time to live.
#[derive(Debug)]
pub(super) struct Aging {
    key: String,
    /// The true times between which it was set.
    set: Option<RangeInclusive<u64>>,
}

impl Aging {
    pub(super) fn new(key: String) -> Self {
        Self { key, set: None }
    }

    pub(super) fn next(&self) -> Command<'_> {
        let key = self.key.as_bytes();
        let set = Command { value: b"5", flags: Flags::TTL, time: TTL_NS.cast_signed(), ..Command::new(Op::Set, key) };
        if self.set.is_some() { Command::new(Op::TimeToLive, key) } else { set }
    }

    /// Checks the answer to a request that ran between these true times.
    pub(super) fn hear(&mut self, ran: RangeInclusive<u64>, answer: Answer<'_>) {
        let Some(set) = &self.set else {
            assert_eq!(answer, Answer::Ok);
            self.set = Some(ran);
            return;
        };
        let Answer::Int(left_ns @ 0..) = answer else { panic!("{} has expired early: {answer:?}", self.key) };
        let age_ns = TTL_NS.saturating_sub(left_ns.cast_unsigned());
        let (age_min_ns, age_max_ns) = (ran.start().saturating_sub(*set.end()), ran.end() - set.start());
        // Each takeover may add the skew between two right clocks.
        let slack_ns = TIME_ERROR_MAX_NS + age_max_ns / 4;
        let expected = age_min_ns.saturating_sub(slack_ns)..=age_max_ns + slack_ns;
        assert!(expected.contains(&age_ns), "{self:?} has aged by {age_ns} at {ran:?}");
    }
}
