//! The clock by which keys expire.
//!
//! Logged time stands still while a group has no leader or takes no renewals, so that no lease or pending request ends early.
//! Keys must expire regardless. Their deadlines are therefore in *key time*: logged time plus the group's downtime. Counting more downtime
//! ages all keys at once, in O(1). The leader decides how much: see `leader::downtime` and `leader::outages`.
//!
//! # Format
//! In the log, an [`Op::Tick`] whose `number` is the origin and whose `time` is the downtime; in a snapshot, those two numbers.
//! The tick's value is the clock before it, for readers of older entries. A clock that was never
//! set is in neither. It enters the digest only through deadlines, so that a replay of the commands still gives that digest.

use super::kv::Moment;
use crate::base::time::LogTime;
use crate::machine::command::{Command, Op};

/// Maps logged time to key time, and key time to Unix time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct KeyClock {
    downtime_ns: u64,
    /// The Unix time at key time 0, by the wall clock of the leader that set it. 0 if the clock is not set.
    origin_ns: i64,
}

impl KeyClock {
    /// Returns the clock that a command sets.
    #[inline]
    pub(crate) fn of_tick(command: &Command<'_>) -> Option<Self> {
        let clock = Self { downtime_ns: command.time.cast_unsigned(), origin_ns: command.number };
        (command.op == Op::Tick && clock.is_set()).then_some(clock)
    }

    /// Returns the clock before a tick, if the tick only adds downtime. Such a tick skips an outage.
    #[inline]
    pub(crate) fn before_outage(tick: &Command<'_>) -> Option<Self> {
        let (clock, (before, _)) = (Self::of_tick(tick)?, Self::decode(tick.value)?);
        (before.origin_ns == clock.origin_ns && before.downtime_ns < clock.downtime_ns).then_some(before)
    }

    /// Returns the clock of a successor from those of its sources, each with the delay of its logged time.
    pub(crate) fn merged(sources: impl Iterator<Item = (Self, u64)> + Clone) -> Self {
        let downtime_ns = sources.clone().map(|(clock, _)| clock.downtime_ns).max().unwrap_or(0);
        let origins = sources.filter(|(clock, _)| clock.is_set()).map(|(clock, delay_ns)| {
            clock.origin_ns.saturating_sub_unsigned(delay_ns.saturating_add(downtime_ns - clock.downtime_ns))
        });
        Self { downtime_ns, origin_ns: origins.max().unwrap_or(0) }
    }

    /// Returns the clock at the front of `bytes`, and the rest.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (downtime, rest) = bytes.split_first_chunk()?;
        let (origin, rest) = rest.split_first_chunk()?;
        Some((Self { downtime_ns: u64::from_le_bytes(*downtime), origin_ns: i64::from_le_bytes(*origin) }, rest))
    }

    pub(in crate::machine) fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.downtime_ns.to_le_bytes());
        out.extend_from_slice(&self.origin_ns.to_le_bytes());
    }

    /// Returns the encoded command that replaces `earlier` by this clock.
    pub(crate) fn tick(self, earlier: Self) -> Vec<u8> {
        let mut value = Vec::new();
        earlier.encode(&mut value);
        let (number, time, mut bytes) = (self.origin_ns, self.downtime_ns.cast_signed(), Vec::new());
        Command { number, time, value: &value, ..Command::new(Op::Tick, b"") }.encode_into(&mut bytes);
        bytes
    }

    pub(crate) fn advanced_by(self, downtime_ns: u64) -> Self {
        Self { downtime_ns: self.downtime_ns.saturating_add(downtime_ns), ..self }
    }

    /// Returns this clock with the origin by which logged time `time` is `unix_ns`. No key ages.
    pub(crate) fn anchored(self, time: LogTime, unix_ns: i64) -> Self {
        // Odd, so never 0.
        Self { origin_ns: unix_ns.saturating_sub_unsigned(self.key_time(time).0) | 1, ..self }
    }

    #[inline]
    pub(crate) fn is_set(self) -> bool {
        self.origin_ns != 0
    }

    #[inline]
    pub(crate) fn key_time(self, time: LogTime) -> LogTime {
        time.after(self.downtime_ns)
    }

    #[inline]
    pub(in crate::machine) fn moment(self, time: LogTime) -> Moment {
        Moment { time: self.key_time(time) }
    }

    #[inline]
    pub(crate) fn log_time(self, key_time: LogTime) -> LogTime {
        LogTime(key_time.0.saturating_sub(self.downtime_ns))
    }

    pub(crate) fn unix_ns(self, key_time: LogTime) -> Option<i64> {
        self.is_set().then(|| self.origin_ns.saturating_add_unsigned(key_time.0))
    }

    /// Returns the Unix time at logged time `time`. A clock that is not set counts from the Unix epoch.
    pub(in crate::machine) fn wall_ns(self, time: LogTime) -> u64 {
        self.key_time(time).0.saturating_add_signed(self.origin_ns)
    }

    /// Returns the logged time at which [`KeyClock::wall_ns`] reaches `wall_ns`.
    pub(in crate::machine) fn log_time_at(self, wall_ns: u64) -> LogTime {
        self.log_time(LogTime(wall_ns.saturating_add_signed(self.origin_ns.saturating_neg())))
    }

    /// Returns how far it is behind `unix_ns` at logged time `time`; negative if it is ahead.
    pub(crate) fn lag_ns(self, time: LogTime, unix_ns: i64) -> Option<i64> {
        Some(unix_ns.saturating_sub(self.unix_ns(self.key_time(time))?))
    }

    /// Returns how much more downtime it counts than `earlier`.
    #[inline]
    pub(crate) fn since(self, earlier: Self) -> u64 {
        self.downtime_ns.saturating_sub(earlier.downtime_ns)
    }
}
