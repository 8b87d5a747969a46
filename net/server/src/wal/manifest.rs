//! The file that describes the logs beside it. It is replaced atomically.
//!
//! # Format
//! A line of JSON, whose `format` is that of the logs, and a line with its CRC-32C in hexadecimal.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use quorate_engine::control::founding::Founding;
use quorate_engine::control::state::{Birth, Saved};
use quorate_engine::ids::ReplicaId;
use quorate_engine::partition::PartitionMap;
use quorate_engine::wal::{End, FORMAT, WalError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::disk::sync_dir;
use crate::context::facts::Facts;
use crate::io::private_file;

pub const NAME: &str = "manifest";

/// The manifest of a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    pub cluster: String,
    pub partitions: u16,
    /// Tells the cluster from others of its name. Earlier releases neither write nor read it.
    pub founding: Option<Founding>,
    /// Each has a log with this stamp.
    pub cpus: u16,
    pub stamp: u64,
    pub saved: Saved,
    /// The directory with the rings of the process that writes them, which can raise `saved`. Earlier releases ignore it.
    pub rings: Option<String>,
    /// Where each log ends; empty while a process writes them.
    pub ends: Vec<End>,
    /// The process that wrote them.
    #[serde(rename = "run")]
    pub replica: ReplicaId,
    pub nonce: u64,
    /// The nonce with which the next process has asked for them. The core may have accepted it.
    pub next_nonce: Option<u64>,
    /// How many nonces have been drawn for them.
    pub starts: u32,
    /// The partitions that have been split.
    pub maps: Vec<PartitionMap>,
    /// The keys of a backup that are still to be given to the core.
    pub core_keys: Vec<(String, Vec<u8>)>,
    /// The cluster for which a backup was restored, which decides the groups that this node has.
    pub birth: Option<Birth>,
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    format: u16,
    #[serde(flatten)]
    content: T,
}

impl Manifest {
    /// Describes the empty logs of a process.
    pub fn new(facts: &Facts, replica: ReplicaId, nonce: u64, saved: Saved) -> Self {
        let (cluster, (ends, next_nonce, starts, maps, core_keys, birth)) =
            (facts.settings.cluster(), Default::default());
        let (cluster, partitions, cpus) = (cluster.id.clone(), cluster.partitions, facts.cpu_count);
        Self {
            cluster,
            partitions,
            founding: None,
            cpus,
            stamp: nonce,
            saved,
            rings: None,
            ends,
            replica,
            nonce,
            next_nonce,
            starts,
            maps,
            core_keys,
            birth,
        }
    }
}

pub fn load<T: DeserializeOwned>(dir: &Path) -> Result<T, WalError> {
    let bytes = fs::read(dir.join(NAME))?;
    let json = lines(&bytes).next().unwrap_or_default();
    if !lines(&bytes).eq(lines(&with_checksum(json))) {
        return Err(WalError::Damaged("its checksum is wrong"));
    }
    let malformed = |_| WalError::Damaged("it is not a manifest of this kind");
    match serde_json::from_slice::<Versioned<()>>(json).map_err(malformed)?.format {
        FORMAT => serde_json::from_slice(json).map_err(malformed),
        format => Err(WalError::Newer(format)),
    }
}

/// The directory and its parent may be new.
pub fn store(dir: &Path, content: &impl Serialize) -> io::Result<()> {
    let temporary = dir.join("manifest.new");
    let mut file = private_file::open(&temporary)?;
    file.set_len(0)?;
    file.write_all(&with_checksum(&crate::json::to_vec(&Versioned { format: FORMAT, content })))?;
    file.sync_all()?;
    fs::rename(temporary, dir.join(NAME))?;
    // One that is unreadable, or on a file system without sync, was not created by this process.
    dir.ancestors().skip(1).take(2).for_each(|parent| drop(sync_dir(parent)));
    sync_dir(dir)
}

fn with_checksum(json: &[u8]) -> Vec<u8> {
    [json, format!("\n{:08x}\n", crc32c::crc32c(json)).as_bytes()].concat()
}

/// A transfer as text may have changed the line ends.
fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split(|byte| matches!(byte, b'\n' | b'\r')).map(<[u8]>::trim_ascii).filter(|line| !line.is_empty())
}
