//! Loads this CPU's [image](quorate_engine::image) before it serves, and saves it when it has stopped.

use std::fs::File;
use std::io::{self, BufReader, BufWriter};
use std::path::Path;

use quorate_engine::ids::ReplicaId;
use quorate_engine::image::{self, Image, ImageError};

use super::Cpu;
use crate::image_dir::{LoadError, Saved};
use crate::{clock, private_file};

const BUFFER_BYTES: usize = 256 << 10;

impl Cpu {
    /// Reads and verifies its groups. Returns how many keys they have.
    pub(crate) fn load_image(&mut self, saved: &Saved) -> Result<usize, LoadError> {
        let (facts, id, mut image) = (&self.front.facts, self.front.id, Image::default());
        for path in saved.files_for(id, facts.cpu_count) {
            let read = File::open(&path).map_err(ImageError::from).and_then(|file| {
                let input = BufReader::with_capacity(BUFFER_BYTES, file);
                image.read(input, saved.identity().nonce, &facts.engine, |group| facts.home_of(group) == id)
            });
            read.map_err(|error| saved.error(Some(&path), &error))?;
        }
        image.fit(&self.engine).map_err(|error| saved.error(None, &error))?;
        let keys = image.key_count();
        self.image = Some(Box::new((saved.identity().run, image)));
        Ok(keys)
    }

    /// Uses the image if it is of this incarnation, and drops it otherwise.
    pub(super) fn resume(&mut self, run: ReplicaId) {
        if let Some(loaded) = self.image.take().filter(|loaded| loaded.0 == run) {
            loaded.1.resume(&mut self.engine, &mut self.versions, self.front.now);
        }
    }

    /// Writes and syncs its image. Its transport must be closed, and the node registered.
    pub(crate) fn save_image(&mut self, path: &Path, stamp: u64) -> io::Result<()> {
        if self.front.run.is_none() {
            // The registration has come after its last turn.
            self.receive_mail();
        }
        let file = private_file::open(path)?;
        image::write(
            &self.engine,
            &mut self.versions,
            clock::now(),
            stamp,
            BufWriter::with_capacity(BUFFER_BYTES, &file),
        )?;
        file.sync_all()
    }
}
