//! Ends a background slice when input is ready, and shares the processor between slices.

use std::time::Duration;

use quorate_engine::scheduler::Clock;
use quorate_engine::time::Instant;
use scoped_tls_hkt::scoped_thread_local;

use crate::io::clock;
use crate::io::transport::AnyTransport;

scoped_thread_local!(static mut TRANSPORT: AnyTransport);

/// A yield that takes longer has gone to a thread that keeps the processor.
const YIELD_MAX: Duration = Duration::from_micros(500);

/// The clock of a data thread's budgets.
pub(crate) const CLOCK: Clock =
    Clock { now: clock::now, has_input: || TRANSPORT.is_set() && TRANSPORT.with(AnyTransport::has_input) };

/// Lets the budgets of `jobs` see the input of `transport`.
#[inline]
pub(super) fn watch<T>(transport: &mut AnyTransport, jobs: impl FnOnce() -> T) -> T {
    TRANSPORT.set(transport, jobs)
}

/// Offers the processor to other threads between slices. Otherwise the kernel would let a follower or a client that
/// shares it wait for milliseconds.
#[derive(Debug, Default)]
pub(super) struct Courtesy {
    /// Beside a thread that never yields, this one would get one slice for each of that thread's time slices.
    keeps_until: Instant,
}

impl Courtesy {
    /// Returns the time after the yield, if there was one.
    #[cold]
    pub(super) fn try_yield(&mut self) -> Option<Instant> {
        let before = Some(clock::now()).filter(|now| *now >= self.keeps_until)?;
        std::thread::yield_now();
        let after = clock::now();
        if after.since(before) > YIELD_MAX {
            self.keeps_until = after.saturating_add(after.since(before));
        }
        Some(after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::transport::{self, IoChoice, Outbox, TransportSettings};

    #[test]
    fn a_budget_sees_input_on_io_uring() {
        let settings = TransportSettings::default();
        let (mut transport, _) = transport::open(IoChoice::Auto, &settings).unwrap();
        transport.flush(&mut Outbox::new(&settings));
        assert!(!watch(&mut transport, CLOCK.has_input));
        transport.waker().wake();
        assert_eq!(watch(&mut transport, CLOCK.has_input), matches!(transport, AnyTransport::Uring(_)));
    }
}
