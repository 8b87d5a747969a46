//! Ends a background slice when input is ready.

use quorate_engine::scheduler::Clock;
use scoped_tls_hkt::scoped_thread_local;

use crate::io::clock;
use crate::io::transport::AnyTransport;

scoped_thread_local!(static mut TRANSPORT: AnyTransport);

/// The clock of a data thread's budgets.
pub(crate) const CLOCK: Clock =
    Clock { now: clock::now, has_input: || TRANSPORT.is_set() && TRANSPORT.with(AnyTransport::has_input) };

/// Lets the budgets of `jobs` see the input of `transport`.
#[inline]
pub(super) fn watch<T>(transport: &mut AnyTransport, jobs: impl FnOnce() -> T) -> T {
    TRANSPORT.set(transport, jobs)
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
