//! The thread of one CPU: it opens its listeners, loads its log, serves, and then saves its data as often as it is asked.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use crossbeam::channel::{Receiver, Sender, unbounded};
use quorate_engine::ids::CpuId;
use quorate_engine::wal::End;

use super::StartError;
use crate::context::Shared;
use crate::driver::Driver;
use crate::script;
use crate::wal::dir::{Found, LoadError};

/// A channel that is closed without an answer means that the thread has panicked, which has been reported.
#[derive(Debug)]
pub(super) struct CpuThread {
    thread: JoinHandle<()>,
    /// It serves once this is dropped, after loading what was sent.
    load: Option<Sender<Found>>,
    loaded: Receiver<Result<usize, LoadError>>,
    stopped: Receiver<()>,
    /// The stamp of the log.
    save: Sender<u64>,
    saved: Receiver<io::Result<Option<End>>>,
}

impl CpuThread {
    /// Waits for `open` to return.
    pub(super) fn start(
        (cpu, shared): (CpuId, Arc<Shared>),
        open: impl FnOnce() -> Result<Driver, StartError> + Send + 'static,
    ) -> Result<Self, StartError> {
        let ((opened_tx, opened), (loaded_tx, loaded)) = (unbounded(), unbounded());
        let ((stopped_tx, stopped), (saved_tx, saved)) = (unbounded(), unbounded());
        let ((load, to_load), (save, to_save)) = (unbounded(), unbounded());
        let builder = std::thread::Builder::new().name(format!("cpu-{cpu}")).stack_size(script::STACK_BYTES);
        let thread = builder.spawn(move || {
            let _guard = shared.panic_guard();
            shared.counters(cpu).thread.attach();
            let mut driver = match open() {
                Ok(driver) => driver,
                Err(error) => {
                    let _ = opened_tx.send(error);
                    return;
                }
            };
            drop(opened_tx);
            for found in to_load {
                let _ = loaded_tx.send(driver.cpu_mut().load_saved(&found));
            }
            let mut cpu = driver.run();
            let _ = stopped_tx.send(());
            for stamp in to_save {
                let _ = saved_tx.send(cpu.save(stamp));
            }
        });
        let thread =
            Self { thread: thread.map_err(StartError::Thread)?, load: Some(load), loaded, stopped, save, saved };
        match opened.recv() {
            Ok(error) => {
                thread.join();
                Err(error)
            }
            Err(_) => Ok(thread),
        }
    }

    /// Makes the thread load its log. It answers no client before [`CpuThread::begin_serving`].
    pub(super) fn begin_loading(&self, found: &Found) {
        if let Some(load) = &self.load {
            let _ = load.send(found.clone());
        }
    }

    pub(super) fn begin_serving(&mut self) {
        self.load = None;
    }

    /// Whether [`CpuThread::wait_until_loaded`] would block.
    pub(super) fn is_loading(&self) -> bool {
        self.loaded.is_empty() && !self.thread.is_finished()
    }

    /// Returns how many keys it has loaded.
    pub(super) fn wait_until_loaded(&self) -> Result<usize, LoadError> {
        self.loaded.recv().unwrap_or(Ok(0))
    }

    /// Returns when it has closed its connections.
    pub(super) fn wait_until_stopped(&self) {
        let _ = self.stopped.recv();
    }

    pub(super) fn begin_saving(&self, stamp: u64) {
        let _ = self.save.send(stamp);
    }

    /// `None` if it cannot ever save; otherwise see [`Cpu::save`](crate::cpu::Cpu::save).
    pub(super) fn wait_until_saved(&self) -> Option<io::Result<Option<End>>> {
        self.saved.recv().ok()
    }

    pub(super) fn join(self) {
        drop(self.save);
        let _ = self.thread.join();
    }
}
