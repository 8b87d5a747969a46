//! The thread of one CPU: it opens its listeners, loads its image, serves, and then saves its image as often as it is asked.

use std::io;
use std::path::PathBuf;
use std::thread::JoinHandle;

use crossbeam::channel::{Receiver, Sender, bounded};
use quorate_engine::ids::CpuId;

use super::StartError;
use crate::driver::Driver;
use crate::image_dir::{LoadError, Saved};

/// A channel that is closed without an answer means that the thread has panicked, which has been reported.
#[derive(Debug)]
pub(super) struct CpuThread {
    thread: JoinHandle<()>,
    /// It serves once this is sent to or dropped.
    load: Option<Sender<Saved>>,
    loaded: Receiver<Result<usize, LoadError>>,
    stopped: Receiver<()>,
    /// The file and its stamp.
    save: Sender<(PathBuf, u64)>,
    saved: Receiver<io::Result<()>>,
}

impl CpuThread {
    /// Returns when `open` has.
    pub(super) fn start(
        cpu: CpuId,
        open: impl FnOnce() -> Result<Driver, StartError> + Send + 'static,
    ) -> Result<Self, StartError> {
        let ((tell_opened, opened), (tell_loaded, loaded)) = (bounded(1), bounded(1));
        let ((tell_stopped, stopped), (tell_saved, saved)) = (bounded(1), bounded(1));
        let ((load, to_load), (save, to_save)) = (bounded(1), bounded::<(PathBuf, u64)>(1));
        let thread = std::thread::Builder::new().name(format!("cpu-{cpu}")).spawn(move || {
            let mut driver = match open() {
                Ok(driver) => driver,
                Err(error) => return drop(tell_opened.send(error)),
            };
            drop(tell_opened);
            let _ = tell_loaded.send(to_load.recv().map_or(Ok(0), |images| driver.cpu_mut().load_image(&images)));
            let mut cpu = driver.run();
            let _ = tell_stopped.send(());
            to_save.into_iter().for_each(|(path, stamp)| drop(tell_saved.send(cpu.save_image(&path, stamp))));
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

    /// Has it load its part of the images, if there are any, and then serve.
    pub(super) fn begin_serving(&mut self, images: Option<&Saved>) {
        if let Some((load, images)) = self.load.take().zip(images) {
            let _ = load.send(images.clone());
        }
    }

    /// Returns how many keys it has loaded.
    pub(super) fn wait_until_loaded(&self) -> Result<usize, LoadError> {
        self.loaded.recv().unwrap_or(Ok(0))
    }

    /// Returns when it has closed its connections.
    pub(super) fn wait_until_stopped(&self) {
        let _ = self.stopped.recv();
    }

    pub(super) fn begin_saving(&self, path: PathBuf, stamp: u64) {
        let _ = self.save.send((path, stamp));
    }

    /// `None` if it cannot ever save.
    pub(super) fn wait_until_saved(&self) -> Option<io::Result<()>> {
        self.saved.recv().ok()
    }

    pub(super) fn join(self) {
        drop(self.save);
        let _ = self.thread.join();
    }
}
