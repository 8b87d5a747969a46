//! The durable state of a core node: its promises and log, in one `redb` file.
//!
//! # Durability
//! OmniPaxos writes are on disk before the call returns, because other nodes then rely on them. A commit takes one
//! sync, and is then marked as complete, so later corruption is detected instead of rolling back the last promise. Only the decided
//! index is not synced; the next durable write persists it. If lost, it is relearned from other nodes or, in a core of one, from the
//! log. Published decisions depend only on the entries, which a majority has on disk.
//!
//! A voter reads the file once, and leaves its writes to a thread: see `writer`.
//!
//! A failed read or write [fails the store](Store::failure) and with it the node, because a node that is unsure of its promises
//! could break them. A running node survives a failed write by leaving the core instead: see `backend`.
//!
//! # Format
//! All values are JSON. The format is the feature version that the store is marked for, plus 2, and keeps older builds from opening
//! the file. A new store has format 3. From format 4 on there is the table `images`, and the values of core keys are byte strings.
//!
//! | table | key | value |
//! |---|---|---|
//! | `about` | `format`, `cluster`, `node`, `number` | version of the format; whose file this is; 64 bits drawn when it was created |
//! | `about` | `founding` | whether it may take part in the founding of a core |
//! | `about` | `pledge` | from which store alone the core may be restored with it, if it has heard that; until it is in a core configuration: [`Pledge`] |
//! | `about` | `era` | the configuration of the core in which it takes part, once there is one: [`CoreConfig`] |
//! | `registers` | `promise`, `accepted`, `decided`, `compacted`, `image`, `stop` | those of OmniPaxos, absent if not set |
//! | `images` | `image` | from format 4 on, the image, unless `registers` still has one |
//! | `log` | index, from 0 | an entry, from the index `compacted` on |
//!
//! # Limits
//! An old copy of the file has stale promises, which cannot be detected from the file alone. Nor can corruption of the
//! byte that selects between the last two commits, nor that of the last commit if a power cut has also lost its mark.

mod backend;
pub(super) mod writer;

use std::fmt;
use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use omnipaxos::ballot_leader_election::Ballot;
use omnipaxos::storage::{StopSign, Storage, StorageOp, StorageResult};
use quorate_engine::control::consensus::{CoreConfig, CoreStore, Entry, Image, Pledge};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::NodeId;
use redb::{
    Database, Durability, ReadableDatabase as _, ReadableTable as _, ReadableTableMetadata as _, StorageError, Table,
    TableDefinition,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use self::backend::{Backend, Fallback};
use crate::config::Settings;
use crate::context::facts::Facts;
use crate::io::random::random_id;
use crate::json::{self, Encoding};

/// The on-disk consensus state of a core node. Clones share the same store.
#[derive(Clone)]
pub struct Store {
    database: Arc<Database>,
    path: Arc<Path>,
    number: u64,
    /// Locked from the start of a commit until it is marked as complete.
    backend: Arc<Mutex<Backend>>,
    fallback: Arc<Fallback>,
    failure: Arc<OnceLock<String>>,
}

/// What a new store may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// Bootstrap a core, or join one if it exists.
    Found,
    /// Replace a lost store in an existing core.
    Join,
}

/// The cluster and node that own a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The name of the cluster.
    pub cluster: String,
    /// The core node.
    pub node: NodeId,
}

/// An error from creating or opening a store.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The store already exists.
    #[error("{path} already exists, so this node has a cluster; start it without --create")]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// The file cannot be read or written.
    #[error("cannot use {path}: {source}; {}", remedy(.source))]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process has it open.
    #[error("{path} is in use by another process: stop that one, or give this node a node.data_dir of its own")]
    Locked {
        /// The file.
        path: PathBuf,
    },
    /// The store belongs to another cluster.
    #[error("{path} belongs to cluster {found:?} and not to {expected:?}: check cluster.id and node.data_dir")]
    OtherCluster {
        /// The file.
        path: PathBuf,
        /// The cluster recorded in the file.
        found: String,
        /// The configured cluster.
        expected: String,
    },
    /// The store belongs to another node.
    #[error(
        "{path} belongs to node {found} and not to {expected}: each node needs a node.data_dir of its own, and never a copy"
    )]
    OtherNode {
        /// The file.
        path: PathBuf,
        /// The node recorded in the file.
        found: NodeId,
        /// The configured node.
        expected: NodeId,
    },
    /// It was written by another version of this program.
    #[error(
        "{path} has format {found} but this build reads formats {FORMAT} to {FORMAT_MAX}; start the version that wrote it"
    )]
    OtherFormat {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
    /// The file is truncated or corrupt.
    #[error(
        "{path} is damaged: {source}; do not restore it from a backup; keep the other core nodes running, move the \
         file away, start the node without --create, and run `quorate core replace`"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The corruption found.
        source: Damage,
    },
}

/// Corruption found in a store.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Damage {
    /// The database itself.
    #[error("{0}")]
    Database(#[from] redb::Error),
    /// A value cannot be read.
    #[error("{what} cannot be read: {source}")]
    Value {
        /// Which one.
        what: String,
        /// What is wrong.
        source: serde_json::Error,
    },
    /// Values contradict each other.
    #[error("{what}")]
    Contradiction {
        /// How.
        what: &'static str,
    },
}

impl Store {
    /// Creates a store in an existing directory.
    ///
    /// # Errors
    /// The store already exists or cannot be written.
    pub fn create(path: &Path, identity: &Identity, usage: Use) -> Result<Self, StoreError> {
        let io = |source| StoreError::Io { path: path.to_owned(), source };
        if fs::exists(path).map_err(io)? {
            return Err(StoreError::Exists { path: path.to_owned() });
        }
        // Write a temporary file and rename it, so that a crash leaves no partial store.
        let new = path.with_extension("new");
        match fs::remove_file(&new) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io(error)),
            Ok(()) | Err(_) => {}
        }
        let number = random_id().map_err(io)?;
        crate::io::private_file::open(&new).map_err(io)?;
        let database = redb::Builder::new().set_cache_size(CACHE_BYTES).create(&new);
        let database = database.map_err(|error| failed(path, error.into()))?;
        let written = transact(&database, |transaction| {
            let mut about = transaction.open_table(ABOUT)?;
            about.insert("format", &*json::to_vec(&FORMAT))?;
            about.insert("cluster", &*json::to_vec(&identity.cluster))?;
            about.insert("node", &*json::to_vec(&identity.node))?;
            about.insert("number", &*json::to_vec(&number))?;
            about.insert("founding", &*json::to_vec(&(usage == Use::Found)))?;
            transaction.open_table(REGISTERS)?;
            transaction.open_table(LOG)?;
            Ok(())
        });
        written.map_err(|error| failed(path, error))?;
        database.close().map_err(|error| failed(path, error.into()))?;
        fs::rename(&new, path).map_err(io)?;
        let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
        fs::File::open(directory).and_then(|directory| directory.sync_all()).map_err(io)?;
        Self::open(path, identity)?.ok_or_else(|| io(io::ErrorKind::NotFound.into()))
    }

    /// Opens the store of a core node; `None` if there is none. All of it is read and checked.
    ///
    /// # Errors
    /// The store belongs to another node or cluster, is locked or corrupt, or has an unsupported format.
    pub fn open(path: &Path, identity: &Identity) -> Result<Option<Self>, StoreError> {
        if !fs::exists(path).map_err(|source| StoreError::Io { path: path.to_owned(), source })? {
            return Ok(None);
        }
        let file = crate::io::private_file::open(path);
        let file = file.map_err(|source| StoreError::Io { path: path.to_owned(), source })?;
        let fallback = Arc::default();
        let backend = Backend::new(file, Arc::clone(&fallback)).map_err(|error| failed(path, error.into()))?;
        // Without the check, redb trusts the file and may panic on one that was damaged.
        let mut builder = redb::Builder::new();
        let database =
            builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true).create_with_backend(backend.clone());
        let database = database.map_err(|error| failed(path, error.into()))?;
        let (database, backend) = (Arc::new(database), Arc::new(Mutex::new(backend)));
        let mut store = Self { database, path: path.into(), number: 0, backend, fallback, failure: Arc::default() };
        let damaged = |source| StoreError::Damaged { path: path.to_owned(), source };
        let format: u32 = store.about("format").map_err(damaged)?;
        if !(FORMAT..=FORMAT_MAX).contains(&format) {
            return Err(StoreError::OtherFormat { path: path.to_owned(), found: format });
        }
        let (path, expected) = (path.to_owned(), identity.clone());
        let found =
            Identity { cluster: store.about("cluster").map_err(damaged)?, node: store.about("node").map_err(damaged)? };
        if found.cluster != expected.cluster {
            return Err(StoreError::OtherCluster { path, found: found.cluster, expected: expected.cluster });
        }
        if found.node != expected.node {
            return Err(StoreError::OtherNode { path, found: found.node, expected: expected.node });
        }
        store.number = store.about("number").map_err(damaged)?;
        store.check().map_err(damaged)?;
        Ok(Some(store))
    }

    /// From now on a failed write does not fail the store. The caller must check [`Self::write_failure`] before it acts on a write.
    pub(super) fn survive_write_failures(&self) {
        self.fallback.enable();
    }

    /// Returns the first read or write that has failed. Since then reads may be empty and writes are dropped, so the caller must
    /// check this before it acts on either.
    #[must_use]
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Returns the error since which writes have not reached the disk.
    pub(super) fn write_failure(&self) -> Option<&str> {
        self.fallback.failure()
    }

    /// Returns the random number assigned at creation. A node that returns with a different one has lost its promises.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the core configuration that the store belongs to, if any.
    #[must_use]
    pub fn core_config(&self) -> Option<CoreConfig> {
        self.must(self.value(ABOUT, "era"))
    }

    /// Returns how the store may be used until it belongs to a configuration.
    #[must_use]
    pub fn usage(&self) -> Use {
        if self.must(self.about("founding")) { Use::Found } else { Use::Join }
    }

    /// Sets how the store may be used.
    pub fn set_usage(&mut self, usage: Use) {
        self.set_about("founding", &(usage == Use::Found));
    }

    /// Returns the core restoration that the store is bound to, if any.
    #[must_use]
    pub fn pledge(&self) -> Option<Pledge> {
        self.must(self.value(ABOUT, "pledge"))
    }

    /// Durably binds the store to one core restoration.
    pub fn set_pledge(&mut self, pledge: Pledge) {
        self.set_about("pledge", &pledge);
    }

    fn mark(&self, version: FeatureVersion) {
        let format = format_of(version);
        if self.must(self.about::<u32>("format")) < format {
            self.set_about("format", &format);
        }
    }

    fn set_about(&self, key: &'static str, value: &impl Serialize) {
        self.commit(|transaction| {
            transaction.open_table(ABOUT)?.insert(key, &*json::to_vec(value))?;
            Ok(())
        });
    }

    /// Checks that all values are readable and consistent.
    fn check(&self) -> Result<(), Damage> {
        self.about::<bool>("founding")?;
        self.value::<Pledge>(ABOUT, "pledge")?;
        let core_config = self.value::<CoreConfig>(ABOUT, "era")?;
        self.register::<Ballot>(PROMISE)?;
        self.register::<Ballot>(ACCEPTED)?;
        self.register::<StopSign>(STOP)?;
        let compacted = self.register::<u64>(COMPACTED)?.unwrap_or_default();
        let decided = self.register::<u64>(DECIDED)?.unwrap_or_default();
        let end = compacted + self.log_len()?;
        let entries = self.entries(compacted..end)?;
        let image = self.image()?;
        let begins = match (&image, entries.first()) {
            (Some(Image::State(_)), _) => compacted > 0,
            (None, None | Some(Entry::Birth(_))) => compacted == 0,
            (Some(Image::Delta(_)), _) | (None, Some(Entry::Command { .. })) => false,
        };
        // A core configuration that is not the first one begins with an image.
        if core_config.is_some_and(|core_config| core_config.start.is_some()) && image.is_none() {
            Err(Damage::Contradiction { what: "its initial snapshot is missing" })
        } else if !begins {
            Err(Damage::Contradiction { what: "the first log entry is missing" })
        } else if entries.len() as u64 != end - compacted {
            Err(Damage::Contradiction { what: "the log has gaps" })
        } else if !(compacted..=end).contains(&decided) {
            Err(Damage::Contradiction { what: "the decided index is outside the log" })
        } else {
            Ok(())
        }
    }

    fn about<T: DeserializeOwned>(&self, key: &'static str) -> Result<T, Damage> {
        self.value(ABOUT, key)?.ok_or(Damage::Contradiction { what: "its identity record is missing" })
    }

    fn register<T: DeserializeOwned>(&self, key: &'static str) -> Result<Option<T>, Damage> {
        self.value(REGISTERS, key)
    }

    fn value<T: DeserializeOwned>(&self, table: Values, key: &'static str) -> Result<Option<T>, Damage> {
        self.bytes(table, key)?.map(|bytes| decode(|| format!("{key:?}"), &bytes)).transpose()
    }

    fn bytes(&self, table: Values, key: &'static str) -> Result<Option<Vec<u8>>, redb::Error> {
        let table = self.database.begin_read()?.open_table(table)?;
        Ok(table.get(key)?.map(|value| value.value().to_vec()))
    }

    fn image(&self) -> Result<Option<Image>, Damage> {
        let Some(image) = self.register(IMAGE)? else {
            return match self.value(IMAGES, IMAGE) {
                Err(Damage::Database(redb::Error::TableDoesNotExist(_))) => Ok(None),
                read => read,
            };
        };
        Ok(Some(image))
    }

    fn log_len(&self) -> Result<u64, Damage> {
        let read = || -> Result<u64, redb::Error> { Ok(self.database.begin_read()?.open_table(LOG)?.len()?) };
        Ok(read()?)
    }

    /// Returns the entries at these indexes; fewer if some are not there.
    fn entries(&self, range: Range<u64>) -> Result<Vec<Entry>, Damage> {
        let read = || -> Result<Vec<(u64, Vec<u8>)>, redb::Error> {
            let table = self.database.begin_read()?.open_table(LOG)?;
            let entries =
                table.range(range)?.map(|entry| entry.map(|(key, value)| (key.value(), value.value().to_vec())));
            Ok(entries.collect::<Result<_, StorageError>>()?)
        };
        read()?.iter().map(|(index, bytes)| decode(|| format!("entry {index}"), bytes)).collect()
    }

    /// Writes all of it or nothing.
    fn write(&self, durability: Durability, ops: Vec<StorageOp<Entry>>) {
        ops.iter().flat_map(appended).filter_map(Entry::required_version).for_each(|version| self.mark(version));
        let has_images = self.must(self.about::<u32>("format")) >= FORMAT_IMAGES;
        let encoding = if has_images { Encoding::Strings } else { Encoding::Arrays };
        self.commit(|transaction| {
            transaction.set_durability(durability)?;
            let mut registers = transaction.open_table(REGISTERS)?;
            let mut log = transaction.open_table(LOG)?;
            for op in ops {
                if has_images && let StorageOp::SetSnapshot(image) = &op {
                    registers.remove(IMAGE)?;
                    transaction.delete_table(IMAGES)?;
                    if let Some(image) = image {
                        transaction.open_table(IMAGES)?.insert(IMAGE, &*encoding.encode(image))?;
                    }
                } else {
                    perform(op, encoding, &mut registers, &mut log)?;
                }
            }
            Ok(())
        });
    }

    fn commit(&self, write: impl FnOnce(&mut redb::WriteTransaction) -> Result<(), redb::Error>) {
        if self.failure().is_none() {
            let backend = self.backend.lock().unwrap_or_else(PoisonError::into_inner);
            if self.must(transact(&self.database, write).map(|()| true)) {
                self.must(backend.mark_complete());
            }
        }
    }

    /// A failed write may or may not be on disk. The next start checks the store.
    fn must<T: Default, E: fmt::Display>(&self, result: Result<T, E>) -> T {
        result.unwrap_or_else(|error| {
            let _ = self.failure.set(format!("cannot use the core store {}: {error}", self.path.display()));
            T::default()
        })
    }
}

impl CoreStore for Store {
    fn require(&mut self, version: FeatureVersion) {
        self.mark(version);
    }

    fn begin_config(&mut self, core_config: &CoreConfig) {
        let ops = core_config.start.as_ref().map_or(Vec::new(), |start| {
            vec![
                StorageOp::SetCompactedIdx(1),
                StorageOp::SetDecidedIndex(1),
                StorageOp::SetSnapshot(Some(Image::State(Box::new(start.clone())))),
            ]
        });
        self.commit(|transaction| {
            let mut registers = transaction.open_table(REGISTERS)?;
            let mut log = transaction.open_table(LOG)?;
            transaction.delete_table(IMAGES)?;
            for key in REGISTER_KEYS {
                registers.remove(key)?;
            }
            remove_entries(&mut log, 0..u64::MAX)?;
            ops.into_iter().try_for_each(|op| perform(op, Encoding::Arrays, &mut registers, &mut log))?;
            let mut about = transaction.open_table(ABOUT)?;
            about.insert("era", &*json::to_vec(core_config))?;
            about.remove("pledge")?;
            Ok(())
        });
    }
}

impl Storage<Entry> for Store {
    fn write_atomically(&mut self, ops: Vec<StorageOp<Entry>>) -> StorageResult<()> {
        self.write(Durability::Immediate, ops);
        Ok(())
    }

    fn append_entry(&mut self, entry: Entry) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::AppendEntry(entry)])
    }

    fn append_entries(&mut self, entries: Vec<Entry>) -> StorageResult<()> {
        if entries.is_empty() {
            return Ok(());
        }
        self.write_atomically(vec![StorageOp::AppendEntries(entries)])
    }

    fn append_on_prefix(&mut self, from_idx: usize, entries: Vec<Entry>) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::AppendOnPrefix(from_idx, entries)])
    }

    fn set_promise(&mut self, n_prom: Ballot) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetPromise(n_prom)])
    }

    fn set_decided_idx(&mut self, ld: usize) -> StorageResult<()> {
        self.write(Durability::None, vec![StorageOp::SetDecidedIndex(ld)]);
        Ok(())
    }

    fn get_decided_idx(&self) -> StorageResult<usize> {
        Ok(self.must(self.register(DECIDED)).unwrap_or_default())
    }

    fn set_accepted_round(&mut self, na: Ballot) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetAcceptedRound(na)])
    }

    fn get_accepted_round(&self) -> StorageResult<Option<Ballot>> {
        Ok(self.must(self.register(ACCEPTED)))
    }

    fn get_entries(&self, from: usize, to: usize) -> StorageResult<Vec<Entry>> {
        let entries = if from < to { self.must(self.entries(from as u64..to as u64)) } else { Vec::new() };
        // All of them or none.
        Ok(if entries.len() == to.saturating_sub(from) { entries } else { Vec::new() })
    }

    fn get_log_len(&self) -> StorageResult<usize> {
        Ok(usize::try_from(self.must(self.log_len()))?)
    }

    fn get_suffix(&self, from: usize) -> StorageResult<Vec<Entry>> {
        self.get_entries(from, self.get_compacted_idx()? + self.get_log_len()?)
    }

    fn get_promise(&self) -> StorageResult<Option<Ballot>> {
        Ok(self.must(self.register(PROMISE)))
    }

    fn set_stopsign(&mut self, s: Option<StopSign>) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetStopsign(s)])
    }

    fn get_stopsign(&self) -> StorageResult<Option<StopSign>> {
        Ok(self.must(self.register(STOP)))
    }

    fn trim(&mut self, idx: usize) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::Trim(idx)])
    }

    fn set_compacted_idx(&mut self, idx: usize) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetCompactedIdx(idx)])
    }

    fn get_compacted_idx(&self) -> StorageResult<usize> {
        Ok(self.must(self.register(COMPACTED)).unwrap_or_default())
    }

    fn set_snapshot(&mut self, snapshot: Option<Image>) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetSnapshot(snapshot)])
    }

    fn get_snapshot(&self) -> StorageResult<Option<Image>> {
        Ok(self.must(self.image()))
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("path", &self.path).field("number", &self.number).finish_non_exhaustive()
    }
}

/// Returns the path of this node's store, and the owner that it must record.
pub(crate) fn store_of(facts: &Facts) -> (PathBuf, Identity) {
    (store_path(&facts.settings), Identity { cluster: facts.settings.cluster().id.clone(), node: facts.node })
}

#[doc(hidden)]
pub fn store_path(settings: &Settings) -> PathBuf {
    settings.node().data_dir.join("core.redb")
}

const fn format_of(version: FeatureVersion) -> u32 {
    version.number() as u32 + 2
}

type Values = TableDefinition<'static, &'static str, &'static [u8]>;

fn transact(
    database: &Database,
    write: impl FnOnce(&mut redb::WriteTransaction) -> Result<(), redb::Error>,
) -> Result<(), redb::Error> {
    let mut transaction = database.begin_write()?;
    write(&mut transaction)?;
    Ok(transaction.commit()?)
}

fn perform(
    op: StorageOp<Entry>,
    encoding: Encoding,
    registers: &mut Table<&'static str, &'static [u8]>,
    log: &mut Table<u64, &'static [u8]>,
) -> Result<(), redb::Error> {
    match op {
        StorageOp::AppendEntry(entry) => append(registers, log, encoding, vec![entry])?,
        StorageOp::AppendEntries(entries) => append(registers, log, encoding, entries)?,
        StorageOp::AppendOnPrefix(first, entries) => {
            remove_entries(log, first as u64..u64::MAX)?;
            append(registers, log, encoding, entries)?;
        }
        StorageOp::Trim(end) => remove_entries(log, 0..end as u64)?,
        StorageOp::SetPromise(ballot) => set(registers, PROMISE, Some(ballot))?,
        StorageOp::SetAcceptedRound(ballot) => set(registers, ACCEPTED, Some(ballot))?,
        StorageOp::SetDecidedIndex(index) => set(registers, DECIDED, Some(index))?,
        StorageOp::SetCompactedIdx(index) => set(registers, COMPACTED, Some(index))?,
        StorageOp::SetSnapshot(image) => set(registers, IMAGE, image)?,
        StorageOp::SetStopsign(stop_sign) => set(registers, STOP, stop_sign)?,
    }
    Ok(())
}

fn appended(op: &StorageOp<Entry>) -> &[Entry] {
    match op {
        StorageOp::AppendEntry(entry) => std::slice::from_ref(entry),
        StorageOp::AppendEntries(entries) | StorageOp::AppendOnPrefix(_, entries) => entries,
        _ => &[],
    }
}

/// Appends behind the last entry, or, if there is none, behind the image.
fn append(
    registers: &Table<&'static str, &'static [u8]>,
    log: &mut Table<u64, &'static [u8]>,
    encoding: Encoding,
    entries: Vec<Entry>,
) -> Result<(), redb::Error> {
    let last = log.last()?.map(|(index, _)| index.value());
    let next = match last {
        Some(last) => last + 1,
        None => {
            let compacted =
                registers.get(COMPACTED)?.map(|value| decode::<u64>(|| String::from(COMPACTED), value.value()));
            compacted.transpose().map_err(|error| redb::Error::Corrupted(error.to_string()))?.unwrap_or_default()
        }
    };
    for (index, entry) in (next..).zip(entries) {
        log.insert(index, &*encoding.encode(&entry))?;
    }
    Ok(())
}

fn set<T: Serialize>(
    registers: &mut Table<&'static str, &'static [u8]>,
    key: &'static str,
    value: Option<T>,
) -> Result<(), redb::Error> {
    match value {
        Some(value) => registers.insert(key, &*json::to_vec(&value))?,
        None => registers.remove(key)?,
    };
    Ok(())
}

fn remove_entries(log: &mut Table<u64, &'static [u8]>, indexes: Range<u64>) -> Result<(), StorageError> {
    log.retain_in(indexes, |_, _| false)
}

fn decode<T: DeserializeOwned>(what: impl FnOnce() -> String, bytes: &[u8]) -> Result<T, Damage> {
    serde_json::from_slice(bytes).map_err(|source| Damage::Value { what: what(), source })
}

fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free space on the disk of node.data_dir",
        io::ErrorKind::FileTooLarge => "raise the file size limit (ulimit -f)",
        _ => "node.data_dir must be a directory that this user may write to",
    }
}

/// Names the error of a database that cannot be opened or written.
fn failed(path: &Path, error: redb::Error) -> StoreError {
    let path = path.to_owned();
    match error {
        redb::Error::DatabaseAlreadyOpen | redb::Error::LockProtocolMismatch => StoreError::Locked { path },
        redb::Error::Io(source) if !is_of_content(source.kind()) => StoreError::Io { path, source },
        other => StoreError::Damaged { path, source: Damage::Database(other) },
    }
}

/// Whether this error from redb indicates corrupt contents.
fn is_of_content(kind: io::ErrorKind) -> bool {
    matches!(kind, io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput)
}

const ABOUT: Values = TableDefinition::new("about");
/// Beside the registers, the image can share a page with them, and is then rewritten with each.
const IMAGES: Values = TableDefinition::new("images");
const REGISTERS: Values = TableDefinition::new("registers");
const LOG: TableDefinition<'static, u64, &'static [u8]> = TableDefinition::new("log");
const PROMISE: &str = "promise";
const ACCEPTED: &str = "accepted";
const DECIDED: &str = "decided";
const COMPACTED: &str = "compacted";
const IMAGE: &str = "image";
const STOP: &str = "stop";
const REGISTER_KEYS: [&str; 6] = [PROMISE, ACCEPTED, DECIDED, COMPACTED, IMAGE, STOP];
/// The format of a new store.
const FORMAT: u32 = 3;
/// The first format with the table `images`.
const FORMAT_IMAGES: u32 = 4;
const FORMAT_MAX: u32 = format_of(FeatureVersion::LATEST);
/// What is kept in memory of the file: the log is short, and read when the process starts.
const CACHE_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests;
