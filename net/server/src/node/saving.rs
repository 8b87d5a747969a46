//! Saves a node that has stopped: every CPU writes or finishes its log, and then the manifest makes them count.

use std::io;
use std::time::Duration;

use quorate_engine::control::state::Saved;
use quorate_engine::wal::End;

use super::cpu_thread::CpuThread;
use super::facts::Facts;
use crate::context::Shared;
use crate::context::failure::FailureKind;
use crate::io::clock;
use crate::wal::dir::WalDir;
use crate::wal::manifest::Manifest;
use crate::wal::obstacle;

const RETRY_EVERY: Duration = Duration::from_secs(1);

/// What to do if the files cannot be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnFailure {
    GiveUp,
    Retry,
}

/// Whether the node saves its data when it stops. A cache has none, and a failure other than a panic counts as a crash.
pub(super) fn is_due(facts: &Facts, shared: &Shared) -> bool {
    obstacle(facts).is_none() && facts.settings.node().cache.is_empty() && !shared.termination.forbids_saving()
}

/// Saves the node's data. An error is recorded as the node's failure.
pub(super) fn save(
    dir: &mut WalDir,
    cpus: &[CpuThread],
    (facts, shared): (&Facts, &Shared),
    manifest: &Manifest,
    on_failure: OnFailure,
) {
    let (began, path) = (clock::now(), dir.path().display().to_string());
    while let Some(saved) = try_save(dir, cpus, facts, manifest) {
        let Err(error) = saved else {
            if shared.termination.failure().is_none_or(|failure| failure.kind != FailureKind::Storage) {
                tracing::info!(path, ms = clock::now().since(began).as_millis(), "saved the data for the next start");
            }
            return;
        };
        if facts.settings.wal_mode().is_some() {
            return shared.termination.record_unsaved(format!(
                "cannot finish the write-ahead log in {path}: {error}; the next start is like one after a crash"
            ));
        }
        let _ = dir.clear();
        if on_failure == OnFailure::GiveUp {
            return shared.termination.record_unsaved(format!(
                "cannot save the data in {path}: {error}; the next start is empty, and copies what the other nodes have"
            ));
        }
        tracing::error!(
            path,
            %error,
            "cannot save the data, and no other node may have it; retrying; free space or correct the permissions, or send \
             SIGKILL to exit without it"
        );
        std::thread::sleep(RETRY_EVERY);
    }
    shared.termination.record_unsaved(format!("cannot save the data in {path}: a thread has panicked"));
}

/// `None` if a CPU has panicked outside its event loop.
fn try_save(dir: &mut WalDir, cpus: &[CpuThread], facts: &Facts, manifest: &Manifest) -> Option<io::Result<()>> {
    if facts.settings.wal_mode().is_none()
        && let Err(error) = dir.clear()
    {
        return Some(Err(error));
    }
    cpus.iter().for_each(|thread| thread.begin_saving(manifest.stamp));
    let ends: Vec<_> = cpus.iter().map(CpuThread::wait_until_saved).collect::<Option<_>>()?;
    let ends: io::Result<Vec<Option<End>>> = ends.into_iter().collect();
    Some(ends.and_then(|ends| match ends.into_iter().collect() {
        Some(ends) => dir.commit(&Manifest { saved: Saved::All, rings: None, ends, ..manifest.clone() }),
        // That of a running process claims only what survives a crash.
        None => dir.commit(manifest),
    }))
}
