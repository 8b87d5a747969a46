//! Why a node has stopped serving by itself. It never ends its process.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::Shared;

/// Why a node has stopped serving. Unless its [kind](FailureKind) says otherwise, its data is on the other replicas, as after a crash.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct NodeFailure {
    /// The class of the cause.
    pub kind: FailureKind,
    /// The cause and its remedy.
    pub message: String,
}

/// The class of a [`NodeFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureKind {
    /// A later incarnation of this node has registered.
    Superseded,
    /// The cluster does not accept this node, its settings or its saved data.
    Rejected,
    /// A file in `node.data_dir` cannot be read or written, or a stop has not saved all data.
    Storage,
    /// The program lacks the active version of a state machine.
    MachineMissing,
    /// It has founded a second cluster of its name. Stopping it saves its data.
    SecondCluster,
    /// One of its threads has panicked. Stopping it saves the data that the panic has not touched.
    Panicked,
}

/// Tells waiting threads and tasks when a node fails or is stopped.
#[derive(Debug, Default)]
pub(crate) struct Termination {
    /// The first one.
    failure: OnceLock<NodeFailure>,
    /// Set by any failure after which the node must send nothing more.
    is_aborted: OnceLock<()>,
    has_ended: Mutex<bool>,
    threads: Condvar,
    tasks: Notify,
    /// The panics that have cost only a replica. Relaxed: a statistic.
    pub(crate) replica_panics: AtomicU64,
}

impl Termination {
    pub(crate) fn failure(&self) -> Option<&NodeFailure> {
        self.failure.get()
    }

    /// Records that a stop has not saved all data. The node goes on saving the rest.
    pub(crate) fn record_unsaved(&self, message: String) {
        tracing::error!("{message}");
        let _ = self.failure.set(NodeFailure { kind: FailureKind::Storage, message });
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.is_aborted.get().is_some()
    }

    /// Whether the node stops because it has founded a second cluster.
    pub(crate) fn is_halted(&self) -> bool {
        self.failure().is_some_and(|failure| failure.kind == FailureKind::SecondCluster)
    }

    /// Whether the node's memory must not be saved.
    pub(crate) fn forbids_saving(&self) -> bool {
        self.is_aborted() && self.failure().is_none_or(|failure| failure.kind != FailureKind::Panicked)
    }

    /// Wakes all that wait.
    pub(crate) fn end(&self) {
        *self.has_ended.lock() = true;
        self.threads.notify_all();
        self.tasks.notify_waiters();
    }

    pub(crate) fn wait(&self) -> Option<&NodeFailure> {
        self.threads.wait_while(&mut self.has_ended.lock(), |has_ended| !*has_ended);
        self.failure()
    }

    pub(crate) async fn ended(&self) -> Option<&NodeFailure> {
        // From here on it misses no notification.
        let notified = self.tasks.notified();
        if !*self.has_ended.lock() {
            notified.await;
        }
        self.failure()
    }
}

impl Shared {
    /// Makes the node stop serving. The caller must go on without acting on what has failed.
    #[cold]
    pub(crate) fn fail(&self, kind: FailureKind, message: impl Into<String>) {
        let (termination, message) = (&self.termination, message.into());
        if termination.is_aborted() {
            return;
        }
        tracing::error!("this node stops serving: {message}");
        let _ = termination.failure.set(NodeFailure { kind, message });
        if kind != FailureKind::SecondCluster {
            let _ = termination.is_aborted.set(());
            self.exchange.end();
        }
        self.stop.fail();
        self.exchange.wake_cpus();
        self.led_slots.end();
        termination.end();
    }

    /// Fails the node if this thread panics before the guard is dropped.
    pub(crate) fn panic_guard(&self) -> PanicGuard<'_> {
        PanicGuard(self)
    }

    /// Runs an event loop. If it panics, fails the node and returns `false`: what the loop has borrowed may then only be saved.
    pub(crate) fn survives(&self, run: impl FnOnce()) -> bool {
        let guarded = || {
            let _guard = self.panic_guard();
            run();
        };
        catch_unwind(AssertUnwindSafe(guarded)).is_ok()
    }
}

pub(crate) struct PanicGuard<'a>(&'a Shared);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let name = std::thread::current().name().unwrap_or_default().to_owned();
            self.0.fail(FailureKind::Panicked, format!("thread {name} has panicked; start the node again"));
        }
    }
}
