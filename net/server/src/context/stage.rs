//! What a node does with its clients between its start and the end of a planned stop.

use std::time::Duration;

/// How long a starting node holds requests. Other nodes dial it once a second.
pub(crate) const STARTING_MAX: Duration = Duration::from_secs(3);

/// The thread that stops the node sets it, and each CPU follows. The order of the variants is that of their first use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// Requests for data wait until the CPU reaches all leaders. Each CPU ends this by itself.
    Starting,
    Serving,
    /// RESP requests wait, so that none is in flight when leadership moves. From here on, native clients and other nodes are
    /// refused, and retry elsewhere.
    HandingOver,
    /// RESP requests go to the new leaders.
    Forwarding,
    /// As `Forwarding`, but cluster clients get `MOVED`.
    Redirecting,
    /// No RESP connection is accepted, and each is closed between two requests.
    Closing,
}
