//! This CPU's [write-ahead log](crate::server::wal): it is read before the CPU serves, written while it does, and finished when it has stopped.

use std::io;

use quorate_engine::time::Instant;
use quorate_engine::versions::Versions;
use quorate_engine::wal::{End, Limits, Log, Recorder, Recovery};

use super::Cpu;
use crate::io::clock;
use crate::server::context::Verdict;
use crate::server::wal::dir::{Found, LoadError, path_of};
use crate::server::wal::disk::FileDisk;
use crate::server::wal::thread::WriterThread;

/// How far the log is.
#[derive(Default)]
pub(crate) enum Wal {
    #[default]
    None,
    /// It has been read, and the core has not said yet whether it may be used.
    Loaded(Box<Recovery>),
    Recording(Box<(Recorder, WriterThread)>),
}

impl Wal {
    /// Returns when the next turn must come.
    pub(crate) fn wake_at(&self, versions: &Versions) -> Option<Instant> {
        let Self::Recording(recording) = self else { return None };
        if recording.1.has_synced() { Some(Instant(0)) } else { recording.0.wake_at(versions) }
    }
}

impl Cpu {
    /// Reads and verifies its groups. Returns how many keys they have.
    pub(crate) fn load_saved(&mut self, found: &Found) -> Result<usize, LoadError> {
        let recovery = found.read(&self.front.facts, self.front.id, &self.engine)?;
        let keys = recovery.key_count();
        self.wal = Wal::Loaded(Box::new(recovery));
        Ok(keys)
    }

    /// Uses or drops what it has read, as the core has decided, and begins to record.
    pub(crate) fn resume(&mut self) {
        let Verdict { heir, stamp } =
            *self.front.shared.wal.get().expect("it is set before the CPUs hear of the incarnation");
        let mut log = Log::default();
        if let (Wal::Loaded(loaded), Some(heir)) = (core::mem::take(&mut self.wal), heir) {
            log = loaded.log();
            loaded.resume(&mut self.engine, &mut self.versions, self.front.now, heir);
        }
        let Some(mode) = self.front.facts.settings.wal_mode() else { return };
        let thread = WriterThread::start(self.front.id, &self.front.shared, self.disk(stamp), log.end);
        let thread = thread.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot open the write-ahead log; exiting; check node.data_dir and its disk");
            std::process::exit(1);
        });
        let parts = (&mut self.engine, &mut self.versions);
        let recorder = Recorder::start(parts, (mode, Limits::default()), log);
        self.wal = Wal::Recording(Box::new((recorder, thread)));
    }

    /// Tells the engine if its batch is synced. Returns whether it is.
    #[inline]
    pub(crate) fn receive_synced(&mut self) -> bool {
        let Wal::Recording(recording) = &mut self.wal else { return false };
        let Some(batch) = recording.1.take_synced() else { return false };
        recording.0.on_synced(&mut self.engine, &mut self.versions, self.front.now, batch);
        true
    }

    #[inline]
    pub(crate) fn end_wal_turn(&mut self) {
        if let Wal::Recording(recording) = &mut self.wal
            && let Some(batch) = recording.0.end_turn(&mut self.engine, &mut self.versions, self.front.now)
        {
            recording.1.send(batch);
        }
    }

    /// Finishes its log, or writes one with this stamp. Its transport must be closed, and the node registered.
    pub(crate) fn save(&mut self, stamp: u64) -> io::Result<End> {
        if self.front.run.is_none() {
            // The registration has come after its last turn.
            self.receive_mail();
        }
        let Wal::Recording(recording) = core::mem::take(&mut self.wal) else {
            let mut disk = self.disk(stamp);
            return Recorder::save(&mut self.engine, &mut self.versions, clock::now(), &mut disk);
        };
        let (mut recorder, thread) = *recording;
        let (mut writer, mut disk, synced) = thread.finish()?;
        if let Some(batch) = synced {
            recorder.on_synced(&mut self.engine, &mut self.versions, clock::now(), batch);
        }
        recorder.close(&mut self.engine, &mut self.versions, clock::now(), (&mut writer, &mut disk))
    }

    fn disk(&self, stamp: u64) -> FileDisk {
        FileDisk::new(&path_of(&self.front.facts), stamp, self.front.id.0.into())
    }
}
