//! Starts and stops a node: its CPUs, control thread and listeners.

mod binder;
mod builder;
mod cpu_thread;
mod grace;
mod handle;
mod handover;
mod leadership;
mod listeners;
mod loading;
mod pending;
mod saving;
#[doc(hidden)]
pub mod simulation;

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_engine::control::consensus;
use quorate_engine::control::state::{Birth as Layout, NONCE_HAS_SINK, State};
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::{CpuId, NodeId};
use quorate_engine::machine::custom::Machines;
use thiserror::Error;

use crate::admin;
use crate::config::{ConfigErrors, DatabaseAddress, ListenerName, Settings};
use crate::context::Shared;
use crate::context::bell::Wakeup;
use crate::context::conflict::marker_path;
use crate::context::huge_pages;
use crate::context::sink_queue::{Job, SinkQueue};
use crate::context::stop::StopCommand;
use crate::control::store::{Store, StoreError, Use};
use crate::control::{self, Control, FOUNDING_DELAY, LocalCore, Record, RecordFile, Registration, store_of};
use crate::cpu::Link;
use crate::http;
use crate::io::clock;
use crate::io::random::random_id;
use crate::io::security::keyring::KeyringError;
use crate::io::transport::{
    self, Address, Choice, IoChoice, ListenError, ListenOptions, OpenError, Outbox, Remote, TransportSettings,
};
use crate::scheduler;
use crate::sink;
use crate::wal::dir::{Found, WalDir};
use crate::wal::manifest::Manifest;
use crate::web::{self, Service};

use binder::Binder;
use cpu_thread::CpuThread;
use facts::{Facts, FactsError};
use listeners::open_cpu;
use saving::OnFailure;

pub use crate::client::TlsError;
#[doc(hidden)]
pub use crate::context::dropped_lines::record_dropped_log_line;
#[doc(hidden)]
pub use crate::context::exit_notice::ExitNotice;
pub use crate::context::failure::{FailureKind, NodeFailure};
#[doc(hidden)]
pub use crate::context::huge_pages::manage_huge_pages;
#[doc(hidden)]
pub use crate::context::memory::set_purge_thread;
pub use crate::context::{STOP_GRACE, facts};
pub use crate::control::JoinError;
#[doc(hidden)]
pub use crate::http::request::respond_to_http;
#[doc(hidden)]
pub use crate::scheduler::avoid_data_processors;
pub use crate::wal::dir::LoadError;
pub use builder::NodeBuilder;
pub use handle::Handle;
pub use leadership::Leadership;
pub use pending::{Pending, Reply};

/// How long a stop waits for the sink to close its file.
const SINK_FILE_GRACE: Duration = Duration::from_secs(10);
/// How long the admin listener waits after `NODE.STOP` for `quorate stop` to read the outcome.
const OUTCOME_SHOWN_FOR: Duration = Duration::from_secs(3);

/// Why a node did not start.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StartError {
    /// The core store cannot be read, or must not be used by this node.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The only core node has no store, and `--create` was not given.
    #[error(
        "no cluster found: {path} does not exist and node {node} is the only core node; pass --create to create a \
         cluster, or correct node.data_dir"
    )]
    NotCreated {
        /// The node.
        node: u16,
        /// Where the store would be.
        path: PathBuf,
    },
    /// `--restore` was given on a node outside the consistent core.
    #[error("node {node} is not a core node; use --restore on a core node that still has its node.data_dir")]
    RestoreElsewhere {
        /// The node.
        node: u16,
    },
    /// `--restore` was given, but the store holds no cluster.
    #[error(
        "cannot restore the consistent core from {path}: it holds no cluster; use --restore on a core node that \
         still has its node.data_dir"
    )]
    NothingToRestore {
        /// Where the store is, or would be.
        path: PathBuf,
    },
    /// The configuration differs from the one that the cluster was created with.
    #[error(
        "{what}: configured as {configured}, but the cluster was created with {agreed}; this cannot be changed, so \
         correct the configuration"
    )]
    OtherCluster {
        /// What differs.
        what: &'static str,
        /// The value at creation.
        agreed: String,
        /// The configured value.
        configured: String,
    },
    /// The system's random source cannot be read.
    #[error("cannot get random bytes from the system: {0}")]
    Random(std::io::Error),
    /// The settings do not fit together.
    #[error(transparent)]
    Facts(#[from] FactsError),
    /// The settings do not fit the default of `node.memory_max` on this host.
    #[error("with the default node.memory_max for the memory that is available: {0}")]
    Memory(ConfigErrors),
    /// A listener cannot be opened.
    #[error("cannot listen at {address} ({key}): {source}")]
    Listen {
        /// The listener's address.
        address: String,
        /// The key in the configuration.
        key: &'static str,
        /// The underlying error.
        source: ListenError,
    },
    /// No transport could be set up.
    #[error(transparent)]
    Io(#[from] OpenError),
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
    /// The folder for Unix sockets cannot be made.
    #[error("cannot create {path} (listen.unix): {source}")]
    Unix {
        /// Which folder.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The data in `node.data_dir` cannot be used.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// `node.ring_dir` cannot be used.
    #[error(
        "cannot create the ring of the write-ahead log in node.ring_dir: {0}; name a writable directory on a tmpfs with room"
    )]
    Ring(std::io::Error),
    /// A file of `[tls]` cannot be used.
    #[error("cannot set up [tls]: {0}")]
    Tls(#[from] TlsError),
    /// The file with the cluster's password and key cannot be read.
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    /// It has founded a cluster by itself, and a member of an earlier one has reached it.
    #[error(
        "this node has founded a second cluster beside the members of an earlier one; start it with its original \
         node.data_dir, or with an empty one and --join if those members still have a core, or else recover with `quorate backup \
         salvage` (docs/recovery.md); to keep the new cluster instead, stop \
         those members and delete {marker}"
    )]
    #[non_exhaustive]
    SecondFounding {
        /// The file that records it.
        marker: PathBuf,
    },
    /// It could not join the cluster that `cluster.join` names.
    #[error(transparent)]
    Join(#[from] JoinError),
}

/// Why a node was not ready in time.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the node is not ready: {}", reasons.join("; "))]
#[non_exhaustive]
pub struct NotReady {
    /// What `/readyz` would answer.
    pub reasons: Vec<String>,
}

/// A running node, which owns its threads and listeners.
///
/// It never ends the process. If it cannot go on, it closes its connections and [reports why](Handle::stopped). Call
/// [`Node::stop`] then too, to free its memory and, after a panic, to save its data.
#[derive(Debug)]
pub struct Node {
    facts: Arc<Facts>,
    shared: Arc<Shared>,
    bells: Vec<Arc<Wakeup>>,
    dir: WalDir,
    threads: Vec<CpuThread>,
    control: Option<JoinHandle<Option<Manifest>>>,
    sink: Option<JoinHandle<()>>,
    admin: Option<Service>,
    http: Option<Service>,
}

/// Whether a starting node creates, joins or restores a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Birth {
    /// Bootstrap a new cluster. A core node creates its store.
    Create,
    /// Join an existing cluster, even if this core node has lost its store.
    Join,
    /// Rebuild the consistent core from this node's store, after a majority of the stores is permanently lost.
    Restore,
}

impl Node {
    /// Starts a node and returns once it is listening. Its groups may still be waiting for other nodes. With `cluster.join`, the
    /// first start waits up to a minute for a member, and `Birth::Create` counts as `Birth::Join`. It waits up to three
    /// seconds for addresses that are in use.
    ///
    /// Unless they are set, `node.resident_max` and `node.memory_max` now get their defaults for this host or cgroup.
    /// [`Node::facts`] has the resulting settings.
    ///
    /// # Errors
    /// The cause and its remedy. Nothing is left running.
    pub fn start(settings: Settings, birth: Birth) -> Result<Self, StartError> {
        Self::builder(settings).start(birth)
    }

    /// Begins to describe a node that runs the application's [state machines](crate::machine).
    pub fn builder(settings: Settings) -> NodeBuilder {
        NodeBuilder::new(settings)
    }

    fn start_with(
        settings: Settings,
        machines: Machines,
        birth: Birth,
        on_loaded: Box<dyn FnOnce(&Self) + '_>,
    ) -> Result<Self, StartError> {
        let has_seeds = settings.seeds().next().is_some();
        let settings = control::resolve_settings(settings)?;
        scheduler::reserve(&settings.node().cpus);
        let birth = match birth {
            Birth::Create | Birth::Join if has_seeds && Self::is_new_founder(&settings) => Birth::Create,
            Birth::Create if has_seeds || settings.has_joined() => Birth::Join,
            _ => birth,
        };
        Self::check_founding(&settings)?;
        let facts = Arc::new(Facts::new(settings, clock::now())?.with_machines(machines));
        let dir = WalDir::new(&facts);
        let cpus: Vec<CpuId> = (0..facts.cpu_count).map(CpuId).collect();
        let bells: Vec<Arc<Wakeup>> = cpus.iter().map(|_| Wakeup::new()).collect();
        let (sink_queue, receiver) = facts.settings.sink().map(|_| SinkQueue::new(facts.cpu_count)).unzip();
        let shared = Arc::new(Shared::new(&facts, &bells, sink_queue));
        shared.security.load()?;
        shared.security.keyring().open(&facts.settings)?;
        // The log memory is touched now. A cluster that serves may have other nodes on these processors. And huge pages
        // would make about 5 MiB of unused memory resident for each CPU.
        if birth != Birth::Create || facts.settings.is_memory_scarce() {
            huge_pages::disable();
        }
        let mut links: Vec<Vec<Link>> = cpus.iter().map(|_| Vec::new()).collect();
        for one in 0..cpus.len() {
            for two in one + 1..cpus.len() {
                let (to_two, to_one) = Link::pair(cpus[one], cpus[two], [&bells[one], &bells[two]]);
                links[one].push(to_two);
                links[two].push(to_one);
            }
        }
        if let Some(path) = &facts.settings.listen().unix {
            crate::io::private_file::create_dir(path)
                .map_err(|source| StartError::Unix { path: path.clone(), source })?;
        }
        let mut node =
            Self { facts, shared, bells, dir, threads: Vec::new(), control: None, sink: None, admin: None, http: None };
        let binder = Binder::default();
        let started =
            cpus.into_iter().zip(links).try_for_each(|(cpu, links)| node.start_cpu(cpu, links, binder.clone()));
        let started = started.and_then(|()| node.start_others(birth, binder, on_loaded));
        if let Err(error) = started.and_then(|()| node.start_sink(receiver)) {
            node.shut_down(OnFailure::GiveUp);
            return Err(error);
        }
        Ok(node)
    }

    /// Whether a node with these resolved settings runs alone and has no cluster yet, so that it creates one.
    #[doc(hidden)]
    #[must_use]
    pub fn is_new_founder(settings: &Settings) -> bool {
        settings.is_bare()
            && !control::store_path(settings).exists()
            && !matches!(RecordFile::of(settings).load(), Ok(Some(_)))
    }

    /// Fails if the node has been stopped for founding a second cluster.
    #[doc(hidden)]
    pub fn check_founding(settings: &Settings) -> Result<(), StartError> {
        let marker = marker_path(settings);
        if settings.is_core() && marker.exists() { Err(StartError::SecondFounding { marker }) } else { Ok(()) }
    }

    /// Starts the non-CPU threads. All listeners are bound before the control thread creates persistent state.
    fn start_others(
        &mut self,
        birth: Birth,
        binder: Binder,
        on_loaded: Box<dyn FnOnce(&Self) + '_>,
    ) -> Result<(), StartError> {
        let listener = listen_exclusively(&binder, self.facts.settings.listen().admin, "listen.admin")?;
        let http = self.facts.settings.http();
        let http_listener =
            http.as_ref().map(|http| listen_exclusively(&binder, http.address, "listen.http")).transpose()?;
        huge_pages::disable();
        let saved = self.begin_loading(birth)?;
        if let Some(found) = &saved {
            self.finish_loading(birth, found, &binder)?;
        }
        self.dir.create_rings(&self.facts, &self.shared).map_err(StartError::Ring)?;
        // Before the control thread uses up the saved data, and before any client gets an answer.
        on_loaded(self);
        self.shared.is_loading.store(false, Ordering::Release);
        let founds_alone = birth == Birth::Create && self.facts.settings.peers().is_empty() && saved.is_none();
        if self.control.is_none() {
            self.start_control(birth, saved, binder)?;
        }
        if founds_alone {
            // The first clients wait in the listeners' queues. The CPUs must turn before the core suspects them.
            std::thread::sleep(FOUNDING_DELAY.min(self.facts.settings.replication().suspicion / 2));
        }
        self.threads.iter_mut().for_each(CpuThread::begin_serving);
        let admin = admin::start(listener, Arc::clone(&self.facts), Arc::clone(&self.shared));
        self.admin = Some(admin.map_err(StartError::Thread)?);
        if let Some((listener, settings)) = http_listener.zip(http) {
            let http = http::start(listener, settings, &self.facts, Arc::clone(&self.shared));
            self.http = Some(http.map_err(StartError::Thread)?);
        }
        Ok(())
    }

    /// Makes the CPUs load any saved data. The ports are bound, so no earlier process is about to save.
    fn begin_loading(&mut self, birth: Birth) -> Result<Option<Found>, StartError> {
        let Some(mut found) = self.dir.find(&self.facts)? else { return Ok(None) };
        let creates = birth == Birth::Create && self.facts.settings.is_core() && !store_of(&self.facts).0.exists();
        if creates && !found.is_backup() {
            return Err(found.without_core_store().into());
        }
        tracing::info!(path = %found.path().display(), "loading the saved data");
        if found.manifest().cpus != self.facts.cpu_count {
            self.dir.regroup(&mut found, &self.facts, random_id().map_err(StartError::Random)?)?;
        }
        self.threads.iter().for_each(|thread| thread.begin_loading(&found));
        Ok(Some(found))
    }

    /// Waits for the CPUs. After a crash, a core node starts its control thread [shortly before](loading) they finish.
    fn finish_loading(&mut self, birth: Birth, found: &Found, binder: &Binder) -> Result<(), StartError> {
        if birth == Birth::Join && found.is_drained() && store_of(&self.facts).0.exists() {
            loading::wait_until_near_end(found, &self.threads, 2 * self.facts.settings.replication().suspicion);
            self.shared.is_loading.store(true, Ordering::Release);
            self.start_control(birth, Some(found.clone()), binder.clone())?;
        }
        let keys = self.threads.iter().map(CpuThread::wait_until_loaded).sum::<Result<usize, _>>()?;
        tracing::info!(keys, "loaded the saved data");
        Ok(())
    }

    fn start_sink(&mut self, receiver: Option<mpsc::Receiver<Job>>) -> Result<(), StartError> {
        if let Some((settings, receiver)) = self.facts.settings.sink().zip(receiver) {
            let thread = sink::start(settings, &self.facts, Arc::clone(&self.shared), receiver);
            self.sink = Some(thread.map_err(StartError::Thread)?);
        }
        Ok(())
    }

    fn start_control(&mut self, birth: Birth, saved: Option<Found>, binder: Binder) -> Result<(), StartError> {
        let (facts, shared) = (Arc::clone(&self.facts), Arc::clone(&self.shared));
        let nonce = random_id().map_err(StartError::Random)?;
        let (started, has_started) = mpsc::channel();
        let thread = scheduler::spawn("control", move || {
            let _guard = shared.panic_guard();
            match open_control(facts, Arc::clone(&shared), (birth, saved), nonce, &binder) {
                Ok((control, transport)) => {
                    let _ = started.send(Ok(()));
                    control.run(transport)
                }
                Err(error) => {
                    let _ = started.send(Err(error));
                    None
                }
            }
        });
        self.control = Some(thread.map_err(StartError::Thread)?);
        has_started.recv().unwrap_or(Ok(()))
    }

    fn start_cpu(&mut self, cpu: CpuId, links: Vec<Link>, binder: Binder) -> Result<(), StartError> {
        let (facts, shared) = (Arc::clone(&self.facts), Arc::clone(&self.shared));
        let bell = Arc::clone(&self.bells[usize::from(cpu.0)]);
        self.threads.push(CpuThread::start((cpu, Arc::clone(&shared)), move || {
            open_cpu(cpu, facts, shared, links, bell, &binder)
        })?);
        Ok(())
    }

    /// Moves the calling thread, and those that it starts later, off the processors of pinned data threads.
    #[doc(hidden)]
    pub fn avoid_data_processors(&self) {
        avoid_data_processors(&self.facts.settings);
    }

    /// Lets clients stop this process with `NODE.STOP`, which raises SIGTERM.
    #[doc(hidden)]
    pub fn accept_stop_requests(&self) {
        self.shared.stop.set_command(StopCommand::Enabled);
    }

    /// Makes the node send its will to the others. Returns the notice for a watcher that outlives this process.
    #[doc(hidden)]
    pub fn arm_exit_notice(&self) -> std::io::Result<Arc<ExitNotice>> {
        let notice = &self.shared.exchange.exit_notice;
        notice.arm().map(|()| Arc::clone(notice))
    }

    /// Reads the files of `[tls]` again, for new connections. Returns `false` if TLS is not configured.
    ///
    /// # Errors
    /// A file cannot be used. The previous ones stay in use.
    pub fn reload_tls(&self) -> Result<bool, TlsError> {
        self.shared.security.load()
    }

    /// Returns the node's identity and settings.
    #[must_use]
    pub fn facts(&self) -> &Facts {
        &self.facts
    }

    /// Returns a handle through which this process executes commands on the node.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle::new(Arc::clone(&self.facts), Arc::clone(&self.shared))
    }

    /// Blocks until all groups serve through this node and its state machines are active.
    /// A node that lacks the state of an instance is not ready, but serves the commands that repair or delete it.
    ///
    /// # Errors
    /// That takes longer than `timeout`, or the node fails.
    pub fn wait_until_ready(&self, timeout: Duration) -> Result<(), NotReady> {
        let deadline = clock::now().saturating_add(timeout);
        loop {
            let reasons = admin::obstacles_now(&self.facts, &self.shared);
            if reasons.is_empty() {
                return Ok(());
            } else if clock::now() >= deadline || self.shared.termination.failure().is_some() {
                return Err(NotReady { reasons });
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the selected transport and the reason for it.
    #[must_use]
    pub fn io(&self) -> Option<&Choice> {
        self.shared.io.get()
    }

    /// Stops the node. It hands the groups it leads to other nodes (for up to 5 s), serves its RESP clients for up to
    /// `node.stop_grace` and closes their connections between requests, finishes the requests in flight (for up to the request
    /// timeout), saves its data in `node.data_dir`, and ends all threads. A failure to save is logged, and
    /// [`Handle::failure`] returns it afterwards.
    pub fn stop(mut self) {
        self.shared.stop.begin();
        let has_failed = self.shared.termination.failure().is_some();
        let is_handed_over = !has_failed && handover::run(&self.facts, &self.shared, &std::thread::sleep);
        if !has_failed {
            grace::run(&self.facts, &self.shared, is_handed_over, &std::thread::sleep);
        }
        if saving::is_due(&self.facts, &self.shared) {
            // Before the ports are free for the next process. A failure is reported when it saves.
            let _ = self.dir.lock();
        }
        // Only the daemon waits for its disk: a host process has other things to do.
        let retries = match self.shared.stop.command() {
            StopCommand::Disabled => false,
            StopCommand::Enabled => !has_failed && !is_handed_over,
            StopCommand::Received | StopCommand::Finished => !has_failed,
        };
        self.shut_down(if retries { OnFailure::Retry } else { OnFailure::GiveUp });
    }

    fn shut_down(mut self, on_failure: OnFailure) {
        if let Some(http) = self.http.take() {
            http.stop();
        }
        self.shared.stop.drain();
        for bell in &self.bells {
            bell.wake();
        }
        self.threads.iter_mut().for_each(CpuThread::begin_serving);
        self.threads.iter().for_each(CpuThread::wait_until_stopped);
        if let Some(sink_queue) = &self.shared.sink_queue {
            sink_queue.end();
        }
        self.shared.led_slots.end();
        // After the CPUs, which may need a leader to finish the requests in flight.
        self.shared.exchange.end();
        let manifest = self.control.and_then(|thread| thread.join().ok()?);
        if let Some(manifest) = manifest.filter(|_| saving::is_due(&self.facts, &self.shared)) {
            saving::save(&mut self.dir, &self.threads, (&self.facts, &self.shared), &manifest, on_failure);
        }
        // Do not wait for a stalled database: its server discards the unfinished work. A file has no server, and cannot be
        // read until it is closed or repaired. The save comes first, in case the process is killed meanwhile.
        let is_file = self.facts.settings.sink().is_some_and(|sink| matches!(sink.database, DatabaseAddress::Redb(_)));
        let grace = if is_file { SINK_FILE_GRACE } else { STOP_GRACE };
        if let Some(thread) = self.sink.filter(|thread| wait_for(grace, || thread.is_finished())) {
            let _ = thread.join();
        }
        self.threads.into_iter().for_each(CpuThread::join);
        if self.shared.stop.command() == StopCommand::Received {
            self.shared.stop.set_command(StopCommand::Finished);
            wait_for(OUTCOME_SHOWN_FOR, || self.shared.stop.is_confirmed());
        }
        // Last: `quorate stop` waits for the end of this listener.
        if let Some(admin) = self.admin {
            admin.stop();
        }
        self.shared.termination.end();
    }
}

fn listen_exclusively(binder: &Binder, address: SocketAddr, key: &'static str) -> Result<TcpListener, StartError> {
    let listen = || web::listen(address).map_err(|source| transport::explain_listen(Address::Tcp(address), source));
    binder.bind(listen).map_err(|source| StartError::Listen { address: address.to_string(), key, source })
}

/// Waits up to `grace` for a condition, and returns whether it holds.
fn wait_for(grace: Duration, holds: impl Fn() -> bool) -> bool {
    let deadline = clock::now().saturating_add(grace);
    while !holds() && clock::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    holds()
}

/// Returns what the node has saved of its cluster, unless that is of another one, or it creates a new one now.
fn load_record(facts: &Facts, birth: Birth) -> Result<Option<Record>, StartError> {
    let file = RecordFile::of(&facts.settings);
    let record = file.load().map_err(|source| StoreError::Io { path: file.path().to_owned(), source })?;
    let creates = birth == Birth::Create && facts.settings.is_core() && !store_of(facts).0.exists();
    let is_own = |record: &Record| {
        record.node == facts.node && record.settings.cluster_id() == facts.settings.shared().cluster_id()
    };
    if creates && record.is_some() {
        std::fs::remove_file(file.path()).map_err(|source| StoreError::Io { path: file.path().to_owned(), source })?;
        return Ok(None);
    }
    Ok(record.filter(is_own))
}

/// Sets up this node's role in the consistent core. `recorded` are the voters, unless they are those of the configuration.
fn open_core(facts: &Facts, birth: Birth, recorded: Option<&[NodeId]>) -> Result<LocalCore, StartError> {
    let voters = recorded.unwrap_or(facts.settings.core_nodes());
    let is_voter = voters.contains(&facts.node);
    match (birth, is_voter || (recorded.is_some() && store_of(facts).0.exists())) {
        (Birth::Create | Birth::Join, false) => Ok(LocalCore::default()),
        (Birth::Create, true) if facts.settings.is_core() => {
            Ok(LocalCore::new(facts, open_store(facts, Use::Found, voters)?, is_voter))
        }
        (Birth::Create | Birth::Join, true) => {
            Ok(LocalCore::new(facts, open_store(facts, Use::Join, voters)?, is_voter))
        }
        (Birth::Restore, false) => Err(StartError::RestoreElsewhere { node: facts.node.0 }),
        (Birth::Restore, true) => {
            let (path, identity) = store_of(facts);
            let store = Store::open(&path, &identity)?;
            store.as_ref().map_or(Ok(()), |store| check_agreed(facts, store))?;
            let core = store.and_then(|store| LocalCore::restoring(facts, store));
            core.ok_or(StartError::NothingToRestore { path })
        }
    }
}

/// Checks the configuration against the one that the cluster was created with. Core nodes with different member lists
/// could form two cores.
fn check_agreed(facts: &Facts, store: &Store) -> Result<(), StartError> {
    let Some(core_config) = store.core_config() else { return Ok(()) };
    let list = |nodes: &mut dyn Iterator<Item = NodeId>| {
        let nodes: FlatSet<NodeId> = nodes.collect();
        nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    };
    let state = consensus::known(store);
    let first_voters = state.as_ref().and_then(State::first_voters);
    let agreed = first_voters
        .map_or_else(|| list(&mut core_config.stores.keys().copied()), |first| list(&mut first.iter().copied()));
    let configured = list(&mut facts.settings.core_nodes().iter().copied());
    if agreed != configured {
        return Err(StartError::OtherCluster { what: "the nodes of the consistent core", agreed, configured });
    }
    let Some(birth) = state.map(|state| state.birth().clone()) else { return Ok(()) };
    let now = facts.birth();
    let numbers = |birth: &Layout| [birth.slots.group_count() as usize, birth.replicas, birth.write_quorum];
    let names = ["cluster.partitions", "cluster.replicas", "cluster.write_quorum"];
    let differs =
        names.into_iter().zip(numbers(&birth).into_iter().zip(numbers(&now))).find(|(_, (old, new))| old != new);
    differs.map_or(Ok(()), |(what, (agreed, configured))| {
        Err(StartError::OtherCluster { what, agreed: agreed.to_string(), configured: configured.to_string() })
    })
}

/// Opens or creates the store of a node of the core.
fn open_store(facts: &Facts, usage: Use, voters: &[NodeId]) -> Result<Store, StartError> {
    let (path, identity) = store_of(facts);
    match (Store::open(&path, &identity)?, usage) {
        (None, Use::Join) if voters == [facts.node] => Err(StartError::NotCreated { node: facts.node.0, path }),
        (None, _) => {
            let dir = &facts.settings.node().data_dir;
            let made = crate::io::private_file::create_dir(dir);
            made.map_err(|source| StoreError::Io { path: dir.clone(), source })?;
            Ok(Store::create(&path, &identity, usage)?)
        }
        (Some(store), Use::Join) => {
            check_agreed(facts, &store)?;
            Ok(store)
        }
        // An earlier start omitted `--create`. The store never joined a core, so it can still bootstrap one.
        (Some(mut store), Use::Found) if store.core_config().is_none() && store.usage() == Use::Join => {
            store.set_usage(Use::Found);
            Ok(store)
        }
        (Some(_), Use::Found) => Err(StoreError::Exists { path }.into()),
    }
}

/// Opens everything that belongs to the control thread, on that thread.
fn open_control(
    facts: Arc<Facts>,
    shared: Arc<Shared>,
    (birth, saved): (Birth, Option<Found>),
    nonce: u64,
    binder: &Binder,
) -> Result<(Control, transport::AnyTransport), StartError> {
    // As many again for links, probes and reminders.
    let connections_max = u32::try_from(2 * control::INBOUND_MAX).expect("a small constant");
    // The control thread is mostly idle, so mio is enough, and reads without polling would find nothing.
    let settings = TransportSettings { connections_max, direct_reads_max: 0, ..TransportSettings::default() };
    let (mut transport, _) = transport::open(IoChoice::Mio, &settings)?;
    let listen = facts.settings.listen();
    let unix = listen.unix_socket(ListenerName::Peer, None).map(Address::Unix);
    for address in [Address::Tcp(listen.base(ListenerName::Peer))].into_iter().chain(unix) {
        let listener = binder
            .bind(|| transport.listen(&address, ListenOptions { remote: Remote::Node, ..ListenOptions::default() }));
        listener.map_err(|source| StartError::Listen { address: address.to_string(), key: "listen.peer", source })?;
    }
    let _ = shared.exchange.waker.set(transport.waker());
    // After binding all listeners, so that a port conflict leaves nothing on disk.
    Ok((load_control(facts, shared, (birth, saved), nonce, Outbox::new(&settings))?, transport))
}

/// Builds the state of the control thread from the node's files, which it creates if necessary.
fn load_control(
    facts: Arc<Facts>,
    shared: Arc<Shared>,
    (birth, saved): (Birth, Option<Found>),
    nonce: u64,
    outbox: Outbox,
) -> Result<Control, StartError> {
    let record = load_record(&facts, birth)?;
    let voters = record.as_ref().map(|record| &record.cluster.directory.voters[..]);
    let core = open_core(&facts, birth, voters)?;
    let random = if facts.settings.sink().is_some() { nonce | NONCE_HAS_SINK } else { nonce & !NONCE_HAS_SINK };
    let registration = Registration::new(random, saved);
    Ok(Control::new(facts, shared, core, (registration, record), outbox))
}
