//! One suite for both transports, over sockets and shared memory.
//!
//! Most tests use the smallest queues and buffers, so that these are full all the time. Both ends take turns in one
//! thread. Without io_uring, its tests are skipped with a notice.

#![expect(clippy::unwrap_used, reason = "a test that cannot be set up has failed")]

mod endings;
mod fairness;
mod flow;
mod party;
mod rings;
mod streams;

use quorate::transport::{IoChoice, TransportSettings};

/// Defines each test for each backend.
macro_rules! on_both_transports {
    ($($test:ident),* $(,)?) => {
        crate::transport_conformance::on_backends!([mio_direct: MioDirect, mio_polled: MioPolled, uring: Uring] [$($test),*]);
        crate::transport_conformance::on_backends!([mio_shared: MioShared, uring_shared: UringShared] [$($test),*]);
    };
}

macro_rules! on_backends {
    ([$($module:ident: $backend:ident),*] $tests:tt) => {
        $(crate::transport_conformance::on_backends!($module: $backend, $tests);)*
    };
    ($module:ident: $backend:ident, [$($test:ident),* $(,)?]) => {
        mod $module {
            $(
                #[test]
                fn $test() {
                    let backend = crate::transport_conformance::party::Backend::$backend;
                    if !backend.is_uring() || crate::transport_conformance::has_uring() {
                        super::$test(backend);
                    }
                }
            )*
        }
    };
}
pub(crate) use {on_backends, on_both_transports};

/// Whether io_uring is available; reports it if not.
fn has_uring() -> bool {
    match quorate::transport::open(IoChoice::Uring, &TransportSettings::default()) {
        Ok(_) => true,
        Err(refusal) => {
            crate::needs::missing(format_args!("io_uring is unavailable: {refusal}"));
            false
        }
    }
}
