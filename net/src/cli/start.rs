//! `quorate start`: runs one node until it is told to stop.

use clap::Args;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::getpid;
use quorate_engine::control::directory::Location;
use quorate_engine::machine::custom::Machines;
use quorate_server::config::{Settings, cgroup};
use quorate_server::control::resolve_settings;
use quorate_server::node::{Birth, Handle, Node};
use sd_notify::NotifyState;

use super::config::render_notes;
use super::signals::Interruptible;
use super::start_flags::StartFlags;
use super::terminal::{Paint, Stream};
use super::{Exit, Failure, logging};

/// What `start` takes.
#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Create the cluster. Pass it to every core node on its first start only. A node without node.id and peers needs none
    #[arg(long, conflicts_with = "join")]
    create: bool,
    /// Restore the consistent core from this node's store after a majority of core nodes lost their disks. All other core nodes must
    /// be running. Decisions missing from this store are lost, and every group needs `quorate core accept-loss`. Pass it to one
    /// node, once
    #[arg(long, conflicts_with = "create")]
    restore: bool,
    #[command(flatten)]
    flags: StartFlags,
}

/// Runs the node. Returns when it was stopped by SIGTERM or SIGINT and has finished what was under way.
///
/// # Errors
/// What is wrong with the configuration, or what is in the way of the node.
pub(super) fn run(machines: Machines, arguments: &Arguments) -> Result<Exit, Failure> {
    let settings = arguments.flags.load().build()?;
    // Before any thread is started, so that all of them inherit it: the signals come to `wait` alone.
    let signals = Signal::SIGTERM | Signal::SIGINT | Signal::SIGHUP;
    // With SIGXFSZ blocked, a file size limit fails the write instead of killing the process.
    (signals | Signal::SIGXFSZ).thread_block().map_err(|error| Failure::new(Exit::Failed, error))?;
    logging::start(&settings).map_err(|error| Failure::new(Exit::Failed, error))?;
    // Joining and loading may take long, and leave nothing that a stop would have to save.
    let interruptible = Interruptible::begin().map_err(|error| Failure::new(Exit::Failed, error))?;
    let settings = resolve_settings(settings).map_err(|error| Failure::new(Exit::Failed, error))?;
    let notes = render_notes(settings.notes(), Paint::of(Stream::Error));
    if !notes.is_empty() {
        logging::write(&notes);
    }
    cgroup::warn_of_limits(&settings);
    raise_file_limit();
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        quorate_server::node::manage_huge_pages();
        // With its default of 2, it would return memory only in whole huge pages.
        mimalloc::option_set(mimalloc::sys::mi_option_allow_thp, 1);
    }
    delay_purging(&settings);
    // Before the node, which frees much while it loads its saved data.
    start_purging(settings.clone());
    let birth = match (arguments.create, arguments.restore) {
        (true, _) => Birth::Create,
        (false, true) => Birth::Restore,
        (false, false) if Node::is_new_founder(&settings) => Birth::Create,
        (false, false) => Birth::Join,
    };
    let node = Node::builder(settings.clone()).machines(machines).start_then(birth, |node| {
        // Signals now stay pending until `wait`. That includes the one which `NODE.STOP` raises.
        drop(interruptible);
        node.accept_stop_requests();
    });
    let node = node.map_err(|error| Failure::new(Exit::Failed, error))?;
    node.avoid_data_processors();
    #[cfg(target_os = "linux")]
    super::teardown::start(&node);
    announce(&node, &settings);
    let handle = node.handle();
    stop_on_failure(handle.clone()).map_err(|error| Failure::new(Exit::Failed, error))?;
    // Not only once the cluster serves: that may need nodes which are started after this one.
    notify(&[NotifyState::Ready]);
    let signal = loop {
        match signals.wait().map_err(|error| Failure::new(Exit::Failed, error))? {
            Signal::SIGHUP => reload(&node),
            signal => break signal,
        }
    };
    notify(&[NotifyState::Stopping]);
    if handle.failure().is_none() {
        tracing::info!(%signal, "stopping: handing over leadership and finishing requests in flight");
    }
    hurry_on_signal(signals, handle.clone());
    node.stop();
    tracing::info!("stopped");
    Node::check_founding(&settings).map_err(|error| Failure::new(Exit::Failed, error))?;
    handle.failure().map_or(Ok(Exit::Done), |failure| Err(Failure::new(Exit::Failed, failure.clone())))
}

/// Lets a second SIGTERM or SIGINT end the grace period.
fn hurry_on_signal(signals: SigSet, handle: Handle) {
    let watch = move || {
        while signals.wait() == Ok(Signal::SIGHUP) {}
        handle.end_stop_grace();
    };
    if let Err(error) = std::thread::Builder::new().name("signals".to_owned()).spawn(watch) {
        tracing::warn!(%error, "cannot start the thread that waits for a second signal");
    }
}

/// Raises SIGTERM when the node fails.
fn stop_on_failure(handle: Handle) -> std::io::Result<()> {
    let watch = move || handle.wait_until_stopped().map(|_| kill(getpid(), Signal::SIGTERM));
    std::thread::Builder::new().name("failure".to_owned()).spawn(watch).map(drop)
}

/// Leaves returning memory to [`purge_memory`]. Otherwise a data thread that frees a block would return all that is due.
///
/// Where memory is scarce, the thread that frees a large block returns that block: the purge thread may be late.
#[expect(unsafe_code, reason = "the allocator has no safe wrapper for this")]
fn delay_purging(settings: &Settings) {
    use std::ffi::c_long;

    use mimalloc::sys::{mi_option_arena_purge_immediate_size, mi_option_purge_delay, mi_option_set_default};
    const DELAY_MS: c_long = 60_000;
    let immediate_kib = if settings.is_memory_scarce() { 4 << 10 } else { c_long::MAX };
    for (option, value) in [(mi_option_purge_delay, DELAY_MS), (mi_option_arena_purge_immediate_size, immediate_kib)] {
        // SAFETY: the option exists, and the node's threads have not started.
        unsafe { mi_option_set_default(option, value) };
    }
}

fn start_purging(settings: Settings) {
    let purge = move || {
        quorate_server::node::avoid_data_processors(&settings);
        purge_memory();
    };
    if let Err(error) = std::thread::Builder::new().name("purge".to_owned()).spawn(purge) {
        tracing::warn!(%error, "cannot start the thread that returns freed memory to the system");
    }
}

/// Returns freed memory to the system.
fn purge_memory() {
    quorate_server::node::set_purge_thread(std::thread::current());
    loop {
        mimalloc::collect(true);
        std::thread::park_timeout(std::time::Duration::from_secs(1));
    }
}

/// Raises the soft limit on open files to the hard limit: every connection needs a descriptor.
fn raise_file_limit() {
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
}

fn reload(node: &Node) {
    if let Ok(now) = NotifyState::monotonic_usec_now() {
        notify(&[NotifyState::Reloading, now]);
    }
    match node.reload_tls() {
        Ok(true) => tracing::info!("reloaded the TLS certificates"),
        Ok(false) => tracing::info!("ignoring SIGHUP: [tls] is not configured, and other settings need a restart"),
        Err(error) => tracing::error!(%error, "cannot reload the TLS certificates; the previous ones stay in use"),
    }
    notify(&[NotifyState::Ready]);
}

/// Tells systemd, if it has started this process.
fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

fn announce(node: &Node, settings: &Settings) {
    let listen = settings.listen();
    let facts = node.facts();
    let io = node.io().map_or(String::new(), |choice| format!("{} ({})", choice.driver, choice.reason));
    let core: Vec<u16> = settings.core_nodes().iter().map(|node| node.0).collect();
    tracing::info!(
        cluster = settings.cluster().id,
        node = facts.node.0,
        ?core,
        cpus = facts.cpu_count,
        %io,
        "started"
    );
    tracing::info!(resp = %listen.resp, native = %listen.native, peer = %listen.peer, admin = %listen.admin, "listening");
    if let Some(standalone) = settings.standalone() {
        tracing::info!(%standalone, master = settings.cluster().id, "serving as one Redis server, and as its Sentinel");
    }
    if let Some(http) = settings.http() {
        tracing::info!(http = %http.address, "serving the feed at /feed");
    }
    let Location { resp, peer, .. } = facts.location();
    if *resp != listen.resp.to_string() || *peer != listen.peer.to_string() {
        tracing::info!(%resp, %peer, "advertising; listen.advertise changes this");
    }
    if !settings.peers().is_empty() {
        tracing::info!(
            "waiting for the consistent core: a majority of nodes {core:?}, or every node if the cluster is new; \
             see `quorate status --connect {}`",
            listen.resp
        );
    }
}
