//! The admin HTTP server: Prometheus metrics, health checks and the console.
//!
//! ```text
//!   GET /metrics  ─┐                    ┌─ counters of the CPUs, read as they are
//!   GET /healthz  ─┼─▶ thread `admin` ──┼─ the exchange: what the core has said
//!   GET /readyz   ─┤                    ├─ the topology: the links between the nodes
//!   GET /servingz ─┘                    └─ a census: each CPU says once in its turn how its groups are
//! ```
//!
//! `quorate stop` polls `/stopz` for the outcome of `NODE.STOP`, and confirms a save with `/stopz/seen`.
//!
//! The server has its own thread and runtime, and no CPU waits for it. A CPU that does not answer in time is left out
//! of the result, and `/healthz` names it.
//!
//! # Time and units
//! The runtime's monotonic clock. A connection carries one request and lasts at most `CONNECTION_TIME_MAX`. The request
//! head must arrive within `HEAD_TIME_MAX`, and a CPU must answer within `ANSWER_TIME_MAX`.
//!
//! # Bounds
//! Beyond `CONNECTIONS_MAX` connections, the oldest is closed. A request has at most `HEAD_BYTES_MAX` bytes and
//! `HEADERS_MAX` headers; its body is not read. One census is in flight at a time.
//!
//! # Threads
//! One, named `admin`. It observes other threads through relaxed counters and the exchange.

mod console;
mod health;
mod metrics;
mod serving;

use std::collections::VecDeque;
use std::future::ready;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::StatusCode;
use hyper::server::conn::http1;
use quorate_engine::ids::CpuId;
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use self::console::Console;
use crate::context::Shared;
use crate::context::census::Census;
use crate::context::facts::Facts;
use crate::context::stop::StopCommand;
use crate::web::connection::{self, Handler, Request, Response, Stream, content, method_refusal, plain};
use crate::web::{self, Acceptor, LocalBoxFuture, Service, tls};

/// Enough for a few scrapers and operators.
const CONNECTIONS_MAX: usize = 32;
/// The smallest buffer that the HTTP library works with.
const HEAD_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;
const HEAD_TIME_MAX: Duration = Duration::from_secs(2);
/// Enough for a slow reader of some hundred kilobytes.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(10);
/// How long a CPU may take to answer, or to turn once: hundreds of times what it takes under full load.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);

/// Serves what comes to `listener` until it is stopped.
///
/// # Errors
/// The thread or its runtime cannot be set up.
pub(crate) fn start(listener: TcpListener, facts: Arc<Facts>, shared: Arc<Shared>) -> Result<Service, std::io::Error> {
    let console = Mutex::new(Console::new(Arc::clone(&facts), Arc::clone(&shared)));
    let node = Arc::new(NodeView { facts, shared, console, census: Mutex::new(()), was_ready: AtomicBool::new(false) });
    Service::start("admin", listener, |acceptor| async move {
        let _guard = node.shared.panic_guard();
        serve(acceptor, Arc::clone(&node)).await;
    })
}

/// Returns why the node is not ready for its host, which also needs the state machines. Blocks for at most `ANSWER_TIME_MAX`.
pub(crate) fn obstacles_now(facts: &Facts, shared: &Shared) -> Vec<String> {
    let deadline = std::time::Instant::now() + ANSWER_TIME_MAX;
    let ask = |cpu| {
        let mut answer = shared.exchange.request_census(CpuId(cpu));
        while answer.is_empty() && std::time::Instant::now() < deadline && !shared.exchange.is_closed() {
            std::thread::sleep(Duration::from_micros(200));
        }
        answer.try_recv().ok()
    };
    let census: Vec<Option<Census>> = (0..facts.cpu_count).map(ask).collect();
    let mut reasons = health::obstacles(facts, shared, &census);
    if reasons.is_empty() {
        reasons = health::startup_obstacles(facts, shared, &census);
        reasons.extend(health::inactive_machines(facts, shared));
    }
    reasons
}

/// Whether `/servingz` passes, given the answers of the CPUs.
pub(crate) fn is_serving(facts: &Facts, shared: &Shared, census: &[Option<Census>]) -> bool {
    serving::obstacles(facts, shared, census).is_empty()
}

async fn serve(acceptor: Acceptor, node: Arc<NodeView>) {
    let mut connections: VecDeque<tokio::task::JoinHandle<()>> = VecDeque::new();
    loop {
        let stream = acceptor.accept().await;
        connections.retain(|connection| !connection.is_finished());
        // Idle connections must not lock out a health check.
        if connections.len() >= CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
            let _ = oldest.await;
        }
        connections.push_back(web::spawn(answer(stream, Arc::clone(&node))));
    }
}

/// Answers the one request of a connection.
async fn answer(stream: TcpStream, node: Arc<NodeView>) {
    let Some(accepted) = tls::accept(stream, &node.shared.security, "admin", HEAD_TIME_MAX).await else { return };
    let (stream, handler): (Box<dyn Stream>, &dyn Handler) = match accepted {
        tls::Accepted::Tls(stream) => (stream, &*node),
        tls::Accepted::Plaintext(stream) => (Box::new(stream), &*node),
        tls::Accepted::Refused(stream) => (Box::new(stream), &TlsRequired),
    };
    let mut limits = http1::Builder::new();
    limits.header_read_timeout(HEAD_TIME_MAX).max_buf_size(HEAD_BYTES_MAX).max_headers(HEADERS_MAX);
    let _ = tokio::time::timeout(CONNECTION_TIME_MAX, connection::answer(limits, stream, handler)).await;
}

struct TlsRequired;

impl Handler for TlsRequired {
    fn respond(&self, _: Request) -> LocalBoxFuture<'_, Response> {
        Box::pin(ready(plain(StatusCode::BAD_REQUEST, tls::REQUIRED)))
    }
}

impl Handler for NodeView {
    fn respond(&self, request: Request) -> LocalBoxFuture<'_, Response> {
        let response: LocalBoxFuture<'_, Response> = match request.uri().path() {
            "/metrics" => Box::pin(metrics(self)),
            "/healthz" => Box::pin(healthz(self)),
            "/readyz" => Box::pin(readyz(self)),
            "/servingz" => Box::pin(servingz(self)),
            "/stopz" => Box::pin(async move { stopz(self) }),
            "/stopz/seen" => Box::pin(async move {
                self.shared.stop.record_confirmation();
                stopz(self)
            }),
            "/console/overview.json" => Box::pin(console::poll(&self.console)),
            path if let Some(file) = console::file(path) => Box::pin(ready(file)),
            path => return Box::pin(ready(not_found(path))),
        };
        match method_refusal(&request) {
            Some(refusal) => Box::pin(ready(refusal)),
            None => response,
        }
    }
}

async fn metrics(node: &NodeView) -> Response {
    let census = node.census().await;
    match metrics::encode(&node.facts, &node.shared, &census) {
        Ok(text) => content(metrics::CONTENT_TYPE, text),
        Err(error) => plain(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

async fn healthz(node: &NodeView) -> Response {
    if let Some(failure) = node.shared.termination.failure() {
        return verdict(vec![health::describe_failure(failure)]);
    }
    let stuck = health::stuck_cpus(&node.shared, ANSWER_TIME_MAX).await;
    let lines = stuck.iter().map(|cpu| format!("cpu {} has been unresponsive for {ANSWER_TIME_MAX:?}", cpu.0));
    verdict(lines.collect())
}

async fn readyz(node: &NodeView) -> Response {
    let census = node.census().await;
    let mut reasons = health::obstacles(&node.facts, &node.shared, &census);
    // Only at first: later, one lost follower or full disks would take all nodes out of service.
    if reasons.is_empty() && !node.was_ready.load(Ordering::Relaxed) {
        reasons = health::startup_obstacles(&node.facts, &node.shared, &census);
        node.was_ready.store(reasons.is_empty(), Ordering::Relaxed);
    }
    verdict(reasons)
}

async fn servingz(node: &NodeView) -> Response {
    let census = node.census().await;
    verdict(serving::obstacles(&node.facts, &node.shared, &census))
}

/// Says how far the node is with `NODE.STOP`. `quorate stop` reads the text.
fn stopz(NodeView { facts, shared, .. }: &NodeView) -> Response {
    // The command is loaded first: a failure of the save is recorded before the node has finished.
    let state = match (shared.stop.command(), shared.termination.failure()) {
        (_, Some(failure)) => format!("failed: {failure}"),
        (StopCommand::Disabled | StopCommand::Enabled, None) => "running".to_owned(),
        (StopCommand::Received, None) => "stopping".to_owned(),
        (StopCommand::Finished, None) => "saved".to_owned(),
    };
    plain(StatusCode::OK, &format!("node {} {state}", facts.node))
}

/// Responds with success, or with one failure reason per line.
fn verdict(reasons: Vec<String>) -> Response {
    if reasons.is_empty() {
        return plain(StatusCode::OK, "ok");
    }
    plain(StatusCode::SERVICE_UNAVAILABLE, &reasons.join("\n"))
}

fn not_found(path: &str) -> Response {
    let served = "/metrics, /healthz, /readyz and /servingz, and a console at /";
    plain(StatusCode::NOT_FOUND, &format!("{path} not found; the admin listener serves {served}"))
}

/// The state shared by the request handlers.
struct NodeView {
    facts: Arc<Facts>,
    shared: Arc<Shared>,
    console: Mutex<Console>,
    /// Held while one census is under way, which bounds the work of the CPUs.
    census: Mutex<()>,
    /// Whether `/readyz` has answered 200 before. Relaxed: only this thread uses it.
    was_ready: AtomicBool,
}

impl NodeView {
    /// Asks all CPUs; `None` stands for one that does not answer in time.
    async fn census(&self) -> Vec<Option<Census>> {
        let _turn = self.census.lock().await;
        let cpus = (0..self.facts.cpu_count).map(CpuId);
        let answers: Vec<_> = cpus.map(|cpu| self.shared.exchange.request_census(cpu)).collect();
        let deadline = tokio::time::Instant::now() + ANSWER_TIME_MAX;
        let mut census = Vec::with_capacity(answers.len());
        for answer in answers {
            census.push(tokio::time::timeout_at(deadline, answer).await.ok().and_then(Result::ok));
        }
        census
    }
}
