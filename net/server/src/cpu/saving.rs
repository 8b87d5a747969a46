//! This CPU's [write-ahead log](crate::wal): it is read before the CPU serves, written while it does, and finished when it has stopped.

use std::io;
use std::sync::atomic::Ordering;

use quorate_engine::serving::Intact;
use quorate_engine::time::Instant;
use quorate_engine::wal::{End, Incomplete, Limits, Log, Recovery, Writer};

use super::env::Env;
use super::origin::Shard;
use crate::context::Verdict;
use crate::context::failure::FailureKind;
use crate::context::memory::request_purge;
use crate::io::clock;
use crate::wal::dir::{Found, LoadError, path_of};
use crate::wal::disk::FileDisk;
use crate::wal::thread::WriterThread;

/// How far the log is.
#[derive(Default)]
pub(crate) enum Wal {
    #[default]
    None,
    /// It has been read, and the core has not said yet whether it may be used.
    Loaded(Box<Recovery>),
    Recording(WriterThread),
}

impl Wal {
    /// Reads and verifies its groups. Returns how many keys they have.
    pub(crate) fn load(&mut self, env: &Env, shard: &mut Shard, found: &Found) -> Result<usize, LoadError> {
        let mut recovery = found.read(&env.facts, env.id, shard.engine())?;
        recovery.stage(shard.engine_mut());
        let keys = recovery.key_count();
        env.shared.memory.record_catching_up(clock::now());
        *self = Self::Loaded(Box::new(recovery));
        Ok(keys)
    }

    /// Uses or drops what it has read, as the core has decided, and begins to record.
    pub(crate) fn resume(&mut self, env: &Env, shard: &mut Shard) {
        let Verdict { heir, stamp } = *env.shared.wal.get().expect("it is set before the CPUs hear of the incarnation");
        let mut log = Log::default();
        if let Self::Loaded(loaded) = core::mem::take(self) {
            env.shared.memory.record_catching_up(clock::now());
            if let Some(heir) = heir {
                log = loaded.log();
                shard.resume(env.now, *loaded, heir);
            } else {
                loaded.discard(shard.engine_mut());
            }
        }
        request_purge();
        if env.facts.settings.wal_mode().is_none() {
            return;
        }
        match WriterThread::start(env.id, &env.shared, disk(env, stamp), log) {
            Ok(thread) => {
                shard.start_recording(
                    env.shared.rings.get().and_then(|rings| rings.take(env.id)),
                    Limits::default(),
                    log,
                );
                *self = Self::Recording(thread);
            }
            Err(error) => {
                let message = format!("cannot open the write-ahead log: {error}; check node.data_dir and its disk");
                env.shared.fail(FailureKind::Storage, message);
                shard.stop();
            }
        }
    }

    pub(crate) fn has_batch(&self) -> bool {
        matches!(self, Self::Recording(thread) if thread.has_batch())
    }

    /// Hands over the last turn's batch, and tells the shard if its disk is full or its batch is synced. Returns whether the batch is.
    #[inline]
    pub(crate) fn receive_synced(&mut self, now: Instant, shard: &mut Shard) -> bool {
        let Self::Recording(thread) = self else { return false };
        thread.send_queued();
        shard.engine_mut().set_disk_full(thread.is_full());
        thread.record_slow(shard.engine().is_disk_slow());
        thread.take_synced().map(|batch| shard.handle_synced(now, batch)).is_some()
    }

    /// Takes the batch of this turn, if it has one, and tells the control thread whether acknowledgements wait for the disk.
    #[inline]
    pub(crate) fn end_turn(&mut self, env: &Env, shard: &Shard, batch: Option<quorate_engine::wal::Batch>) {
        let Self::Recording(thread) = self else { return };
        let since_ns = shard.engine().awaits_disk_since().map_or(0, |since| since.0);
        // Relaxed, because it publishes no other data.
        env.counters().awaits_disk_since_ns.store(since_ns, Ordering::Relaxed);
        if let Some(batch) = batch {
            thread.send(batch);
        }
    }

    /// Finishes the log, or writes one with this stamp.
    pub(crate) fn finish(&mut self, env: &Env, shard: &mut Shard, stamp: u64) -> io::Result<End> {
        accept_incomplete(env, self.write_rest(env, shard, stamp))
    }

    fn write_rest(&mut self, env: &Env, shard: &mut Shard, stamp: u64) -> io::Result<End> {
        let Self::Recording(thread) = core::mem::take(self) else {
            return shard.save(clock::now(), None, &mut disk(env, stamp));
        };
        let (mut writer, mut disk, synced) = thread.finish()?;
        synced.into_iter().for_each(|batch| shard.handle_synced(clock::now(), batch));
        shard.save(clock::now(), Some(&mut writer), &mut disk)
    }

    /// As [`Wal::finish`], after a panic. Returns `None` if the log may lack something.
    pub(crate) fn salvage(&mut self, env: &Env, shard: &mut Shard, stamp: u64) -> io::Result<Option<End>> {
        let is_recording = env.facts.settings.wal_mode().is_some();
        let has_resumed = match self {
            Self::None => env.own.is_some() && !is_recording,
            Self::Loaded(_) => false,
            Self::Recording(_) => true,
        };
        let intact = if has_resumed { shard.salvage() } else { Intact::Nothing };
        if intact == Intact::All {
            return self.finish(env, shard, stamp).map(Some);
        }
        let cpu = env.id.0;
        tracing::error!(
            cpu,
            ?intact,
            "the panic has damaged this thread's data; the next start is like one after a crash"
        );
        match core::mem::take(self) {
            Self::Recording(thread) => drop(thread.finish()?),
            _ if is_recording => {}
            _ if intact == Intact::Groups => {
                accept_incomplete(env, shard.save(clock::now(), None, &mut disk(env, stamp)))?;
            }
            _ => drop(Writer::create(&mut disk(env, stamp))?),
        }
        Ok(None)
    }
}

/// Accepts a log that lacks only the state of an instance, and records that as the node's failure.
fn accept_incomplete(env: &Env, saved: io::Result<End>) -> io::Result<End> {
    saved.or_else(|error| {
        let incomplete: Incomplete = error.downcast()?;
        env.shared.termination.record_unsaved(format!("{incomplete}; all other data is saved"));
        Ok(incomplete.end())
    })
}

fn disk(env: &Env, stamp: u64) -> FileDisk {
    FileDisk::new(&path_of(&env.facts), stamp, env.id.0.into())
}
