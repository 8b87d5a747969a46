//! The image of one CPU: all that its process has acknowledged or promised, saved at a clean stop.
//!
//! A process that loads it keeps its incarnation, and is to its peers like one that was paused and has lost its connections. It
//! resumes as a follower and leads only through a new takeover. This module is not a stable API.
//!
//! # Format
//! A sequence of checksummed frames: a header, the groups, and an end. A group is its description, the chunks of its state as a learner
//! gets them, its log, its pending versioned writes, and the digest of its state. Descriptions are JSON.
//!
//! # Source
//! `docs/replication.md`, "Resuming".

pub(crate) mod frames;

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::frames::{FrameReader, FrameWriter, Kind};
use crate::config::Settings;
use crate::engine::Engine;
use crate::group::SavedGroup;
use crate::ids::{GroupId, Incarnation, NodeId};
use crate::time::Instant;
use crate::versions::{SavedVersions, Versions};

/// Why an image cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImageError {
    /// The file cannot be read.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// Its bytes are not those that were written.
    #[error("the file is damaged: {0}")]
    Damaged(&'static str),
    /// A later release has written it.
    #[error("the file has format {0}, and this release reads format {FORMAT}")]
    Newer(u32),
    /// It belongs to another stop, or to another node.
    #[error("the file was not written together with the others")]
    Foreign,
    /// The entries that are not applied yet do not fit the log.
    #[error("the saved log entries do not fit node.log_memory")]
    LogTooSmall,
}

/// The format that this release writes.
pub const FORMAT: u32 = 1;

/// The groups of one CPU, read and verified.
#[derive(Debug, Default)]
pub struct Image {
    groups: Vec<SavedGroup>,
    versions: Vec<SavedVersions>,
    latest: BTreeMap<NodeId, Incarnation>,
}

#[derive(Serialize, Deserialize)]
struct Header {
    stamp: u64,
    /// The latest incarnation of each node that was known.
    latest: BTreeMap<NodeId, Incarnation>,
}

/// Writes the image of a CPU that will send nothing any more. `stamp` is the same in all files of one stop, and in no others.
///
/// # Errors
/// Those of `out`.
pub fn write(engine: &Engine, versions: &mut Versions, now: Instant, stamp: u64, out: impl Write) -> io::Result<()> {
    let mut frames = FrameWriter::new(out)?;
    frames.write_json(Kind::Header, &Header { stamp, latest: versions.prepare_saving(engine, now) })?;
    engine.save_groups(now, &mut frames, |group, frames| versions.save(group, frames))?;
    frames.finish()
}

impl Image {
    /// Adds the wanted groups of one file. The files are those of other CPUs if their number has changed.
    ///
    /// # Errors
    /// See [`ImageError`]. The image is of no use then.
    pub fn read(
        &mut self,
        input: impl Read,
        stamp: u64,
        settings: &Settings,
        is_wanted: impl Fn(GroupId) -> bool,
    ) -> Result<(), ImageError> {
        let mut frames = FrameReader::new(input)?;
        let header: Header = parse(frames.expect(Kind::Header)?)?;
        if header.stamp != stamp {
            return Err(ImageError::Foreign);
        }
        for (node, incarnation) in header.latest {
            let known = self.latest.entry(node).or_default();
            *known = incarnation.max(*known);
        }
        while let Some(description) = frames.take(Kind::Group)? {
            let mut group = SavedGroup::new(description, settings)?;
            if !is_wanted(group.id()) {
                frames.skip_through(Kind::Digest)?;
                continue;
            }
            group.read_replica(&mut frames)?;
            self.versions.extend(SavedVersions::read(&mut frames, (group.id(), group.slots()))?);
            group.verify(frames.expect(Kind::Digest)?, settings)?;
            self.groups.push(group);
        }
        frames.finish()
    }

    /// Checks that it has every slot of a new engine once, and fits its log. Applied entries are dropped if that helps.
    ///
    /// # Errors
    /// See [`ImageError`].
    pub fn fit(&mut self, engine: &Engine) -> Result<(), ImageError> {
        engine.fit_saved(&mut self.groups)
    }

    /// Returns how many keys it holds.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.groups.iter().map(SavedGroup::key_count).sum()
    }

    /// Puts it into the engine that it [fits](Image::fit), which has had no news or message. The core must have confirmed the
    /// incarnation, and the image must not be usable a second time.
    pub fn resume(self, engine: &mut Engine, versions: &mut Versions, now: Instant) {
        engine.resume_groups(now, self.groups);
        versions.restore(engine, now, self.latest, self.versions);
    }
}

pub(crate) fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, ImageError> {
    serde_json::from_slice(json).map_err(|_| ImageError::Damaged("a description is malformed"))
}
