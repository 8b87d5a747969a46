//! `cluster.json` in `node.data_dir`: what a node knows of its cluster beyond its configuration.
//!
//! A node that lists its peers has none while its configuration describes the consistent core.

use std::io;
use std::path::{Path, PathBuf};

use quorate_engine::ids::NodeId;
use serde::{Deserialize, Serialize};

use super::ClusterMap;
use crate::config::Settings;
use crate::config::inherit::SharedSettings;
use crate::io::private_file;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Record {
    pub(crate) node: NodeId,
    /// Whether the node has its id and settings from the cluster.
    pub(crate) has_joined: bool,
    pub(crate) settings: SharedSettings,
    pub(crate) cluster: ClusterMap,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Content {
    Applicant { token: u64 },
    Member(Box<Record>),
}

#[derive(Debug)]
#[doc(hidden)]
pub struct RecordFile(PathBuf);

impl RecordFile {
    pub fn of(settings: &Settings) -> Self {
        Self(settings.node().data_dir.join("cluster.json"))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the record of a member.
    pub fn load(&self) -> io::Result<Option<Record>> {
        Ok(if let Some(Content::Member(record)) = self.read()? { Some(*record) } else { None })
    }

    pub(crate) fn save(&self, record: &Record) -> io::Result<()> {
        self.write(&Content::Member(Box::new(record.clone())))
    }

    pub(super) fn read(&self) -> io::Result<Option<Content>> {
        match std::fs::read(&self.0) {
            // Other uses of the directory report what is wrong with it.
            Err(_) if !self.0.exists() => Ok(None),
            bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
        }
    }

    pub(super) fn write(&self, content: &Content) -> io::Result<()> {
        private_file::replace(&self.0, &serde_json::to_vec_pretty(content)?)
    }
}
