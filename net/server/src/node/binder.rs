//! Waits briefly for addresses that are in use.
//!
//! The kernel closes the listeners in an io_uring some time after their process has exited, so a node that restarts at once may
//! find its own ports taken.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::io::transport::ListenError;

/// Opens the listeners of one node. Its clones share one budget of retries, which loading data does not use up as it would a
/// deadline.
#[derive(Clone, Debug, Default)]
pub(super) struct Binder {
    retry_count: Arc<AtomicU32>,
}

impl Binder {
    /// Repeats `listen` while its address is taken and the budget lasts.
    pub(super) fn bind<T>(&self, mut listen: impl FnMut() -> Result<T, ListenError>) -> Result<T, ListenError> {
        loop {
            let result = listen();
            let Err(ListenError::Taken { address }) = &result else { return result };
            // Relaxed: it guards no other memory.
            match self.retry_count.fetch_add(1, Ordering::Relaxed) {
                0 => tracing::info!(%address, "waiting for an address that is in use"),
                RETRIES_MAX.. => return result,
                _ => {}
            }
            std::thread::sleep(RETRY_PAUSE);
        }
    }
}

const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Three seconds in all.
const RETRIES_MAX: u32 = 150;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::transport::Address;

    #[test]
    fn only_taken_addresses_are_retried_and_all_listeners_share_the_budget() {
        let address = || Address::Unix("listener".into());
        let taken = || Err(ListenError::Taken { address: address() });
        let binder = Binder { retry_count: Arc::new((RETRIES_MAX - 3).into()) };
        let bind = |results: Vec<Result<(), ListenError>>| {
            let mut results = results.into_iter();
            binder.clone().bind(|| results.next().expect("no further attempt"))
        };
        assert!(matches!(bind(vec![Err(ListenError::Denied { address: address() })]), Err(ListenError::Denied { .. })));
        assert!(bind(vec![taken(), taken(), Ok(())]).is_ok());
        assert!(matches!(bind(vec![taken(), taken()]), Err(ListenError::Taken { .. })));
    }
}
