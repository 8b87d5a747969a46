//! Parses expiry times.

use quorate_engine::machine::command::Flags;

use super::number::integer;
use super::{PlanError, Request};

/// The unit of an expiry argument, and whether it is relative or absolute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeForm {
    unit_ns: i64,
    /// [`Flags::TTL`] or [`Flags::ABSOLUTE`].
    pub(super) flag: Flags,
}

impl TimeForm {
    /// Seconds from now.
    pub(crate) const SECONDS: Self = Self { unit_ns: SECOND_NS, flag: Flags::TTL };
    /// Milliseconds from now.
    pub(crate) const MILLISECONDS: Self = Self { unit_ns: MILLISECOND_NS, flag: Flags::TTL };
    /// Seconds since the Unix epoch.
    pub(crate) const UNIX_SECONDS: Self = Self { unit_ns: SECOND_NS, flag: Flags::ABSOLUTE };
    /// Milliseconds since the Unix epoch.
    pub(crate) const UNIX_MILLISECONDS: Self = Self { unit_ns: MILLISECOND_NS, flag: Flags::ABSOLUTE };

    /// Returns the form that an option of `SET` or `GETEX` selects.
    pub(super) fn named(word: &[u8]) -> Option<Self> {
        match word {
            b"EX" => Some(Self::SECONDS),
            b"PX" => Some(Self::MILLISECONDS),
            b"EXAT" => Some(Self::UNIX_SECONDS),
            b"PXAT" => Some(Self::UNIX_MILLISECONDS),
            _ => None,
        }
    }

    /// Returns when a time of this form is over, in nanoseconds since the Unix epoch by this node's clock.
    pub(super) fn end(self, time: i64, request: &Request<'_>) -> i64 {
        match self.flag {
            Flags::TTL => i64::try_from(request.context.wall_now_ns).unwrap_or(i64::MAX).saturating_add(time),
            _ => time,
        }
    }

    /// Reads a time that has to be positive; returns nanoseconds.
    pub(super) fn read_positive(self, text: &[u8], request: &Request<'_>) -> Result<i64, PlanError> {
        let value = integer(text)?;
        if value <= 0 { Err(out_of_range(request)) } else { self.scale(value, request) }
    }

    /// Reads a time that may have passed; returns nanoseconds.
    pub(super) fn read_any(self, text: &[u8], request: &Request<'_>) -> Result<i64, PlanError> {
        let value = integer(text)?;
        if value > 0 {
            return self.scale(value, request);
        }
        // Redis counts in milliseconds and refuses seconds that overflow them, in the past too.
        if self.unit_ns == SECOND_NS && value < i64::MIN / 1000 {
            return Err(out_of_range(request));
        }
        // How long ago it was makes no difference.
        Ok(value.saturating_mul(self.unit_ns))
    }

    /// Turns a positive value into nanoseconds. Like Redis, takes any deadline that fits 64 bits of milliseconds.
    fn scale(self, value: i64, request: &Request<'_>) -> Result<i64, PlanError> {
        let base_ns = match self.flag {
            Flags::TTL => i64::try_from(request.context.wall_now_ns).unwrap_or(i64::MAX),
            _ => 0,
        };
        let time_ms = value.checked_mul(self.unit_ns / MILLISECOND_NS);
        let time_ms = time_ms.filter(|&time| time <= i64::MAX - base_ns / MILLISECOND_NS);
        let time_ns = |time_ms: i64| match time_ms + base_ns / MILLISECOND_NS - FAR_START_MS {
            ..0 => time_ms * MILLISECOND_NS,
            beyond_ms @ 0..FAR_LEN => FAR_START_MS * MILLISECOND_NS + beyond_ms - base_ns,
            _ => i64::MAX - base_ns,
        };
        time_ms.map(time_ns).ok_or_else(|| out_of_range(request))
    }
}

/// Returns a stored deadline in milliseconds since the Unix epoch.
pub fn deadline_ms(stored: i64) -> i64 {
    match stored.saturating_sub(FAR_START_MS * MILLISECOND_NS) {
        beyond_ms @ 0..FAR_LEN => FAR_START_MS + beyond_ms,
        _ => stored.div_euclid(MILLISECOND_NS),
    }
}

/// Deadlines are stored as 64 bits of nanoseconds, which end in April 2262. From 2262-01-01 on, one unit stands for a
/// millisecond instead, so that far deadlines are reported as given without a change of format.
const FAR_START_MS: i64 = 9_214_646_400_000;
/// About 276,000 years. Ends short of `i64::MAX`, which stands for any later deadline.
const FAR_LEN: i64 = 8_725_000_000_000_000;

fn out_of_range(request: &Request<'_>) -> PlanError {
    PlanError::ExpireTime { command: request.row.name }
}

const SECOND_NS: i64 = 1_000_000_000;
const MILLISECOND_NS: i64 = 1_000_000;
